//! The processes of clients. They end with this value, whatever becomes of the run.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::{Duration, Instant};

use testkit::child::{Process, Role};

use crate::history::Who;
use crate::worker::Order;

#[derive(Debug)]
pub(crate) struct Crowd {
    pub(crate) processes: Vec<Process>,
}

/// How many processes there are, and how many tasks each has.
pub(crate) const PROCESSES: u32 = 3;
pub(crate) const TASKS: u32 = 4;
/// How many candidates for the leadership each process has. They are numbered after its tasks.
const CANDIDATES: [u32; PROCESSES as usize] = [2, 2, 1];

impl Crowd {
    pub(crate) fn start(url: &str, ttl: Duration, folder: &Path, resource: u16, seed: u64) -> Self {
        let start = |process: u32| {
            let url = url.to_owned();
            let folder = folder.to_owned();
            let candidates = CANDIDATES[process as usize];
            let order = Order { url, ttl, folder, resource, process, tasks: TASKS, candidates, seed };
            let order = serde_json::to_string(&order).expect("it can be written");
            Role::new("worker").arg(order).start()
        };
        Self { processes: (0..PROCESSES).map(start).collect() }
    }

    pub(crate) fn everybody() -> BTreeSet<Who> {
        (0..PROCESSES)
            .flat_map(|process| (0..TASKS + CANDIDATES[process as usize]).map(move |task| Who(process, task)))
            .chain([Who::JOB])
            .collect()
    }

    /// Ends all of them, and tells what is wrong with those that did not end well.
    pub(crate) fn end(mut self, within: Duration) -> Vec<String> {
        self.processes.iter_mut().for_each(Process::close_input);
        let deadline = Instant::now() + within;
        let mut wrong = Vec::new();
        for (n, process) in self.processes.iter_mut().enumerate() {
            while process.is_running() && Instant::now() < deadline {
                std::thread::sleep(Duration::from_millis(5));
            }
            match (!process.is_running()).then(|| process.wait()) {
                Some(status) if status.success() => {}
                Some(status) => wrong.push(format!("process {n} of clients ended with {status}")),
                None => wrong.push(format!("process {n} of clients did not end within {within:?}")),
            }
        }
        wrong
    }
}
