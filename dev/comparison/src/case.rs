//! A case is a store, one fault or two in a row, and the way in which the service ends.

use std::fmt;

use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};

/// How many pairs of faults a seed draws for each store.
const DRAWN_PAIRS: usize = 4;
/// These pairs have hurt a release, so each store gets them.
const FIXED_PAIRS: [[Fault; 2]; 2] = [[Fault::Freeze, Fault::Silent], [Fault::Stall, Fault::Silent]];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Store {
    Redis,
    /// Three Redis servers. Each fault strikes all of them.
    Quorum,
    Postgres,
    /// Postgres with `pgbouncer=true`.
    Pooled,
    Etcd,
}

impl Store {
    pub(crate) const ALL: [Self; 5] = [Self::Redis, Self::Quorum, Self::Postgres, Self::Pooled, Self::Etcd];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Redis => "redis",
            Self::Quorum => "quorum",
            Self::Postgres => "postgres",
            Self::Pooled => "pgbouncer",
            Self::Etcd => "etcd",
        }
    }

    pub(crate) fn can_have(self, fault: Fault) -> bool {
        fault != Fault::Repeat || self == Self::Etcd
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    /// A round trip takes longer than the `op_timeout`.
    Slow,
    /// All replies are held back, and then delivered.
    Stall,
    /// The open connections carry nothing any more. New ones work.
    Silent,
    /// The open connections are closed.
    Cut,
    /// New connections carry nothing. The open ones work.
    Hang,
    /// The server pauses its writes.
    Pause,
    /// The service is frozen while replies are on their way to it.
    Freeze,
    /// haproxy repeats transactions whose replies were lost.
    Repeat,
}

impl Fault {
    pub(crate) const ALL: [Self; 8] =
        [Self::Slow, Self::Stall, Self::Silent, Self::Cut, Self::Hang, Self::Pause, Self::Freeze, Self::Repeat];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Slow => "slow",
            Self::Stall => "stall",
            Self::Silent => "silent",
            Self::Cut => "cut",
            Self::Hang => "hang",
            Self::Pause => "pause",
            Self::Freeze => "freeze",
            Self::Repeat => "repeat",
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ending {
    Close,
    Return,
    /// The network fails for good, and the service calls `exit` when it has lost a lock.
    Exit,
}

impl Ending {
    const ALL: [Self; 3] = [Self::Close, Self::Return, Self::Exit];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Close => "close",
            Self::Return => "return",
            Self::Exit => "exit",
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Case {
    pub(crate) store: Store,
    pub(crate) faults: Vec<Fault>,
    pub(crate) ending: Ending,
    /// The seed of the whole comparison.
    seed: u64,
}

impl Case {
    /// The seed draws the ending.
    pub(crate) fn new(store: Store, faults: &[Fault], seed: u64) -> Self {
        let ending = *Ending::ALL.choose(&mut random(store, faults, seed)).expect("there are endings");
        Self { store, faults: faults.to_vec(), ending, seed }
    }

    /// The pairs for a store, and then each fault alone. Long cases come first, so that the last ones end together.
    pub(crate) fn all_of(store: Store, seed: u64) -> Vec<Self> {
        let faults: Vec<Fault> = Fault::ALL.into_iter().filter(|fault| store.can_have(*fault)).collect();
        let mut pairs: Vec<[Fault; 2]> =
            faults.iter().flat_map(|first| faults.iter().map(|second| [*first, *second])).collect();
        pairs.retain(|pair| pair[0] != pair[1] && !FIXED_PAIRS.contains(pair));
        pairs.shuffle(&mut random(store, &[], seed));
        pairs.truncate(DRAWN_PAIRS);

        let in_pairs = FIXED_PAIRS.iter().chain(&pairs).map(|pair| Self::new(store, pair, seed));
        let alone = faults.iter().map(|fault| Self::new(store, &[*fault], seed));
        in_pairs.chain(alone).collect()
    }

    /// The same numbers for each version, and also if the case runs alone.
    pub(crate) fn random(&self) -> StdRng {
        random(self.store, &self.faults, self.seed)
    }

    pub(crate) fn fault_names(&self) -> String {
        self.faults.iter().map(|fault| fault.name()).collect::<Vec<_>>().join(",")
    }
}

/// The options that run this case alone.
impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "--store {} --faults {} --seed {}", self.store.name(), self.fault_names(), self.seed)
    }
}

fn random(store: Store, faults: &[Fault], seed: u64) -> StdRng {
    let mut bytes = seed.to_le_bytes().to_vec();
    bytes.push(store as u8);
    bytes.extend(faults.iter().map(|fault| *fault as u8 + 1));
    bytes.resize(32, 0);
    StdRng::from_seed(bytes.try_into().expect("it has 32 bytes"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::options::DEFAULT_SEED;

    #[test]
    fn each_store_gets_each_ending_and_a_case_is_the_same_when_it_runs_alone() {
        for store in Store::ALL {
            let cases = Case::all_of(store, DEFAULT_SEED);
            for ending in Ending::ALL {
                assert!(cases.iter().any(|case| case.ending == ending), "{store:?} never ends by {ending:?}");
            }
            for case in &cases {
                assert_eq!(Case::new(store, &case.faults, DEFAULT_SEED), *case);
            }
            assert_ne!(Case::all_of(store, DEFAULT_SEED + 1), cases);
        }
    }
}
