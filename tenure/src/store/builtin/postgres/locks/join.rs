//! Joins the operations that are ready together into one statement, which takes one round trip and one commit.
//!
//! ```text
//!   renewals ─────────▶ ┐ statements that never wait for a row: ─── `kept` ───▶ the line of that lock: statements
//!   other operations ─▶ ┘ they skip a lock whose row is kept                    that wait for its row
//! ```
//!
//! A row is *kept* while another transaction has locked it.
//!
//! A *line* is a queue in this process, in which operations wait until a statement takes them to the server. There is
//! one line for renewals and one for other operations. Their *joined* statements serve many locks, and skip kept rows.
//! And there is a *line of a lock* for each lock whose row has to be waited for.
//!
//! A statement is *under way* from the moment at which it begins to wait for a connection. It is *overdue* if it takes
//! so long that its line stops counting it. A line sends its next statement at once, unless that statement would be
//! tiny beside those under way. So about eight statements of similar size are under way, however far away the server
//! is.
//!
//! An operation goes directly to the line of its lock if the store has nothing else to do. An operation other than a
//! renewal also goes there if that line already exists.

use std::collections::{HashMap, HashSet, VecDeque};
use std::convert::Infallible;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::join_all;
use tokio::runtime;
use tokio::sync::{Semaphore, SemaphorePermit, oneshot};

use super::statement::{self, KEPT, Operation};
use crate::base::env::{self, Env, Executor, Moment};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::sync::{Mutex, MutexGuard};
use crate::store::builtin::postgres::Inner;
use crate::store::builtin::postgres::connection::pool::{ROW_WAIT, SUSPECT_AFTER, StatementClass};

/// The most operations in a statement. Their rows stay locked until it ends.
const MAX_OPERATIONS: usize = 128;
/// The same for the line of one lock, whose operations run the whole rule and keep a connection for themselves.
const MAX_OPERATIONS_OF_ONE_LOCK: usize = 32;
/// The same for a statement of renewals that has waited long for its connection. The next connection may come too late
/// for the renewals that this statement leaves behind.
const MAX_OVERDUE_RENEWALS: usize = 32 * MAX_OPERATIONS;
/// A line aims at so many statements of similar size under way.
const PARALLEL_STATEMENTS: usize = 8;
/// So many operations on one lock get a line of their own. They would delay the other locks in their statement.
const OPERATIONS_FOR_OWN_LINE: usize = 8;

/// The lines that have operations waiting or under way.
pub(crate) struct WaitingLines {
    lines: Mutex<HashMap<LineId, Line>>,
    /// How many statements may wait for one row. Each takes a connection.
    statements_per_lock: usize,
    /// Each statement that may wait for a row needs a permit. So those statements leave one connection to renewals, and
    /// one to other locks.
    row_wait_permits: Semaphore,
    /// The joined statements of renewals that are under way.
    sent_renewals: Mutex<Vec<SentRenewals>>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct LineId {
    kind: Kind,
    /// Over the program's connection, each runtime has its own lines, because any runtime may be blocked.
    runtime: Option<runtime::Id>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Kind {
    Renewals,
    Others,
    /// The line of the lock with this name.
    Lock(Arc<str>),
}

#[derive(Default)]
struct Line {
    waiting: VecDeque<Waiting>,
    under_way: Vec<Statement>,
}

/// An operation, and the caller that waits for its answer.
struct Waiting {
    operation: Operation,
    reply_to: Caller,
}

type Caller = oneshot::Sender<Result<String>>;

struct Statement {
    /// A random number that identifies the statement.
    number: u128,
    begun_at: Moment,
    /// How many operations it has. This is zero only while the statement waits for a connection. With the connection,
    /// it takes the operations that have come meanwhile.
    operations: usize,
}

/// The hold that an operation is about.
#[derive(Clone, PartialEq, Eq, Hash)]
struct HoldId {
    lock: Arc<str>,
    request: String,
}

/// What other statements know of a joined statement of renewals.
struct SentRenewals {
    sent_at: Moment,
    /// The holds that it renews. They are gone once the statement has ended.
    holds: Weak<HashSet<HoldId>>,
}

/// The renewals of a joined statement. They count as under way until this is dropped.
struct Renewals {
    _holds: Arc<HashSet<HoldId>>,
    /// The holds that an earlier, slow statement is still renewing.
    repeated: HashSet<HoldId>,
}

/// A statement counts as under way until this is dropped.
struct Sending {
    store: Arc<Inner>,
    line_id: LineId,
    number: u128,
}

impl WaitingLines {
    pub(crate) fn new(pool_size: usize) -> Self {
        let connections_for_row_waits = pool_size.saturating_sub(2).max(1);
        Self {
            lines: Mutex::default(),
            // In a small pool, a single lock must not take more than one connection.
            statements_per_lock: if pool_size > 4 { 2 } else { 1 },
            row_wait_permits: Semaphore::new(connections_for_row_waits),
            sent_renewals: Mutex::default(),
        }
    }

    /// Records that a statement is about to renew these holds. The result also says which of them an earlier statement
    /// is still renewing, if that statement is slow.
    fn begin_renewals(&self, operations: &[Operation]) -> Renewals {
        let holds: Arc<HashSet<HoldId>> = Arc::new(operations.iter().map(HoldId::of).collect());

        let mut sent_renewals = self.sent_renewals.lock();
        let now = Env::system().now();
        sent_renewals.retain(SentRenewals::is_under_way);
        sent_renewals.push(SentRenewals { sent_at: now, holds: Arc::downgrade(&holds) });

        let slow_after = 2 * SUSPECT_AFTER;
        let mut repeated = HashSet::new();
        for earlier in sent_renewals.iter() {
            // The statement that we have just added is never slow.
            let is_slow = now - earlier.sent_at > slow_after;
            if is_slow && let Some(earlier_holds) = earlier.holds.upgrade() {
                repeated.extend(earlier_holds.intersection(&holds).cloned());
            }
        }
        Renewals { _holds: holds, repeated }
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<LineId, Line>> {
        self.lines.lock()
    }
}

/// Puts each operation into a line, starts the statements that are due, and returns a future for each answer. If such a
/// future is dropped while its operation still waits in the line, the operation is not sent.
pub(super) fn send(
    store: &Arc<Inner>,
    operations: Vec<Operation>,
) -> Vec<impl Future<Output = Result<String>> + use<>> {
    let mut line_ids = Vec::new();
    let mut answers = Vec::new();
    let mut lines = store.waiting_lines.lock();
    let is_only_work = lines.is_empty() && operations.len() == 1;
    for operation in operations {
        let line_of_lock = LineId::of_lock(store, &operation);
        let runtime = line_of_lock.runtime;
        let line_id = if is_only_work {
            // With nothing to batch, the line of the lock sends a simple statement, which costs the server less.
            line_of_lock
        } else if operation.is_renewal {
            LineId { kind: Kind::Renewals, runtime }
        } else if lines.contains_key(&line_of_lock) {
            line_of_lock
        } else {
            LineId { kind: Kind::Others, runtime }
        };

        let (reply_to, answer) = oneshot::channel();
        let line = lines.entry(line_id.clone()).or_default();
        line.waiting.push_back(Waiting { operation, reply_to });
        line_ids.push(line_id);
        answers.push(receive(answer));
    }
    drop(lines);

    advance_each(store, line_ids);
    answers
}

async fn receive(answer: oneshot::Receiver<Result<String>>) -> Result<String> {
    match answer.await {
        Ok(answer) => answer,
        Err(_) => Err(Error::new(ErrorKind::NoReply, "the task that sent the statement has ended. Try again")),
    }
}

fn advance_each(store: &Arc<Inner>, mut line_ids: Vec<LineId>) {
    line_ids.dedup();
    for line_id in &line_ids {
        advance(store, line_id);
    }
}

/// Begins the next statement of a line if it is due, and removes a line that has nothing left.
fn advance(store: &Arc<Inner>, line_id: &LineId) {
    let env = Env::system();
    let mut lines = store.waiting_lines.lock();
    let Some(line) = lines.get_mut(line_id) else { return };
    let now = env.now();
    // An overdue statement must not hold up the line: its connection may be dead, or its runtime may not be running.
    line.under_way.retain(|statement| now - statement.begun_at < line_id.overdue_after());
    if line.waiting.is_empty() && line.under_way.is_empty() {
        lines.remove(line_id);
        return;
    }

    if !line.needs_statement() {
        return;
    }
    let is_due = match line_id.kind {
        // Each statement of this line takes a connection while it waits for the row, so their number is limited.
        Kind::Lock(_) => line.under_way.len() < store.waiting_lines.statements_per_lock,
        Kind::Renewals | Kind::Others => line.waiting.len() >= line.smallest_next_statement(),
    };
    if !is_due {
        return;
    }

    let has_renewal = line.waiting.iter().any(|waiting| waiting.operation.is_renewal);
    let number = env.random_bits();
    line.under_way.push(Statement { number, begun_at: now, operations: 0 });
    drop(lines);

    let sending = Sending { store: store.clone(), line_id: line_id.clone(), number };
    store.database.start(run_statement(sending, has_renewal));
}

/// The task of one statement. The line may begin its next statement when this one has ended, or earlier if this one is
/// overdue.
async fn run_statement(sending: Sending, has_renewal: bool) {
    let overdue_after = sending.line_id.overdue_after();
    let mut work = pin!(send_and_reply(&sending, has_renewal));
    let is_overdue = Env::system().timeout(overdue_after, &mut work).await.is_none();
    if is_overdue {
        // The line moves on, but the callers of this statement still get its late answer.
        sending.leave_line_and_start_next();
        work.await;
    }

    // It does no harm if the statement has already left the line.
    sending.leave_line_and_start_next();
}

/// Waits for a connection, sends the operations that wait in the line by then, and passes the answers on to their
/// callers. Operations that a joined statement leaves undone move to the lines of their locks.
async fn send_and_reply(sending: &Sending, has_renewal: bool) {
    let Sending { store, line_id, .. } = sending;
    let may_wait_for_row = line_id.may_wait_for_row();
    let permit = if may_wait_for_row {
        let acquired = store.waiting_lines.row_wait_permits.acquire().await;
        // The semaphore is never closed.
        acquired.ok()
    } else {
        None
    };

    let class = StatementClass { is_renewal: has_renewal, may_wait: may_wait_for_row };
    // If connecting fails, we still take the waiting operations, in order to send each caller the error.
    let connection_or_error = tokio::select! {
        biased;
        result = store.database.reserve(class) => result,
        // The pool would otherwise go on connecting for this statement, even after the client has closed.
        () = sending.until_no_caller_waits() => return,
    };

    let mut taken = sending.take_operations();
    if !may_wait_for_row {
        let operations_to_move = take_operations_of_crowded_locks(&mut taken);
        move_to_lines_of_their_locks(store, operations_to_move);
    }
    let (operations, mut callers): (Vec<Operation>, Vec<Caller>) =
        taken.into_iter().map(|waiting| (waiting.operation, waiting.reply_to)).unzip();
    advance(store, line_id);

    let reservation = match connection_or_error {
        Ok(reservation) => reservation,
        Err(error) => {
            for caller in callers {
                let _ = caller.send(Err(error.clone()));
            }
            return;
        }
    };

    // While `renewals` lives, later statements can see that these holds are being renewed.
    let renewals = match line_id.kind {
        Kind::Renewals => Some(store.waiting_lines.begin_renewals(&operations)),
        Kind::Others | Kind::Lock(_) => None,
    };
    let answers = tokio::select! {
        biased;
        () = until_all_have_gone(&mut callers) => return,
        answers = statement::run(store, reservation, &operations, may_wait_for_row) => answers,
        never = return_permit_when_overdue(permit) => match never {},
    };

    // After a single operation, probably only one task uses the store. This statement leaves the line before it
    // replies, so that the task's next operation finds the store idle. An idle store sends a simple statement, which is
    // cheaper than a joined one.
    if operations.len() == 1 {
        sending.leave_line_and_start_next();
    }
    let undone = reply(line_id, operations, callers, answers, renewals.as_ref());
    move_to_lines_of_their_locks(store, undone);
}

/// Takes out the operations of each *crowded* lock, which has at least [`OPERATIONS_FOR_OWN_LINE`] of them.
/// `operations` must be sorted by lock.
fn take_operations_of_crowded_locks(operations: &mut Vec<Waiting>) -> Vec<Waiting> {
    let mut crowded_locks = Vec::new();
    for of_one_lock in operations.chunk_by(|one, next| one.operation.name == next.operation.name) {
        if of_one_lock.len() >= OPERATIONS_FOR_OWN_LINE {
            crowded_locks.push(of_one_lock[0].operation.name.clone());
        }
    }
    operations.extract_if(.., |waiting| crowded_locks.contains(&waiting.operation.name)).collect()
}

async fn until_all_have_gone(callers: &mut [Caller]) {
    join_all(callers.iter_mut().map(Caller::closed)).await;
}

/// Keeps a statement's permit to wait for a row until the server must have ended that wait. If the statement has no
/// answer by then, its connection may be dead, and another statement should get the permit.
///
/// The future never completes. Dropping it also returns the permit.
async fn return_permit_when_overdue(permit: Option<SemaphorePermit<'_>>) -> Infallible {
    if let Some(permit) = permit {
        Env::system().sleep(ROW_WAIT + SUSPECT_AFTER).await;
        drop(permit);
    }
    std::future::pending().await
}

/// Gives each caller its answer, except for the operations that a joined statement has left undone. It returns those,
/// and they have to be sent again from the lines of their locks.
///
/// `answers` has one answer for each operation, or the error of the whole statement. Only a statement of renewals has
/// `renewals`.
fn reply(
    line_id: &LineId,
    operations: Vec<Operation>,
    callers: Vec<Caller>,
    answers: Result<Vec<String>>,
    renewals: Option<&Renewals>,
) -> Vec<Waiting> {
    let (texts, error_of_statement) = match answers {
        Ok(texts) => (texts, None),
        Err(error) => (Vec::new(), Some(error)),
    };

    let mut remaining_texts = texts.into_iter();
    let mut undone = Vec::new();
    for (operation, reply_to) in operations.into_iter().zip(callers) {
        let answer = match &error_of_statement {
            Some(error) => Err(error.clone()),
            // The caller reports an empty text as an unexpected answer.
            None => Ok(remaining_texts.next().unwrap_or_default()),
        };

        // The line of a lock is the last resort, so the answer of its statement is final.
        if line_id.may_wait_for_row() {
            let _ = reply_to.send(answer);
            continue;
        }

        match answer {
            Ok(text) if text == KEPT => {
                let is_repeated = renewals.is_some_and(|renewals| renewals.repeated.contains(&HoldId::of(&operation)));
                if is_repeated {
                    // Our own earlier renewal keeps the row, because its commit is slow. Sending this one again would
                    // cost one more slow commit.
                    let error = Error::new(ErrorKind::Unavailable, "the store is slow to commit the last renewal");
                    let _ = reply_to.send(Err(error));
                } else {
                    undone.push(Waiting { operation, reply_to });
                }
            }
            // The statement has done nothing. Another lock may be the cause, so the operation tries again without the
            // others.
            Err(error) if !error.is_ambiguous() => undone.push(Waiting { operation, reply_to }),
            answer => {
                let _ = reply_to.send(answer);
            }
        }
    }
    undone
}

/// Puts each operation into the line of its lock, and starts the statements of those lines that are due.
fn move_to_lines_of_their_locks(store: &Arc<Inner>, operations: Vec<Waiting>) {
    let mut line_ids = Vec::with_capacity(operations.len());
    for waiting in operations {
        let line_id = LineId::of_lock(store, &waiting.operation);
        let mut lines = store.waiting_lines.lock();
        let line = lines.entry(line_id.clone()).or_default();
        line.add_with_renewals_first(waiting);
        line_ids.push(line_id);
    }

    advance_each(store, line_ids);
}

impl Line {
    /// Whether operations wait that no statement is going to take.
    fn needs_statement(&self) -> bool {
        let will_be_taken = self.under_way.iter().any(Statement::waits_for_connection);
        !self.waiting.is_empty() && !will_be_taken
    }

    /// How many operations have to wait, so that their statement is not tiny beside those under way.
    fn smallest_next_statement(&self) -> usize {
        let operations_under_way: usize = self.under_way.iter().map(|statement| statement.operations).sum();
        let fair_share = operations_under_way / PARALLEL_STATEMENTS;
        fair_share.min(MAX_OPERATIONS)
    }

    fn add_with_renewals_first(&mut self, waiting: Waiting) {
        if waiting.operation.is_renewal {
            let behind_renewals = self.waiting.partition_point(|earlier| earlier.operation.is_renewal);
            self.waiting.insert(behind_renewals, waiting);
        } else {
            self.waiting.push_back(waiting);
        }
    }

    /// Takes up to `most` operations from the front, and drops those on the way whose callers have gone.
    fn take_waiting(&mut self, most: usize) -> Vec<Waiting> {
        let mut taken = Vec::new();
        while taken.len() < most {
            let Some(waiting) = self.waiting.pop_front() else { break };
            if !waiting.has_caller_gone() {
                taken.push(waiting);
            }
        }
        taken
    }

    /// Drops operations from the front until one has a caller.
    fn drop_abandoned_at_front(&mut self) {
        while self.waiting.front().is_some_and(Waiting::has_caller_gone) {
            self.waiting.pop_front();
        }
    }

    /// `None` if the statement has ended, or is overdue.
    fn statement_under_way(&mut self, number: u128) -> Option<&mut Statement> {
        self.under_way.iter_mut().find(|statement| statement.number == number)
    }
}

impl Waiting {
    fn has_caller_gone(&self) -> bool {
        self.reply_to.is_closed()
    }
}

impl Statement {
    fn waits_for_connection(&self) -> bool {
        self.operations == 0
    }
}

impl HoldId {
    fn of(operation: &Operation) -> Self {
        Self { lock: operation.name.clone(), request: operation.id.clone() }
    }
}

impl SentRenewals {
    fn is_under_way(&self) -> bool {
        self.holds.strong_count() > 0
    }
}

impl Sending {
    /// Takes the operations of this statement from the line, and sorts them by lock. It also records their number in
    /// the line, which shows that this statement no longer waits for a connection.
    fn take_operations(&self) -> Vec<Waiting> {
        let mut lines = self.store.waiting_lines.lock();
        let Some(line) = lines.get_mut(&self.line_id) else { return Vec::new() };
        // The line has forgotten this statement if it is overdue.
        let is_overdue = line.statement_under_way(self.number).is_none();
        let most = match self.line_id.kind {
            Kind::Lock(_) => MAX_OPERATIONS_OF_ONE_LOCK,
            Kind::Renewals if is_overdue => MAX_OVERDUE_RENEWALS,
            Kind::Renewals | Kind::Others => MAX_OPERATIONS,
        };

        let mut taken = line.take_waiting(most);
        if let Some(statement) = line.statement_under_way(self.number) {
            // Zero would mean that the statement still waits for a connection.
            statement.operations = taken.len().max(1);
        }
        drop(lines);

        // Every client locks the rows in this order, so no two statements wait for each other. The operations on one
        // lock keep their order.
        taken.sort_by(|one, other| one.operation.name.cmp(&other.operation.name));
        taken
    }

    /// Completes when no operation in the line has a caller any more. It checks that at intervals.
    async fn until_no_caller_waits(&self) {
        loop {
            let has_caller = self.look_for_caller();
            if !has_caller {
                return;
            }
            Env::system().sleep(SUSPECT_AFTER).await;
        }
    }

    /// Returns whether a caller still waits in the line. On the way, it drops operations whose callers have gone.
    fn look_for_caller(&self) -> bool {
        let mut lines = self.store.waiting_lines.lock();
        let Some(line) = lines.get_mut(&self.line_id) else { return false };
        line.drop_abandoned_at_front();
        !line.waiting.is_empty()
    }

    /// Stops counting as under way, and lets the line begin its next statement.
    fn leave_line_and_start_next(&self) {
        self.leave_line();
        advance(&self.store, &self.line_id);
    }

    fn leave_line(&self) {
        if let Some(line) = self.store.waiting_lines.lock().get_mut(&self.line_id) {
            line.under_way.retain(|statement| statement.number != self.number);
        }
    }
}

impl Drop for Sending {
    fn drop(&mut self) {
        self.leave_line();
    }
}

impl LineId {
    /// The line of the operation's lock, for the caller's runtime.
    fn of_lock(store: &Inner, operation: &Operation) -> Self {
        let runtime = match store.database.executor() {
            Executor::Caller => env::runtime_id(),
            Executor::OwnThread => None,
        };
        Self { kind: Kind::Lock(operation.name.clone()), runtime }
    }

    /// Whether the statements of this line wait for a row that is kept. The other statements skip it.
    fn may_wait_for_row(&self) -> bool {
        matches!(self.kind, Kind::Lock(_))
    }

    /// For how long a statement of this line holds up the next ones at most. After that time, it is overdue.
    fn overdue_after(&self) -> Duration {
        if self.may_wait_for_row() { ROW_WAIT } else { SUSPECT_AFTER }
    }
}
