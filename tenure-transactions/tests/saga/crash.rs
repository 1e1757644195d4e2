//! Real processes run a saga. One is killed with SIGKILL before or after a write to the journal or an action, and other
//! processes finish the saga. The processes are this test program, started again.
//!
//! The points at which a process can be killed are numbered. The first round kills it at point 0, the next one at point
//! 1, and so on until there is no such point.
//!
//! Tier: ci.

use std::fs::{File, OpenOptions};
use std::io::{Read, Write};
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::SeqCst};
use std::time::Duration;

use async_trait::async_trait;
use rustix::process::{Signal, getpid, kill_process};
use tenure::{Client, Fence, Result};
use tenure_transactions::journal::{Entry as Kept, Journal, Keep, Written, open_journal};
use tenure_transactions::saga::{Call, Failure, Saga, SagaState, SagaStatus};
use testkit::child::{self, Process, Role};

use super::checker::check;
use super::world::{Entry, STEPS};

/// The number of rounds that run at the same time.
const AT_ONCE: usize = 4;

/// Counts the points that one process passes, and kills it at one of them.
#[derive(Clone, Debug)]
struct Points {
    passed: Arc<AtomicU32>,
    deadly: Option<u32>,
}

impl Points {
    fn pass(&self) {
        if Some(self.passed.fetch_add(1, SeqCst)) == self.deadly {
            kill_process(getpid(), Signal::KILL).expect("a process may kill itself");
        }
    }
}

/// The steps' context: a file with a line for each event. It refuses a fence that is older than the newest.
#[derive(Clone, Debug)]
struct Ledger {
    path: PathBuf,
    points: Points,
    /// This step fails after it did its work.
    refused: Option<usize>,
}

impl Ledger {
    fn append(&self, fence: Fence, line: &str) -> Result<(), Failure> {
        let mut file = OpenOptions::new().read(true).append(true).create(true).open(&self.path)?;
        file.lock()?;
        let mut text = String::new();
        file.read_to_string(&mut text)?;
        let newest = text.lines().filter_map(|line| line.split(' ').next()?.parse().ok()).max().map(Fence::new);
        if newest.is_some_and(|newest| fence < newest) {
            return Err(Failure::fatal(format!("{fence} came after {newest:?}")));
        }
        file.write_all(format!("{fence} {line}\n").as_bytes())?;
        Ok(())
    }
}

async fn attempt(call: Call<Ledger>, step: usize) -> Result<(), Failure> {
    let (ledger, fence) = (call.context(), call.fence());
    let way = if call.is_undo() { "undo" } else { "do" };
    ledger.append(fence, &format!("begun {step} {way} {} {}", call.key(), call.action_key()))?;
    ledger.points.pass();
    ledger.append(fence, &format!("worked {step} {way}"))?;
    ledger.points.pass();
    if !call.is_undo() && ledger.refused == Some(step) {
        return Err(Failure::fatal("sold out"));
    }
    ledger.append(fence, &format!("succeeded {step} {way}"))
}

/// The events in the file, in order.
fn history(path: &Path) -> Vec<Entry> {
    let text = std::fs::read_to_string(path).unwrap_or_default();
    let entry = |line: &str| {
        let words: Vec<&str> = line.split(' ').collect();
        let (fence, step) = (Fence::new(words[0].parse().ok()?), words[2].parse().ok()?);
        let undo = words[3] == "undo";
        Some(match words[1] {
            "begun" => Entry::Begun { step, undo, key: words[4].to_owned(), action_key: words[5].to_owned(), fence },
            "worked" => Entry::Worked { step, undo },
            _ => Entry::Succeeded { step, undo },
        })
    };
    text.lines().map(|line| entry(line).expect("a whole line")).collect()
}

/// A journal with a point before and after each write.
#[derive(Debug)]
struct Interrupted {
    to: Arc<dyn Journal>,
    points: Points,
}

#[async_trait]
impl Journal for Interrupted {
    async fn load(&self, id: &str) -> Result<Option<Kept>> {
        self.to.load(id).await
    }

    async fn write(&self, id: &str, expected: Option<u64>, value: &[u8], keep: Keep) -> Result<Written> {
        self.points.pass();
        let written = self.to.write(id, expected, value, keep).await;
        self.points.pass();
        written
    }

    async fn forget(&self, id: &str, expected: u64) -> Result<bool> {
        self.to.forget(id, expected).await
    }

    async fn list(&self) -> Result<Vec<Kept>> {
        self.to.list().await
    }

    async fn unsettled(&self) -> Result<Vec<tenure_transactions::journal::Entry>> {
        self.to.unsettled().await
    }

    fn location(&self) -> String {
        self.to.location()
    }
}

/// No hold of this client expires, so a process passes the same points on a busy machine.
async fn client(url: &str) -> Client {
    let builder = Client::builder(tenure::store::open(url).await.unwrap());
    let minute = Duration::from_secs(60);
    builder.ttl(60 * minute).queue_ttl(minute).op_timeout(minute).build().unwrap()
}

/// Runs the saga until it has ended. The tests below start it as a process; as a test, it does nothing.
#[tokio::test]
#[ignore = "child: another test starts it"]
async fn a_child() {
    let Some((_, args)) = child::role() else { return };
    let [url, id, path, kill, refused]: [String; 5] = args.try_into().unwrap();
    let points = Points { passed: Arc::default(), deadly: kill.parse().ok() };
    let ledger = Ledger { path: path.into(), points: points.clone(), refused: refused.parse().ok() };
    let mut saga = Saga::builder("order");
    for (step, name) in STEPS.iter().enumerate() {
        saga = saga.step(*name, move |call| attempt(call, step), move |call| attempt(call, step));
    }
    let journal = Interrupted { to: open_journal(&url).await.unwrap(), points };
    let saga = saga.build(ledger, Arc::new(journal)).unwrap();
    let guard = client(&url).await.lock(id.as_str()).await.unwrap();
    // Finish what a killed process left. There may be nothing yet.
    saga.resume_all(&guard).await.unwrap();
    let status = saga.run(&id, &"a lamp", &guard).await.unwrap();
    assert!(status.is_settled(), "{status:?}");
    guard.release().await.unwrap();
}

fn start(round: &Round, kill: Option<u32>) -> Process {
    let kill = kill.map(|point| point.to_string()).unwrap_or_default();
    let refused = round.refused.map(|step| step.to_string()).unwrap_or_default();
    let role = Role::new("saga").arg(&round.url).arg(&round.id).arg(round.path.display()).arg(kill).arg(refused);
    role.in_test("crash::a_child").start()
}

async fn wait_for(mut child: Process) -> ExitStatus {
    tokio::task::spawn_blocking(move || child.wait()).await.unwrap()
}

struct Round {
    /// The server with the lock and the journal.
    url: String,
    id: String,
    path: PathBuf,
    refused: Option<usize>,
}

/// Kills the first process at a point, and lets others finish the saga. Returns whether there was such a point.
async fn play(round: Round, kill: u32) -> bool {
    let first = wait_for(start(&round, Some(kill))).await;
    let killed = first.signal() == Some(9);
    assert!(killed || first.success(), "{first:?}");
    if killed {
        client(&round.url).await.break_lock(&round.id).await.unwrap();
        // In every second round, two processes compete.
        let others: Vec<Process> = (0..1 + kill % 2).map(|_| start(&round, None)).collect();
        for other in others {
            assert!(wait_for(other).await.success());
        }
    }
    let journal = open_journal(&round.url).await.unwrap();
    let kept = journal.load(&format!("saga:order/{}", round.id)).await.unwrap().expect("the saga was begun");
    let status = SagaStatus::read(&kept).unwrap().expect("the record is a saga");
    let history = history(&round.path);
    if let Err(wrong) = check(&history, &status) {
        panic!("killed at point {kill}: {wrong}\n{status:?}\n{history:#?}");
    }
    let wanted = if round.refused.is_some() { SagaState::Compensated } else { SagaState::Completed };
    assert_eq!(status.state, wanted, "killed at point {kill}");
    killed
}

/// Which step is refused, and how many points there are: two at each write, that is at the beginning and after each
/// attempt, and two in each attempt, before and after its work.
type Plan = (Option<usize>, u32);
const CARRIED_OUT: Plan = (None, 2 * 5 + 2 * 4);
const UNDONE: Plan = (Some(2), 2 * 7 + 2 * 6);

#[tokio::test]
async fn another_process_finishes_the_saga_of_a_killed_one() {
    let (server, folder) = (testkit::Redis::start(), tempfile::tempdir().unwrap());
    for (refused, points) in [CARRIED_OUT, UNDONE] {
        let round = |kill: u32| {
            let id = format!("order-{kill}-{}", refused.is_some());
            let path = folder.path().join(&id);
            let _ = File::create(&path).unwrap();
            play(Round { url: testkit::patient(&server.url()), id, path, refused }, kill)
        };
        let rounds = futures_util::stream::iter((0..=points).map(round));
        let killed: Vec<bool> =
            futures_util::StreamExt::collect(futures_util::StreamExt::buffered(rounds, AT_ONCE)).await;
        let expected: Vec<bool> = (0..=points).map(|kill| kill < points).collect();
        assert_eq!(killed, expected, "expected {points} points");
    }
}
