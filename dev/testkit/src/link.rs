//! A TCP relay between clients and one server, which holds back, delays and loses what they send.
//!
//! ```text
//!   client ── requests ──▶ held, late or on time ──▶ server
//!   client ◀── lost, held, late or on time ── replies ── server
//! ```
//!
//! As on a real network, held data is delivered when its direction is open again, even if its sender has gone meanwhile.
//! So a server carries out requests that nobody waits for any more.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::{sleep, spawn};
use std::time::{Duration, Instant};

use crate::{eventually, resp};

const CHUNK_SIZE: usize = 64 * 1024;

/// A relay on a free loopback port. Dropping it closes the port and all connections.
#[derive(Debug)]
pub struct Link {
    port: u16,
    shared: Arc<Shared>,
}

/// What a [`Link`] has done so far.
#[derive(Clone, Copy, Debug, Default)]
pub struct Carried {
    /// Pieces that were held back.
    pub held: u64,
    /// Pieces that were delayed.
    pub late: u64,
    /// Requests and replies that were lost, each with its connection.
    pub lost: u64,
    /// Replies that were passed on.
    pub replies: usize,
}

#[derive(Debug)]
struct Shared {
    protocol: Protocol,
    state: Mutex<State>,
    changed: Condvar,
}

/// What counts as one reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Protocol {
    /// The bytes of one read from the server.
    Unknown,
    /// One value of RESP, unless it is a push.
    Redis,
}

#[derive(Debug, Default)]
struct State {
    faults: Faults,
    /// The port to which new connections lead, if it is not that of the first server.
    moved_to: Option<u16>,
    /// How many clients have connected, including those that were refused.
    accepted: usize,
    /// How many clients were joined to the server. Their connections are numbered from 1.
    joined: usize,
    /// How many of those connections no longer carry requests.
    ended: usize,
    /// The connections up to this number end at their next request.
    stale_up_to: usize,
    /// The connections that carry nothing, for good.
    silent: BTreeSet<usize>,
    used_at: Option<Instant>,
    redirects: Vec<Redirect>,
    carried: Carried,
    /// The connections that the link has not closed yet.
    present: Vec<Arc<Connection>>,
    is_over: bool,
}

/// The faults that [`Link::heal`] ends.
#[derive(Debug, Default)]
struct Faults {
    holds: Holds,
    new_connections: NewConnections,
    delay: Duration,
    time_per_reply: Duration,
    /// How many replies pass before the first one is lost.
    replies_to_spare: u32,
    replies_to_lose: u32,
    /// By how much the next request is late.
    strands_next_for: Option<Duration>,
    drops_requests_until: Option<Instant>,
}

/// The faults that [`Link::deliver`] ends.
#[derive(Debug, Default)]
struct Holds {
    /// Requests are held on the connections up to this number.
    requests_up_to: usize,
    replies: bool,
    /// Both directions are held on the even connections (0), or on the odd ones (1).
    parity: Option<usize>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum NewConnections {
    #[default]
    Work,
    AreRefused,
    Hang,
}

/// An address in replies, and the address of the same length that replaces it.
#[derive(Debug)]
struct Redirect {
    old: String,
    new: String,
}

#[derive(Debug)]
struct Connection {
    number: usize,
    client: TcpStream,
    server: TcpStream,
}

#[derive(Clone, Copy, Debug)]
enum Direction {
    Requests,
    Replies,
}

/// Bytes that are passed on together.
struct Piece {
    bytes: Vec<u8>,
    due: Instant,
}

impl Link {
    /// A link to any server on that loopback port. It takes the bytes of one read for one reply.
    pub fn to(server: u16) -> Self {
        Self::start(server, Protocol::Unknown)
    }

    /// A link to Redis that counts, delays and loses whole replies, and no pushes. It cannot carry the stream of a replica.
    pub fn to_redis(server: u16) -> Self {
        Self::start(server, Protocol::Redis)
    }

    fn start(server: u16, protocol: Protocol) -> Self {
        let listener = crate::ports::listen();
        let port = listener.local_addr().expect("a bound socket has an address").port();
        let shared = Arc::new(Shared { protocol, state: Mutex::default(), changed: Condvar::new() });
        let accepting = shared.clone();
        spawn(move || {
            for client in listener.incoming().map_while(Result::ok) {
                if accepting.state().is_over {
                    return;
                }
                if let Some(connection) = accepting.join(client, server) {
                    accepting.carry(&connection);
                }
            }
        });
        Self { port, shared }
    }

    /// The port on 127.0.0.1.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// `redis://127.0.0.1:port`.
    pub fn redis_url(&self) -> String {
        format!("redis://127.0.0.1:{}", self.port)
    }

    /// Where a Sentinel or a node of a Redis Cluster names the server on that port, the client reads the address of `link`.
    ///
    /// # Panics
    ///
    /// If one of the ports does not have five digits.
    pub fn redirect(&self, server: u16, link: &Self) {
        self.announce_as(server, link.port);
    }

    /// The same with any port, such as a closed one.
    ///
    /// # Panics
    ///
    /// If one of the ports does not have five digits.
    pub fn announce_as(&self, server: u16, announced: u16) {
        assert!(server.min(announced) >= 10_000, "a reply must keep its length");
        for between in [":", "\r\n:", "\r\n$5\r\n", "\r\n$4\r\nport\r\n$5\r\n"] {
            let address = |port| format!("127.0.0.1{between}{port}");
            self.shared.set(|state| state.redirects.push(Redirect { old: address(server), new: address(announced) }));
        }
    }

    /// Leads new connections to another server, as an address does after a failover. The present ones stay.
    pub fn move_to(&self, server: u16) {
        self.shared.set(|state| state.moved_to = Some(server));
    }

    /// Holds all requests back.
    pub fn hold_requests(&self) {
        self.shared.set(|state| state.faults.holds.requests_up_to = usize::MAX);
    }

    /// Holds requests back on the present connections. New connections work.
    pub fn hold_present_requests(&self) {
        self.shared.set(|state| state.faults.holds.requests_up_to = state.joined);
    }

    /// Holds all replies back.
    pub fn hold_replies(&self) {
        self.shared.set(|state| state.faults.holds.replies = true);
    }

    /// Holds all requests and replies back.
    pub fn hold_all(&self) {
        self.shared.set(|state| {
            state.faults.holds.requests_up_to = usize::MAX;
            state.faults.holds.replies = true;
        });
    }

    /// Holds everything back on every other connection, the even or the odd ones: some clients are cut off, and others not.
    pub fn split(&self, part: usize) {
        self.shared.set(|state| state.faults.holds.parity = Some(part % 2));
    }

    /// Stops holding, and delivers what was held in its order.
    pub fn deliver(&self) {
        self.shared.set(|state| state.faults.holds = Holds::default());
    }

    /// Sets how long everything takes, in each direction. As with a distant server, the delays of several pieces overlap.
    pub fn delay(&self, delay: Duration) {
        self.shared.set(|state| state.faults.delay = delay);
    }

    /// Delays each reply and push of a connection after the one before. As with a busy server, these delays add up.
    pub fn delay_each_reply(&self, delay: Duration) {
        self.shared.set(|state| state.faults.time_per_reply = delay);
    }

    /// Loses as many replies from now on, each with its connection. The server has carried out the command by then.
    pub fn lose(&self, replies: u32) {
        self.lose_after(0, replies);
    }

    /// Loses only the `n`-th reply from now, where 1 is the next.
    pub fn lose_nth(&self, n: u32) {
        self.lose_after(n - 1, 1);
    }

    fn lose_after(&self, spared: u32, lost: u32) {
        self.shared.set(|state| {
            state.faults.replies_to_spare = spared;
            state.faults.replies_to_lose = lost;
        });
    }

    /// Waits until the replies that were to be lost are lost.
    pub fn wait_for_loss(&self) {
        eventually("a reply comes and is lost", || self.shared.state().faults.replies_to_lose == 0);
    }

    /// Closes the connection of the next request at once, and delivers the request after `delay`.
    pub fn strand(&self, delay: Duration) {
        self.shared.set(|state| state.faults.strands_next_for = Some(delay));
    }

    /// Loses all requests for that long, each with its connection. Connections that only listen stay open.
    pub fn drop_requests(&self, time: Duration) {
        self.shared.set(|state| state.faults.drops_requests_until = Some(Instant::now() + time));
    }

    /// Ends each present connection at its next request, as a NAT does that has forgotten it. New connections work.
    pub fn close_at_next_use(&self) {
        self.shared.set(|state| state.stale_up_to = state.joined);
    }

    /// Closes each present connection now. New connections work.
    pub fn close_present(&self) {
        self.shared.set(State::close_all);
    }

    /// Tells the present clients that no more replies will come, and goes on reading their requests.
    pub fn half_close_present(&self) {
        for connection in &self.shared.state().present {
            let _ = connection.client.shutdown(Shutdown::Write);
        }
    }

    /// Lets each present connection carry nothing from now on, and leaves it open. New connections work.
    pub fn silence_present(&self) {
        self.shared.set(|state| state.silent.extend(1..=state.joined));
    }

    /// Closes each new connection at once. The present ones work.
    pub fn refuse_new(&self) {
        self.shared.set(|state| state.faults.new_connections = NewConnections::AreRefused);
    }

    /// Leaves each new connection open, but it never carries anything. The present ones work.
    pub fn hang_new(&self) {
        self.shared.set(|state| state.faults.new_connections = NewConnections::Hang);
    }

    /// Lets new connections work again.
    pub fn accept_new(&self) {
        self.shared.set(|state| state.faults.new_connections = NewConnections::Work);
    }

    /// Ends all faults. Only connections that are silent, or that close at their next use, stay as they are.
    pub fn heal(&self) {
        self.shared.set(|state| state.faults = Faults::default());
    }

    /// For how long no connection has had a request or a reply.
    pub fn idle_for(&self) -> Duration {
        self.shared.state().used_at.map_or(Duration::MAX, |at| at.elapsed())
    }

    /// How many clients have connected so far, including those that were refused.
    pub fn accepted(&self) -> usize {
        self.shared.state().accepted
    }

    /// How many connections are open.
    pub fn connections(&self) -> usize {
        let state = self.shared.state();
        state.joined - state.ended
    }

    /// What the link has done so far.
    pub fn carried(&self) -> Carried {
        self.shared.state().carried
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        self.shared.set(|state| {
            state.is_over = true;
            state.close_all();
        });
        // A last connection wakes the listener, which then ends.
        let _ = TcpStream::connect(("127.0.0.1", self.port));
    }
}

impl Shared {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn set(&self, change: impl FnOnce(&mut State)) {
        change(&mut self.state());
        self.changed.notify_all();
    }

    /// Connects a new client to the server, unless the client is refused.
    fn join(&self, client: TcpStream, server: u16) -> Option<Arc<Connection>> {
        let server = self.state().moved_to.unwrap_or(server);
        let is_refused = {
            let state = self.state();
            state.refuses_new() || state.drops_requests()
        };
        let server = if is_refused { None } else { TcpStream::connect(("127.0.0.1", server)).ok() };
        let mut state = self.state();
        state.accepted += 1;
        let server = server?;
        // Meanwhile, the test may have refused new connections and closed the present ones. This one must not escape both.
        if state.refuses_new() {
            return None;
        }
        let _ = client.set_nodelay(true);
        let _ = server.set_nodelay(true);
        state.joined += 1;
        let connection = Arc::new(Connection { number: state.joined, client, server });
        state.present.push(connection.clone());
        if state.faults.new_connections == NewConnections::Hang {
            state.silent.insert(connection.number);
        }
        Some(connection)
    }

    /// In each direction, one thread reads the pieces, and another one passes them on when they are due.
    fn carry(self: &Arc<Self>, connection: &Arc<Connection>) {
        for direction in [Direction::Requests, Direction::Replies] {
            let (sender, receiver) = channel();
            let shared = self.clone();
            let source = connection.clone();
            spawn(move || match direction {
                Direction::Requests => shared.read_requests(&source, &sender),
                Direction::Replies => shared.read_replies(&source, &sender),
            });
            let shared = self.clone();
            let target = connection.clone();
            spawn(move || match direction {
                Direction::Requests => shared.pass_requests(&target, &receiver),
                Direction::Replies => shared.pass_replies(&target, &receiver),
            });
        }
    }

    fn read_requests(&self, connection: &Connection, pieces: &Sender<Piece>) {
        let mut chunk = vec![0; CHUNK_SIZE];
        while let Ok(length @ 1..) = (&connection.client).read(&mut chunk) {
            let bytes = chunk[..length].to_vec();
            let mut state = self.state();
            let now = Instant::now();
            state.used_at = Some(now);
            let stranded_for = state.faults.strands_next_for.take();
            if stranded_for.is_some() || state.drops_requests() || connection.number <= state.stale_up_to {
                if let Some(delay) = stranded_for {
                    let _ = pieces.send(Piece { bytes, due: now + delay });
                }
                state.carried.lost += 1;
                let _ = connection.client.shutdown(Shutdown::Both);
                break;
            }
            if pieces.send(Piece { bytes, due: now + state.faults.delay }).is_err() {
                break;
            }
        }
        self.state().ended += 1;
    }

    fn read_replies(&self, connection: &Connection, pieces: &Sender<Piece>) {
        let mut chunk = vec![0; CHUNK_SIZE];
        let mut unsent = Vec::new();
        while let Ok(length @ 1..) = (&connection.server).read(&mut chunk) {
            unsent.extend_from_slice(&chunk[..length]);
            let complete = self.protocol.take_pieces(&mut unsent);
            let mut state = self.state();
            let now = Instant::now();
            state.used_at = Some(now);
            for mut bytes in complete {
                // Few replies have an address, and one search is much cheaper than one for each redirect.
                if !state.redirects.is_empty() && String::from_utf8_lossy(&bytes).contains("127.0.0.1") {
                    for redirect in &state.redirects {
                        redirect.apply(&mut bytes);
                    }
                }
                if pieces.send(Piece { bytes, due: now + state.faults.delay }).is_err() {
                    return;
                }
            }
        }
    }

    fn pass_requests(&self, connection: &Connection, pieces: &Receiver<Piece>) {
        for piece in pieces {
            self.wait_until_due(&piece);
            let state = self.wait_while_held(Direction::Requests, connection);
            if state.is_over {
                break;
            }
            drop(state);
            if (&connection.server).write_all(&piece.bytes).is_err() {
                break;
            }
        }
        let _ = connection.server.shutdown(Shutdown::Write);
    }

    fn pass_replies(&self, connection: &Connection, pieces: &Receiver<Piece>) {
        for piece in pieces {
            self.wait_until_due(&piece);
            let time_per_reply = self.state().faults.time_per_reply;
            sleep(time_per_reply);
            let mut state = self.wait_while_held(Direction::Replies, connection);
            if state.is_over {
                break;
            }
            if self.protocol.is_reply(&piece.bytes) {
                if state.faults.replies_to_spare > 0 {
                    state.faults.replies_to_spare -= 1;
                } else if state.faults.replies_to_lose > 0 {
                    state.faults.replies_to_lose -= 1;
                    state.carried.lost += 1;
                    break;
                }
                state.carried.replies += 1;
            }
            drop(state);
            if (&connection.client).write_all(&piece.bytes).is_err() {
                break;
            }
        }
        let _ = connection.client.shutdown(Shutdown::Both);
        // After a lost reply, Redis must not get requests that are still under way on this connection.
        if self.protocol == Protocol::Redis {
            let _ = connection.server.shutdown(Shutdown::Both);
        }
    }

    fn wait_until_due(&self, piece: &Piece) {
        let wait = piece.due.saturating_duration_since(Instant::now());
        if !wait.is_zero() {
            sleep(wait);
            self.state().carried.late += 1;
        }
    }

    /// Waits until that direction of the connection is open, or the link is dropped.
    fn wait_while_held(&self, direction: Direction, connection: &Connection) -> MutexGuard<'_, State> {
        let mut state = self.state();
        if state.holds(direction, connection) {
            state.carried.held += 1;
        }
        let must_wait = |state: &mut State| state.holds(direction, connection) && !state.is_over;
        self.changed.wait_while(state, must_wait).unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    fn holds(&self, direction: Direction, connection: &Connection) -> bool {
        let holds = &self.faults.holds;
        let holds_direction = match direction {
            Direction::Requests => connection.number <= holds.requests_up_to,
            Direction::Replies => holds.replies,
        };
        holds_direction || holds.parity == Some(connection.number % 2) || self.silent.contains(&connection.number)
    }

    fn refuses_new(&self) -> bool {
        self.faults.new_connections == NewConnections::AreRefused
    }

    fn drops_requests(&self) -> bool {
        self.faults.drops_requests_until.is_some_and(|until| Instant::now() < until)
    }

    fn close_all(&mut self) {
        for connection in self.present.drain(..) {
            let _ = connection.client.shutdown(Shutdown::Both);
            let _ = connection.server.shutdown(Shutdown::Both);
        }
    }
}

impl Protocol {
    /// Removes the complete pieces from the start of what a server has sent.
    fn take_pieces(self, unsent: &mut Vec<u8>) -> Vec<Vec<u8>> {
        if self == Self::Unknown {
            return vec![std::mem::take(unsent)];
        }
        let mut pieces = Vec::new();
        let mut taken = 0;
        while let Some(length) = resp::value_length(&unsent[taken..]) {
            pieces.push(unsent[taken..taken + length].to_vec());
            taken += length;
        }
        unsent.drain(..taken);
        pieces
    }

    fn is_reply(self, piece: &[u8]) -> bool {
        self == Self::Unknown || !resp::is_push(piece)
    }
}

impl Redirect {
    fn apply(&self, bytes: &mut [u8]) {
        let Self { old, new } = self;
        if String::from_utf8_lossy(bytes).contains(old) {
            while let Some(at) = bytes.windows(old.len()).position(|window| window == old.as_bytes()) {
                bytes[at..at + old.len()].copy_from_slice(new.as_bytes());
            }
        }
    }
}
