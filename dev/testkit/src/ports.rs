//! Loopback ports that belong to one process until it ends.
//!
//! A process reserves a block of ports by listening on the block's first port. This lock needs no file, counts for all users of
//! the machine, and ends with the process.

use std::hash::{BuildHasher, RandomState};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::sync::{Mutex, PoisonError};

/// These ports are below those that systems choose for connections, and for a listener on port 0.
const PORTS: Range<u16> = 10_000..32_768;
const BLOCK: u16 = 32;
const BLOCKS: u16 = (PORTS.end - PORTS.start) / BLOCK;

/// A free loopback port. No other call returns it while this process lives, neither here nor in another process. So a server
/// that is started again finds its port free, and a port without a server stays closed.
///
/// A server must not derive other ports from this one. Give a cluster's bus a port of its own.
pub fn free_port() -> u16 {
    static UNUSED: Mutex<Range<u16>> = Mutex::new(0..0);
    let mut unused = UNUSED.lock().unwrap_or_else(PoisonError::into_inner);
    loop {
        match unused.find(|port| is_free(*port)) {
            Some(port) => return port,
            // With a random block, a client that outlives its test rarely meets the server of a later test.
            None => *unused = reserve_from(RandomState::new().hash_one(()) as u16 % BLOCKS),
        }
    }
}

/// Listens on a [`free_port`]. With port 0, clients that outlive the listener could reach a server of another test.
pub(crate) fn listen() -> TcpListener {
    TcpListener::bind(("127.0.0.1", free_port())).expect("a free port can be bound")
}

/// Reserves this block or the next free one, and returns its usable ports.
fn reserve_from(block: u16) -> Range<u16> {
    let mut locks = (block..BLOCKS).chain(0..block).map(|block| PORTS.start + block * BLOCK);
    let lock = locks.find(|port| TcpListener::bind(("127.0.0.1", *port)).map(std::mem::forget).is_ok());
    let lock = lock.expect("no block of ports can be reserved: run fewer tests at once, or raise `ulimit -n`");
    lock + 1..lock + BLOCK
}

/// Programs other than tests know nothing of the blocks, and may use any port.
fn is_free(port: u16) -> bool {
    let Ok(listener) = TcpListener::bind(("127.0.0.1", port)) else { return false };
    // A process that another thread is starting has a copy of the socket for a moment. That copy must stop listening, too.
    let _ = TcpStream::from(OwnedFd::from(listener)).shutdown(Shutdown::Both);
    true
}
