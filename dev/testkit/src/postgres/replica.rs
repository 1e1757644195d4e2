//! A second server as a synchronous standby, which can be promoted.

use super::Postgres;
use super::program::program;
use crate::eventually;

impl Postgres {
    /// Replaces its data by a copy of the primary's, and waits until each commit there depends on this server.
    pub fn follow(&mut self, primary: &Self) {
        self.follow_asynchronously(primary);
        primary.wait_for_standbys("*");
        // Once the standby has confirmed a commit, it also has all earlier ones.
        primary.psql("SELECT pg_logical_emit_message(true, 'testkit', '')");
    }

    /// The same, but no commit waits for it.
    pub fn follow_asynchronously(&mut self, primary: &Self) {
        // The copy begins with a checkpoint, which would otherwise remove WAL that another standby hasn't received yet.
        primary.psql("ALTER SYSTEM SET wal_keep_size = '32MB'");
        primary.psql("SELECT pg_reload_conf()");
        self.kill();
        std::fs::remove_dir_all(self.dir().join("data")).expect("it has data");
        let mut copy = program("pg_basebackup", self.dir());
        copy.args(["-D", "data", "--write-recovery-conf", "--checkpoint=fast", "--no-sync", "-d", &primary.url()]);
        assert!(copy.status().is_ok_and(|status| status.success()), "pg_basebackup has failed");
        self.restart();
    }

    /// Makes a standby a primary that waits for no standby.
    pub fn promote(&self) {
        self.set_standbys("");
        assert_eq!(self.psql("SELECT pg_promote()"), "t");
    }

    /// Whether it accepts writes.
    pub fn is_primary(&self) -> bool {
        self.psql("SELECT pg_is_in_recovery()") == "f"
    }

    pub(super) fn wait_for_standbys(&self, names: &str) {
        self.set_standbys(names);
        // The checkpointer tells the other processes to wait. It has read the new setting when it has made a checkpoint.
        self.psql("CHECKPOINT");
        eventually("the standby confirms", || self.psql("SELECT sync_state FROM pg_stat_replication") == "sync");
    }

    fn set_standbys(&self, names: &str) {
        self.psql(&format!("ALTER SYSTEM SET synchronous_standby_names = '{names}'"));
        self.psql("SELECT pg_reload_conf()");
        eventually("the setting is read", || self.psql("SHOW synchronous_standby_names") == names);
    }
}

#[cfg(test)]
mod tests {
    use super::Postgres;
    use crate::eventually;

    #[test]
    #[ignore = "ci"]
    fn a_standby_catches_up_after_another_was_added() {
        let primary = Postgres::start_fast();
        let mut first = Postgres::start_fast();
        let mut second = Postgres::start_fast();
        first.follow_asynchronously(&primary);

        first.pause();
        primary.psql("CREATE TABLE earlier ()");
        second.follow_asynchronously(&primary);
        primary.psql("CREATE TABLE later ()");
        first.resume();

        eventually("the first standby catches up", || first.psql("SELECT to_regclass('later')") == "later");
    }
}
