//! Where this tree is known to be worse than a release. Such a finding does not fail the comparison. An overlap is never listed.

use crate::case::{Case, Ending, Fault, Store};
use crate::figures::{Figure, Figures};

struct Listed {
    reason: &'static str,
    /// Each figure, and by how much it may exceed that of the better release.
    excess: &'static [(Figure, usize)],
    /// It gets the figures of this tree.
    applies: fn(&Case, &Figures) -> bool,
}

/// The prices that we choose to pay. The changelog has each of them.
const PRICES: &[Listed] = &[Listed {
    reason: "A process that has lost a lock does not wait for its releases when it exits, because other threads may still work.",
    excess: &[(Figure::LocksLeft, 3)],
    applies: |case, figures| case.ending == Ending::Return && figures.lost_holds + figures.lost_short_holds > 0,
}];

/// Faults that are still to be mended.
const FAULTS: &[Listed] = &[
    Listed {
        reason: "After a late answer, a dead connection to Redis is only noticed after 1.5 times as long as that answer took.",
        excess: &[(Figure::LostHolds, 3), (Figure::FailedTries, 80), (Figure::Recovery, 25)],
        applies: |case, _| {
            is_on_redis(case) && matches!(case.faults[..], [Fault::Freeze | Fault::Stall | Fault::Pause, Fault::Silent])
        },
    },
    Listed {
        reason: "While Redis is silent, the client opens further connections, and keeps each one that it has replaced for 20 s.",
        excess: &[(Figure::PeakConnections, 33), (Figure::ClosedConnections, 9)],
        applies: |case, _| {
            let is_silence = |fault: &Fault| matches!(fault, Fault::Stall | Fault::Silent | Fault::Pause);
            is_on_redis(case) && case.faults.iter().any(is_silence)
        },
    },
    Listed {
        reason: "If Redis pauses its writes soon after a stall, more holds are lost than with a8ea089. The cause is not known.",
        excess: &[(Figure::LostHolds, 3)],
        applies: |case, _| is_on_redis(case) && case.faults == [Fault::Stall, Fault::Pause],
    },
    Listed {
        reason: "After connections to Postgres have gone silent, some outlast `close`. Their number varies, also with 42902af.",
        excess: &[(Figure::ClosedConnections, 9)],
        applies: |case, _| {
            matches!(case.store, Store::Postgres | Store::Pooled) && case.faults.contains(&Fault::Silent)
        },
    },
    Listed {
        reason: "After a freeze, the renewals on etcd are not answered before the next stall begins.",
        excess: &[(Figure::LostHolds, 3)],
        applies: |case, _| case.store == Store::Etcd && case.faults == [Fault::Freeze, Fault::Stall],
    },
];

fn is_on_redis(case: &Case) -> bool {
    matches!(case.store, Store::Redis | Store::Quorum)
}

/// Why a figure of this tree exceeds that of the better release by so much, if that is known.
pub(crate) fn reason(case: &Case, figures: &Figures, figure: Figure, excess: usize) -> Option<&'static str> {
    let covers = |listed: &&Listed| {
        let is_within = listed.excess.iter().any(|(named, most)| *named == figure && excess <= *most);
        is_within && (listed.applies)(case, figures)
    };
    PRICES.iter().chain(FAULTS).find(covers).map(|listed| listed.reason)
}
