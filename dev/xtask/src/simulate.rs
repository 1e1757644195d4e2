//! `cargo xtask simulate`: runs the client in a simulated network, and checks that this finds known bugs.
//!
//! Each file in `tenure/tests/simulate/bugs` describes a bug: some words, and then a patch without line numbers. It names a
//! file, or a folder to search, so that moved code needs no new patch. The removed lines must occur exactly once:
//!
//! ```text
//! What it breaks, in words.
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
use crate::run::{cargo, read, run};
use crate::workspace::cargo_test;

const HERE: &str = "tenure/tests/simulate/bugs";
/// Each bug needs a build of the library, so that build leaves out the real stores, which the simulation does not use.
const TEST_WITH_BUG: &str = "test --package tenure --no-default-features --test simulate";
const PROMISES: &str = "every_promise_is_kept_in_every_weather";
const SEEDS: u64 = 20_000;

pub(crate) fn main(args: &[&str]) -> Outcome {
    let (mut seeds, mut seed, mut rest) = (SEEDS, 0, args.iter().copied());
    while let Some(arg) = rest.next() {
        let target = match arg {
            "--seeds" => &mut seeds,
            "--seed" => &mut seed,
            "--bugs" => return bugs(&rest.collect::<Vec<_>>()),
            _ => return Err(format!("`cargo xtask simulate` does not know {arg}: see --help")),
        };
        let value = rest.next().and_then(|value| value.parse().ok());
        *target = value.ok_or_else(|| format!("{arg} needs a number"))?;
    }
    let start = Instant::now();
    run(&mut play(cargo_test("--test simulate"), seeds, seed))?;
    Ok(format!("{seeds} seeds in {:.1} s with the build", start.elapsed().as_secs_f64()))
}

fn play(mut test: Command, seeds: u64, seed: u64) -> Command {
    test.args(["--", "--nocapture", PROMISES]);
    test.env("TENURE_CASES", seeds.to_string()).env("TENURE_SEED", seed.to_string());
    test
}

/// Plants all bugs, or those named, one after the other; each has to be found.
fn bugs(names: &[&str]) -> Outcome {
    let all = Bug::all()?;
    if let Some(other) = names.iter().find(|name| !all.iter().any(|bug| bug.name == **name)) {
        return Err(format!("there is no bug {other} in {HERE}"));
    }
    let target = std::env::var_os("CARGO_TARGET_DIR").unwrap_or_else(|| "target".into());
    let target = std::path::absolute(target).map_err(|error| format!("cannot find the target folder: {error}"))?;
    let (copy, target) = (target.join("bugs/sources"), target.join("bugs/target"));
    // Files of an earlier copy may have moved.
    let _ = fs::remove_dir_all(&copy);
    copy_tree(Path::new("."), &copy).map_err(|error| format!("cannot copy the sources: {error}"))?;
    let (mut table, mut missed) = (String::new(), 0);
    for bug in all.iter().filter(|bug| names.is_empty() || names.contains(&bug.name.as_str())) {
        let start = Instant::now();
        let verdict = bug.hunt(&copy, &target);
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
    fn all() -> Result<Vec<Self>, String> {
        let folder = fs::read_dir(HERE).map_err(|error| format!("{HERE} cannot be read: {error}"))?;
        let mut names: Vec<_> =
            folder.flatten().map(|entry| entry.file_name().to_string_lossy().into_owned()).collect();
        names.sort();
        names.iter().filter_map(|name| name.strip_suffix(".patch")).map(Self::read).collect()
    }

    fn read(name: &str) -> Result<Self, String> {
        let text = read(&format!("{HERE}/{name}.patch"))?;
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

    /// Plants the bug, runs the simulation, and says how it was found.
    fn hunt(&self, copy: &Path, target: &Path) -> Outcome {
        let (file, planted) = self.plant()?;
        let sound = read(&file.to_string_lossy())?;
        let write = |text| {
            fs::write(copy.join(&file), text).map_err(|error| format!("{} cannot be written: {error}", file.display()))
        };
        write(planted)?;
        let found = hunt(copy, target);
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

fn hunt(copy: &Path, target: &Path) -> Outcome {
    let test = || {
        let mut test = cargo(TEST_WITH_BUG);
        test.current_dir(copy).env("CARGO_TARGET_DIR", target).env("RUST_BACKTRACE", "0");
        test
    };
    let built = test().args(["--quiet", "--no-run"]).status();
    if !built.is_ok_and(|status| status.success()) {
        return Err("it does not compile".to_owned());
    }
    let output = play(test(), SEEDS, 0).output().map_err(|error| format!("the test did not start: {error}"))?;
    let text = String::from_utf8_lossy(&output.stdout).into_owned() + &String::from_utf8_lossy(&output.stderr);
    let seed = text.lines().find_map(|line| line.split_once("to play it again: ")?.1.rsplit_once(' '));
    let broken = text.lines().find_map(|line| Some(line.split_once(" BROKEN: ")?.1));
    match (seed, broken) {
        (Some((_, seed)), Some(broken)) => Ok(format!("seed {seed}: {}", broken.chars().take(100).collect::<String>())),
        (Some((_, seed)), None) => Ok(format!("seed {seed}, and not again")),
        _ if output.status.success() => Err(format!("{SEEDS} seeds broke no guarantee")),
        _ => Err(format!("the test ended without naming a seed: {}", output.status)),
    }
}

/// Copies `folder`, without hidden files and what cargo has built. Does not write files that are the same, so that cargo does not
/// build them again.
pub(crate) fn copy_tree(folder: &Path, copy: &Path) -> std::io::Result<()> {
    fs::create_dir_all(copy)?;
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        let (from, to): (PathBuf, _) = (entry.path(), copy.join(entry.file_name()));
        let is_hidden = entry.file_name().to_string_lossy().starts_with('.');
        if is_hidden || entry.file_name() == "node_modules" || from.join("CACHEDIR.TAG").exists() {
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
        let bugs = Bug::all().unwrap();
        assert!(bugs.len() >= 12, "{}", bugs.len());
        let lost: Vec<String> = bugs.iter().filter_map(|bug| bug.plant().err()).collect();
        assert!(lost.is_empty(), "{}", lost.join("\n"));
    }
}
