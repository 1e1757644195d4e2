//! Where this tree is worse than a release on purpose. Such a finding does not fail the comparison.
//! An overlap or a false result is never listed.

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
const PRICES: &[Listed] = &[
    Listed {
        reason: "A process that has lost a lock does not wait for its releases when it exits, because other threads may still work.",
        excess: &[(Figure::LocksLeft, 3)],
        applies: |case, figures| case.ending == Ending::Return && figures.lost_holds + figures.lost_short_holds > 0,
    },
    Listed {
        reason: "While Redis is silent, the client keeps up to five connections to each server, because a late answer can save a hold.",
        excess: &[(Figure::PeakConnections, 12)],
        applies: |case, figures| {
            let servers = if case.store == Store::Quorum { 3 } else { 1 };
            let is_silence = |fault: &Fault| matches!(fault, Fault::Stall | Fault::Silent | Fault::Pause | Fault::Slow);
            is_on_redis(case) && case.faults.iter().any(is_silence) && figures.peak_connections <= 5 * servers
        },
    },
    Listed {
        reason: "After a freeze, a silent Postgres gets further connections as it does at other times, because the silent ones may be dead.",
        excess: &[(Figure::PeakConnections, 12)],
        applies: |case, figures| {
            let is_on_postgres = matches!(case.store, Store::Postgres | Store::Pooled);
            is_on_postgres
                && case.faults.first() == Some(&Fault::Freeze)
                && figures.peak_connections <= MOST_TO_POSTGRES
        },
    },
];

/// Twice the default pool, one connection for notifications, and a few that cancel a statement.
const MOST_TO_POSTGRES: usize = 20;

fn is_on_redis(case: &Case) -> bool {
    matches!(case.store, Store::Redis | Store::Quorum)
}

/// Why a figure of this tree exceeds that of the better release by so much, if that is known.
pub(crate) fn reason(case: &Case, figures: &Figures, figure: Figure, excess: usize) -> Option<&'static str> {
    let covers = |listed: &&Listed| {
        let is_within = listed.excess.iter().any(|(named, most)| *named == figure && excess <= *most);
        is_within && (listed.applies)(case, figures)
    };
    PRICES.iter().find(covers).map(|listed| listed.reason)
}
