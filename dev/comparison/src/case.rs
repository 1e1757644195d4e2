//! A case is a store, one fault or two in a row, an `op_timeout`, and the way in which the service ends.

use std::fmt;

use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};

/// How many pairs of faults a seed draws for each store.
const DRAWN_PAIRS: usize = 4;
/// These pairs have hurt a release, so each store gets them.
const FIXED_PAIRS: [[Fault; 2]; 2] = [[Fault::Freeze, Fault::Silent], [Fault::Stall, Fault::Silent]];
/// In seconds. The library has the same default.
pub(crate) const DEFAULT_OP_TIMEOUT: u64 = 2;
/// A request with this limit still waits when a deposed master returns.
const LONG_OP_TIMEOUT: u64 = 20;

/// The cases that no seed draws. All combinations would take too long.
const CHOSEN: &[(Store, Fault, u64)] = &[
    (Store::Sentinel, Fault::Failover(Failover::Depose), LONG_OP_TIMEOUT),
    (Store::Cluster, Fault::Failover(Failover::Depose), LONG_OP_TIMEOUT),
    (Store::Address, Fault::Failover(Failover::Depose), LONG_OP_TIMEOUT),
    (Store::TwoHosts, Fault::Failover(Failover::Depose), DEFAULT_OP_TIMEOUT),
    (Store::Proxy, Fault::ErrorAfter, DEFAULT_OP_TIMEOUT),
    (Store::Redis, Fault::Silent, LONG_OP_TIMEOUT),
    (Store::Sentinel, Fault::Failover(Failover::Kill), DEFAULT_OP_TIMEOUT),
    (Store::Cluster, Fault::Failover(Failover::Kill), DEFAULT_OP_TIMEOUT),
    (Store::Address, Fault::Failover(Failover::Kill), DEFAULT_OP_TIMEOUT),
    (Store::TwoHosts, Fault::Failover(Failover::Kill), LONG_OP_TIMEOUT),
    (Store::Proxy, Fault::ErrorBefore, DEFAULT_OP_TIMEOUT),
    (Store::Redis, Fault::Stall, LONG_OP_TIMEOUT),
    (Store::Breaker, Fault::Stall, LONG_OP_TIMEOUT),
    (Store::Sentinel, Fault::Failover(Failover::Switch), DEFAULT_OP_TIMEOUT),
    (Store::Cluster, Fault::Failover(Failover::Switch), DEFAULT_OP_TIMEOUT),
    (Store::Address, Fault::Failover(Failover::Switch), DEFAULT_OP_TIMEOUT),
    (Store::TwoHosts, Fault::Failover(Failover::Switch), DEFAULT_OP_TIMEOUT),
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Store {
    Redis,
    /// Three Redis servers. Each fault strikes all of them.
    Quorum,
    Postgres,
    /// Postgres with `pgbouncer=true`.
    Pooled,
    Etcd,
    Sentinel,
    Cluster,
    /// One address of Redis, which moves from the master to its replica.
    Address,
    /// A Postgres URL with a primary and its synchronous standby.
    TwoHosts,
    /// Redis behind a proxy.
    Proxy,
    /// Redis behind a `Breaker`, with a fallback that goes on without the lock.
    Breaker,
}

impl Store {
    pub(crate) const ALL: [Self; 11] = [
        Self::Redis,
        Self::Quorum,
        Self::Postgres,
        Self::Pooled,
        Self::Etcd,
        Self::Sentinel,
        Self::Cluster,
        Self::Address,
        Self::TwoHosts,
        Self::Proxy,
        Self::Breaker,
    ];
    /// The stores for which a seed draws cases.
    pub(crate) const DRAWN: [Self; 5] = [Self::Redis, Self::Quorum, Self::Postgres, Self::Pooled, Self::Etcd];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Redis => "redis",
            Self::Quorum => "quorum",
            Self::Postgres => "postgres",
            Self::Pooled => "pgbouncer",
            Self::Etcd => "etcd",
            Self::Sentinel => "sentinel",
            Self::Cluster => "cluster",
            Self::Address => "address",
            Self::TwoHosts => "two-hosts",
            Self::Proxy => "proxy",
            Self::Breaker => "breaker",
        }
    }

    pub(crate) fn can_have(self, fault: Fault) -> bool {
        match fault {
            Fault::Repeat => self == Self::Etcd,
            Fault::Failover(_) => matches!(self, Self::Sentinel | Self::Cluster | Self::Address | Self::TwoHosts),
            Fault::ErrorBefore | Fault::ErrorAfter => self == Self::Proxy,
            Fault::Stall if self == Self::Breaker => true,
            _ => Self::DRAWN.contains(&self),
        }
    }

    /// The many drawn cases have no processor time for jobs and commits. The breaker's case is about tries.
    pub(crate) fn gets_jobs(self) -> bool {
        !Self::DRAWN.contains(&self) && self != Self::Breaker
    }

    pub(crate) fn gets_commits(self) -> bool {
        self.gets_jobs() && self != Self::TwoHosts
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
    /// A replica replaces the master.
    Failover(Failover),
    /// A proxy answers with an error of its own, and does not pass the command on.
    ErrorBefore,
    /// A proxy answers with an error of its own, although the command has run.
    ErrorAfter,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Failover {
    Kill,
    /// The master freezes, and returns after the promotion.
    Depose,
    /// The failover is planned.
    Switch,
}

impl Fault {
    pub(crate) const ALL: [Self; 13] = [
        Self::Slow,
        Self::Stall,
        Self::Silent,
        Self::Cut,
        Self::Hang,
        Self::Pause,
        Self::Freeze,
        Self::Repeat,
        Self::Failover(Failover::Kill),
        Self::Failover(Failover::Depose),
        Self::Failover(Failover::Switch),
        Self::ErrorBefore,
        Self::ErrorAfter,
    ];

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
            Self::Failover(Failover::Kill) => "kill",
            Self::Failover(Failover::Depose) => "depose",
            Self::Failover(Failover::Switch) => "switch",
            Self::ErrorBefore => "error-before",
            Self::ErrorAfter => "error-after",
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
    /// That of the service, in seconds.
    pub(crate) op_timeout: u64,
    pub(crate) ending: Ending,
    /// The seed of the whole comparison.
    seed: u64,
}

impl Case {
    /// The seed draws the ending. Stores without drawn cases end by `close`, which shows forgotten connections.
    pub(crate) fn new(store: Store, faults: &[Fault], seed: u64) -> Self {
        let endings: &[Ending] = if Store::DRAWN.contains(&store) { &Ending::ALL } else { &[Ending::Close] };
        let ending = *endings.choose(&mut random(store, faults, seed)).expect("there are endings");
        Self { store, faults: faults.to_vec(), op_timeout: DEFAULT_OP_TIMEOUT, ending, seed }
    }

    pub(crate) fn with_op_timeout(self, op_timeout: u64) -> Self {
        Self { op_timeout, ..self }
    }

    pub(crate) fn chosen(seed: u64) -> Vec<Self> {
        CHOSEN
            .iter()
            .map(|(store, fault, seconds)| Self::new(*store, &[*fault], seed).with_op_timeout(*seconds))
            .collect()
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

    /// The faults, and an `op_timeout` that is not the default: `depose+20s`.
    pub(crate) fn label(&self) -> String {
        match self.op_timeout {
            DEFAULT_OP_TIMEOUT => self.fault_names(),
            seconds => format!("{}+{seconds}s", self.fault_names()),
        }
    }
}

/// The options that run this case alone.
impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { store, op_timeout, seed, .. } = self;
        write!(f, "--store {} --faults {} --op-timeout {op_timeout} --seed {seed}", store.name(), self.fault_names())
    }
}

fn random(store: Store, faults: &[Fault], seed: u64) -> StdRng {
    let mut bytes = seed.to_le_bytes().to_vec();
    bytes.push(store as u8);
    let index = |fault| Fault::ALL.iter().position(|other| other == fault).expect("the list is complete");
    bytes.extend(faults.iter().map(|fault| index(fault) as u8 + 1));
    bytes.resize(32, 0);
    StdRng::from_seed(bytes.try_into().expect("it has 32 bytes"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::options::DEFAULT_SEED;

    #[test]
    fn each_store_gets_each_ending_and_a_case_is_the_same_when_it_runs_alone() {
        for store in Store::DRAWN {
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
