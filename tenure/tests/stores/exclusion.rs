//! Sixteen processes add to one number under one lock, over a connection that the program has. Half of them are killed or stopped.
//!
//! The number refuses a fence that is older than one it has seen. Only a process that was paused for longer than its hold may be
//! refused: any other one has shared the lock with somebody.

use std::fs::{File, OpenOptions};
use std::io::{Read, Seek, Write};
use std::path::Path;
use std::sync::Arc;
use std::thread::sleep;
use std::time::Duration;

use rustix::fs::{FlockOperation, flock};
use tenure::Client;
use tenure::store::Store;
use testkit::child::{Process, Signal};

const ROUNDS: u32 = 10;
const TTL: Duration = Duration::from_secs(1);

/// The number, and the newest fence that has used it. Both are in a file, under its lock.
struct Number(File);

impl Number {
    /// Reads the number, or replaces it. `None`: the fence is too old.
    fn access(&mut self, fence: u64, replace: Option<u64>) -> Option<u64> {
        flock(&self.0, FlockOperation::LockExclusive).expect("the file can be locked");
        let mut text = String::new();
        self.0.rewind().and_then(|()| self.0.read_to_string(&mut text)).expect("the file can be read");
        let mut words = text.split_whitespace().map(|word| word.parse::<u64>().expect("it is a number"));
        let (newest, number) = (words.next().unwrap_or(0), words.next().unwrap_or(0));
        let number = (fence >= newest).then(|| replace.unwrap_or(number));
        if let Some(number) = number {
            let text = format!("{fence:020} {number:020}");
            self.0.rewind().and_then(|()| self.0.write_all(text.as_bytes())).expect("the file can be written");
        }
        flock(&self.0, FlockOperation::Unlock).expect("the file can be unlocked");
        number
    }
}

fn open(folder: &Path) -> Number {
    let path = folder.join("number");
    let file = OpenOptions::new().read(true).write(true).create(true).truncate(false).open(path);
    Number(file.expect("the file can be opened"))
}

/// One of the processes.
pub(crate) async fn work(store: Arc<dyn Store>, folder: &Path) {
    let client = Client::builder(store).op_timeout(crate::PATIENCE).build().expect("the options are valid");
    let (mut number, mut done) = (open(folder), 0);
    while done < ROUNDS {
        let guard = client.lock("number").ttl(TTL).await.expect("the store answers");
        println!("holding");
        let fence = guard.fence().get();
        let mut add = || {
            let value = number.access(fence, None)?;
            sleep(Duration::from_millis(2));
            number.access(fence, Some(value + 1))
        };
        match add() {
            Some(_) => done += 1,
            None => assert!(!guard.is_held(), "somebody else has the lock, too"),
        }
        // It may have expired meanwhile.
        let _ = guard.release().await;
    }
}

/// Runs the processes. `start` starts one.
pub(crate) fn contend(start: impl Fn() -> Process + Sync) {
    std::thread::scope(|scope| {
        for n in 0..16 {
            let start = &start;
            scope.spawn(move || {
                let mut process = start();
                process.hear("holding").expect("each process gets the lock");
                // The faults meet the processes at different points of their work.
                sleep(Duration::from_millis(n));
                match n % 4 {
                    0 => {
                        drop(process);
                        process = start();
                    }
                    2 => {
                        process.signal(Signal::STOP);
                        sleep(TTL + TTL / 2);
                        process.signal(Signal::CONT);
                    }
                    _ => {}
                }
                assert!(process.wait().success());
            });
        }
    });
}

/// Checks the number: nobody has lost an addition.
pub(crate) fn judge(folder: &Path) {
    let number = open(folder).access(u64::MAX, None).expect("no fence is newer");
    // Those that were killed had added some, too.
    assert!((16 * u64::from(ROUNDS)..=20 * u64::from(ROUNDS)).contains(&number), "{number}");
}
