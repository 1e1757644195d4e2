//! Builds the test programs of the workspace, and asks each for its tests.

use std::path::PathBuf;
use std::process::Command;

use serde_json::Value;

use super::tier::{Needs, Tier};
use crate::run::{command, stdout};
use crate::targets::{AS_JSON, check_compiled, compile, test_targets, text};
use crate::workspace::cargo_test;

pub(super) struct Program {
    /// The folder of its crate and its own name, such as `tenure/lock`.
    pub(super) name: String,
    executable: PathBuf,
    folder: PathBuf,
    pub(super) tests: Vec<Test>,
}

pub(super) struct Test {
    pub(super) name: String,
    pub(super) needs: Needs,
    /// Tests with the same value may share a process. A trial that declares its needs shares one only with the trials of its store.
    pub(super) process: String,
}

impl Test {
    pub(super) fn starts_api_servers(&self) -> bool {
        self.needs.tier == Tier::Kubernetes || (self.needs.tier == Tier::Long && self.process.ends_with("kubernetes"))
    }
}

/// Builds the programs that may have tests of `last` or of an earlier tier. Also returns the names of the other programs.
pub(super) fn build(last: Tier) -> Result<(Vec<Program>, Vec<String>), String> {
    let mut wanted = Vec::new();
    let mut left_out = Vec::new();
    for target in test_targets()? {
        if last > Tier::Quick || Needs::of_module(&target.root, "")?.tier == Tier::Quick {
            wanted.push(target);
        } else {
            left_out.push(target.name);
        }
    }

    let mut build = cargo_test(&format!("--no-run {AS_JSON} --lib --bins"));
    let built = compile(build.args(wanted.iter().map(|target| format!("--test={}", target.name))))?;
    check_compiled(&wanted, &built)?;
    Ok((built.iter().map(Program::new).collect::<Result<_, _>>()?, left_out))
}

impl Program {
    /// Reads cargo's message about the program. An ignored test without a tier is an error, because no command would run it.
    fn new(built: &Value) -> Result<Self, String> {
        let folder = PathBuf::from(text(&built["manifest_path"])).with_file_name("");
        let name = format!("{}/{}", folder.file_name().unwrap_or_default().display(), text(&built["target"]["name"]));
        let mut program = Self { name, executable: text(&built["executable"]).into(), folder, tests: Vec::new() };
        let reasons = program.reasons_for_ignoring()?;
        for listed in program.list(&[])? {
            let trial = listed.strip_prefix('[').and_then(|rest| rest.split_once("] "));
            let name = trial.map_or(&*listed, |(_, name)| name);
            let module = name.rsplit_once("::").map_or("", |(module, _)| module);
            let reason = reasons.iter().find(|(ignored, _)| ignored == name).map(|(_, reason)| &**reason);
            let mut needs = Needs::of_module(text(&built["target"]["src_path"]).as_ref(), module)?;
            if let Some(declared) = trial.map(|(kind, _)| kind).or(reason) {
                needs = needs.and(declared).map_err(|error| format!("the test {name} of {}: {error}", program.name))?;
            }
            program.tests.push(Test { name: name.to_owned(), needs, process: trial.map_or("", |_| module).to_owned() });
        }
        Ok(program)
    }

    /// Starts the program in the folder in which cargo would.
    pub(super) fn command(&self) -> Command {
        let mut program = command(&self.executable);
        program.current_dir(&self.folder).env("CARGO_MANIFEST_DIR", &self.folder);
        program
    }

    fn list(&self, args: &[&str]) -> Result<Vec<String>, String> {
        let list = stdout(self.command().arg("--list").args(args))?;
        Ok(list.lines().filter_map(|line| Some(line.strip_suffix(": test")?.to_owned())).collect())
    }

    /// libtest only prints the reason when it passes over a test in a run.
    fn reasons_for_ignoring(&self) -> Result<Vec<(String, String)>, String> {
        let ignored = self.list(&["--ignored"])?.into_iter().filter(|name| !name.starts_with('['));
        let with_reason = |name: String| {
            let run = stdout(self.command().args(["--exact", &name]))?;
            let reason = run.lines().find_map(|line| Some(line.split_once(" ... ignored, ")?.1.to_owned()));
            Ok((name, reason.unwrap_or_default()))
        };
        ignored.map(with_reason).collect()
    }
}
