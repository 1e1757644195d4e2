//! The keys and channels of a lock in Redis.
//!
//! | | |
//! | --- | --- |
//! | `prefix:{name}` | the lock's record; with `names=plain` the key is the name |
//! | `prefix:clock` | the clock for fencing tokens; in a cluster `prefix:clock:{n}`, one for each slot |
//! | `prefix:tx:{name}:id` | the outcome of a commit under the lock |
//! | `prefix:note:{name}` | a note, also with `names=plain` |
//! | `prefix:inbox:id` | the channel for a client's notifications |
//! | `prefix:inbox:all` | the channel for broadcasts |
//! | `prefix:quorum` | the marker of a quorum's node; see `connection/data_loss.rs` |
//! | `prefix:{id%}` | exists for a moment, at a quorum's node; see `connection/one_server.rs` |
//!
//! A cluster hashes only the part in braces, so all keys of a lock are in one slot. Braces, control characters and `%`
//! in a name are percent-encoded.
//!
//! A *clock* is a Redis stream, whose increasing entry IDs are the fencing tokens. *Plain names* means `names=plain`. A
//! store is *sharded* if its keys are spread over slots, in a cluster or behind a proxy. A client's *inbox* is its
//! channel.

use std::collections::BTreeSet;
use std::fmt::Write;
use std::sync::Arc;

use bytes::Bytes;
use percent_encoding::percent_decode_str;

use super::url::{Config, DEFAULT_PREFIX, Topology};
use crate::base::error::{Result, invalid};
use crate::base::key::Key;
use crate::base::process::LazyPerProcess;
use crate::record::Txid;
use crate::store::shared::commit::KeyForMessage;

/// The length of an encoded request ID, in bytes.
pub(crate) const REQUEST_LENGTH: usize = 34;

#[derive(Clone, Debug)]
pub(crate) struct Keys {
    prefix: String,
    /// The clock's key when the store isn't sharded.
    clock: Arc<str>,
    /// The key of a lock is its name, as in other libraries.
    pub(super) is_plain: bool,
    /// A script may only use the keys of one slot.
    pub(super) is_sharded: bool,
}

/// The keys that an operation on one lock uses.
pub(crate) struct LockKeys {
    pub(crate) lock: String,
    pub(crate) clock: Arc<str>,
    /// Locks in the same slot may share a command. Always 0 when not sharded.
    pub(crate) slot: u16,
    /// The hash of the lock's name. It can stand in for `lock`, because no two names share a key.
    pub(crate) hash: u64,
}

impl Keys {
    pub(super) fn new(prefix: impl Into<String>) -> Self {
        let prefix = prefix.into();
        Self { clock: format!("{prefix}:clock").into(), prefix, is_plain: false, is_sharded: false }
    }

    pub(super) fn of(config: &Config) -> Self {
        let is_sharded = matches!(config.topology, Topology::Cluster { .. });
        Self { is_plain: config.has_plain_names, is_sharded, ..Self::new(&config.prefix) }
    }

    pub(super) fn of_lock(&self, key: &Key) -> LockKeys {
        let lock = self.encode(key);
        let slot = self.slot(&lock);
        LockKeys { lock, clock: self.clock_for(slot), slot, hash: key.hashed().hash_value() }
    }

    /// The key of a lock's record.
    pub(super) fn encode(&self, key: &Key) -> String {
        if self.is_plain { key.as_str().to_owned() } else { self.prefixed_key(key) }
    }

    /// `prefix:{name}`, even with plain names.
    pub(super) fn prefixed_key(&self, key: &Key) -> String {
        let name = key.as_str();
        let mut encoded = String::with_capacity(self.prefix.len() + name.len() + ":{}".len());
        encoded.push_str(&self.prefix);
        encoded.push_str(":{");
        push_percent_encoded(&mut encoded, name);
        encoded.push('}');
        encoded
    }

    /// The lock whose record has this key, if the key has the form `prefix:{name}`.
    pub(super) fn decode(&self, encoded: &[u8]) -> Option<Key> {
        let in_braces = std::str::from_utf8(encoded).ok()?.strip_prefix(&self.prefix)?;
        let encoded_name = in_braces.strip_prefix(":{")?.strip_suffix('}')?;
        let name = percent_decode_str(encoded_name).decode_utf8().ok()?;
        let key = Key::new(name.into_owned()).ok()?;

        // A name can be encoded in several ways, but only ours is the key of its lock.
        let is_our_encoding = self.prefixed_key(&key).as_bytes() == encoded;
        is_our_encoding.then_some(key)
    }

    /// The name of the lock that would use this key. With plain names, any valid name matches, so `Some` doesn't prove
    /// that the key belongs to a lock.
    pub(super) fn decode_as_lock(&self, encoded: &[u8]) -> Option<Key> {
        if self.is_plain { Key::new(std::str::from_utf8(encoded).ok()?).ok() } else { self.decode(encoded) }
    }

    /// The sorted names of all keys of the form `prefix:{name}`.
    pub(super) fn decode_all(&self, keys: BTreeSet<Vec<u8>>) -> Vec<Key> {
        let mut names: Vec<Key> = keys.into_iter().filter_map(|key| self.decode(&key)).collect();
        names.sort();
        names
    }

    /// The `SCAN` pattern for all records, or `None` with plain names. A prefix can't contain wildcards.
    pub(super) fn scan_pattern(&self) -> Option<String> {
        (!self.is_plain).then(|| format!("{}:{{*}}", self.prefix))
    }

    pub(super) fn notes(&self) -> Self {
        Self::new(format!("{}:note", self.prefix))
    }

    /// The keys for the *common clock*, a second clock that all prefixes share. `None` if this store doesn't need one.
    ///
    /// With plain names, clients of every prefix share their locks, so their fencing tokens must come from one clock:
    /// the default prefix's. They keep their own clock too, because another client of their prefix may use only that.
    pub(super) fn for_common_clock(&self) -> Option<Self> {
        if !self.is_plain || self.prefix == DEFAULT_PREFIX {
            return None;
        }
        Some(Self { is_plain: true, is_sharded: self.is_sharded, ..Self::new(DEFAULT_PREFIX) })
    }

    /// The key of a transaction's outcome, in the slot of its lock: `prefix:tx:{name}:id`.
    pub(super) fn outcome_key(&self, txid: &Txid) -> String {
        let prefixed_key = self.prefixed_key(&txid.lock);
        let after_prefix = &prefixed_key[self.prefix.len()..];
        format!("{}:tx{after_prefix}:{:032x}", self.prefix, txid.bits)
    }

    /// A key that a proxy routes like a randomly named lock. It can't collide with one, whose `%` would be encoded.
    pub(super) fn for_proof(&self, random_bits: u128) -> String {
        format!("{}:{{{random_bits:032x}%}}", self.prefix)
    }

    /// The key of the clock for a lock's fences. A cluster has one clock in each slot.
    pub(super) fn clock_key(&self, lock: &str) -> Arc<str> {
        self.clock_for(self.slot(lock))
    }

    fn clock_for(&self, slot: u16) -> Arc<str> {
        if self.is_sharded { self.clock_of_slot(slot).into() } else { self.clock.clone() }
    }

    /// A number that is the same for locks which may share a command.
    pub(super) fn slot(&self, lock: &str) -> u16 {
        if self.is_sharded { slot_of(lock.as_bytes()) } else { 0 }
    }

    /// The key `prefix:clock:{n}`. A cluster hashes only `n`, so this chooses an `n` that hashes to the given slot.
    pub(super) fn clock_of_slot(&self, slot: u16) -> String {
        /// Enough numbers to hit every slot at least once.
        const ENOUGH_NUMBERS: u32 = 110_000;
        /// For each slot, the smallest number whose digits hash to that slot.
        static NUMBER_OF_SLOT: LazyPerProcess<Vec<u32>> = LazyPerProcess::new(|| {
            let mut numbers = vec![0; usize::from(SLOTS)];
            // Count down, so that each slot's smallest number is written last.
            for number in (0..ENOUGH_NUMBERS).rev() {
                let slot = slot_of(number.to_string().as_bytes());
                numbers[usize::from(slot)] = number;
            }
            numbers
        });

        format!("{}:clock:{{{}}}", self.prefix, NUMBER_OF_SLOT[usize::from(slot)])
    }

    /// Returns [`Invalid`](crate::ErrorKind::Invalid) if a commit's keys span several slots, which a cluster can't
    /// write together. `keys[0]` stores the commit's outcome, and `keys[1]` is its first lock.
    pub(super) fn check_slots(&self, keys: &[Bytes]) -> Result<()> {
        if !self.is_sharded {
            return Ok(());
        }

        let outcome_key = &keys[0];
        let required_slot = slot_of(outcome_key);
        let Some(stray_key) = keys.iter().find(|key| slot_of(key) != required_slot) else {
            return Ok(());
        };

        // The user doesn't know the outcome key, so name the first lock, which is in the same slot.
        let first_lock = &keys[1];
        let key = KeyForMessage(stray_key);
        let lock = KeyForMessage(first_lock);
        Err(invalid(format!(
            "the key {key:?} is not in the slot of the lock {lock:?}, and a cluster can only commit within one slot. \
             Include the lock's name in braces in each key: \"balance:{{account-42}}\" for the lock \"account-42\""
        )))
    }

    pub(super) fn marker_key(&self) -> String {
        format!("{}:quorum", self.prefix)
    }

    /// Whether the key belongs to a lock, a transaction outcome, a note or a clock.
    pub(super) fn is_reserved(&self, key: &[u8]) -> bool {
        let Some(after_prefix) = key.strip_prefix(self.prefix.as_bytes()) else { return false };
        self.decode(key).is_some()
            || after_prefix.starts_with(b":tx:{")
            || after_prefix.starts_with(b":note:{")
            || after_prefix.starts_with(b":clock")
    }

    pub(super) fn inbox(&self, bits: u128) -> String {
        format!("{}:inbox:{bits:032x}", self.prefix)
    }

    /// This is named like an inbox, so that it needs no further permission.
    pub(super) fn broadcast_channel(&self) -> String {
        format!("{}:inbox:all", self.prefix)
    }
}

/// Appends a name, with its braces, control characters and `%` percent-encoded.
fn push_percent_encoded(encoded: &mut String, name: &str) {
    // Fast path: most names need no escaping.
    let stays_as_it_is = |byte: u8| matches!(byte, b' '..=b'~') && !matches!(byte, b'{' | b'}' | b'%');
    if name.bytes().all(stays_as_it_is) {
        encoded.push_str(name);
        return;
    }

    for character in name.chars() {
        if character.is_control() || matches!(character, '{' | '}' | '%') {
            let mut utf8_buffer = [0; 4];
            for byte in character.encode_utf8(&mut utf8_buffer).bytes() {
                // Writing to a string cannot fail.
                let _ = write!(encoded, "%{byte:02X}");
            }
        } else {
            encoded.push(character);
        }
    }
}

pub(super) const SLOTS: u16 = 16_384;

/// The cluster slot of a key: the CRC-16/XMODEM of its first non-empty tag in braces, or of the whole key. See the
/// [specification](https://redis.io/docs/latest/operate/oss_and_stack/reference/cluster-spec/).
pub(super) fn slot_of(key: &[u8]) -> u16 {
    crc16(tag_of(key).unwrap_or(key)) % SLOTS
}

/// The bytes between the first `{` and the next `}`, unless there are none.
fn tag_of(key: &[u8]) -> Option<&[u8]> {
    let open = key.iter().position(|&byte| byte == b'{')?;
    let after_open = &key[open + 1..];
    let length = after_open.iter().position(|&byte| byte == b'}')?;
    if length == 0 { None } else { Some(&after_open[..length]) }
}

/// CRC-16/XMODEM, computed bit by bit.
fn crc16(bytes: &[u8]) -> u16 {
    const POLYNOMIAL: u16 = 0x1021;
    const HIGHEST_BIT: u16 = 0x8000;

    let mut crc = 0;
    for &byte in bytes {
        crc ^= u16::from(byte) << 8;
        for _bit in 0..8 {
            let subtracted = if crc & HIGHEST_BIT == 0 { 0 } else { POLYNOMIAL };
            crc = (crc << 1) ^ subtracted;
        }
    }
    crc
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use proptest::prelude::*;
    use proptest::test_runner::{Config, RngSeed};

    #[test]
    fn names_are_readable_and_braces_cannot_open_a_tag() {
        let keys = Keys::new("tenure");
        let record = |name: &str| keys.encode(&Key::new(name).unwrap());
        assert_eq!(record("nightly report/é"), "tenure:{nightly report/é}");
        assert_eq!(record("}{"), "tenure:{%7D%7B}");
        assert_eq!(record("100%\n\u{85}"), "tenure:{100%25%0A%C2%85}");
        assert_eq!(keys.decode(b"tenure:{a%7d}"), None, "we write upper case");
        assert_eq!(keys.decode(b"tenure:{}"), None);
        assert_eq!(keys.decode(b"tenure:inbox"), None);
    }

    #[test]
    fn all_keys_of_a_lock_are_in_one_slot_and_locks_are_spread() {
        let keys = Keys { is_sharded: true, ..Keys::new("tenure") };
        for name in ["a", "}{", "{b}", "{}", "a{", "é}"] {
            let key = Key::new(name).unwrap();
            let record = keys.encode(&key);
            let clock = keys.clock_key(&record);
            let outcome = keys.outcome_key(&Txid { lock: key, until: 1, bits: 7 });
            let [slot, others @ ..] = [&*record, &clock, &outcome].map(|key| slot_of(key.as_bytes()));
            assert_eq!(others, [slot; 2], "{record} {clock} {outcome}");
            assert!(keys.is_reserved(clock.as_bytes()) && keys.decode(clock.as_bytes()).is_none());
            assert!(keys.is_reserved(record.as_bytes()) && keys.is_reserved(outcome.as_bytes()));
            assert_eq!(keys.decode(outcome.as_bytes()), None, "it is not a lock");
        }
        assert!(!keys.is_reserved(b"tenure:a") && !keys.is_reserved(b"tenure:tx:a") && !keys.is_reserved(b"a"));
        let slots: BTreeSet<_> = (0..100).map(|n| slot_of(format!("tenure:{{{n}}}").as_bytes())).collect();
        assert!(slots.len() > 90, "{}", slots.len());
    }

    #[test]
    fn slots_are_those_of_the_specification() {
        assert_eq!(slot_of(b"123456789"), 0x31C3 % SLOTS, "the specification's own example");
        // Expected values are from `CLUSTER KEYSLOT`.
        assert_eq!(slot_of(b"foo"), 12_182);
        assert_eq!(slot_of(b"{user1000}.following"), slot_of(b"user1000"));
        assert_eq!(slot_of(b"foo{}{bar}"), 8_363, "an empty tag is none");
        assert_eq!(slot_of(b"foo{{bar}}zap"), slot_of(b"{bar"));
        assert_eq!(slot_of(b"foo{bar}{zap}"), slot_of(b"bar"));
    }

    /// `TENURE_SEED` selects other input.
    fn config() -> Config {
        let rng_seed =
            RngSeed::Fixed(std::env::var("TENURE_SEED").map_or(0, |seed| seed.parse().expect("a seed is a number")));
        Config { rng_seed, failure_persistence: None, ..Config::default() }
    }

    proptest! {
        #![proptest_config(config())]

        #[test]
        fn two_names_never_share_a_key(a in "[{}%\n0-9A-Fa-é\u{80}]{1,12}", b in "[{}%\n0-9A-Fa-é\u{80}]{1,12}") {
            let keys = Keys::new("p");
            let (a, b) = (Key::new(a).unwrap(), Key::new(b).unwrap());
            let record = keys.encode(&a);
            prop_assert_eq!(keys.decode(record.as_bytes()), Some(a.clone()));
            prop_assert_eq!(record == keys.encode(&b), a == b);
            prop_assert_eq!(record.matches(['{', '}']).count(), 2);
        }
    }
}
