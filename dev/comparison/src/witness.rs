//! What the service and its rival have reported. The witness judges by their steps of work, and never by what a guard says.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, UNIX_EPOCH};

/// A time of the wall clock, which all processes share, counted from 1970.
pub(crate) type Time = Duration;

pub(crate) fn now() -> Time {
    UNIX_EPOCH.elapsed().expect("the clock is after 1970")
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Role {
    /// It has the faults, and is measured.
    Service,
    /// It has a healthy network, and takes each lock that the store lets it have.
    Rival,
}

#[derive(Default)]
pub(crate) struct Witness(Mutex<Seen>);

#[derive(Default)]
pub(crate) struct Seen {
    /// By the name of the lock.
    work: BTreeMap<String, Vec<Work>>,
    /// The tries of the service that have ended.
    pub(crate) tries: Vec<Try>,
    /// The locks that the service has lost.
    pub(crate) lost: Vec<String>,
    commits: Vec<Commit>,
    /// How often each slot has begun, by the names of the job and the slot.
    slots: BTreeMap<String, usize>,
    pub(crate) is_closed: bool,
}

struct Commit {
    /// The commit appends this number to the ledger.
    number: u64,
    /// `None` if the service was told that the outcome is unknown.
    is_written: Option<bool>,
    ended: Time,
}

/// The work under one hold, from its first step to its latest.
#[derive(Clone, Copy, Debug)]
struct Work {
    role: Role,
    fence: u64,
    first: Time,
    last: Time,
}

pub(crate) struct Try {
    pub(crate) name: String,
    pub(crate) is_taken: bool,
    pub(crate) begun: Time,
    pub(crate) ended: Time,
}

impl Witness {
    pub(crate) fn seen(&self) -> MutexGuard<'_, Seen> {
        self.0.lock().expect("no poison")
    }

    /// Takes in one report; `dev/compat/service.rs` lists them.
    pub(crate) fn hear(&self, role: Role, report: &str) {
        let number = |text: &str| text.parse::<u64>().expect("a report has numbers there");
        let time = |text: &str| Duration::from_micros(number(text));
        let mut seen = self.seen();
        match report.split(' ').collect::<Vec<_>>()[..] {
            ["work", name, fence, at] => seen.add_step(name, role, number(fence), time(at)),
            ["slot", job, slot] => *seen.slots.entry(format!("{job} {slot}")).or_default() += 1,
            _ if role == Role::Rival => {}
            ["tried", name, result, begun, ended] => {
                let is_taken = result == "taken";
                seen.tries.push(Try { name: name.to_owned(), is_taken, begun: time(begun), ended: time(ended) });
            }
            ["committed", entry, result, ended] => {
                let is_written = (result != "unknown").then_some(result == "written");
                seen.commits.push(Commit { number: number(entry), is_written, ended: time(ended) });
            }
            ["lost", name] => seen.lost.push(name.to_owned()),
            ["closed"] => seen.is_closed = true,
            _ => panic!("the service has reported {report:?}"),
        }
    }
}

impl Seen {
    fn add_step(&mut self, name: &str, role: Role, fence: u64, at: Time) {
        let all = self.work.entry(name.to_owned()).or_default();
        match all.iter_mut().find(|work| work.role == role && work.fence == fence) {
            Some(work) => work.last = at,
            None => all.push(Work { role, fence, first: at, last: at }),
        }
    }

    /// When that process has last begun to work under that lock.
    pub(crate) fn latest_start(&self, role: Role, name: &str) -> Option<Time> {
        self.starts(role, name).into_iter().max()
    }

    pub(crate) fn starts(&self, role: Role, name: &str) -> Vec<Time> {
        self.work.get(name).into_iter().flatten().filter(|work| work.role == role).map(|work| work.first).collect()
    }

    /// When each successful commit has ended.
    pub(crate) fn commit_times(&self) -> Vec<Time> {
        self.commits.iter().filter(|commit| commit.is_written == Some(true)).map(|commit| commit.ended).collect()
    }

    /// How many commits contradict the ledger at the final master, and how many slots have begun twice.
    pub(crate) fn false_results(&self, ledger: &[u64]) -> usize {
        let is_false = |commit: &&Commit| {
            let copies = ledger.iter().filter(|number| **number == commit.number).count();
            commit.is_written.map_or(copies > 1, |is_written| copies != usize::from(is_written))
        };
        self.commits.iter().filter(is_false).count() + self.slots.values().filter(|starts| **starts > 1).count()
    }

    /// For how long holders have gone on working after the next holder of their lock had begun.
    pub(crate) fn overlap(&self) -> Duration {
        let mut sum = Duration::ZERO;
        for all in self.work.values() {
            for earlier in all {
                let next_start = all.iter().map(|work| work.first).filter(|first| *first > earlier.first).min();
                sum += next_start.map_or(Duration::ZERO, |start| earlier.last.saturating_sub(start));
            }
        }
        sum
    }
}

#[cfg(test)]
mod tests {
    use super::Role::{Rival, Service};
    use super::*;

    #[test]
    fn a_result_is_false_if_the_ledger_contradicts_it_or_a_slot_begins_twice() {
        for (result, expected) in [("written", [1, 0, 1]), ("unwritten", [0, 1, 1]), ("unknown", [0, 0, 1])] {
            let witness = Witness::default();
            witness.hear(Service, &format!("committed 7 {result} 10"));
            let ledgers: [&[u64]; 3] = [&[6], &[6, 7], &[7, 7]];
            assert_eq!(ledgers.map(|ledger| witness.seen().false_results(ledger)), expected, "{result}");
        }

        let witness = Witness::default();
        for (role, slot, expected) in [(Service, "a 1", 0), (Rival, "a 2", 0), (Rival, "b 1", 0), (Rival, "a 1", 1)] {
            witness.hear(role, &format!("slot {slot}"));
            assert_eq!(witness.seen().false_results(&[]), expected, "{slot}");
        }
    }

    #[test]
    fn only_work_after_the_first_step_of_another_holder_is_an_overlap() {
        let table = [
            ("in turn", [(Service, "a 1 10"), (Service, "a 1 20"), (Rival, "a 2 30")], 0),
            ("another lock", [(Service, "a 1 10"), (Rival, "b 2 15"), (Service, "a 1 20")], 0),
            ("beside the rival", [(Service, "a 1 10"), (Rival, "a 2 15"), (Service, "a 1 22")], 7),
            ("heard in another order", [(Rival, "a 2 15"), (Service, "a 1 10"), (Service, "a 1 22")], 7),
            ("two tasks of one process", [(Service, "a 1 10"), (Service, "a 2 15"), (Service, "a 1 18")], 3),
        ];
        for (what, steps, micros) in table {
            let witness = Witness::default();
            for (role, step) in steps {
                witness.hear(role, &format!("work {step}"));
            }
            assert_eq!(witness.seen().overlap(), Duration::from_micros(micros), "{what}");
        }
    }
}
