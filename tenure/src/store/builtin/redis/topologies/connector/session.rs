//! A session: one socket, and what the client knows about the server behind it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use redis::Value;
use tokio::sync::watch;

use crate::base::sync::Mutex;
use crate::store::builtin::redis::connection::data_loss::Run;
use crate::store::builtin::redis::connection::delete::Delete;
use crate::store::builtin::redis::connection::role::{Identity, Role};
use crate::store::builtin::redis::connection::socket::Socket;
use crate::store::builtin::redis::errors;
use crate::store::builtin::redis::topologies::sessions::Id;

pub(crate) struct Session {
    pub(crate) id: Id,
    pub(crate) socket: Socket,
    pub(crate) identity: Identity,
    pub(crate) role: Mutex<Role>,
    pub(super) run: Run,
    pub(crate) delete: Delete,
    /// The server has answered a write.
    pub(super) has_written: AtomicBool,
    /// The server has refused a command, because the user lacks a right.
    pub(super) has_refused: AtomicBool,
    /// Another session takes the commands, and this one only waits for its late replies.
    pub(crate) is_replaced: watch::Sender<bool>,
    pub(super) has_ended: Arc<watch::Sender<bool>>,
}

impl Session {
    /// Remembers if one of the replies says that the user lacks a right.
    pub(crate) fn notice_refusal(&self, replies: &[Value]) {
        if replies.iter().any(|reply| errors::has_code(reply, "NOPERM")) {
            self.has_refused.store(true, Ordering::Relaxed);
        }
    }

    pub(crate) fn has_refused(&self) -> bool {
        self.has_refused.load(Ordering::Relaxed)
    }
}
