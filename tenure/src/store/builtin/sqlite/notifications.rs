//! Notifications between the processes of one machine: datagrams between abstract Unix sockets.
//!
//! ```text
//!   release ──commit──▶ file
//!      └──notification──▶ the socket tenure/<128 random bits> ──▶ the Hub of that process
//! ```
//!
//! Such a socket has no file and ends with its process, so there is nothing to clean up. Anybody on the machine can send to it.
//! A notification is valid if it has the id of a request: 128 random bits that only the file has. Other systems than Linux have no
//! such sockets. Without a socket the inbox has no name, and waiters ask from time to time.

use std::io::{self, Result};
use std::os::unix::net::{SocketAddr, UnixDatagram};

use tokio::task::JoinHandle;

use crate::base::env::{Env, Executor};
use crate::record::{Inbox, Notification};
use crate::store::shared::Hub;

/// The longest datagram, in bytes.
const MOST: usize = 64 << 10;
/// The most notifications in a datagram. Each grant takes about 60 bytes.
const AT_ONCE: usize = 500;

/// Receives the notifications of other processes, on tenure's own thread.
#[derive(Debug)]
pub(super) struct Receiver {
    pub(super) name: Inbox,
    task: JoinHandle<()>,
}

impl Receiver {
    /// Delivers notifications to `hub` until it is dropped.
    pub(super) fn new(hub: Hub) -> Result<Self> {
        let name = Inbox::from(format!("tenure/{:032x}", Env::system().bits()));
        let socket = UnixDatagram::bind_addr(&address(&name)?)?;
        socket.set_nonblocking(true)?;
        let task = Executor::Thread.spawn(async move { _ = receive(socket, hub).await });
        Ok(Self { name, task: task.ok_or_else(|| io::Error::other("tenure's thread cannot start"))? })
    }
}

impl Drop for Receiver {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn receive(socket: UnixDatagram, hub: Hub) -> Result<()> {
    let socket = tokio::net::UnixDatagram::from_std(socket)?;
    let mut datagram = Vec::with_capacity(MOST);
    loop {
        datagram.clear();
        socket.recv_buf(&mut datagram).await?;
        let text = String::from_utf8_lossy(&datagram);
        let notifications = text.split('\0').filter_map(|text| Notification::parse(text, Inbox::from("")));
        notifications.for_each(|notification| hub.deliver(&notification));
    }
}

/// Sends notifications to their inboxes. Those for one process go together, because the system keeps only ten datagrams until the
/// process reads them.
pub(super) fn send(mut notifications: Vec<Notification>) {
    notifications.sort_by(|one, other| one.inbox.cmp(&other.inbox));
    let for_each_process = notifications.chunk_by(|one, other| one.inbox == other.inbox);
    for some in for_each_process.flat_map(|all| all.chunks(AT_ONCE)) {
        let texts: Vec<String> = some.iter().map(ToString::to_string).collect();
        // Notifications are best effort.
        let _ = send_datagram(&some[0].inbox, &texts.join("\0"));
    }
}

fn send_datagram(inbox: &Inbox, text: &str) -> Result<usize> {
    let socket = UnixDatagram::unbound()?;
    // Nobody may have to wait for a process that does not read its inbox.
    socket.set_nonblocking(true)?;
    socket.send_to_addr(text.as_bytes(), &address(inbox)?)
}

#[cfg(target_os = "linux")]
fn address(name: &str) -> Result<SocketAddr> {
    use std::os::linux::net::SocketAddrExt;
    SocketAddr::from_abstract_name(name)
}

#[cfg(not(target_os = "linux"))]
fn address(_: &str) -> Result<SocketAddr> {
    Err(std::io::ErrorKind::Unsupported.into())
}
