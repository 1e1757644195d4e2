//! Notifications between the processes of one machine: datagrams between abstract Unix sockets.
//!
//! ```text
//!   release ──commit──▶ file
//!      └──notification──▶ the socket tenure/<128 random bits> ──▶ the Hub of that process
//! ```
//!
//! Such a socket has no file and ends with its process, so there is nothing to clean up. Anybody on the machine can
//! send to it. A notification is valid if it has the id of a request: 128 random bits that only the file has. Other
//! systems than Linux have no such sockets. A process's inbox is the name of its socket. Without a socket that name is
//! empty, and waiters poll.

use std::io::{self, Result};
use std::os::unix::net::{SocketAddr, UnixDatagram};

use tokio::task::JoinHandle;

use crate::base::env::{Env, Executor};
use crate::record::{Inbox, Notification};
use crate::store::shared::Hub;

/// The longest datagram, in bytes.
const MAX_DATAGRAM: usize = 64 << 10;
/// The most notifications in a datagram. Each grant takes about 60 bytes.
const PER_DATAGRAM: usize = 500;
/// The text between two notifications in a datagram.
const SEPARATOR: &str = "\0";

/// Receives the notifications of other processes, on tenure's own thread.
#[derive(Debug)]
pub(super) struct Receiver {
    pub(super) name: Inbox,
    task: JoinHandle<()>,
}

impl Receiver {
    /// Delivers notifications to `hub` until it is dropped.
    pub(super) fn new(hub: Hub) -> Result<Self> {
        let random_bits = Env::system().random_bits();
        let name = Inbox::from(format!("tenure/{random_bits:032x}"));
        let socket = UnixDatagram::bind_addr(&address(&name)?)?;
        socket.set_nonblocking(true)?;

        let spawned = Executor::OwnThread.spawn(async move {
            // After an error, this process gets no more notifications. Its waiters still ask from time to time.
            let _ = receive(socket, hub).await;
        });
        let task = spawned.ok_or_else(|| io::Error::other("tenure's thread cannot start"))?;
        Ok(Self { name, task })
    }
}

impl Drop for Receiver {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Passes the notifications in each datagram to the hub, which wakes the tasks that wait for them. It only ends with an
/// error.
async fn receive(socket: UnixDatagram, hub: Hub) -> Result<()> {
    let socket = tokio::net::UnixDatagram::from_std(socket)?;
    let mut datagram = Vec::with_capacity(MAX_DATAGRAM);
    loop {
        datagram.clear();
        socket.recv_buf(&mut datagram).await?;
        let text = String::from_utf8_lossy(&datagram);
        for part in text.split(SEPARATOR) {
            // The notification has arrived, so its inbox no longer matters.
            if let Some(notification) = Notification::parse(part, Inbox::from("")) {
                hub.deliver(&notification);
            }
        }
    }
}

/// Sends notifications to their inboxes. Those for one inbox share datagrams, because the operating system queues only
/// ten datagrams for a process that has not read them yet.
pub(super) fn send(mut notifications: Vec<Notification>) {
    notifications.sort_by(|one, other| one.inbox.cmp(&other.inbox));
    for for_one_inbox in notifications.chunk_by(|one, other| one.inbox == other.inbox) {
        let inbox = &for_one_inbox[0].inbox;
        for chunk in for_one_inbox.chunks(PER_DATAGRAM) {
            let texts: Vec<String> = chunk.iter().map(ToString::to_string).collect();
            // Notifications are best effort.
            let _ = send_datagram(inbox, &texts.join(SEPARATOR));
        }
    }
}

fn send_datagram(inbox: &Inbox, text: &str) -> Result<usize> {
    let socket = UnixDatagram::unbound()?;
    // The sender must not wait for a process that does not read its inbox.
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
