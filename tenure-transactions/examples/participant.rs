//! A participant of your own: a folder in which files appear when a transaction commits.
//!
//! Run it with `cargo run -p tenure-transactions --features sqlite --example participant`.
//! `tests/participants` runs the conformance test on it.
//!
//! ```text
//!   folder/report.txt           a committed file
//!   folder/.shares/ID.json      a transaction: staged, committed or rolled back, with the contents of its files
//!   folder/.shares/fence-LOCK   the newest fence of a lock
//! ```
//!
//! Each file is written under another name, synced and renamed, so it is complete or missing. Each transaction is one
//! file, so each step ends with one rename, and can be repeated after a crash.

#![allow(clippy::disallowed_methods, reason = "an example")]

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use async_trait::async_trait;
use serde::{Deserialize, Serialize};
use tenure::{Error, ErrorKind, Fence, Result};
use tenure_transactions::Coordinator;
use tenure_transactions::coordinator::TransactionOutcome;
use tenure_transactions::participant::Participant;
use tenure_transactions::participant::{Ack, Branch, HeuristicAction, Share, ShareState, Vote};

/// A folder for a limited number of files.
#[derive(Debug)]
pub(crate) struct Folder {
    path: PathBuf,
    limit: usize,
}

/// The work: names of files and their contents.
pub(crate) type Files = BTreeMap<String, String>;

#[derive(Debug, Serialize, Deserialize)]
struct Record {
    branch: Branch,
    state: String,
    forget: bool,
    files: Files,
}

impl Folder {
    pub(crate) fn open(path: impl Into<PathBuf>, limit: usize) -> io::Result<Self> {
        let path = path.into();
        fs::create_dir_all(path.join(".shares"))?;
        Ok(Self { path, limit })
    }

    /// The number of files that it can still take.
    pub(crate) fn room(&self) -> io::Result<usize> {
        let staged = self.records()?.into_iter().filter(|record| record.state == "staged");
        let reserved: usize = staged.map(|record| record.files.len()).sum();
        let present = fs::read_dir(&self.path)?.filter(|file| file.as_ref().is_ok_and(|file| file.path().is_file()));
        Ok(self.limit.saturating_sub(present.count() + reserved))
    }

    /// Runs one step at a time, across all processes.
    fn exclusive<T>(&self, step: impl FnOnce() -> io::Result<T>) -> Result<T> {
        let run = || {
            let lock = File::create(self.path.join(".shares/lock"))?;
            lock.lock()?;
            step()
        };
        // The step may be half done. The coordinator repeats it.
        run().map_err(|error: io::Error| Error::with_source(ErrorKind::NoReply, error.to_string(), error))
    }

    fn shares(&self, name: impl AsRef<Path>) -> PathBuf {
        self.path.join(".shares").join(name)
    }

    fn records(&self) -> io::Result<Vec<Record>> {
        let mut all = Vec::new();
        for file in fs::read_dir(self.path.join(".shares"))? {
            let path = file?.path();
            if path.extension().is_some_and(|extension| extension == "json") {
                all.push(serde_json::from_slice::<Record>(&fs::read(path)?)?);
            }
        }
        all.sort_by_key(|record| (record.branch.fence, record.branch.id));
        Ok(all)
    }

    fn find(&self, branch: &Branch) -> io::Result<Option<Record>> {
        Ok(self.records()?.into_iter().find(|record| record.branch.id == branch.id))
    }

    fn save(&self, record: &Record) -> io::Result<()> {
        write(&self.shares(format!("{}.json", record.branch.id)), &serde_json::to_vec(record)?)
    }

    fn fence_file(&self, lock: &str) -> PathBuf {
        let name: String = lock.bytes().map(|byte| format!("{byte:02x}")).collect();
        self.shares(format!("fence-{name}"))
    }

    fn fence(&self, lock: &str) -> io::Result<Fence> {
        match fs::read_to_string(self.fence_file(lock)) {
            Ok(text) => Ok(Fence::new(text.parse().map_err(io::Error::other)?)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Fence::NONE),
            Err(error) => Err(error),
        }
    }

    fn stage(&self, branch: &Branch, work: &[u8]) -> io::Result<Vote> {
        match self.find(branch)?.map(|record| record.state) {
            Some(state) if state == "rolled-back" => return Ok(Vote::RolledBack),
            Some(_) => return Ok(Vote::Prepared),
            None => {}
        }
        let newest = self.fence(&branch.lock)?;
        if newest > branch.fence {
            return Ok(Vote::Stale { newest });
        }
        let of_lock: Vec<Record> =
            self.records()?.into_iter().filter(|record| record.branch.lock == branch.lock).collect();
        let older = of_lock.iter().filter(|record| record.branch.fence < branch.fence);
        if let Some(staged) = older.clone().find(|record| record.state == "staged") {
            return Ok(Vote::InDoubt { id: staged.branch.id });
        }
        let Ok(files) = serde_json::from_slice::<Files>(work) else {
            return Ok(Vote::Unable("the work is not a list of files".to_owned()));
        };
        if let Some(name) = files.keys().find(|name| name.contains(['/', '.']) || self.path.join(name).exists()) {
            return Ok(Vote::Unable(format!("the name {name:?} is taken or invalid")));
        }
        if files.len() > self.room()? {
            return Ok(Vote::Unable(format!("there is no room for {} files", files.len())));
        }
        write(&self.fence_file(&branch.lock), branch.fence.to_string().as_bytes())?;
        self.save(&Record { branch: branch.clone(), state: "staged".to_owned(), forget: false, files })?;
        for gone in older.filter(|record| record.forget) {
            fs::remove_file(self.shares(format!("{}.json", gone.branch.id)))?;
        }
        Ok(Vote::Prepared)
    }
}

/// Writes a file, and returns when it is on disk.
fn write(path: &Path, content: &[u8]) -> io::Result<()> {
    let beside = path.with_extension("new");
    let mut file = File::create(&beside)?;
    file.write_all(content)?;
    file.sync_all()?;
    fs::rename(&beside, path)?;
    File::open(path.parent().expect("a file is in a folder"))?.sync_all()
}

#[async_trait]
impl Participant for Folder {
    fn name(&self) -> &str {
        "folder"
    }

    fn location(&self) -> String {
        self.path.display().to_string()
    }

    async fn learn_fence(&self, lock: &str, fence: Fence) -> Result<()> {
        self.exclusive(|| match self.fence(lock)? {
            newest if newest < fence => write(&self.fence_file(lock), fence.to_string().as_bytes()),
            _ => Ok(()),
        })
    }

    async fn prepare(&self, branch: &Branch, work: &[u8]) -> Result<Vote> {
        self.exclusive(|| self.stage(branch, work))
    }

    async fn commit(&self, branch: &Branch) -> Result<Ack> {
        self.exclusive(|| match self.find(branch)? {
            None => Ok(Ack::Heuristic(HeuristicAction::Lose)),
            Some(record) if record.state == "rolled-back" => Ok(Ack::Heuristic(HeuristicAction::RollBack)),
            Some(record) if record.state == "committed" => Ok(Ack::Done),
            Some(record) => {
                for (name, content) in &record.files {
                    write(&self.path.join(name), content.as_bytes())?;
                }
                self.save(&Record { state: "committed".to_owned(), files: Files::new(), ..record })?;
                Ok(Ack::Done)
            }
        })
    }

    async fn rollback(&self, branch: &Branch) -> Result<Ack> {
        self.exclusive(|| {
            match self.find(branch)? {
                Some(record) if record.state == "committed" => return Ok(Ack::Heuristic(HeuristicAction::Commit)),
                Some(record) if record.state == "rolled-back" => return Ok(Ack::Done),
                // The newer fence refuses a late prepare.
                None if self.fence(&branch.lock)? > branch.fence => return Ok(Ack::Done),
                _ => {}
            }
            let (branch, state) = (branch.clone(), "rolled-back".to_owned());
            self.save(&Record { branch, state, forget: false, files: Files::new() })?;
            Ok(Ack::Done)
        })
    }

    async fn forget(&self, branch: &Branch) -> Result<()> {
        self.exclusive(|| match self.find(branch)? {
            Some(record) if record.state != "staged" && self.fence(&branch.lock)? > branch.fence => {
                fs::remove_file(self.shares(format!("{}.json", record.branch.id)))
            }
            Some(record) if record.state != "staged" => self.save(&Record { forget: true, ..record }),
            _ => Ok(()),
        })
    }

    async fn list(&self, lock: Option<&str>) -> Result<Vec<Share>> {
        let share = |record: Record| {
            let state = match record.state.as_str() {
                "staged" => ShareState::Staged,
                "committed" => ShareState::Committed,
                _ => ShareState::RolledBack,
            };
            Share { branch: record.branch, state }
        };
        let is_meant = |record: &Record| !record.forget && lock.is_none_or(|lock| lock == record.branch.lock);
        self.exclusive(|| Ok(self.records()?.into_iter().filter(is_meant).map(share).collect()))
    }
}

#[allow(dead_code, reason = "the tests include this file for its participant")]
#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let place = std::env::temp_dir().join(format!("tenure-participant-{}", std::process::id()));
    let folder = Folder::open(place.join("files"), 2).expect("the folder can be created");
    let journal = format!("sqlite:{}", place.join("journal.db").display());
    let journal = tenure_transactions::journal::open_journal(&journal).await?;
    let coordinator = Coordinator::new(journal).await?.participant(folder)?;

    let locks = tenure::open("memory:").await?;
    let guard = locks.lock("reports").build()?.lock().await?;
    assert!(coordinator.recover(&guard).await?.is_complete());
    for names in [["monday", "tuesday"], ["wednesday", "thursday"]] {
        let files: Files = names.map(|name| (name.to_owned(), format!("the report of {name}"))).into();
        let work = serde_json::to_vec(&files).expect("text can be written as JSON");
        match coordinator.begin(&guard).work("folder", work).commit().await? {
            TransactionOutcome::Committed { .. } => println!("{names:?} are written"),
            TransactionOutcome::RolledBack { reason, .. } => println!("{names:?} are not written: {reason}"),
            TransactionOutcome::Unknown { id, .. } => println!("{names:?} may be written: resolve {id} before a retry"),
        }
    }
    guard.release().await?;
    let _ = fs::remove_dir_all(place);
    Ok(())
}
