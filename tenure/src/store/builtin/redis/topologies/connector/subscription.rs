//! Subscribes a session to the channel on which the store gets its notifications.

use std::sync::Arc;

use redis::Value;
use tracing::Level;

use super::Connector;
use super::session::Session;
use crate::base::env::{self, Executor};
use crate::store::builtin::redis::errors;
use crate::store::shared::net::listener::keep_listening;

/// Subscribes a session to the store's channel. If the server refuses, waiters poll, and the subscription is tried again
/// while the session lasts, as somebody may grant the right.
pub(crate) fn subscribe(connector: &Connector, session: &Arc<Session>) {
    if !session.socket.has_pushes {
        return;
    }
    let (mut ended, session) = (session.ended.subscribe(), Arc::downgrade(session));
    let (server, channel, mut is_first) = (connector.config.server.clone(), connector.channel.clone(), true);
    let listening = keep_listening(connector.env.clone(), connector.hub.clone(), move |listener| {
        let (session, server, is_first) = (session.upgrade(), server.clone(), std::mem::take(&mut is_first));
        let command = redis::cmd("SUBSCRIBE").arg(&*channel).take();
        async move {
            let Some(session) = session else { return Ok(()) };
            let refusal =
                session.socket.subscribe(&command).await.map_err(|error| errors::no_reply(&server, &error))?;
            // The session has to end with the store.
            drop(session);
            if refusal.is_none() || is_first {
                listener.began();
            }
            let Some(Value::ServerError(error)) = refusal else { return std::future::pending().await };
            let error = errors::refused(&server, "subscribing", &error);
            if is_first {
                let error = error.clone();
                env::log(
                    Level::WARN,
                    move || tracing::warn!(%error, "no notifications of grants: waiters poll instead"),
                );
            }
            Err(error)
        }
    });
    // It is sent at once, so that the server has it before this client's next command.
    let Some(runtime) = Executor::Thread.runtime() else { return };
    let _entered = runtime.enter();
    env::start(async move {
        tokio::select! {
            biased;
            _ = ended.wait_for(|ended| *ended) => {}
            () = listening => {}
        }
    });
}
