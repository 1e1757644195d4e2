//! Joins the operations that are ready together into one statement, which takes one round trip and one commit.
//!
//! ```text
//!   renewals ─────────▶ ┐ statements that never wait for a row: ─── `kept` ───▶ the line of that lock: statements
//!   other operations ─▶ ┘ they skip a lock whose row is kept                    that wait for its row
//! ```
//!
//! Each of these has a *line* of operations. A line sends its next statement at once, unless that would be tiny beside
//! those under way. So about eight statements of similar size are under way, however far away the server is.
//!
//! An operation goes directly to the line of its lock if the store has nothing else to do. Except for a renewal, it also
//! does if that line exists.

use std::collections::{HashMap, HashSet, VecDeque};
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::join_all;
use tokio::runtime;
use tokio::sync::{Semaphore, oneshot};

use super::statement::{self, KEPT, Operation};
use crate::base::env::{self, Env, Executor, Moment};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::sync::{Mutex, MutexGuard};
use crate::store::builtin::postgres::Inner;
use crate::store::builtin::postgres::connection::pool::{Class, ROW_WAIT, SUSPECT};

/// The most operations in a statement. Their rows stay locked until it ends.
const MOST: usize = 128;
/// The same for the line of one lock, whose operations run the whole rule and keep a connection for themselves.
const MOST_OF_ONE_LOCK: usize = 32;
/// The next statement of a line needs this share of the operations that are under way.
const SHARE: usize = 8;
/// So many operations on one lock get a line of their own. They would delay the other locks in their statement.
const CROWD: usize = 8;

/// The lines that have operations waiting or under way.
pub(crate) struct Lines {
    lines: Mutex<HashMap<Name, Line>>,
    /// How many statements may wait for one row. Each takes a connection.
    for_each_lock: usize,
    /// One for each statement that may wait. They leave one connection for renewals, and one for other locks.
    for_all_locks: Semaphore,
    /// The joined statements of renewals that are under way, and when each was sent.
    renewals: Mutex<Vec<(Moment, Weak<Holds>)>>,
}

/// By the lock and the id.
type Holds = HashSet<(Arc<str>, String)>;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Name {
    kind: Kind,
    /// Over the program's connection, each runtime has its own lines, because any of them may be blocked.
    runtime: Option<runtime::Id>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Kind {
    Renewals,
    Others,
    Lock(Arc<str>),
}

#[derive(Default)]
struct Line {
    waiting: VecDeque<Waiting>,
    under_way: Vec<Statement>,
}

struct Waiting {
    operation: Operation,
    reply_to: oneshot::Sender<Result<String>>,
}

struct Statement {
    number: u128,
    begun: Moment,
    /// Zero while it waits for a connection. Then it takes all operations that have come meanwhile.
    operations: usize,
}

impl Lines {
    pub(crate) fn new(pool_size: usize) -> Self {
        let for_all_locks = Semaphore::new(pool_size.saturating_sub(2).max(1));
        Self {
            lines: Mutex::default(),
            for_each_lock: if pool_size > 4 { 2 } else { 1 },
            for_all_locks,
            renewals: Mutex::default(),
        }
    }

    /// Notes the renewals of a statement. Returns those of them that a slow statement has under way already.
    fn begin_renewals(&self, holds: &Arc<Holds>) -> Holds {
        let (mut renewals, now) = (self.renewals.lock(), Env::system().now());
        renewals.retain(|(_, earlier)| earlier.strong_count() > 0);
        renewals.push((now, Arc::downgrade(holds)));
        let slow = renewals.iter().filter(|(sent, _)| now - *sent > 2 * SUSPECT);
        slow.filter_map(|(_, earlier)| earlier.upgrade()).flat_map(|earlier| &*earlier & &**holds).collect()
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<Name, Line>> {
        self.lines.lock()
    }
}

/// Queues operations, and returns a future for each answer. An operation is not sent if its future is dropped before.
pub(super) fn send(
    store: &Arc<Inner>,
    operations: Vec<Operation>,
) -> Vec<impl Future<Output = Result<String>> + use<>> {
    let (mut lines, mut names, mut answers) = (store.lines.lock(), Vec::new(), Vec::new());
    let is_alone = lines.is_empty() && operations.len() == 1;
    for operation in operations {
        let name = match Name::new(store, Kind::Lock(operation.name.clone())) {
            own if is_alone => own,
            own if operation.is_renewal => Name { kind: Kind::Renewals, ..own },
            own if lines.contains_key(&own) => own,
            own => Name { kind: Kind::Others, ..own },
        };
        let (reply_to, answer) = oneshot::channel();
        lines.entry(name.clone()).or_default().waiting.push_back(Waiting { operation, reply_to });
        names.push(name);
        let ended = |_| Err(Error::new(ErrorKind::NoReply, "the task that sent the statement has ended. Try again"));
        answers.push(async move { answer.await.unwrap_or_else(ended) });
    }
    drop(lines);
    names.dedup();
    names.iter().for_each(|name| advance(store, name));
    answers
}

/// Begins the next statement of a line if it is due, and removes a line that has nothing left.
fn advance(store: &Arc<Inner>, name: &Name) {
    let (mut lines, env) = (store.lines.lock(), Env::system());
    let Some(line) = lines.get_mut(name) else { return };
    let now = env.now();
    // Their connection may be dead, or their runtime may rest.
    line.under_way.retain(|statement| now - statement.begun < name.longest_delay());
    if line.waiting.is_empty() && line.under_way.is_empty() {
        lines.remove(name);
        return;
    }
    let has_room = match name.kind {
        Kind::Lock(_) => line.under_way.len() < store.lines.for_each_lock,
        _ => line.waiting.len() >= MOST.min(line.under_way.iter().map(|one| one.operations).sum::<usize>() / SHARE),
    };
    if line.waiting.is_empty() || !has_room || line.under_way.iter().any(|statement| statement.operations == 0) {
        return;
    }
    let is_renewal = line.waiting.iter().any(|waiting| waiting.operation.is_renewal);
    let number = env.bits();
    line.under_way.push(Statement { number, begun: now, operations: 0 });
    drop(lines);
    store.database.start(run(Sending { store: store.clone(), name: name.clone(), number }, is_renewal));
}

/// A statement counts as under way until this is dropped.
struct Sending {
    store: Arc<Inner>,
    name: Name,
    number: u128,
}

async fn run(sending: Sending, is_renewal: bool) {
    let Sending { store, name, .. } = &sending;
    let mut exchange = pin!(exchange(&sending, is_renewal));
    if Env::system().timeout(name.longest_delay(), &mut exchange).await.is_none() {
        sending.end();
        advance(store, name);
        exchange.await;
    }
    sending.end();
    advance(store, name);
}

async fn exchange(sending: &Sending, is_renewal: bool) {
    let Sending { store, name, .. } = sending;
    let may_wait = matches!(name.kind, Kind::Lock(_));
    let waiting = if may_wait { store.lines.for_all_locks.acquire().await.ok() } else { None };
    let reserved = tokio::select! {
        biased;
        reserved = store.database.reserve(Class { is_renewal, may_wait }) => reserved,
        // The pool goes on connecting while a statement waits, also after `close`.
        () = sending.until_no_caller_waits() => return,
    };
    let mut taken = sending.take();
    if !may_wait {
        let crowds =
            taken.chunk_by(|one, next| one.operation.name == next.operation.name).filter(|same| same.len() >= CROWD);
        let crowded: Vec<_> = crowds.map(|same| same[0].operation.name.clone()).collect();
        move_to_their_locks(store, taken.extract_if(.., |waiting| crowded.contains(&waiting.operation.name)).collect());
    }
    let (operations, mut callers): (Vec<_>, Vec<_>) =
        taken.into_iter().map(|waiting| (waiting.operation, waiting.reply_to)).unzip();
    advance(store, name);
    let reserved = match reserved {
        Ok(reserved) => reserved,
        Err(error) => return callers.into_iter().for_each(|caller| _ = caller.send(Err(error.clone()))),
    };
    let hold_of = |operation: &Operation| (operation.name.clone(), operation.id.clone());
    let holds = (name.kind == Kind::Renewals).then(|| Arc::new(operations.iter().map(hold_of).collect()));
    let repeated = holds.as_ref().map(|holds| store.lines.begin_renewals(holds)).unwrap_or_default();
    // By then it waits for no row, and its connection may be dead.
    let make_room = async move {
        let _waiting = waiting?;
        Env::system().sleep(ROW_WAIT + SUSPECT).await;
        None
    };
    let answers = tokio::select! {
        biased;
        _ = join_all(callers.iter_mut().map(oneshot::Sender::closed)) => return,
        answers = statement::run(store, reserved, &operations, may_wait) => answers,
        Some(()) = make_room => return,
    };
    // A lone caller sends its next operation as soon as it has the reply. If the store looks busy then, that operation gets the
    // joined statement, which the server has to plan each time.
    if operations.len() == 1 {
        sending.end();
        advance(store, name);
    }
    let (mut answers, mut skipped) = (answers.map(Vec::into_iter), Vec::new());
    for (operation, reply_to) in operations.into_iter().zip(callers) {
        let answer = answers.as_mut().map(|answers| answers.next().unwrap_or_default()).map_err(|error| error.clone());
        // If the server has refused a statement, it has done nothing. One of the locks may be the cause.
        match !may_wait && answer.as_ref().map_or_else(|error| !error.is_ambiguous(), |answer| answer == KEPT) {
            // Its earlier attempt keeps the row. In the lines of their locks, such renewals would cost a slow commit each.
            true if answer.is_ok() && repeated.contains(&hold_of(&operation)) => {
                _ = reply_to
                    .send(Err(Error::new(ErrorKind::Unavailable, "the store is slow to commit the last renewal")))
            }
            true => skipped.push(Waiting { operation, reply_to }),
            false => _ = reply_to.send(answer),
        }
    }
    move_to_their_locks(store, skipped);
}

/// In the line of a lock, renewals go first.
fn move_to_their_locks(store: &Arc<Inner>, operations: Vec<Waiting>) {
    let mut names: Vec<_> =
        operations.iter().map(|waiting| Name::new(store, Kind::Lock(waiting.operation.name.clone()))).collect();
    for (name, waiting) in names.iter().zip(operations) {
        let mut lines = store.lines.lock();
        let line = &mut lines.entry(name.clone()).or_default().waiting;
        let behind = line.partition_point(|earlier| earlier.operation.is_renewal || !waiting.operation.is_renewal);
        line.insert(behind, waiting);
    }
    names.dedup();
    names.iter().for_each(|name| advance(store, name));
}

impl Sending {
    /// Takes the operations of this statement from the line.
    fn take(&self) -> Vec<Waiting> {
        let mut lines = self.store.lines.lock();
        let Some(line) = lines.get_mut(&self.name) else { return Vec::new() };
        let wanted = std::iter::from_fn(|| line.waiting.pop_front()).filter(|waiting| !waiting.reply_to.is_closed());
        let most = match self.name.kind {
            Kind::Lock(_) => MOST_OF_ONE_LOCK,
            // It has waited long for its connection, and the next one may come too late for the rest.
            Kind::Renewals if line.under_way.iter().all(|statement| statement.number != self.number) => 32 * MOST,
            _ => MOST,
        };
        let mut taken: Vec<_> = wanted.take(most).collect();
        if let Some(statement) = line.under_way.iter_mut().find(|statement| statement.number == self.number) {
            statement.operations = taken.len().max(1);
        }
        drop(lines);
        // Every client locks the rows in this order, so no two statements wait for each other. The operations on one
        // lock keep their order.
        taken.sort_by(|one, other| one.operation.name.cmp(&other.operation.name));
        taken
    }

    async fn until_no_caller_waits(&self) {
        while self.has_caller() {
            Env::system().sleep(SUSPECT).await;
        }
    }

    /// Whether a caller still waits in the line. This removes operations whose callers have gone.
    fn has_caller(&self) -> bool {
        let mut lines = self.store.lines.lock();
        let Some(line) = lines.get_mut(&self.name) else { return false };
        while line.waiting.front().is_some_and(|waiting| waiting.reply_to.is_closed()) {
            line.waiting.pop_front();
        }
        !line.waiting.is_empty()
    }

    fn end(&self) {
        if let Some(line) = self.store.lines.lock().get_mut(&self.name) {
            line.under_way.retain(|statement| statement.number != self.number);
        }
    }
}

impl Drop for Sending {
    fn drop(&mut self) {
        self.end();
    }
}

impl Name {
    fn new(store: &Inner, kind: Kind) -> Self {
        Self { kind, runtime: (store.database.executor() == Executor::Caller).then(env::runtime_id).flatten() }
    }

    /// For how long a statement of this line holds up the next ones at most.
    fn longest_delay(&self) -> Duration {
        if let Kind::Lock(_) = self.kind { ROW_WAIT } else { SUSPECT }
    }
}
