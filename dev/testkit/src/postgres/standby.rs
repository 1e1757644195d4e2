//! A synchronous standby that can fall behind. `pg_receivewal` plays it: it confirms the log as a real standby does.

use std::process::{Child, Stdio};

use rustix::process::{Pid, Signal, kill_process};

use super::Postgres;
use crate::eventually;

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
        server.psql("ALTER SYSTEM SET synchronous_standby_names = 'FIRST 1 (pg_receivewal)'");
        server.psql("SELECT pg_reload_conf()");
        // The checkpointer tells the other processes to wait. It has read the new setting when it has made a checkpoint.
        eventually("the setting is read", || !server.psql("SHOW synchronous_standby_names").is_empty());
        server.psql("CHECKPOINT");
        eventually("the standby confirms", || server.psql("SELECT sync_state FROM pg_stat_replication") == "sync");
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
