//! A network between clients and one server that can be cut, slowed and made to lose, one direction at a time.
//!
//! ```text
//!   client ── requests ──▶ held, late or on time ──▶ server
//!   client ◀── lost, held, late or on time ── replies ── server
//! ```
//!
//! As on a real network, what is held back is delivered when the direction is open again, also when its sender has gone
//! meanwhile: so a server carries out requests that nobody waits for any more. Unlike a [`Proxy`](crate::Proxy) it knows
//! nothing of what it carries.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};
use std::sync::mpsc::{Receiver, channel};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::spawn;
use std::time::{Duration, Instant};

/// A network on a free loopback port. It goes with this value, and its connections with it.
#[derive(Debug)]
pub struct Link {
    port: u16,
    shared: Arc<Shared>,
}

/// What a [`Link`] has held back, delayed and lost.
#[derive(Clone, Copy, Debug, Default)]
pub struct Carried {
    /// Pieces that were held back because their direction was cut.
    pub held: u64,
    /// Pieces that came later than they could.
    pub late: u64,
    /// Replies that were lost, each with its connection.
    pub lost: u64,
}

#[derive(Debug, Default)]
struct Shared {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct State {
    cut: [bool; 2],
    /// Every other connection is cut: the even or the odd ones.
    split: Option<usize>,
    joined: usize,
    /// How many connections no longer carry requests.
    ended: usize,
    /// So many of the first connections end at their next request.
    stale: usize,
    /// The connections that carry nothing, for good.
    silent: BTreeSet<usize>,
    hangs_new: bool,
    used_at: Option<Instant>,
    delay: Duration,
    to_lose: u32,
    /// By how much the next request is late.
    to_strand: Option<Duration>,
    drops_until: Option<Instant>,
    /// Addresses in replies, and what replaces each.
    addresses: Vec<(String, String)>,
    carried: Carried,
    /// Both ends of every connection.
    ends: Vec<TcpStream>,
    over: bool,
}

impl State {
    fn drops_requests(&self) -> bool {
        self.drops_until.is_some_and(|until| Instant::now() < until)
    }

    fn close_all(&mut self) {
        for end in self.ends.drain(..) {
            let _ = end.shutdown(Shutdown::Both);
        }
    }
}

/// The direction of a piece.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Way {
    There = 0,
    Back = 1,
}

impl Link {
    /// A network to the server on that loopback port.
    pub fn to(server: u16) -> Self {
        let listener = crate::ports::listen();
        let port = listener.local_addr().expect("a bound socket has an address").port();
        let shared = Arc::new(Shared::default());
        let accepting = shared.clone();
        spawn(move || {
            for client in listener.incoming().map_while(Result::ok) {
                if accepting.state().over {
                    return;
                }
                accepting.join(&client, server);
            }
        });
        Self { port, shared }
    }

    /// The port on 127.0.0.1.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Whether requests and whether replies are held back.
    pub fn cut(&self, requests: bool, replies: bool) {
        self.shared.set(|state| state.cut = [requests, replies]);
    }

    /// Holds everything back on every other connection, the even or the odd ones: some clients are cut off, and others not.
    pub fn split(&self, part: usize) {
        self.shared.set(|state| state.split = Some(part % 2));
    }

    /// How long everything takes, in each direction.
    pub fn delay(&self, delay: Duration) {
        self.shared.set(|state| state.delay = delay);
    }

    /// Loses as many replies from now on, each with its connection. The server has carried out the command by then.
    pub fn lose(&self, replies: u32) {
        self.shared.set(|state| state.to_lose = replies);
    }

    /// Closes the connection of the next request at once, and delivers the request after `delay`.
    pub fn strand(&self, delay: Duration) {
        self.shared.set(|state| state.to_strand = Some(delay));
    }

    /// Loses all requests for that long, each with its connection. Connections that only listen stay open.
    pub fn drop_requests(&self, time: Duration) {
        self.shared.set(|state| state.drops_until = Some(Instant::now() + time));
    }

    /// Where a Sentinel or a node of a Redis Cluster names the server on that port, the client reads the address of `link`.
    ///
    /// # Panics
    ///
    /// If one of the ports does not have five digits.
    pub fn redirect(&self, server: u16, link: &Self) {
        assert!(server.min(link.port) >= 10_000, "a reply must keep its length");
        for between in [":", "\r\n:", "\r\n$5\r\n", "\r\n$4\r\nport\r\n$5\r\n"] {
            let address = |port| format!("127.0.0.1{between}{port}");
            self.shared.set(|state| state.addresses.push((address(server), address(link.port))));
        }
    }

    /// Ends each present connection at its next request, as a NAT does that has forgotten it. New connections work.
    pub fn close_at_next_use(&self) {
        self.shared.set(|state| state.stale = state.joined);
    }

    /// Closes each present connection now. New connections work.
    pub fn close_present(&self) {
        self.shared.set(State::close_all);
    }

    /// Lets each present connection carry nothing from now on, and leaves it open. New connections work.
    pub fn silence_present(&self) {
        self.shared.set(|state| state.silent.extend(1..=state.joined));
    }

    /// Whether a new connection is accepted, and then never carries anything. The present ones work.
    pub fn hang_new(&self, hangs: bool) {
        self.shared.set(|state| state.hangs_new = hangs);
    }

    /// For how long no connection has had a request or a reply.
    pub fn idle_for(&self) -> Duration {
        self.shared.state().used_at.map_or(Duration::MAX, |at| at.elapsed())
    }

    /// How many connections are open.
    pub fn connections(&self) -> usize {
        let state = self.shared.state();
        state.joined - state.ended
    }

    /// What was done so far.
    pub fn carried(&self) -> Carried {
        self.shared.state().carried
    }

    /// Nothing is held, late or lost from now on, except on connections that are silent for good.
    pub fn heal(&self) {
        self.shared.set(|state| {
            (state.cut, state.split, state.delay, state.to_lose) = ([false; 2], None, Duration::ZERO, 0);
            (state.to_strand, state.drops_until) = (None, None);
            state.hangs_new = false;
        });
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        self.shared.set(|state| {
            state.over = true;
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

    fn join(self: &Arc<Self>, client: &TcpStream, server: u16) {
        if self.state().drops_requests() {
            return;
        }
        let Ok(server) = TcpStream::connect(("127.0.0.1", server)) else { return };
        let _ = (client.set_nodelay(true), server.set_nodelay(true));
        let clone = |stream: &TcpStream| stream.try_clone().expect("a socket can be cloned");
        let mut state = self.state();
        state.ends.extend([clone(client), clone(&server)]);
        state.joined += 1;
        let number = state.joined;
        if state.hangs_new {
            state.silent.insert(number);
        }
        drop(state);
        self.carry((Way::There, number), clone(client), clone(&server));
        self.carry((Way::Back, number), server, clone(client));
    }

    /// One thread reads what comes, another one passes it on when it is time.
    fn carry(self: &Arc<Self>, way: (Way, usize), from: TcpStream, to: TcpStream) {
        let (send, pieces) = channel();
        let shared = self.clone();
        spawn(move || {
            let mut chunk = vec![0; 64 * 1024];
            while let Ok(n @ 1..) = (&from).read(&mut chunk) {
                let (mut state, mut piece, now) = (shared.state(), chunk[..n].to_vec(), Instant::now());
                state.used_at = Some(now);
                if way.0 == Way::Back {
                    state.addresses.iter().for_each(|(old, new)| replace(&mut piece, old, new));
                } else if state.to_strand.is_some() || state.drops_requests() || way.1 <= state.stale {
                    if let Some(delay) = state.to_strand.take() {
                        let _ = send.send((now + delay, piece));
                    }
                    state.carried.lost += 1;
                    let _ = from.shutdown(Shutdown::Both);
                    break;
                }
                if send.send((now + state.delay, piece)).is_err() {
                    break;
                }
            }
            shared.state().ended += usize::from(way.0 == Way::There);
        });
        let shared = self.clone();
        spawn(move || {
            shared.pass_on(way, &pieces, &to);
            let _ = to.shutdown(if way.0 == Way::There { Shutdown::Write } else { Shutdown::Both });
        });
    }

    fn pass_on(&self, way: (Way, usize), pieces: &Receiver<(Instant, Vec<u8>)>, mut to: &TcpStream) {
        while let Ok((due, piece)) = pieces.recv() {
            if !self.let_through(way, due) || to.write_all(&piece).is_err() {
                return;
            }
        }
    }

    /// Waits until a piece may go; `false` where it is lost.
    fn let_through(&self, (way, number): (Way, usize), due: Instant) -> bool {
        let early = due.saturating_duration_since(Instant::now());
        if !early.is_zero() {
            std::thread::sleep(early);
        }
        let mut state = self.state();
        state.carried.late += u64::from(!early.is_zero());
        let is_cut = |state: &State| {
            state.cut[way as usize] || state.split == Some(number % 2) || state.silent.contains(&number)
        };
        state.carried.held += u64::from(is_cut(&state));
        let cut = |state: &mut State| is_cut(state) && !state.over;
        state = self.changed.wait_while(state, cut).unwrap_or_else(PoisonError::into_inner);
        if state.over {
            return false;
        }
        let lost = way == Way::Back && state.to_lose > 0;
        if lost {
            state.to_lose -= 1;
            state.carried.lost += 1;
        }
        !lost
    }
}

/// Both texts have the same length.
fn replace(bytes: &mut [u8], old: &str, new: &str) {
    if String::from_utf8_lossy(bytes).contains(old) {
        while let Some(at) = bytes.windows(old.len()).position(|window| window == old.as_bytes()) {
            bytes[at..at + old.len()].copy_from_slice(new.as_bytes());
        }
    }
}
