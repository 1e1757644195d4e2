//! The author of a store can name and build, in `tenure::store`, everything that `Store` and `Record` take and return.

use std::time::Duration;

use tenure::store::{
    Acquire, Entry, Inbox, Micros, Notification, NotificationKind, Op, Outcome, Owner, Permits, Record, Refusal,
    Release, Renew, RequestId, Role, Tombstone,
};

const NOW: Micros = 5_000_000;
const TTL: Duration = Duration::from_secs(1);

#[test]
fn a_lock_is_granted_renewed_and_handed_over_with_the_names_in_the_module_store() {
    let (first, second, inbox) = (RequestId::new(1), RequestId::new(2), Inbox::from("here"));
    let mut record = Record::default();
    let mut apply = |op: Op| {
        let (reply, notifications) = record.apply(&op, NOW, &inbox);
        (reply.outcome, notifications)
    };
    let acquire = |id| Acquire::new(id, Permits::EXCLUSIVE, TTL);
    let held = |until| Outcome::Held { fence: NOW, until, waiting: 0 };

    assert_eq!(apply(Op::Acquire(acquire(first))).0, held(NOW + 1_000_000));
    assert!(matches!(apply(Op::Acquire(acquire(second))).0, Outcome::Busy { .. }));
    // The second request has not queued.
    assert_eq!(apply(Op::Renew(Renew::new(first, 2 * TTL))).0, held(NOW + 2_000_000));

    let mut waiter = acquire(second);
    waiter.queue_ttl = TTL;
    waiter.owner = Some(Owner::new("billing"));
    apply(Op::Acquire(waiter));
    let mut release = Release::new(first);
    release.tombstone = TTL;
    let granted = Notification { id: second, inbox: inbox.clone(), kind: NotificationKind::Granted(NOW + 1) };
    assert_eq!(apply(Op::Release(release)), (Outcome::NotHeld { was: Role::Holder }, vec![granted]));
    assert_eq!(apply(Op::Acquire(acquire(first))).0, Outcome::Refused(Refusal::AlreadyReleased));

    assert!(matches!(&record.holders[..], [Entry { owner: Some(owner), .. }] if owner.as_str() == "billing"));
    assert!(matches!(record.tombstones[..], [Tombstone { id, .. }] if id == first));
}
