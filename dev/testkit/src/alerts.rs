//! Runs the shipped alerts in `promtool`, on the series of a real scrape.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::process::Command;

use crate::missing::missing;

const RULES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/monitoring/alerts.yml");
/// A case lasts so many minutes, with one scrape in each.
const MINUTES: usize = 40;

/// What Prometheus scrapes for 40 minutes, and all alerts that fire in that time.
#[derive(Debug)]
pub struct Case {
    name: String,
    fires: &'static [&'static str],
    /// The values of each series in the notation of `promtool`, by instance and series.
    series: BTreeMap<(String, String), String>,
    /// The instance that was added last.
    instance: String,
}

impl Case {
    /// A case in which these alerts fire, and no others.
    pub fn new(name: &str, fires: &'static [&'static str]) -> Self {
        Self { name: name.to_owned(), fires, series: BTreeMap::new(), instance: String::new() }
    }

    /// Adds an instance that always answers with this text.
    #[must_use]
    pub fn scraping(self, instance: &str, text: &str) -> Self {
        self.scraping_with(instance, text, |value| format!("{value}x{MINUTES}"))
    }

    /// Adds an instance with the series of this text. `values` makes the values of a series from its value in the text.
    #[must_use]
    pub fn scraping_with(mut self, instance: &str, text: &str, values: impl Fn(&str) -> String) -> Self {
        instance.clone_into(&mut self.instance);
        let samples = text.lines().filter(|line| !line.starts_with('#')).filter_map(|line| line.rsplit_once(' '));
        for (series, value) in samples.chain([("up", "1")]) {
            self.series.insert((instance.to_owned(), series.to_owned()), values(value));
        }
        self
    }

    /// Gives other values to a series of the last instance.
    ///
    /// # Panics
    ///
    /// If its scrape has no such series.
    #[must_use]
    pub fn with(mut self, series: &str, values: &str) -> Self {
        let found = self.series.get_mut(&(self.instance.clone(), series.to_owned()));
        values.clone_into(found.unwrap_or_else(|| panic!("{}: the scrape has no series {series}", self.name)));
        self
    }

    fn yaml(&self) -> String {
        let mut text = "- interval: 1m\n  input_series:\n".to_owned();
        for ((instance, series), values) in &self.series {
            let (name, labels) = series.split_once('{').unwrap_or((series, "}"));
            let series = format!("{name}{{job=\"shop\",instance=\"{instance}\",{labels}");
            let _ = writeln!(text, "  - {{ series: {series:?}, values: {values:?} }}");
        }
        // The name is in a comment, because older versions of `promtool` only print the query of a case that fails.
        let fired = format!("group by (alertname) (max_over_time(ALERTS{{alertstate='firing'}}[1h])) # {}", self.name);
        let expected = self.fires.iter().map(|alert| format!("{{ labels: '{{alertname=\"{alert}\"}}', value: 1 }}"));
        let expected = expected.collect::<Vec<_>>().join(", ");
        text + &format!(
            "  promql_expr_test: [{{ expr: {fired:?}, eval_time: {MINUTES}m, exp_samples: [{expected}] }}]\n"
        )
    }
}

/// Checks the rules, and runs the cases.
///
/// # Panics
///
/// If other alerts fire than a case names, or if an alert of the rule group `group` fires in no case.
pub fn check(group: &str, cases: &[Case]) {
    promtool(&["check", "rules", "--lint-fatal", RULES]);
    let dir = tempfile::tempdir().expect("a temporary folder can be made");
    let (file, tests) = (dir.path().join("tests.yml"), cases.iter().map(Case::yaml).collect::<String>());
    std::fs::write(&file, format!("rule_files: [{RULES:?}]\ntests:\n{tests}")).expect("the folder can be written");
    promtool(&["test", "rules", &file.to_string_lossy()]);

    let rules = std::fs::read_to_string(RULES).expect("the rules can be read");
    let rules = rules.split("- name: ").find(|rules| rules.lines().next() == Some(group)).expect("the group exists");
    for alert in rules.lines().filter_map(|line| line.trim().strip_prefix("- alert: ")) {
        assert!(cases.iter().any(|case| case.fires.contains(&alert)), "no case fires {alert}");
    }
}

fn promtool(args: &[&str]) {
    let output =
        Command::new("promtool").args(args).output().unwrap_or_else(|error| missing("promtool", "prometheus", error));
    let [out, errors] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    assert!(output.status.success(), "promtool {args:?}:\n{out}{errors}");
}
