//! A finding: what was found, why it matters, and what to do.

use serde::Serialize;

use crate::shared::exit::Result;
use crate::shared::output::{BOLD, DIM, GREEN, Output, RED, YELLOW, count, json, paint, print, printable};
use crate::shared::schema::{self, Difference};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Level {
    Ok,
    /// Good to know. The guarantees hold.
    Note,
    /// A guarantee depends on something that may well fail.
    Warning,
    /// A guarantee does not hold, or locks do not work.
    Error,
}

#[derive(Debug, Serialize)]
pub(super) struct Finding {
    pub(super) level: Level,
    /// A word that names the check, for programs.
    pub(super) check: &'static str,
    /// A server's address, a file, or the whole group.
    place: String,
    pub(super) found: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    why: String,
    /// Line by line. Lines of a configuration can be copied as they are.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    fix: Vec<String>,
}

#[derive(Debug, Default)]
pub(super) struct Findings {
    /// Where the next findings are made.
    place: String,
    pub(super) all: Vec<Finding>,
}

impl Findings {
    /// The next findings are about this place.
    pub(super) fn at(&mut self, place: &str) -> &mut Self {
        place.clone_into(&mut self.place);
        self
    }

    /// Reports how the tables differ from the expected ones.
    pub(super) fn tables(&mut self, differences: tenure::Result<Vec<Difference>>) {
        match differences {
            Ok(differences) if differences.is_empty() => {}
            Ok(differences) => {
                let why = "With such tables, locks and jobs can fail, be lost in a crash, or be granted twice by earlier versions.";
                self.error("tables", schema::text(&differences), why, &schema::fixes(&differences));
            }
            Err(error) => self.warning("skipped", error.to_string(), "So the tables were not checked.", &[]),
        }
    }

    pub(super) fn ok(&mut self, check: &'static str, found: impl Into<String>) {
        self.add(Level::Ok, check, found, "", &[]);
    }

    pub(super) fn note(&mut self, check: &'static str, found: impl Into<String>, why: &str, fix: &[&str]) {
        self.add(Level::Note, check, found, why, fix);
    }

    pub(super) fn warning(&mut self, check: &'static str, found: impl Into<String>, why: &str, fix: &[&str]) {
        self.add(Level::Warning, check, found, why, fix);
    }

    pub(super) fn error(&mut self, check: &'static str, found: impl Into<String>, why: &str, fix: &[&str]) {
        self.add(Level::Error, check, found, why, fix);
    }

    pub(super) fn add(&mut self, level: Level, check: &'static str, found: impl Into<String>, why: &str, fix: &[&str]) {
        let fix = fix.iter().map(ToString::to_string).collect();
        let (place, why) = (self.place.clone(), why.to_owned());
        self.all.push(Finding { level, check, place, found: found.into(), why, fix });
    }

    pub(super) fn worst(&self) -> Level {
        self.all.iter().map(|finding| finding.level).max().unwrap_or(Level::Ok)
    }

    /// Prints a JSON line for each finding, or text with a paragraph for each place.
    pub(super) fn print(&self, out: Output) -> Result<()> {
        if out.json {
            return self.all.iter().try_for_each(|finding| print(&json(finding)));
        }
        let (mut text, mut place) = (String::new(), "");
        for finding in &self.all {
            if finding.place != place {
                place = &finding.place;
                text += &format!("{}{}\n", if text.is_empty() { "" } else { "\n" }, paint(BOLD, &printable(place)));
            }
            let level = match finding.level {
                Level::Ok => paint(GREEN, "ok     "),
                Level::Note => "note   ".to_owned(),
                Level::Warning => paint(YELLOW, "warning"),
                Level::Error => paint(RED, "error  "),
            };
            text += &format!("  {level}  {}: {}\n", finding.check, printable(&finding.found));
            text += &wrapped(&printable(&finding.why));
            for line in &finding.fix {
                text += &format!("{INDENT}{} {}\n", paint(DIM, "→"), printable(line));
            }
        }
        let count_of = |level: Level, name| count(self.all.iter().filter(|one| one.level == level).count(), name);
        let counts = [(Level::Error, "error"), (Level::Warning, "warning"), (Level::Note, "note")];
        print(&format!("{text}\n{}", counts.map(|(level, name)| count_of(level, name)).join(", ")))
    }
}

const INDENT: &str = "           ";

/// `text` in indented lines of at most 100 characters.
fn wrapped(text: &str) -> String {
    let mut lines = Vec::<String>::new();
    for word in text.split_whitespace() {
        match lines.last_mut() {
            Some(line) if line.chars().count() + word.chars().count() < 100 => *line += &format!(" {word}"),
            _ => lines.push(format!("{INDENT}{word}")),
        }
    }
    lines.iter().map(|line| format!("{line}\n")).collect()
}
