//! Where this tree is known to be worse than a release. Such a finding does not fail the comparison. An overlap is never listed.

use crate::case::{Case, Ending, Fault, Store};
use crate::figures::{Figure, Figures};

struct Listed {
    reason: &'static str,
    figures: &'static [Figure],
    /// It gets the figures of this tree.
    applies: fn(&Case, &Figures) -> bool,
}

/// The prices that we choose to pay. The changelog has each of them.
const PRICES: &[Listed] = &[Listed {
    reason: "A process that has lost a lock does not wait for its releases when it exits, because other threads may still work.",
    figures: &[Figure::LocksLeft],
    applies: |case, figures| case.ending == Ending::Return && figures.has_lost_any,
}];

/// Faults that are still to be mended.
const FAULTS: &[Listed] = &[
    Listed {
        reason: "After a late answer, a dead connection to Redis is only noticed after 1.5 times as long as that answer took.",
        figures: &[Figure::LostHolds, Figure::FailedTries, Figure::Recovery],
        applies: |case, _| {
            is_on_redis(case) && matches!(case.faults[..], [Fault::Freeze | Fault::Stall | Fault::Pause, Fault::Silent])
        },
    },
    Listed {
        reason: "While Redis is silent, the client opens further connections, and keeps each one that it has replaced for 20 s.",
        figures: &[Figure::PeakConnections, Figure::ClosedConnections],
        applies: |case, _| {
            let is_silence = |fault: &Fault| matches!(fault, Fault::Stall | Fault::Silent | Fault::Pause);
            is_on_redis(case) && case.faults.iter().any(is_silence)
        },
    },
    Listed {
        reason: "Attempts to connect to Postgres that hang can take all places of the pool, beside an idle connection.",
        figures: &[Figure::FailedTries, Figure::Recovery],
        applies: |case, _| case.store == Store::Pooled && case.faults.contains(&Fault::Hang),
    },
    Listed {
        reason: "After a freeze, the renewals on etcd are not answered before the next stall begins.",
        figures: &[Figure::LostHolds],
        applies: |case, _| case.store == Store::Etcd && case.faults == [Fault::Freeze, Fault::Stall],
    },
];

fn is_on_redis(case: &Case) -> bool {
    matches!(case.store, Store::Redis | Store::Quorum)
}

/// Why this tree is worse in that figure, if that is known.
pub(crate) fn reason(case: &Case, figures: &Figures, figure: Figure) -> Option<&'static str> {
    let mut all = PRICES.iter().chain(FAULTS);
    all.find(|listed| listed.figures.contains(&figure) && (listed.applies)(case, figures)).map(|listed| listed.reason)
}
