//! A synchronous standby that can fall behind. `pg_receivewal` plays it: it confirms the log as a real standby does.

use std::process::{Child, Stdio};

use rustix::process::{Pid, Signal, kill_process};

use super::Postgres;

/// A synchronous standby, from [`Postgres::add_standby`].
#[derive(Debug)]
pub struct Standby {
    receiver: Child,
    canceller: Option<Child>,
}

impl Standby {
    pub(super) fn start(server: &Postgres) -> Self {
        let folder = server.dir().join("standby");
        std::fs::create_dir(&folder).expect("a folder can be made");
        let mut receiver = server.client("pg_receivewal");
        receiver.args(["--synchronous", "--no-loop", "-D"]).arg(folder).stderr(Stdio::null());
        let standby = Self { receiver: receiver.spawn().expect("pg_receivewal can be started"), canceller: None };
        server.wait_for_standbys("FIRST 1 (pg_receivewal)");
        standby
    }

    /// The standby stays connected, but confirms nothing any more. A session cancels each commit that waits for it, as a tool
    /// against slow statements does. The server reports such a commit as a success.
    pub fn hang(&mut self, server: &Postgres) {
        kill_process(Pid::from_child(&self.receiver), Signal::STOP).expect("it is a child");
        let cancel = "DO $$ BEGIN LOOP
            PERFORM pg_cancel_backend(pid) FROM pg_stat_activity WHERE wait_event = 'SyncRep';
            PERFORM pg_stat_clear_snapshot(), pg_sleep(0.02);
        END LOOP; END $$";
        let canceller = server.client("psql").args(["-Xqc", cancel]).stderr(Stdio::null()).spawn();
        self.canceller = Some(canceller.expect("psql can be started"));
    }
}

impl Drop for Standby {
    fn drop(&mut self) {
        for process in self.canceller.iter_mut().chain([&mut self.receiver]) {
            let _ = (process.kill(), process.wait());
        }
    }
}
