//! When a request is granted.

use std::time::Duration;

use super::Subject;
use super::lock::{LONG, Lock, With, mutex, new_key, permits, reader};
use crate::base::key::Key;
use crate::record::{Outcome, Permits, Refusal, Role};

/// It fails if holders are not counted, if a reader takes all permits, or if a semaphore has one permit more than its limit.
pub(super) async fn a_request_is_granted_when_enough_permits_are_free(subject: Subject) {
    for (holders, request, is_free) in [
        (vec![mutex()], mutex(), false),
        (vec![mutex()], reader(), false),
        (vec![reader()], reader(), true),
        (vec![reader()], mutex(), false),
        (vec![reader(), reader()], mutex(), false),
        (vec![permits(2, 5)], permits(3, 5), true),
        (vec![permits(2, 5), permits(2, 5)], permits(1, 5), true),
        (vec![permits(2, 5), permits(2, 5)], permits(2, 5), false),
        (vec![permits(2, 5), permits(3, 5)], permits(1, 5), false),
    ] {
        let (here, there) = Lock::two_handles(&subject).await;
        for holder in &holders {
            here.must_get(holder).await;
        }
        if !is_free {
            there.must_not_get(&request).await;
            for holder in &holders {
                assert_eq!(here.release(holder.id).await, Role::Holder);
            }
        }
        there.must_get(&request).await;
    }
}

/// It fails if the limits are not compared.
pub(super) async fn another_limit_is_refused_while_the_lock_is_in_use(subject: Subject) {
    let lock = Lock::new(&subject).await;
    let holder = mutex();
    lock.must_get(&holder).await;
    let refused = lock.acquire(&permits(1, 3).waiting(LONG)).await.outcome;
    assert_eq!(refused, Outcome::Refused(Refusal::LimitMismatch { limit: Permits::ALL }));
    lock.release(holder.id).await;
    lock.must_get(&permits(1, 3)).await;
    let refused = lock.acquire(&mutex()).await.outcome;
    assert_eq!(refused, Outcome::Refused(Refusal::LimitMismatch { limit: 3 }));
}

/// A request with a `queue_ttl` of zero also gives up the entry that it had in the queue.
///
/// It fails if every request is queued, or if the entry stays.
pub(super) async fn a_request_that_does_not_wait_leaves_nothing(subject: Subject) {
    let lock = Lock::new(&subject).await;
    let (holder, waiting) = (mutex(), mutex().waiting(LONG));
    lock.must_get(&holder).await;
    lock.must_not_get(&mutex()).await;
    lock.must_not_get(&waiting).await;
    lock.must_not_get(&mutex()).await;
    if lock.has_queue() {
        assert_eq!(lock.requests().await, (vec![holder.id], vec![waiting.id]));
    }
    lock.must_not_get(&waiting.waiting(Duration::ZERO)).await;
    lock.release(holder.id).await;
    lock.until_unused().await;
}

/// It fails if names are trimmed, cut at 255 bytes, percent-decoded, or compared without case.
pub(super) async fn two_names_are_two_locks(subject: Subject) {
    let (here, there) = Lock::two_handles(&subject).await;
    let names = odd_names();
    for (i, key) in names.iter().enumerate() {
        let lock = Lock::of(if i % 2 == 0 { &here } else { &there }.store.clone(), key.clone());
        let reply = lock.acquire(&mutex()).await;
        assert!(matches!(reply.outcome, Outcome::Held { .. }), "{key:?} is the same lock as another of {names:?}");
    }
    for key in names {
        Lock::of(here.store.clone(), key).must_not_get(&mutex()).await;
    }
}

/// New names that are easily confused or encoded wrongly.
pub(super) fn odd_names() -> Vec<Key> {
    let tag = new_key("");
    let tag = tag.as_str();
    let odd = [
        "a", "A", " a", "a ", "a b", "a%20b", "a+b", "a\tb", "}{", "{a}", "{", "%", "%25", "%%", "*", "?", "[a]", "/",
        "../a", "a/b", "a\\b", "a:b", ":", "'", "\"", "\n", "\r\n", "\0", "\u{7f}", "é", "e\u{301}", "ключ", "🔒",
        "\u{202e}", "NULL",
    ];
    let mut names: Vec<String> = vec![tag.to_owned()];
    names.extend(odd.iter().map(|odd| format!("{odd}{tag}")));
    names.extend(odd.iter().map(|odd| format!("{tag}{odd}")));
    // Two of the greatest length that differ in the last byte, and one that gets longer when it is encoded.
    let fill = Key::MAX - tag.len() - 1;
    names.extend(["y", "z"].map(|last| format!("{tag}{}{last}", "x".repeat(fill))));
    names.push(format!("{tag}{}", "%".repeat(fill + 1)));
    names.into_iter().map(|name| Key::new(name).expect("none is too long")).collect()
}
