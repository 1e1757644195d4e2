//! A candidate for the one leadership of a run. Its terms go into the history as holds, so the checker judges them like those.

use std::time::Duration;

use tenure::leader::{Election, Term};
use tokio::time::sleep;

use crate::chance::Chance;
use crate::history::{End, Entry, Held, History, Who, now};

pub(crate) const NAME: &str = "leader";

/// Campaigns until the run is over, and steps down after a random time. A few terms are longer than a ttl.
pub(crate) async fn campaign(election: Election, who: Who, seed: u64, history: History, shutdown: impl Future) {
    let (election, history, mut chance, mut called) = (&election, &history, Chance::new(seed), now());
    let work = |term: Term| {
        let (granted, fence) = (now(), term.fence().get());
        let until = granted + 1_000 * if chance.below(30) == 0 { 1_200 } else { 20 + chance.below(150) };
        // It asked for this term after its last one began.
        let called = std::mem::replace(&mut called, granted);
        async move {
            let mut record = Record {
                history,
                who,
                called,
                end: End::Lost,
                held: Held { fence, granted, certain: None, refused: None },
            };
            loop {
                let before = now();
                if term.is_leader() {
                    record.held.certain = Some((granted, before));
                }
                // Until its time is over it ignores the signal, so that only its deadline ends it.
                if before >= until {
                    record.end = if term.is_leader() { End::Released } else { End::Lost };
                    election.step_down();
                    term.ending().await;
                    drop(record);
                    return Ok(());
                }
                sleep(Duration::from_millis(10)).await;
            }
        }
    };
    election.run_until(shutdown, work).await.expect("no fault ends a campaign");
}

/// Writes a term into the history, also when its work is dropped.
struct Record<'a> {
    history: &'a History,
    who: Who,
    called: u64,
    end: End,
    held: Held,
}

impl Drop for Record<'_> {
    fn drop(&mut self) {
        let (end, hold) = (self.end.clone(), Some(self.held.clone()));
        let entry = Entry {
            who: self.who,
            id: self.held.fence,
            name: NAME.to_owned(),
            called: self.called,
            end,
            ended: now(),
            hold,
        };
        self.history.add(&entry);
    }
}
