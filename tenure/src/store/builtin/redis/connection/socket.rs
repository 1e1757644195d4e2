//! One connection to a server. Many tasks use it at the same time.
//!
//! ```text
//!   task ──┐                     ┌──── one write ────▶ server
//!   task ──┼──▶ unsent bytes ────┤
//!   task ──┘                     └──── replies, in the order of the commands; messages that the server pushes
//! ```
//!
//! The `redis` crate encodes the commands and decodes rare replies, but its connection is not used: for a lock and its release
//! it takes two to three times as much processor time, measured with 128 tasks on one connection. And it confuses the replies
//! if a server ends a subscription by itself, as a node of a cluster does.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use redis::{Cmd, PushKind, Value};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, WriteHalf};
use tokio::sync::{Notify, oneshot, watch};
use tracing::Level;

use super::join::{Batch, Part, Replies, Tasks};
use super::silence::{Silence, Standing};
use crate::base::env;
use crate::base::env::{Env, Executor, Moment};
use crate::base::process::Process;
use crate::base::sync::{Mutex, MutexGuard};
use crate::base::time_limit::caller_has_timer;
use crate::store::shared::net::server::KnownServer;

/// Our side of a connection. Dropping it closes the connection.
pub(crate) struct Socket {
    shared: Arc<Shared>,
    process: Process,
    /// The server speaks RESP3. With RESP2, a connection that has subscribed takes no other commands.
    pub(crate) has_pushes: bool,
}

struct Shared {
    env: Env,
    state: Mutex<State>,
    /// Wakes the task that writes.
    wake: Notify,
    /// Wakes the timer for a silent server.
    watch: Notify,
    server: Arc<KnownServer>,
    response_timeout: Duration,
    /// The standing of `State::silence`, for those who wait for a change.
    standing: watch::Sender<Standing>,
}

struct State {
    unsent: Vec<u8>,
    /// Operations that come after `unsent`, and that are joined when they are written.
    batch: Batch<ReplyTo>,
    /// `None` while the socket's task writes.
    writer: Option<WriteHalf<Box<dyn Stream>>>,
    /// The socket's task has a timer for a silent server.
    is_watched: bool,
    waiting: VecDeque<Waiting>,
    /// It counts the tasks in `waiting` and `batch`.
    silence: Silence,
    /// The connection ends when no reply is due any more.
    is_retired: bool,
    /// No further request is accepted.
    is_closed: bool,
    /// Why the connection has ended.
    ended: Option<io::ErrorKind>,
    /// The error of TLS that ended it, such as a refused certificate.
    alert: Option<rustls::Error>,
    /// The server's last reply, if no task has got it. A server that turns a client away says why, and hangs up.
    last_words: Option<Value>,
}

/// With no more requests under way than this, a task writes itself. With more, one write for several of them is faster.
const FEW: usize = 2;

/// Where a task gets its replies.
type ReplyTo = oneshot::Sender<Replies>;

/// Tasks that wait for their replies.
struct Waiting {
    replies: Replies,
    until: Until,
    tasks: Tasks<ReplyTo>,
}

/// When the replies of a task are complete.
#[derive(Clone, Copy)]
enum Until {
    Count(usize),
    /// A successful subscription has no reply, only a push. So `HELLO` follows, and its reply, a map, marks the end. A server
    /// never refuses it, unlike `PING`.
    Map,
}

/// A TCP or Unix connection, perhaps with TLS.
pub(crate) trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}
impl<T: AsyncRead + AsyncWrite + Unpin + Send> Stream for T {}

/// A message that the server pushes.
pub(crate) type Push = (PushKind, Vec<Value>);

/// Receives the pushes, and at last `None` when the connection has ended.
pub(super) type OnPush = Box<dyn Fn(Option<Push>) + Send + Sync>;

impl Socket {
    /// Uses a connection from now on.
    pub(crate) fn new(
        env: Env,
        server: &str,
        stream: Box<dyn Stream>,
        response_timeout: Duration,
        on_push: OnPush,
    ) -> Self {
        let shared = Arc::new(Shared {
            env,
            state: Mutex::new(State::new(response_timeout)),
            wake: Notify::new(),
            watch: Notify::new(),
            server: KnownServer::named(server),
            response_timeout,
            standing: watch::Sender::default(),
        });
        let task = Task { shared: shared.clone(), on_push };
        Executor::Thread.spawn(async move {
            let ended = tokio::select! {
                biased;
                ended = task.shared.exchange(stream, &task.on_push) => ended,
                never = task.shared.watch_for_silence() => match never {},
            };
            if let Err(error) = ended {
                let mut state = task.shared.state();
                state.alert = error.get_ref().and_then(|cause| cause.downcast_ref().cloned());
                state.ended.get_or_insert(error.kind());
                drop(state);
                env::log(Level::DEBUG, move || tracing::debug!(%error, "a connection to Redis has ended"));
            }
        });
        Self { shared, process: Process::default(), has_pushes: true }
    }

    /// Sends commands in one write. The replies have the order of the commands. An error that the server answers is a reply.
    ///
    /// # Errors
    ///
    /// If the connection ends before the last reply. `NotConnected`: it had ended before, and nothing was sent. `InvalidData`: the
    /// server does not answer like Redis. `TimedOut`: the reply is [overdue](Standing::Overdue), and the caller has no timer of its own.
    pub(crate) async fn send(&self, commands: &[Cmd]) -> io::Result<Vec<Value>> {
        if commands.is_empty() {
            return Ok(Vec::new());
        }
        self.exchange(commands, Until::Count(commands.len())).await
    }

    /// Sends a command that subscribes or unsubscribes, which the server answers by a push.
    ///
    /// # Errors
    ///
    /// As [`send`](Self::send). The value is an error of the server.
    pub(crate) async fn subscribe(&self, command: &Cmd) -> io::Result<Option<Value>> {
        let replies = self.exchange(&[command.clone(), redis::cmd("HELLO").arg(3).take()], Until::Map).await?;
        Ok(replies.into_iter().find(|reply| matches!(reply, Value::ServerError(_))))
    }

    /// Sends the commands of an operation. If others of the same `slot` are waiting for the same write, it joins them.
    ///
    /// # Errors
    ///
    /// As [`send`](Self::send).
    pub(crate) fn join(&self, slot: u16, part: Part) -> impl Future<Output = io::Result<Replies>> {
        self.request(move |state, task| {
            if state.may_write_now() {
                return state.push(part.commands(), Until::Count(part.commands().len()), task);
            }
            if !state.batch.has_room_for(&part) {
                state.close_batch();
            }
            state.batch.add(slot, part, task);
        })
    }

    /// Whether so little is under way that a further operation would be written alone.
    pub(crate) fn is_quiet(&self) -> bool {
        self.shared.state().silence.under_way() < FEW
    }

    async fn exchange(&self, commands: &[Cmd], until: Until) -> io::Result<Vec<Value>> {
        self.request(|state, task| state.push(commands, until, task)).await.map(Replies::into_vec)
    }

    async fn request(&self, add: impl FnOnce(&mut State, ReplyTo)) -> io::Result<Replies> {
        let (task, replies) = oneshot::channel();
        {
            let mut state = self.shared.state();
            if state.is_closed || state.silence.standing() == Standing::Overdue {
                return Err(io::ErrorKind::NotConnected.into());
            }
            state.silence.sent(|| self.shared.env.now());
            if !state.is_watched {
                state.is_watched = true;
                self.shared.watch.notify_one();
            }
            add(&mut state, task);
            if !state.write_now() {
                self.shared.wake.notify_one();
            }
        }
        let replies = if caller_has_timer() {
            replies.await
        } else {
            tokio::select! {
                biased;
                replies = replies => replies,
                () = Box::pin(self.until_overdue()) => return Err(io::ErrorKind::TimedOut.into()),
            }
        };
        replies.map_err(|_| {
            let ended = self.shared.state().ended.filter(|kind| *kind != io::ErrorKind::NotConnected);
            ended.unwrap_or(io::ErrorKind::ConnectionReset).into()
        })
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

    /// Ends the connection when it has given all the replies that it owes.
    pub(crate) fn retire(&self) {
        let mut state = self.shared.state();
        state.is_retired = true;
        if state.silence.under_way() == 0 {
            drop(state);
            self.close();
        }
    }

    /// The error of TLS that ended the connection, if there was one.
    pub(super) fn alert(&self) -> Option<io::Error> {
        self.shared.state().alert.clone().map(io::Error::other)
    }

    /// The last reply before the connection ended, if no task has got it.
    pub(super) fn last_words(&self) -> Option<Value> {
        self.shared.state().last_words.clone()
    }

    /// Ends the connection. All tasks that wait for a reply get an error.
    pub(crate) fn close(&self) {
        self.shared.close();
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        // After a fork, the connection is the parent's.
        if !self.process.is_inherited() {
            self.close();
        }
    }
}

/// The task that writes and reads, on tenure's own thread. The connection ends with it.
struct Task {
    shared: Arc<Shared>,
    on_push: OnPush,
}

impl Drop for Task {
    fn drop(&mut self) {
        // The owner learns of the end first. Otherwise it would give this socket to tasks that could wait for the next one.
        (self.on_push)(None);
        self.shared.close();
    }
}

impl State {
    fn new(response_timeout: Duration) -> Self {
        Self {
            unsent: Vec::new(),
            batch: Batch::default(),
            writer: None,
            is_watched: false,
            waiting: VecDeque::new(),
            silence: Silence::new(response_timeout),
            is_retired: false,
            is_closed: false,
            ended: None,
            alert: None,
            last_words: None,
        }
    }

    /// Adds commands after all that came before.
    fn push(&mut self, commands: &[Cmd], until: Until, task: ReplyTo) {
        self.close_batch();
        commands.iter().for_each(|command| command.write_packed_command(&mut self.unsent));
        self.waiting.push_back(Waiting {
            replies: Replies::with_capacity(commands.len()),
            until,
            tasks: Tasks::One(task),
        });
    }

    fn close_batch(&mut self) {
        if !self.batch.is_empty() {
            self.batch.write(&mut self.unsent, |count, tasks| {
                self.waiting.push_back(Waiting {
                    replies: Replies::with_capacity(count),
                    until: Until::Count(count),
                    tasks,
                });
            });
        }
    }

    fn may_write_now(&self) -> bool {
        self.writer.is_some() && self.silence.under_way() <= FEW
    }

    /// Writes from the calling task if little else is under way: waking the socket's task takes longer. False if that task has
    /// to write the rest.
    fn write_now(&mut self) -> bool {
        let may_write = self.may_write_now();
        let Some(writer) = self.writer.as_mut().filter(|_| may_write) else { return false };
        let (mut writer, mut context) = (Pin::new(writer), Context::from_waker(Waker::noop()));
        let Poll::Ready(Ok(written)) = writer.as_mut().poll_write(&mut context, &self.unsent) else { return false };
        self.unsent.drain(..written);
        self.unsent.is_empty() && matches!(writer.poll_flush(&mut context), Poll::Ready(Ok(())))
    }
}

impl Shared {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    fn close(&self) {
        let mut state = self.state();
        state.is_closed = true;
        state.ended.get_or_insert(io::ErrorKind::ConnectionAborted);
        if let Some(reply) = state.waiting.front_mut().and_then(|waiting| waiting.replies.pop()) {
            state.last_words = Some(reply);
        }
        state.waiting.clear();
        state.batch = Batch::default();
        state.writer = None;
        drop(state);
        self.wake.notify_one();
    }

    /// One timer serves all replies, because a timer for each would cost more than the command.
    async fn watch_for_silence(&self) -> Infallible {
        loop {
            match self.check_silence() {
                Some(next_check) => self.env.sleep_until(next_check).await,
                None => self.watch.notified().await,
            }
        }
    }

    fn check_silence(&self) -> Option<Moment> {
        let overdue_after = self.server.limit(self.response_timeout);
        let mut state = self.state();
        let next_check = state.silence.time_passed(overdue_after, self.env.now());
        state.is_watched = next_check.is_some();
        self.publish(state.silence.standing());
        next_check
    }

    fn publish(&self, standing: Standing) {
        self.standing.send_if_modified(|known| std::mem::replace(known, standing) != standing);
    }

    /// Writes and reads until the connection ends.
    async fn exchange(&self, stream: Box<dyn Stream>, on_push: &OnPush) -> io::Result<()> {
        let (mut reader, writer) = tokio::io::split(stream);
        self.state().writer = Some(writer);
        let (mut received, mut unsent) = (Vec::with_capacity(16 * 1024), Vec::new());
        loop {
            tokio::select! {
                biased;
                read = reader.read_buf(&mut received) => {
                    if read? == 0 {
                        return Err(io::ErrorKind::UnexpectedEof.into());
                    }
                    let length = self.deliver(&received, on_push)?;
                    received.drain(..length);
                }
                () = self.wake.notified() => {
                    // While replies are due, other tasks may soon have commands for the same write.
                    if self.state().silence.under_way() > 1 {
                        tokio::task::yield_now().await;
                    }
                    let mut writer = {
                        let mut state = self.state();
                        state.close_batch();
                        std::mem::swap(&mut state.unsent, &mut unsent);
                        // It is gone when the connection was closed.
                        let Some(writer) = state.writer.take() else { return Ok(()) };
                        writer
                    };
                    let written = async {
                        writer.write_all(&unsent).await?;
                        // TLS may keep the end of it.
                        writer.flush().await
                    };
                    let limit = self.server.limit(self.response_timeout);
                    if let Err(error) = self.env.timeout(limit, written).await.ok_or(io::ErrorKind::TimedOut)? {
                        // The server may have said why it hung up.
                        self.env.timeout(limit, reader.read_buf(&mut received)).await.transpose()?;
                        self.deliver(&received, on_push)?;
                        return Err(error);
                    }
                    unsent.clear();
                    let mut state = self.state();
                    if state.is_closed {
                        return Ok(());
                    }
                    state.writer = Some(writer);
                }
            }
        }
    }

    /// Gives replies to their tasks, and pushes to `on_push`. Returns how many bytes it has read.
    fn deliver(&self, received: &[u8], on_push: &OnPush) -> io::Result<usize> {
        let (mut length, mut pushes) = (0, Vec::new());
        let mut state = self.state();
        let mut answered = 0;
        while let Some((value, next)) = parse(&received[length..])? {
            length += next;
            if let Value::Push { kind, data } = value {
                pushes.push((kind, data));
                continue;
            }
            let Some(waiting) = state.waiting.front_mut() else {
                state.last_words = Some(value);
                return Err(io::Error::new(io::ErrorKind::InvalidData, "a reply that nobody waits for"));
            };
            let is_last = match waiting.until {
                Until::Count(count) => waiting.replies.len() + 1 >= count,
                Until::Map => matches!(&value, Value::Map(_)),
            };
            waiting.replies.push(value);
            if is_last && let Some(Waiting { replies, tasks, .. }) = state.waiting.pop_front() {
                tasks.answer(replies, |task, replies| {
                    answered += 1;
                    // It fails if the task has given up.
                    let _ = task.send(replies);
                });
            }
        }
        let now = self.env.now();
        let was_silent = state.silence.standing() != Standing::Answering;
        if let Some(took) = state.silence.heard(answered, now) {
            self.server.health.took(took, now);
        }
        if was_silent {
            self.publish(Standing::Answering);
        }
        let has_ended = state.is_retired && state.silence.under_way() == 0;
        drop(state);
        if has_ended {
            self.close();
        }
        pushes.into_iter().for_each(|push| on_push(Some(push)));
        Ok(length)
    }
}

/// The first value in `bytes` and its length; `None` if it is incomplete.
fn parse(bytes: &[u8]) -> io::Result<Option<(Value, usize)>> {
    let Some((line, length)) = measure(bytes) else { return Ok(None) };
    // The parser of the `redis` crate takes several times as long for these.
    let value = match (bytes[0], number(&bytes[..line])) {
        (b'$', Some(0..)) => Ok(Value::BulkString(bytes[line..length - 2].to_vec())),
        (b':', Some(number)) => Ok(Value::Int(number)),
        (b'+', _) if bytes.starts_with(b"+OK\r\n") => Ok(Value::Okay),
        _ => redis::parse_redis_value(&bytes[..length]),
    };
    let invalid = |error| io::Error::new(io::ErrorKind::InvalidData, error);
    value.map(|value| Some((value, length))).map_err(invalid)
}

/// The lengths of the first line in `bytes`, and of the value that begins with it; `None` if it is incomplete.
fn measure(bytes: &[u8]) -> Option<(usize, usize)> {
    let line = bytes.iter().position(|byte| *byte == b'\n')? + 1;
    let count = number(&bytes[..line]).and_then(|count| usize::try_from(count).ok());
    let items = match bytes[0] {
        b'$' | b'!' | b'=' => {
            let length = count.map_or(line, |count| line + count + 2);
            return (bytes.len() >= length).then_some((line, length));
        }
        b'*' | b'~' | b'>' => count.unwrap_or(0),
        b'%' => 2 * count.unwrap_or(0),
        // Attributes come before the value that they are about.
        b'|' => 2 * count.unwrap_or(0) + 1,
        _ => 0,
    };
    let length = (0..items).try_fold(line, |at, _| Some(at + measure(bytes.get(at..)?)?.1))?;
    Some((line, length))
}

/// The number in a line such as `:42`.
fn number(line: &[u8]) -> Option<i64> {
    std::str::from_utf8(line.get(1..)?.strip_suffix(b"\r\n")?).ok()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_owner_learns_of_the_end_before_a_request_is_refused() {
        let (ours, theirs) = tokio::io::duplex(64);
        let ((ended, mut ends), shared) = (tokio::sync::mpsc::unbounded_channel(), Arc::new(Mutex::new(None)));
        let seen: Arc<Mutex<Option<Arc<Shared>>>> = shared.clone();
        let on_push = move |_| ended.send(seen.lock().take().unwrap().state().is_closed).unwrap();
        let socket = Socket::new(Env::steady(0), "", Box::new(ours), Duration::from_secs(60), Box::new(on_push));
        *shared.lock() = Some(socket.shared.clone());
        drop(theirs);
        assert_eq!(ends.recv().await, Some(false));
        assert!(socket.send(&[redis::cmd("PING")]).await.is_err());
    }

    #[test]
    fn replies_are_complete_at_their_last_byte() {
        for reply in [
            "+OK\r\n",
            ":-7\r\n",
            "$-1\r\n",
            "$0\r\n\r\n",
            "$3\r\na\r\n\r\n",
            "*0\r\n",
            "_\r\n",
            "#t\r\n",
            ",1.5\r\n",
            "-NOPERM no\r\n",
            "!5\r\nERR x\r\n",
            "=5\r\ntxt:a\r\n",
            "*2\r\n:1\r\n*1\r\n$1\r\na\r\n",
            "%1\r\n+a\r\n~1\r\n:1\r\n",
            ">3\r\n+message\r\n+a\r\n+b\r\n",
        ] {
            let bytes = reply.as_bytes();
            for end in 0..bytes.len() {
                assert_eq!(parse(&bytes[..end]).unwrap(), None, "{reply:?} until {end}");
            }
            let more = [bytes, b":1\r\n"].concat();
            let (value, length) = parse(&more).unwrap().expect(reply);
            assert_eq!((value, length), (redis::parse_redis_value(bytes).unwrap(), bytes.len()));
        }
    }
}
