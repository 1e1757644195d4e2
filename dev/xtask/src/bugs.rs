//! Plants known bugs, to show that the simulation and the chaos runs can fail.
//!
//! Each file in their folders `bugs` describes a bug: some words, and then a patch without line numbers. It names a
//! file, or a folder to search, so that moved code needs no new patch. The removed lines must occur exactly once:
//!
//! ```text
//! A sentence that describes the bug.
//!
//! --- tenure/src
//! -        let deadline = certain_until(sent, ttl);
//! +        let deadline = certain_until(now, ttl);
//! ```
//!
//! The bugs are planted in a copy of the sources with its own target folder, so that no build with a bug is ever reused.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use crate::Outcome;
use crate::run::read;

/// Gets a bug's name and the command that runs the test program with that bug, and says how the bug was found.
type Hunt = fn(&str, Command) -> Outcome;

/// Plants all bugs, or those named, one after the other; each has to be found.
pub(crate) fn find(folder: &str, names: &[&str], test: fn() -> Command, hunt: Hunt) -> Outcome {
    let all = Bug::all(folder)?;
    if let Some(other) = names.iter().find(|name| !all.iter().any(|bug| bug.name == **name)) {
        return Err(format!("there is no bug {other} in {folder}"));
    }
    let target = std::env::var_os("CARGO_TARGET_DIR").unwrap_or_else(|| "target".into());
    let target = std::path::absolute(target).map_err(|error| format!("cannot find the target folder: {error}"))?;
    let (copy, target) = (target.join("bugs/sources"), target.join("bugs/target"));
    // Files of an earlier copy may have moved.
    let _ = fs::remove_dir_all(&copy);
    copy_tree(Path::new("."), &copy).map_err(|error| format!("cannot copy the sources: {error}"))?;
    let test = || {
        let mut test = test();
        test.current_dir(&copy).env("CARGO_TARGET_DIR", &target).env("RUST_BACKTRACE", "0");
        test
    };
    let (mut table, mut missed) = (String::new(), 0);
    for bug in all.iter().filter(|bug| names.is_empty() || names.contains(&bug.name.as_str())) {
        let start = Instant::now();
        let verdict = bug.while_planted(&copy, || {
            let built = test().arg("--no-run").status().is_ok_and(|status| status.success());
            if built { hunt(&bug.name, test()) } else { Err("it does not compile".to_owned()) }
        });
        let seconds = start.elapsed().as_secs_f64();
        missed += u32::from(verdict.is_err());
        let verdict = verdict.unwrap_or_else(|why| format!("NOT FOUND: {why}"));
        println!("== {}: {verdict} ({seconds:.0} s)", bug.name);
        table += &format!("{:32} {verdict}\n", bug.name);
    }
    println!("\n{table}");
    if missed == 0 { Ok("every bug was found".to_owned()) } else { Err(format!("{missed} bugs were not found")) }
}

struct Bug {
    name: String,
    /// A file, or a folder with the file in it.
    place: PathBuf,
    /// Removed lines, and those that replace them.
    changes: Vec<(String, String)>,
}

impl Bug {
    fn all(folder: &str) -> Result<Vec<Self>, String> {
        let files = fs::read_dir(folder).map_err(|error| format!("{folder} cannot be read: {error}"))?;
        let mut names: Vec<_> = files.flatten().map(|entry| entry.file_name().to_string_lossy().into_owned()).collect();
        names.sort();
        names.iter().filter_map(|name| name.strip_suffix(".patch")).map(|name| Self::read(folder, name)).collect()
    }

    fn read(folder: &str, name: &str) -> Result<Self, String> {
        let text = read(&format!("{folder}/{name}.patch"))?;
        let (_, rest) = text.split_once("\n--- ").ok_or_else(|| format!("bug {name} names no file: --- path"))?;
        let (place, rest) = rest.split_once('\n').unwrap_or((rest, ""));
        let (mut changes, mut grows) = (Vec::<(String, String)>::new(), false);
        for line in rest.lines() {
            let (out, line) = match line.split_at_checked(1) {
                Some(("-", line)) => (true, line),
                Some(("+", line)) => (false, line),
                _ => return Err(format!("bug {name} has a line that is neither - nor +: {line}")),
            };
            if changes.is_empty() || (out && grows) {
                changes.push(Default::default());
            }
            grows = !out;
            let (old, new) = changes.last_mut().expect("there is one");
            *if out { old } else { new } += &format!("{line}\n");
        }
        Ok(Self { name: name.to_owned(), place: place.into(), changes })
    }

    /// The file that the patch fits, and its text with the bug.
    fn plant(&self) -> Result<(PathBuf, String), String> {
        let Self { name, place, .. } = self;
        let unreadable = |error| format!("bug {name}: cannot read {}: {error}", place.display());
        let mut planted = Vec::new();
        for file in sources(place).map_err(unreadable)? {
            let text = fs::read_to_string(&file).map_err(unreadable)?;
            planted.extend(self.plant_in(text).map(|text| (file, text)));
        }
        match planted.len() {
            1 => Ok(planted.remove(0)),
            n => Err(format!(
                "bug {name} fits {n} files in {}, but must fit exactly one: update its patch",
                place.display()
            )),
        }
    }

    /// The text with the bug, if the removed lines occur exactly once.
    fn plant_in(&self, text: String) -> Option<String> {
        self.changes.iter().try_fold(text, |text, (old, new)| {
            let fits = !old.is_empty() && text.matches(old.as_str()).count() == 1;
            fits.then(|| text.replace(old, new))
        })
    }

    fn while_planted(&self, copy: &Path, hunt: impl FnOnce() -> Outcome) -> Outcome {
        let (file, planted) = self.plant()?;
        let sound = read(&file.to_string_lossy())?;
        let write = |text| {
            fs::write(copy.join(&file), text).map_err(|error| format!("{} cannot be written: {error}", file.display()))
        };
        write(planted)?;
        let found = hunt();
        write(sound)?;
        found
    }
}

/// The source files of a folder, or the file itself.
fn sources(place: &Path) -> std::io::Result<Vec<PathBuf>> {
    if place.is_file() {
        return Ok(vec![place.to_owned()]);
    }
    let mut files = Vec::new();
    for entry in fs::read_dir(place)? {
        let path = entry?.path();
        if path.is_dir() || path.extension().is_some_and(|extension| extension == "rs") {
            files.extend(sources(&path)?);
        }
    }
    Ok(files)
}

/// Copies `folder`, without hidden files and what cargo has built. Does not write files that are the same, so that cargo does not
/// build them again.
pub(crate) fn copy_tree(folder: &Path, copy: &Path) -> std::io::Result<()> {
    fs::create_dir_all(copy)?;
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        let (from, to): (PathBuf, _) = (entry.path(), copy.join(entry.file_name()));
        let is_hidden = entry.file_name().to_string_lossy().starts_with('.');
        let is_generated = entry.file_name() == "node_modules" || entry.file_name() == "target";
        if is_hidden || is_generated || from.join("CACHEDIR.TAG").exists() {
            continue;
        } else if entry.file_type()?.is_dir() {
            copy_tree(&from, &to)?;
        } else {
            let content = fs::read(&from)?;
            if fs::read(&to).ok().as_ref() != Some(&content) {
                fs::write(&to, content)?;
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::Bug;

    #[test]
    fn every_bug_still_has_its_place() {
        std::env::set_current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../..")).unwrap();
        let bugs: Vec<_> = ["simulate", "chaos", "jobs"]
            .iter()
            .flat_map(|test| Bug::all(&format!("tenure/tests/{test}/bugs")).unwrap())
            .collect();
        assert!(bugs.len() >= 12, "{}", bugs.len());
        let lost: Vec<String> = bugs.iter().filter_map(|bug| bug.plant().err()).collect();
        assert!(lost.is_empty(), "{}", lost.join("\n"));
    }
}
