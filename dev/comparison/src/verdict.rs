//! The figures of all versions in one case, and what they say about the last version.

use std::collections::BTreeMap;

use crate::case::Case;
use crate::figures::{Figure, Figures};
use crate::listed;
use crate::version::Version;

pub(crate) struct Comparison {
    pub(crate) case: Case,
    /// The oldest comes first, and the last one is judged.
    pub(crate) versions: Vec<Version>,
    /// In the same order. `None` for a run that has failed.
    pub(crate) figures: Vec<Option<Figures>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Finding {
    /// Without all runs, nothing is known.
    RunFailed,
    Worse(Figure),
}

pub(crate) fn heading(versions: &[Version]) -> String {
    let versions: Vec<_> = versions.iter().map(|version| version.name()).collect();
    let mut columns = vec!["store", "faults", "end"];
    columns.extend(Figure::ALL.map(Figure::name));
    format!(
        "Each figure is given for {}. `!` marks a figure that must be 0, or one that is clearly worse than in an earlier version.\n\n| {} |\n|{}",
        versions.join(" / "),
        columns.join(" | "),
        " --- |".repeat(columns.len())
    )
}

impl Comparison {
    /// The findings against the judged version that are not listed.
    pub(crate) fn findings(&self) -> Vec<Finding> {
        if self.figures.iter().any(Option::is_none) {
            return vec![Finding::RunFailed];
        }
        self.worse_figures().filter(|figure| self.listed_reason(*figure).is_none()).map(Finding::Worse).collect()
    }

    /// How often the case may run alone until its findings repeat. A grave finding depends on exact timing.
    pub(crate) fn runs_alone(&self) -> usize {
        let is_grave = |finding: &Finding| matches!(finding, Finding::Worse(figure) if figure.is_grave());
        match self.findings() {
            findings if findings.iter().any(is_grave) => 4,
            findings if findings.is_empty() => 0,
            _ => 1,
        }
    }

    /// A line for each finding that both comparisons have.
    pub(crate) fn repeats_of(&self, first: &Self) -> Vec<String> {
        let is_repeat = |finding: &Finding| *finding == Finding::RunFailed || first.findings().contains(finding);
        let line = |finding| match finding {
            Finding::RunFailed => format!("{}: a run has failed", self.case),
            Finding::Worse(figure) => format!("{}: {}: {}", self.case, figure.name(), self.cell(figure)),
        };
        // If a run of the first comparison has failed, the second one stands alone.
        let is_first_complete = first.findings() != [Finding::RunFailed];
        self.findings().into_iter().filter(|finding| !is_first_complete || is_repeat(finding)).map(line).collect()
    }

    pub(crate) fn row(&self) -> String {
        let Case { store, ending, .. } = self.case;
        let cells = Figure::ALL.map(|figure| self.cell(figure));
        format!("| {} | {} | {} | {} |", store.name(), self.case.label(), ending.name(), cells.join(" | "))
    }

    fn cell(&self, figure: Figure) -> String {
        let text = |version: usize| match self.value(version, figure) {
            Some(value) if self.is_worse(version, figure) => format!("{value}!"),
            Some(value) => value.to_string(),
            None => "-".to_owned(),
        };
        (0..self.versions.len()).map(text).collect::<Vec<_>>().join(" / ")
    }

    fn worse_figures(&self) -> impl Iterator<Item = Figure> {
        Figure::ALL.into_iter().filter(|figure| self.is_worse(self.versions.len() - 1, *figure))
    }

    /// The lists are about this tree, and excuse no release.
    fn listed_reason(&self, figure: Figure) -> Option<&'static str> {
        if self.versions.last() != Some(&Version::TODAY) || figure.is_grave() {
            return None;
        }
        let judged = self.versions.len() - 1;
        let excess = self.value(judged, figure)?.saturating_sub(self.best_before(judged, figure)?);
        listed::reason(&self.case, self.figures[judged].as_ref()?, figure, excess)
    }

    /// Whether the version with that index is clearly worse than the best one before it.
    fn is_worse(&self, version: usize, figure: Figure) -> bool {
        let Some(value) = self.value(version, figure) else { return false };
        value > figure.limit(self.best_before(version, figure).unwrap_or(value))
    }

    fn best_before(&self, version: usize, figure: Figure) -> Option<usize> {
        (0..version).filter_map(|earlier| self.value(earlier, figure)).min()
    }

    fn value(&self, version: usize, figure: Figure) -> Option<usize> {
        figure.of(self.figures[version].as_ref()?)
    }
}

/// Each listed reason that these comparisons have met, with its cases.
pub(crate) fn listed_findings(comparisons: &[Comparison]) -> String {
    let mut cases: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for comparison in comparisons {
        let case = format!("{} {}", comparison.case.store.name(), comparison.case.label());
        for reason in comparison.worse_figures().filter_map(|figure| comparison.listed_reason(figure)) {
            let known = cases.entry(reason).or_default();
            if !known.contains(&case) {
                known.push(case.clone());
            }
        }
    }
    cases.iter().map(|(reason, cases)| format!("Listed: {reason}\n  {}\n", cases.join("; "))).collect()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::case::{Ending, Fault, Store};

    fn compare(figures: [Option<Figures>; 3]) -> Comparison {
        let case = Case::new(Store::Redis, &[Fault::Cut], 1);
        Comparison { case, versions: Version::ALL.into(), figures: figures.into() }
    }

    fn failing(failed_tries: usize) -> Option<Figures> {
        Some(Figures { failed_tries, ..Figures::default() })
    }

    #[test]
    fn this_tree_is_judged_against_the_better_release() {
        let worse = vec![Finding::Worse(Figure::FailedTries)];
        for (tries, findings) in [([0, 99, 99], &worse), ([99, 0, 99], &worse), ([0, 99, 8], &Vec::new())] {
            assert_eq!(compare(tries.map(failing)).findings(), *findings, "{tries:?}");
        }
    }

    #[test]
    fn an_overlap_is_a_finding_also_if_the_releases_have_longer_ones() {
        let overlap = |micros| Some(Figures { overlap: Duration::from_micros(micros), ..Figures::default() });
        assert_eq!(compare([900_000, 900_000, 1].map(overlap)).findings(), [Finding::Worse(Figure::Overlap)]);
    }

    #[test]
    fn a_listed_price_excuses_only_its_own_cases_and_only_up_to_its_size() {
        let left = |locks| Some(Figures { locks_left: Some(locks), lost_short_holds: 1, ..Figures::default() });
        for (ending, today, is_found) in
            [(Ending::Return, 3, false), (Ending::Return, 4, true), (Ending::Close, 3, true)]
        {
            let mut comparison = compare([0, 9, today].map(left));
            comparison.case.ending = ending;
            assert_eq!(!comparison.findings().is_empty(), is_found, "{}", comparison.row());
        }
    }

    #[test]
    fn a_finding_counts_if_it_repeats_and_a_failed_run_hides_none() {
        let good = compare([0, 0, 0].map(failing));
        let worse = compare([0, 0, 99].map(failing));
        let failed = compare([None, failing(0), failing(0)]);
        for (first, second, lines) in
            [(&worse, &good, 0), (&worse, &worse, 1), (&worse, &failed, 1), (&failed, &worse, 1), (&failed, &good, 0)]
        {
            assert_eq!(second.repeats_of(first).len(), lines, "{} and then {}", first.row(), second.row());
        }
    }
}
