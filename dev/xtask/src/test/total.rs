//! The sum of what the test processes have printed.

use crate::Outcome;

/// How many of its last lines are repeated for each failed test.
const FAILURE_LINES: usize = 40;

#[derive(Default)]
pub(super) struct Total {
    passed: usize,
    failed: usize,
    /// The conformance tests of capabilities that a store does not have.
    inapplicable: usize,
    /// The end of each failed test's output.
    failures: String,
}

impl Total {
    /// Adds the output of a process that had to run `count` tests. Returns whether it ran all of them without a failure.
    pub(super) fn add(&mut self, source: &str, output: &str, count: usize, is_success: bool) -> bool {
        let counts = output.lines().rev().find_map(|line| line.strip_prefix("test result: ")).unwrap_or_default();
        let [passed, failed, inapplicable] = [" passed", " failed", " ignored"].map(|what| {
            let number = counts.split(what).next().and_then(|before| before.split_whitespace().last());
            number.and_then(|number| number.parse().ok()).unwrap_or(0_usize)
        });
        self.passed += passed;
        self.inapplicable += inapplicable;
        let has_passed = is_success && passed + inapplicable == count;
        if !has_passed {
            self.failed += failed.saturating_sub(1);
            self.add_failure(&format!("{source}: {passed} of {count} tests passed\n{}", excerpt(output)));
        }
        has_passed
    }

    pub(super) fn add_failure(&mut self, text: &str) {
        self.failed += 1;
        self.failures += &format!("\n{text}\n");
    }

    pub(super) fn outcome(self) -> Outcome {
        let mut sum = format!("{} passed, {} failed", self.passed, self.failed);
        if self.inapplicable > 0 {
            sum += &format!(", {} do not apply to their store", self.inapplicable);
        }
        if self.failed == 0 { Ok(sum) } else { Err(format!("{}\n{sum}", self.failures)) }
    }
}

/// The end of the run itself, and the end of each failed test's output, which begins with `---- name ----`.
fn excerpt(output: &str) -> String {
    // A backtrace would push out the message.
    let is_frame = |line: &str| {
        line.strip_prefix(' ')
            .and_then(|line| line.trim_start().split_once(": "))
            .is_some_and(|(n, _)| n.parse::<u8>().is_ok())
    };
    let is_noise = |line: &str| line.is_empty() || line.ends_with(" ... ok") || is_frame(line);
    let lines: Vec<_> = output.lines().filter(|line| !is_noise(line)).collect();
    let parts = lines.chunk_by(|_, next| !(next.starts_with("---- ") && next.ends_with(" ----")));
    let ends = parts.flat_map(|part| [&part[..1], &part[part.len().saturating_sub(FAILURE_LINES).max(1)..]].concat());
    ends.collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use super::{FAILURE_LINES, Total, excerpt};

    const THREE: &str = "test result: ok. 3 passed; 0 failed; 1 ignored; 0 measured; 0 filtered out";

    #[test]
    fn the_counts_of_all_test_programs_are_summed() {
        let mut total = Total::default();
        assert!(total.add("a", THREE, 4, true));
        assert!(!total.add("b", "test result: FAILED. 4 passed; 2 failed; 0 ignored; 0 measured", 6, false));
        assert!(total.outcome().unwrap_err().ends_with("\n7 passed, 2 failed, 1 do not apply to their store"));
    }

    #[test]
    fn a_process_fails_if_it_crashes_or_leaves_a_test_out() {
        for (output, count, is_success) in [(THREE, 4, false), (THREE, 5, true), ("running 4 tests", 4, true)] {
            let mut total = Total::default();
            assert!(!total.add("a", output, count, is_success) && total.outcome().is_err());
        }
    }

    #[test]
    fn the_end_of_each_failure_is_kept() {
        let long = "\nline".repeat(FAILURE_LINES);
        let output = format!("test a ... ok\nfailures:\n---- b ----\nbusy\n  12: main\n---- c stdout ----\ncut{long}");
        assert_eq!(excerpt(&output), format!("failures:\n---- b ----\nbusy\n---- c stdout ----{long}"));
    }
}
