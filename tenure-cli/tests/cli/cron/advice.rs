//! Each line that `--check` or the manual recommends passes the check, and ends as its work does.
//!
//! Tier: ci.

use super::files::check;
use super::once::{fake_programs, run_once};
use crate::support::Store;

/// When a line's report must be sent.
#[derive(Clone, Copy)]
enum Reports {
    Always,
    Failure,
    Success,
    Never,
}

struct Advice {
    /// A line that gets the advice from `--check`, or a page of the manual.
    source: &'static str,
    /// The advice as it's worded there.
    quote: &'static str,
    line: &'static str,
    reports: Reports,
}

const CRON: &str = include_str!("../../../../docs/cron.md");
const JOB_COMMANDS: &str = include_str!("../../../../docs/job-commands.md");

#[rustfmt::skip]
const ADVICE: [Advice; 13] = [
    Advice { source: "./a; curl b", quote: "`WORK; rc=$?; REPORT; exit $rc`", line: "WORK; rc=$?; REPORT; exit $rc", reports: Reports::Always },
    Advice { source: CRON, quote: "`./job; rc=$?; curl …; exit $rc`", line: "sh -c 'work ARGUMENT; rc=$?; REPORT; exit $rc'", reports: Reports::Always },
    Advice { source: "./a || curl b", quote: "`WORK || { REPORT; exit 1; }`", line: "WORK || { REPORT; exit 1; }", reports: Reports::Failure },
    Advice { source: CRON, quote: "`./job || { curl …; exit 1; }`", line: "cd . && WORK || { REPORT; exit 1; }", reports: Reports::Failure },
    Advice { source: "pg_dump | gzip; ./b", quote: "`&&` in place of the `;`", line: "WORK && REPORT", reports: Reports::Success },
    Advice { source: JOB_COMMANDS, quote: "|| true; }", line: "WORK && { REPORT || true; }", reports: Reports::Success },
    Advice { source: "[ $(date) = 1 ] && ./a", quote: "`if TEST; then COMMAND; fi`", line: "if [ -d . ]; then WORK; fi", reports: Reports::Never },
    Advice { source: "dash -c './a &> b'", quote: "`> FILE 2>&1`", line: "dash -c 'work ARGUMENT > log 2>&1'", reports: Reports::Never },
    Advice { source: "dash -c './a &> b'", quote: "`>> FILE 2>&1`", line: "WORK >> log 2>&1", reports: Reports::Never },
    Advice { source: "./a &2> b", quote: "`2> FILE`", line: "WORK 2> log", reports: Reports::Never },
    Advice { source: "sh -c './a | gzip'", quote: "bash, and start it with `set -o pipefail;`", line: "bash -c 'set -o pipefail; work ARGUMENT | gzip > out'", reports: Reports::Never },
    Advice { source: "flock f ./a\n@daily flock f ./b", quote: "Keep flock, and write", line: "tenure run own -- flock lock work ARGUMENT", reports: Reports::Never },
    Advice { source: "./a | gzip", quote: "`SHELL=/bin/bash`", line: "set -o pipefail; work ARGUMENT | gzip > out", reports: Reports::Never },
];

#[test]
fn each_piece_of_advice_is_still_given() {
    for Advice { source, quote, .. } in ADVICE {
        let is_page = source.starts_with('#');
        let text = if is_page { source.to_owned() } else { check(format!("@daily {source}")).said.concat() };
        assert!(text.contains(quote), "{quote}: {text:.500}");
    }
}

#[test]
fn each_recommended_line_fails_and_reports_as_its_work_says() {
    for shell in ["/bin/sh", "/bin/bash"] {
        let store = Store::sqlite();
        let variables = format!("SHELL={shell}\nPATH={}", fake_programs(&store));
        let mut commands = Vec::new();
        let mut expected = Vec::new();
        for advice in ADVICE.iter().filter(|advice| shell == "/bin/bash" || !advice.quote.contains("SHELL=")) {
            for (work, report) in
                [("work ARGUMENT", "curl x"), ("pg_dump ARGUMENT | gzip > out", "echo x | cat > sent")]
            {
                for (argument, fails) in [("healthy", false), ("broken", true)] {
                    let line =
                        advice.line.replace("WORK", work).replace("REPORT", report).replace("ARGUMENT", argument);
                    assert_eq!(check(format!("{variables}\n# tenure: x\n@daily {line}")).said, [""; 0], "{line}");
                    let reports = match advice.reports {
                        Reports::Always => true,
                        Reports::Failure => fails,
                        Reports::Success => !fails,
                        Reports::Never => false,
                    };
                    commands.push(line);
                    expected.push((fails, reports));
                }
            }
        }

        let outcomes = run_once(&store, &variables, &commands);
        for ((command, outcome), expected) in commands.iter().zip(outcomes).zip(expected) {
            assert_eq!((outcome.code != 0, outcome.files.contains_key("sent")), expected, "{shell}: {command}");
        }
    }
}
