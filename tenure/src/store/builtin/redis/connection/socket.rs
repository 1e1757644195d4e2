//! A connection to a server, multiplexed across many tasks.
//!
//! ```text
//!   task ──┐                     ┌──── one write ────▶ server
//!   task ──┼──▶ unsent bytes ────┤
//!   task ──┘                     └──── replies, in the order of the commands; messages that the server pushes
//! ```
//!
//! A *request* is the commands of one calling task, and is in flight until that task has all its replies. The
//! socket's *driver* reads all replies, and writes what the calling tasks have not written themselves. `socket/task.rs`
//! explains who that is.
//!
//! The `redis` crate encodes and decodes rare commands and replies, but we don't use its connection: a lock and
//! release cost two to three times as much CPU time there, measured with 128 tasks on one connection. It also
//! mixes up replies when a server ends a subscription on its own, as a cluster node does.

mod buffered;
mod task;

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use redis::{Cmd, PushKind, ServerError, Value};
use smallvec::SmallVec;
use tokio::sync::{Notify, mpsc, oneshot, watch};

use self::buffered::Buffered;
use self::task::Task;
use super::join::{Batch, Replies, Tasks};
use super::part::Part;
use super::resp;
use super::silence::{Silence, Standing};
use super::stream::Stream;
use crate::base::env;
use crate::base::env::{Env, Executor, Loan, Moment};
use crate::base::process::Process;
use crate::base::sync::Mutex;
use crate::base::sync::lendable::Lendable;
use crate::base::time_limit::caller_has_timer;
use crate::store::shared::net::server::KnownServer;
use crate::store::shared::net::tls;

/// Our end of a connection. Dropping it closes the connection.
pub(crate) struct Socket {
    shared: Arc<Shared>,
    /// Whether the server speaks RESP3. With RESP2, a subscribed connection accepts no other commands.
    pub(crate) has_pushes: bool,
}

struct Shared {
    env: Env,
    process: Process,
    state: Mutex<State>,
    stream: Lendable<Box<Buffered>>,
    pushes: mpsc::UnboundedSender<Push>,
    /// Tells the socket's task that `State::loan` has been set.
    wake_lender: Notify,
    wake_silence_timer: Notify,
    server: Arc<KnownServer>,
    response_timeout: Duration,
    /// Mirrors the standing of `State::silence` for watchers.
    standing: watch::Sender<Standing>,
}

struct State {
    unsent: Vec<u8>,
    /// Operations queued after `unsent`, which are batched when written.
    batch: Batch<ReplyTo>,
    /// The number of requests since the last write.
    unwritten: usize,
    /// The number of requests that were in flight when the latest replies came.
    recently_under_way: usize,
    /// The loan that the socket is part of, or is about to join.
    loan: Option<Arc<Loan>>,
    is_silence_timer_running: bool,
    waiting: VecDeque<Waiting>,
    /// Counts the tasks in both `waiting` and `batch`.
    silence: Silence,
    /// Close once no replies are outstanding.
    is_retired: bool,
    /// No more requests are accepted.
    is_closed: bool,
    /// Why the connection has ended.
    ended: Option<io::ErrorKind>,
    /// The TLS error that ended it, such as a rejected certificate.
    tls_error: Option<io::Error>,
    /// The server's last reply, if no task received it. A server that turns a client away says why and hangs up.
    unclaimed_reply: Option<Value>,
}

/// With at most this many requests in flight, the calling thread writes its request itself, unbatched. Beyond that,
/// sharing a write is faster.
const FEW_REQUESTS: usize = 2;

type ReplyTo = oneshot::Sender<Replies>;

/// A request to pass to [`Socket::receive`]. `None` if the socket rejected it.
#[must_use]
pub(crate) struct Submitted(Option<oneshot::Receiver<Replies>>);

struct Waiting {
    replies: Replies,
    until: Until,
    tasks: Tasks<ReplyTo>,
}

/// The entries whose replies are complete.
type Answered = SmallVec<Waiting, 2>;

/// When a task's replies are complete.
#[derive(Clone, Copy)]
enum Until {
    Count(usize),
    /// A successful subscription produces only a push, so we follow it with `HELLO`, whose map reply marks the end. A
    /// server may reject `PING`, but never `HELLO`.
    ReplyToHello,
}

/// An unsolicited message from the server.
pub(crate) struct Push {
    kind: PushKind,
    data: Vec<Value>,
}

impl Push {
    /// The payload, if this is a pub/sub message.
    pub(crate) fn published_text(&self) -> Option<&[u8]> {
        match (&self.kind, &self.data[..]) {
            (PushKind::Message, [_channel, Value::BulkString(text)]) => Some(text),
            _ => None,
        }
    }
}

/// What a socket reports to its owner.
pub(crate) enum Event {
    Pushed(Push),
    /// The connection has ended. This is the last event.
    Ended,
}

pub(crate) type OnEvent = Box<dyn Fn(Event) + Send + Sync>;

pub(crate) fn ignore_events() -> OnEvent {
    Box::new(|_| {})
}

pub(crate) enum Subscribed {
    Yes,
    Refused(ServerError),
}

impl Socket {
    /// A new connection speaks RESP2, so it has no pushes until `dial.rs` switches it to RESP3.
    pub(crate) fn new(
        env: Env,
        server: &str,
        stream: Box<dyn Stream>,
        response_timeout: Duration,
        on_event: OnEvent,
    ) -> Self {
        let (push_sender, pushes) = mpsc::unbounded_channel();
        let shared = Arc::new(Shared {
            env,
            process: Process::current(),
            state: Mutex::new(State::new(response_timeout)),
            stream: Lendable::new(Box::new(Buffered::new(stream))),
            pushes: push_sender,
            wake_lender: Notify::new(),
            wake_silence_timer: Notify::new(),
            server: KnownServer::find_or_create(server),
            response_timeout,
            standing: watch::Sender::default(),
        });

        Executor::OwnThread.spawn(Task { shared: shared.clone(), on_event, pushes }.run());
        Self { shared, has_pushes: false }
    }

    /// Sends commands in one write, and returns their replies in order. Server errors are returned as replies.
    ///
    /// # Errors
    ///
    /// Fails if the connection ends before the last reply. `NotConnected` means that it had already ended and nothing
    /// was sent, `InvalidData` that the server doesn't speak RESP, and `TimedOut` that the reply is
    /// [overdue](Standing::Overdue) and the caller has no timeout of its own.
    pub(crate) async fn send(&self, commands: &[Cmd]) -> io::Result<Vec<Value>> {
        if commands.is_empty() {
            return Ok(Vec::new());
        }
        self.exchange(commands, Until::Count(commands.len())).await
    }

    /// Sends a subscribe or unsubscribe command, which is confirmed by a push. Fails like [`send`](Self::send).
    pub(crate) async fn subscribe(&self, command: &Cmd) -> io::Result<Subscribed> {
        let replies = self.exchange(&[command.clone(), redis::cmd("HELLO").arg(3).take()], Until::ReplyToHello).await?;
        for reply in replies {
            if let Value::ServerError(error) = reply {
                return Ok(Subscribed::Refused(error));
            }
        }
        Ok(Subscribed::Yes)
    }

    /// Sends one lock operation. If it can't be written right away, it's batched with others in the same cluster slot.
    pub(crate) fn join(&self, part: Part) -> Submitted {
        self.submit(move |state, reply_to| {
            if !state.batch.has_room_for(&part) {
                state.enqueue_batch();
            }
            state.batch.add(part, reply_to);
        })
    }

    /// Whether so few requests are in flight that another wouldn't be batched.
    pub(crate) fn is_quiet(&self) -> bool {
        self.shared.state.lock().silence.under_way() < FEW_REQUESTS
    }

    async fn exchange(&self, commands: &[Cmd], until: Until) -> io::Result<Vec<Value>> {
        let submitted = self.submit(|state, reply_to| state.enqueue(commands, until, reply_to));
        self.receive(submitted).await.map(Replies::into_vec)
    }

    /// `add_commands` queues the request's commands, along with the sender for their replies.
    fn submit(&self, add_commands: impl FnOnce(&mut State, ReplyTo)) -> Submitted {
        let (reply_to, replies) = oneshot::channel();
        let mut state = self.shared.state.lock();
        if state.is_closed || state.silence.standing() == Standing::Overdue {
            return Submitted(None);
        }

        state.silence.record_request(|| self.shared.env.now());
        let must_start_timer = !std::mem::replace(&mut state.is_silence_timer_running, true);
        add_commands(&mut state, reply_to);
        state.unwritten += 1;
        let had_loan = state.loan.is_some();
        let is_direct = env::with_current_loan(|loan| state.join_loan(loan)).is_some();
        let may_write_now = state.may_write_now(is_direct);
        drop(state);

        if must_start_timer {
            self.shared.wake_silence_timer.notify_one();
        }
        if is_direct && !had_loan {
            self.shared.wake_lender.notify_one();
        }
        let is_written =
            may_write_now && self.shared.stream.try_take().is_some_and(|mut stream| self.shared.write_now(&mut stream));
        if !is_written {
            self.shared.stream.wake_driver();
        }
        Submitted(Some(replies))
    }

    /// Waits for a request's replies. Fails like [`send`](Self::send).
    pub(crate) async fn receive(&self, submitted: Submitted) -> io::Result<Replies> {
        let Submitted(Some(replies)) = submitted else { return Err(io::Error::from(io::ErrorKind::NotConnected)) };
        // A caller with its own timeout decides when to give up. Otherwise, give up once the server is overdue.
        let replies = if caller_has_timer() {
            replies.await
        } else {
            tokio::select! {
                biased;
                replies = replies => replies,
                // Boxed to keep each request's future small.
                () = Box::pin(self.until_overdue()) => return Err(io::Error::from(io::ErrorKind::TimedOut)),
            }
        };
        // The channel only fails if the connection has ended, which drops the senders.
        replies.map_err(|_| self.why_unanswered())
    }

    fn why_unanswered(&self) -> io::Error {
        let ended = self.shared.state.lock().ended;
        match ended {
            // The error must not be `NotConnected`, which tells the caller that nothing was sent.
            None | Some(io::ErrorKind::NotConnected) => io::Error::from(io::ErrorKind::ConnectionReset),
            Some(kind) => io::Error::from(kind),
        }
    }

    async fn until_overdue(&self) {
        let _ = self.standings().wait_for(|standing| *standing == Standing::Overdue).await;
    }

    pub(crate) fn standing(&self) -> Standing {
        *self.shared.standing.borrow()
    }

    pub(crate) fn standings(&self) -> watch::Receiver<Standing> {
        self.shared.standing.subscribe()
    }

    /// Closes the connection once all outstanding replies have arrived.
    pub(crate) fn retire(&self) {
        let mut state = self.shared.state.lock();
        state.is_retired = true;
        if state.silence.under_way() == 0 {
            drop(state);
            self.close();
        }
    }

    pub(super) fn tls_error(&self) -> Option<io::Error> {
        self.shared.state.lock().tls_error.as_ref().and_then(tls::copy_failure)
    }

    pub(super) fn unclaimed_reply(&self) -> Option<Value> {
        self.shared.state.lock().unclaimed_reply.clone()
    }

    /// Closes the connection, failing every task that is waiting for a reply.
    pub(crate) fn close(&self) {
        self.shared.close();
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        // After a fork, the connection belongs to the parent.
        if !self.shared.process.has_forked() {
            self.close();
        }
    }
}

impl State {
    fn new(response_timeout: Duration) -> Self {
        Self {
            unsent: Vec::new(),
            batch: Batch::default(),
            unwritten: 0,
            recently_under_way: 0,
            loan: None,
            is_silence_timer_running: false,
            waiting: VecDeque::new(),
            silence: Silence::new(response_timeout),
            is_retired: false,
            is_closed: false,
            ended: None,
            tls_error: None,
            unclaimed_reply: None,
        }
    }

    /// Appends commands to `unsent`. The operations in the batch came earlier, so they are appended first.
    fn enqueue(&mut self, commands: &[Cmd], until: Until, reply_to: ReplyTo) {
        self.enqueue_batch();
        for command in commands {
            command.write_packed_command(&mut self.unsent);
        }
        self.waiting.push_back(Waiting {
            replies: Replies::with_capacity(commands.len()),
            until,
            tasks: Tasks::One(reply_to),
        });
    }

    fn enqueue_batch(&mut self) {
        if self.batch.is_empty() {
            return;
        }
        self.batch.write(&mut self.unsent, |reply_count, tasks| {
            self.waiting.push_back(Waiting {
                replies: Replies::with_capacity(reply_count),
                until: Until::Count(reply_count),
                tasks,
            });
        });
    }

    fn join_loan(&mut self, loan: &Arc<Loan>) {
        let joined_loan = self.loan.get_or_insert_with(|| loan.clone());
        // Clients that share a store have their own loans, and only one runtime can have the socket.
        if joined_loan.runtime.id() != loan.runtime.id() {
            joined_loan.end();
            loan.end();
        }
    }

    fn has_unsent(&self) -> bool {
        !self.unsent.is_empty() || !self.batch.is_empty()
    }

    /// Whether the calling task writes, which is faster than waking the driver if few requests are in flight.
    fn may_write_now(&self, is_direct: bool) -> bool {
        // On tenure's own thread, waking the socket's task is cheap, and it writes for all ready tasks at once.
        if env::is_own_thread() {
            return false;
        }
        if !is_direct {
            return self.silence.under_way() <= FEW_REQUESTS;
        }
        // When all replies come at once, few requests are in flight, but their tasks are about to send more.
        let tasks = self.recently_under_way.max(self.silence.under_way());
        // Writing for half of them lets the server work for one half while the client works for the other.
        tasks <= FEW_REQUESTS || 2 * self.unwritten >= tasks
    }

    /// Sorts the complete values in `received` into `answered` and `pushes`, and returns the number of bytes consumed.
    fn add_replies(&mut self, received: &[u8], answered: &mut Answered, pushes: &mut Vec<Push>) -> io::Result<usize> {
        let mut used_bytes = 0;
        while let Some((value, length)) = resp::parse(&received[used_bytes..])? {
            used_bytes += length;
            match value {
                Value::Push { kind, data } => pushes.push(Push { kind, data }),
                reply => answered.extend(self.add_reply(reply)?),
            }
        }
        Ok(used_bytes)
    }

    /// Adds a reply to the oldest `waiting` entry. If that completes the entry, removes and returns it.
    fn add_reply(&mut self, reply: Value) -> io::Result<Option<Waiting>> {
        let Some(oldest) = self.waiting.front_mut() else {
            // A server that turns a client away sends an unsolicited error. Keep it to explain the disconnect.
            self.unclaimed_reply = Some(reply);
            return Err(io::Error::new(io::ErrorKind::InvalidData, "an unsolicited reply"));
        };

        let is_last = match oldest.until {
            Until::Count(count) => {
                let count_with_this_reply = oldest.replies.len() + 1;
                count_with_this_reply >= count
            }
            // `HELLO` returns a map, and the command before it never does.
            Until::ReplyToHello => matches!(&reply, Value::Map(_)),
        };
        oldest.replies.push(reply);
        Ok(if is_last { self.waiting.pop_front() } else { None })
    }
}

impl Shared {
    /// Rejects new requests, fails pending ones, and stops the socket's task.
    fn close(&self) {
        let mut state = self.state.lock();
        state.is_closed = true;
        state.ended.get_or_insert(io::ErrorKind::ConnectionAborted);

        // Keep the last of the oldest request's partial replies, since it may say why the server hung up.
        if let Some(oldest) = state.waiting.front_mut()
            && let Some(reply) = oldest.replies.pop()
        {
            state.unclaimed_reply = Some(reply);
        }

        // Dropping the senders fails all waiting tasks.
        state.waiting.clear();
        state.batch = Batch::default();
        state.unsent.clear();
        drop(state);
        self.stream.wake_driver();
    }

    /// All requests share one timer, because a timer per request would cost more than the command.
    async fn watch_for_silence(&self) -> ! {
        loop {
            match self.check_silence() {
                Some(next_check) => self.env.sleep_until(next_check).await,
                None => self.wake_silence_timer.notified().await,
            }
        }
    }

    /// Updates the standing. Returns when to check again, or `None` if no reply is outstanding.
    fn check_silence(&self) -> Option<Moment> {
        let overdue_after = self.server.adaptive_timeout(self.response_timeout);
        let mut state = self.state.lock();
        let next_check = state.silence.update_standing(overdue_after, self.env.now());
        state.is_silence_timer_running = next_check.is_some();
        self.publish_standing(state.silence.standing());
        next_check
    }

    fn publish_standing(&self, standing: Standing) {
        self.standing.send_if_modified(|published| {
            let has_changed = *published != standing;
            *published = standing;
            has_changed
        });
    }

    /// Writes all commands without waiting. If this returns `false`, the socket's task must write the rest and handle
    /// any error.
    fn write_now(&self, stream: &mut Buffered) -> bool {
        let mut state = self.state.lock();
        if state.is_closed {
            return true;
        }
        state.enqueue_batch();
        state.unwritten = 0;
        stream.add_outgoing(&mut state.unsent);
        drop(state);

        // This never waits for the stream, so it needs no waker.
        let written = stream.poll_write(&mut Context::from_waker(Waker::noop()));
        matches!(written, Poll::Ready(Ok(())))
    }

    /// Dispatches the complete replies and pushes that `stream` has received. Closes a retired connection after its
    /// last reply.
    fn deliver(&self, stream: &mut Buffered) -> io::Result<()> {
        let mut answered = Answered::new();
        let mut pushes = Vec::new();
        let mut state = self.state.lock();
        let used_bytes = state.add_replies(stream.received(), &mut answered, &mut pushes);

        let now = self.env.now();
        let was_silent = state.silence.standing() != Standing::Answering;
        state.recently_under_way = state.silence.under_way();
        let round_trip = state.silence.record_replies(answered.iter().map(|waiting| waiting.tasks.len()).sum(), now);
        if was_silent {
            self.publish_standing(Standing::Answering);
        }
        let is_retired_and_idle = state.is_retired && state.silence.under_way() == 0;
        // Waking a task may take a system call, and a borrower's thread could be stopped in the middle of that.
        drop(state);

        if let Some(round_trip) = round_trip {
            // These samples extend the timeouts for a slow server.
            self.server.health.record_latency(round_trip, now);
        }
        for Waiting { replies, tasks, .. } in answered {
            // Sending fails if the task has given up.
            tasks.answer(replies, |reply_to, its_replies| drop(reply_to.send(its_replies)));
        }
        for push in pushes {
            let _ = self.pushes.send(push);
        }
        if is_retired_and_idle {
            self.close();
        }
        stream.discard_received(used_bytes?);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Stream for tokio::io::DuplexStream {}

    #[tokio::test]
    async fn the_owner_learns_of_the_end_before_a_request_is_refused() {
        let (ours, theirs) = tokio::io::duplex(64);
        let (report, mut was_closed_at_the_end) = tokio::sync::mpsc::unbounded_channel();
        let shared: Arc<Mutex<Option<Arc<Shared>>>> = Arc::default();
        let shared_for_owner = shared.clone();
        let on_event = move |_| {
            let shared = shared_for_owner.lock().take().unwrap();
            report.send(shared.state.lock().is_closed).unwrap();
        };
        let socket = Socket::new(Env::steady(0), "", Box::new(ours), Duration::from_secs(60), Box::new(on_event));
        *shared.lock() = Some(socket.shared.clone());
        drop(theirs);
        assert_eq!(was_closed_at_the_end.recv().await, Some(false));
        assert!(socket.send(&[redis::cmd("PING")]).await.is_err());
    }
}
