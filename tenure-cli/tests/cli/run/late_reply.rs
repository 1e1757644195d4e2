//! The store grants a lock, and fails before its reply arrives.
//!
//! Tier: ci.

use std::process::Stdio;
use std::thread;
use std::time::Duration;

use testkit::Link;

use crate::support::{Running, Store, eventually};

fn leaves_no_lock(line: &str) {
    let store = Store::redis();
    let link = Link::to_redis(store.redis.as_ref().unwrap().port());
    link.delay_each_reply(Duration::from_millis(100));
    let mut command = store.line(line);
    let mut running =
        Running::start(command.env("TENURE_STORE", link.redis_url()).stdout(Stdio::piped()).stderr(Stdio::piped()));
    eventually("the store has granted it", || {
        // No reply passes while we look, however long that takes.
        link.hold_replies();
        let is_granted = store.counts("x").0 == 1;
        if !is_granted {
            link.deliver();
        }
        is_granted || running.child().try_wait().unwrap().is_some()
    });
    link.refuse_new();
    link.close_present();
    link.deliver();
    link.delay_each_reply(Duration::ZERO);
    thread::sleep(Duration::from_secs(3));
    link.accept_new();
    let output = running.output();
    // On a busy machine, the reply may come before the outage.
    let has_ticket = !output.stdout.is_empty();
    assert_eq!(store.counts("x"), (usize::from(has_ticket), 0), "{line}: {output:?}");
}

#[test]
fn a_command_that_gives_up_leaves_no_lock() {
    let slot = jiff::Timestamp::now().as_second() / 3_600 * 3_600;
    let job = format!("run x --ttl 1h --every 1h --exact-slot {slot}000000 -- true");
    thread::scope(|scope| {
        for line in [&job, "run x --ttl 1h -n -- true", "acquire x --for 1h -n"] {
            scope.spawn(move || leaves_no_lock(line));
        }
    });
}
