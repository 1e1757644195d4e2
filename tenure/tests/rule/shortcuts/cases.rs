//! The states of a lock and the operations on it. Each pair is a case.

use std::time::Duration;

use tenure::record::{Acquire, Op, Owner, Permits, Release, Renew, RequestId};

/// The clock of each case begins at this fence. It is also the time of `recorder.lua`, and far in the future, so that
/// the server only counts up from it.
pub(super) const START: u64 = 4_000_000_000_000_000;
pub(super) const INBOX: &str = "tenure:inbox:one";
const TTL: Duration = Duration::from_secs(30);

#[derive(Clone, Debug)]
pub(super) enum State {
    Value(String),
    List,
    /// The rule has carried out these operations.
    After(Vec<Op>),
}

/// The request 1 holds the lock, if any does.
pub(super) fn states() -> Vec<State> {
    let holder = RequestId::new(1);
    let values = [
        format!("t:{holder} 30000 {INBOX} meta"),
        format!("t:{holder} 30000  no inbox"),
        format!("t:{holder} 30000 {INBOX} {}", "long".repeat(200)),
        "t:another library".to_owned(),
        String::new(),
    ];
    let mut states = Vec::from(values.map(State::Value));
    states.extend([State::List, State::After(Vec::new())]);

    for (first, second) in requests(1).into_iter().zip(requests(3)) {
        let granted = Op::Acquire(first.clone());
        let tombstone = Op::Release(Release { tombstone: TTL, ..Release::new(RequestId::new(2)) });
        // This metadata looks like an empty queue.
        let second = Op::Acquire(Acquire { queue_ttl: TTL, meta: b"\xa5queue\x90"[..].into(), ..second });
        let expired = Op::Acquire(Acquire { ttl: Duration::ZERO, ..first });
        states.extend([State::After(vec![granted.clone()]), State::After(vec![expired])]);
        for next in [Op::Release(Release::new(holder)), tombstone, second] {
            states.push(State::After(vec![granted.clone(), next]));
        }
    }
    states
}

pub(super) fn operations() -> Vec<Op> {
    let mut ops = Vec::new();
    for number in [1, 2] {
        ops.extend(requests(number).map(Op::Acquire));
        let id = RequestId::new(number);
        for fence in [0, START, START + 900] {
            ops.extend([TTL / 30, 2 * TTL].map(|ttl| Op::Renew(Renew { id, ttl, fence })));
            ops.push(Op::Release(Release { fence, ..Release::new(id) }));
        }
        ops.push(Op::Release(Release { tombstone: TTL, ..Release::new(id) }));
    }
    let [plain, owned, ..] = requests(2);
    ops.extend([Acquire { queue_ttl: TTL, ..plain }, Acquire { owner_limit: 0, ..owned }].map(Op::Acquire));
    ops
}

fn requests(number: u128) -> [Acquire; 7] {
    let plain = Acquire::new(RequestId::new(number), Permits::EXCLUSIVE, TTL);
    let plain = Acquire { queue_ttl: Duration::ZERO, retention: Duration::ZERO, owner_limit: 16, ..plain };
    let at_node = |fence| Acquire { retention: 2 * TTL, fence, ..plain.clone() };
    [
        plain.clone(),
        Acquire { owner: Some(Owner::new("ann")), ..plain.clone() },
        Acquire { permits: Permits::SHARED, ..plain.clone() },
        Acquire { permits: Permits::new(2, 3).unwrap(), ..plain.clone() },
        at_node(0),
        at_node(START),
        // The clock of this client is years ahead.
        at_node(START + START / 10),
    ]
}
