//! Futures are dropped at every await point. A change of members that stopped there can be finished or undone by another client.

use std::collections::BTreeSet;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use tenure::Result;
use testkit::cancelled_after;

use crate::members::{client, names};
use crate::*;

type Change = fn(&Quorum) -> BoxFuture<'_, Result<()>>;

/// The longest time for which a client that is gone keeps the lock on changes.
const LOCKED: Duration = Duration::from_secs(31);

/// Finishes or undoes a change that was interrupted.
async fn end(quorum: &Quorum, finishes: bool) -> Result<()> {
    let members = quorum.members().await?;
    let Some(after) = members.becoming else { return Ok(()) };
    let names = if finishes { after } else { members.members };
    quorum.change_members(&names.iter().map(String::as_str).collect::<Vec<_>>(), |_| ()).await
}

/// Drops `change` after so many polls, and ends it with another client. `begin` is a change that stopped before. Returns how
/// far the change was.
async fn drop_and_end(polls: usize, begin: Option<Change>, change: Change) -> &'static str {
    let nodes = nodes(5);
    let [beginner, changer, other] = [1, 2, 3].map(|seed| client(&nodes, seed));
    changer.delay(ms(3));
    let held = try_lock(&other, "held").await;
    let (old, _) = names(&other).await;
    if let Some(begin) = begin {
        // It stops while both the old and the new members decide.
        assert!(tokio::time::timeout(secs(5), begin(&beginner.quorum)).await.is_err());
        sleep(LOCKED).await;
    }
    let ended = cancelled_after(polls, change(&changer.quorum)).await;
    let is_done = ended.is_some_and(|ended| ended.map(|()| true).unwrap());
    if !is_done {
        sleep(LOCKED).await;
    }
    let (before, becoming) = names(&other).await;
    let finishes = polls.is_multiple_of(2);
    end(&other.quorum, finishes).await.unwrap();
    let (members, left) = names(&other).await;
    let expected = match &becoming {
        Some(new) if finishes => new,
        Some(_) => &old,
        None => &before,
    };
    assert_eq!((&members, left), (expected, None), "after {polls} polls");
    other.quorum.change_members(&["node-0", "node-1", "node-4"], |_| ()).await.unwrap();
    assert!(held.is_held(), "after {polls} polls");
    held.release().await.unwrap();
    drop(try_lock(&changer, "held").await);
    match (is_done, becoming.is_some(), before == old) {
        (true, true, _) => panic!("the change returned, and has not ended"),
        (true, ..) => "done",
        (false, true, _) => "between",
        (false, false, true) => "before",
        (false, false, false) => "after",
    }
}

#[test]
#[ignore = "ci, weight 4: it needs much CPU time"]
fn a_change_that_stopped_anywhere_can_be_finished_or_undone_by_another_client() {
    let replace: Change = |quorum| quorum.change_members(&["node-3", "node-1", "node-2"], |_| ()).boxed();
    let changes: [(Option<Change>, Change); 6] = [
        (None, |quorum| quorum.change_members(&["node-0", "node-1", "node-2", "node-3"], |_| ()).boxed()),
        (None, |quorum| quorum.change_members(&["node-0", "node-1"], |_| ()).boxed()),
        (None, replace),
        (None, |quorum| quorum.change_members(&["node-2", "node-3", "node-4"], |_| ()).boxed()),
        (Some(replace), |quorum| end(quorum, true).boxed()),
        (Some(replace), |quorum| end(quorum, false).boxed()),
    ];
    for (begin, change) in changes {
        let mut stopped = BTreeSet::new();
        for polls in 0.. {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build();
            stopped.insert(runtime.unwrap().block_on(drop_and_end(polls, begin, change)));
            if stopped.contains("done") {
                break;
            }
            assert!(polls < 1_000, "it never ends");
        }
        assert!(stopped.contains("between") && (begin.is_some() || stopped.contains("before")), "{stopped:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn reading_the_members_and_the_status_writes_nothing() {
    let reads: [fn(&Quorum) -> BoxFuture<'_, usize>; 2] = [
        |quorum| async { quorum.members().await.unwrap().members.len() }.boxed(),
        |quorum| async { quorum.status().await.len() }.boxed(),
    ];
    for read in reads {
        for polls in 0.. {
            let nodes = nodes(3);
            let client = client(&nodes, 1);
            client.delay(ms(3));
            let seen = cancelled_after(polls, read(&client.quorum)).await;
            sleep(secs(1)).await;
            for node in &nodes {
                assert!(node.keys().is_empty() && node.take_done().is_empty(), "after {polls} polls");
            }
            if let Some(seen) = seen {
                assert!(seen == 3 && polls > 1, "expected more await points");
                break;
            }
        }
    }
}

/// It fails if a notification that arrives between two polls is lost with the dropped future.
#[tokio::test(start_paused = true)]
async fn a_dropped_watch_loses_no_notification() {
    let nodes = nodes(3);
    let [ours, theirs] = [1, 2].map(|seed| client(&nodes, seed));
    for polls in 0..4 {
        let name = format!("a{polls}");
        let held = try_lock(&ours, &name).await;
        let n = 10 + polls as u128;
        let waiter = Op::Acquire(Acquire { id: id(n), ttl: secs(5), queue_ttl: secs(5), ..request(n) });
        let mut watch = theirs.quorum.watch(&key(&name), waiter.id());
        theirs.quorum.apply(&key(&name), &waiter).await.unwrap();
        while watch.next().now_or_never().is_some() {}
        {
            let mut next = Box::pin(watch.next());
            for _ in 0..polls {
                assert!((&mut next).now_or_never().is_none());
            }
            held.release().await.unwrap();
            sleep(ms(10)).await;
        }
        assert!(watch.next().now_or_never().is_some(), "after {polls} polls");
        let reply = theirs.quorum.apply(&key(&name), &waiter).await.unwrap();
        assert!(matches!(reply.outcome, Outcome::Held { .. }), "{reply:?}");
    }
}
