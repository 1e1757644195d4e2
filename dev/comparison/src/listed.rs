//! Where this tree is known to be worse than a release. Such a finding does not fail the comparison. An overlap is never listed.

use crate::case::{Case, Ending};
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
const FAULTS: &[Listed] = &[];

/// Why this tree is worse in that figure, if that is known.
pub(crate) fn reason(case: &Case, figures: &Figures, figure: Figure) -> Option<&'static str> {
    let mut all = PRICES.iter().chain(FAULTS);
    all.find(|listed| listed.figures.contains(&figure) && (listed.applies)(case, figures)).map(|listed| listed.reason)
}
