//! Remembers which steps of a release have passed, so that another run on the same commit goes on with the others.

use std::fs;
use std::path::PathBuf;

use crate::run::{command, output, target_folder};

/// The steps that have passed on one commit. Each is a file with the step's remark.
pub(crate) struct Passed {
    commit: String,
    folder: PathBuf,
}

impl Passed {
    pub(crate) fn on_this_commit() -> Result<Self, String> {
        let commit = clean_commit().ok_or("a release needs a git commit without further changes")?;
        let folder = target_folder().join("passed").join(&commit);
        Ok(Self { commit, folder })
    }

    /// The remark of that step, if it has passed.
    pub(crate) fn remark(&self, step: &str) -> Option<String> {
        fs::read_to_string(self.folder.join(step)).ok()
    }

    /// Fails if the sources have changed during the release, because a step has then checked or built something else.
    pub(crate) fn check_unchanged(&self) -> Result<(), String> {
        if clean_commit().as_ref() != Some(&self.commit) {
            return Err("the sources have changed during the release. Commit them, and start it again".to_owned());
        }
        Ok(())
    }

    pub(crate) fn add(&self, step: &str, remark: &str) -> Result<(), String> {
        let written = fs::create_dir_all(&self.folder).and_then(|()| fs::write(self.folder.join(step), remark));
        written.map_err(|error| format!("cannot write to {}: {error}", self.folder.display()))
    }
}

/// The present commit, unless a file differs from it.
fn clean_commit() -> Option<String> {
    let changes = output(command("git").args(["status", "--porcelain"]))?;
    let commit = output(command("git").args(["rev-parse", "HEAD"]))?;
    changes.is_empty().then(|| commit.trim().to_owned())
}
