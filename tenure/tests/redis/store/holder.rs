//! A holder in a process of its own, which is stopped. The process is this test program, started again.

use std::time::{Duration, Instant};

use tenure::EventKind;
use testkit::child::{self, Role, Signal};

use crate::*;

const TTL: Duration = Duration::from_secs(1);

/// A process that acquires the lock `a`. Dropping it kills it.
pub(crate) struct Process(child::Process);

impl Process {
    pub(crate) fn start(url: &str) -> Self {
        Self(Role::new("holder").arg(url).in_test("store::holder::a_child").start())
    }

    /// The number in the next line that begins with `what`.
    pub(crate) async fn hear_number(&mut self, what: &str) -> u64 {
        self.0.hear(what).expect("the child lives").parse().unwrap()
    }
}

async fn open(url: &str) -> tenure::Client {
    let store = tenure::store::open(&testkit::patient(url)).await.unwrap();
    tenure::Client::builder(store).op_timeout(secs(60)).build().unwrap()
}

/// Holds the lock, and looks at its guard before and after a pause. Then it acquires the lock again, and prints the events.
#[tokio::test]
#[ignore = "child: another test starts it"]
async fn a_child() {
    let Some((_, args)) = child::role() else { return };
    let locks = open(&args[0]).await;
    let (mut events, lock) = (locks.events(), locks.lock("a").ttl(TTL).build().unwrap());
    let mut guard = lock.lock().await.unwrap();
    println!("acquired {}", guard.fence());
    // These waits block the runtime, so none of its tasks runs between the pause and the look at the guard.
    child::wait_for_parent();
    println!("certain for {}", guard.remaining().as_micros());
    child::wait_for_parent();
    println!("held: {}", guard.is_held());
    tokio::spawn(async move {
        while let Some(event) = events.recv().await {
            match event.kind {
                EventKind::Acquired { fence, .. } => println!("acquired {fence}"),
                EventKind::Lost { fence, loss, .. } => println!("lost {fence}: {loss:?}"),
                EventKind::Renewed { .. } => println!("renewed"),
                EventKind::Waiting { .. } => println!("waiting"),
                _ => {}
            }
        }
    });
    tokio::spawn(async move {
        loop {
            guard.lost().await;
            drop(guard);
            guard = lock.lock().await.unwrap();
        }
    });
    tokio::task::spawn_blocking(child::wait_for_parent).await.unwrap();
}

#[tokio::test]
async fn a_process_that_was_stopped_for_twice_the_ttl_knows_at_once_that_it_lost_the_lock() {
    let server = testkit::Redis::start();
    let locks = open(&server.url()).await;
    let mut attempts = 0..10;
    let (Process(mut holder), first, asked, certain) = loop {
        attempts.next().expect("no holder was ever certain of its lock");
        let mut holder = Process::start(&server.url());
        let (first, asked) = (holder.hear_number("acquired ").await, Instant::now());
        holder.0.proceed();
        let certain = Duration::from_micros(holder.hear_number("certain for ").await);
        // On a busy machine, the hold may have expired before the pause.
        if !certain.is_zero() {
            break (holder, first, asked, certain);
        }
    };
    holder.signal(Signal::STOP);
    let stopped = Instant::now();

    let info = locks.info("a").await.unwrap();
    let left =
        info.holders.first().map_or(Duration::ZERO, |it| it.until.unwrap().duration_since(info.read_at).unwrap());
    // A key lives until the end of its last millisecond.
    assert!(left <= TTL + ms(1), "{left:?}");
    let other = within(locks.lock("a").ttl(secs(3600)).queue_ttl(secs(60))).await.unwrap();
    assert!(asked.elapsed() >= certain, "granted after {:?}, the holder was certain for {certain:?}", asked.elapsed());
    assert!(stopped.elapsed() >= left, "granted after {:?}, the hold had {left:?} left", stopped.elapsed());
    assert!(other.fence().get() > first, "{other:?} after {first}");

    tokio::time::sleep((TTL * 2).saturating_sub(stopped.elapsed())).await;
    holder.proceed();
    holder.signal(Signal::CONT);
    assert_eq!(holder.hear("held: ").unwrap(), "false");
    assert_eq!(holder.hear("lost ").unwrap(), format!("{first}: Expired"));
    holder.hear("waiting").unwrap();
    assert!(other.is_held());
    let fence = other.fence().get();
    other.release().await.unwrap();
    let again: u64 = holder.hear("acquired ").unwrap().parse().unwrap();
    assert!(again > fence, "{again} after {fence}");
    holder.hear("renewed").unwrap();
}
