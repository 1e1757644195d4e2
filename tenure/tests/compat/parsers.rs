//! Tickets and records come from outside. `TENURE_SEED` and `TENURE_CASES` select other input.

use std::time::Duration;

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::Index;
use proptest::test_runner::{Config, RngSeed};
use serde_json::{Value, json};
use tenure::record::{Entry, Op, Owner, Record, Release, RequestId, Tombstone};
use tenure::{ErrorKind, Ticket};

fn config() -> Config {
    let number = |name, default| std::env::var(name).map_or(default, |text| text.parse::<u64>().expect("a number"));
    let (cases, rng_seed) = (number("TENURE_CASES", 300) as u32, RngSeed::Fixed(number("TENURE_SEED", 0)));
    Config { cases, rng_seed, failure_persistence: None, ..Config::default() }
}

const SECRET: &str = "5ec4e75ec4e75ec4e75ec4e75ec4e700";

prop_compose! {
    fn tickets()(
        name in "\\PC{1,20}", owner in "\\PC{1,20}", fence in 1..=u64::MAX, permits in 1..9_u32, term_ms in 10..604_800_000_u64,
        expires in any::<u64>(), tombstone in any::<bool>(),
    ) -> Value {
        json!({
            "version": 1, "store": "redis", "name": name, "id": SECRET, "owner": owner, "fence": fence, "permits": permits,
            "limit": 8, "term_ms": term_ms, "expires": expires, "tombstone": tombstone,
        })
    }
}

prop_compose! {
    fn entries()(
        id in any::<u128>(), owner in proptest::option::of("\\PC{1,8}"), permits in 1..4_u32, times in any::<[u32; 3]>(),
        meta in vec(any::<u8>(), 0..8),
    ) -> Entry {
        let ([since, until, fence], owner) = (times.map(u64::from), owner.map(Owner::new));
        Entry { id: RequestId::new(id), owner, permits, since, until, fence, inbox: "inbox".into(), meta: meta.into() }
    }
}

prop_compose! {
    fn records()(holders in vec(entries(), 0..3), queue in vec(entries(), 0..3), gone in vec(entries(), 0..2)) -> Record {
        let tombstones = gone.iter().map(|entry| Tombstone { id: entry.id, until: entry.until }).collect();
        Record { fence: 1 << 40, limit: 8, retention: 0, expires: 1 << 40, holders, queue, tombstones }
    }
}

proptest! {
    #![proptest_config(config())]

    #[test]
    fn a_ticket_of_any_release_is_written_as_the_latest_release_reads_it(written in tickets()) {
        let ticket = Ticket::decode(&written.to_string()).unwrap();
        prop_assert_eq!(&serde_json::from_str::<Value>(&ticket.encode()).unwrap(), &written);
        let of_the_first_release = written.to_string().replace("\"tombstone\":", "\"bury\":");
        prop_assert_eq!(&Ticket::decode(&of_the_first_release).unwrap(), &ticket);
        let of_its_cluster = of_the_first_release.replace(r#""store":"redis""#, r#""store":"redis-cluster""#);
        prop_assert_eq!(Ticket::decode(&of_its_cluster).unwrap(), ticket);
    }

    #[test]
    fn a_damaged_ticket_is_valid_or_refused_and_keeps_its_secret(written in tickets(), at in any::<Index>(), byte in 0..128_u8) {
        let mut bytes = written.to_string().into_bytes();
        let cut = Ticket::decode(&String::from_utf8_lossy(&bytes[..at.index(bytes.len())]));
        prop_assert!(cut.is_err());
        *at.get_mut(&mut bytes) = byte;
        let changed = Ticket::decode(&String::from_utf8_lossy(&bytes));
        match &changed {
            Ok(ticket) => prop_assert_eq!(&Ticket::decode(&ticket.encode()).unwrap(), ticket),
            Err(error) => prop_assert_eq!(error.kind(), ErrorKind::Invalid),
        }
        let shown = format!("{cut:?} {changed:?}");
        prop_assert!(!shown.contains(&SECRET[..12]));
    }

    #[test]
    fn a_record_is_read_whole_or_not_at_all(record in records(), at in any::<Index>()) {
        let bytes = record.to_bytes();
        prop_assert_eq!(Record::from_bytes(&bytes), Some(record));
        prop_assert_eq!(Record::from_bytes(&bytes[..at.index(bytes.len())]), None);
    }

    #[test]
    fn a_damaged_record_is_refused_or_usable(record in records(), damage in vec(any::<(Index, u8)>(), 1..4), now in any::<u32>()) {
        let mut bytes = record.to_bytes();
        damage.iter().for_each(|(at, byte)| *at.get_mut(&mut bytes) = *byte);
        if let Some(mut record) = Record::from_bytes(&bytes) {
            let id = record.holders.first().map_or(RequestId::new(1), |holder| holder.id);
            record.apply(&Op::Release(Release { id, tombstone: Duration::ZERO, fence: 0 }), now.into(), &"".into());
            prop_assert!(record.holders.iter().all(|holder| holder.id != id));
            prop_assert_eq!(Record::from_bytes(&record.to_bytes()), Some(record));
        }
    }
}
