//! Subscribes a session to a notification channel.

use std::sync::{Arc, Weak};

use tracing::Level;

use super::Connector;
use super::session::Session;
use crate::base::env::{self, Executor};
use crate::base::error::Result;
use crate::store::builtin::redis::connection::socket::Subscribed;
use crate::store::builtin::redis::errors;
use crate::store::shared::net::listener::{Listener, keep_listening};

/// If the server refuses, waiters poll. The subscription is retried for as long as the session lasts, in case the
/// permission is granted later.
pub(super) fn start(connector: &Connector, session: &Arc<Session>, channel: Arc<str>) {
    // With RESP2, a subscribed connection accepts no other commands, so waiters poll instead.
    if !session.socket.has_pushes {
        return;
    }

    let mut end_of_session = session.has_ended.subscribe();
    let mut subscription = Subscription {
        session: Arc::downgrade(session),
        server: connector.config.server.clone(),
        channel,
        is_first_try: true,
    };
    let listening = keep_listening(connector.env.clone(), connector.hub.clone(), move |listener| {
        let this_try = subscription.clone();
        subscription.is_first_try = false;
        this_try.listen(listener)
    });

    let Some(runtime) = Executor::OwnThread.runtime() else {
        // Tenure's own thread couldn't start, so waiters poll instead.
        return;
    };
    let _entered = runtime.enter();
    // The first poll happens right here, so the server gets `SUBSCRIBE` before this client's next command.
    env::poll_once_and_spawn(async move {
        tokio::select! {
            biased;
            _ = end_of_session.wait_for(|has_ended| *has_ended) => {}
            // This never completes, so the task lasts until the session ends.
            () = listening => {}
        }
    });
}

#[derive(Clone)]
struct Subscription {
    session: Weak<Session>,
    server: String,
    channel: Arc<str>,
    is_first_try: bool,
}

impl Subscription {
    /// Sends `SUBSCRIBE`. On success this never completes, and the session itself delivers the notifications.
    async fn listen(self, listener: Listener) -> Result<()> {
        let Some(session) = self.session.upgrade() else {
            // The session is gone. The task spawned by `start` ends with it, so there are no more retries.
            return Ok(());
        };

        let command = redis::cmd("SUBSCRIBE").arg(&*self.channel).take();
        let answer =
            session.socket.subscribe(&command).await.map_err(|error| errors::no_reply(&self.server, &error))?;
        // This task must not keep the session open after the store is dropped.
        drop(session);

        match answer {
            Subscribed::Yes => {
                // The waiters may have missed a notification before the subscription.
                listener.confirm_and_wake_waiters();
                std::future::pending().await
            }
            Subscribed::Refused(refusal) => {
                let error = errors::refused(&self.server, "subscribing", &refusal);
                // Only wake the waiters and warn the user on the first refusal.
                if self.is_first_try {
                    // Wake the waiters so that they poll. This also marks the attempt as confirmed, which is harmless:
                    // that only shortens the backoff of `keep_listening` after a long-lived attempt.
                    listener.confirm_and_wake_waiters();
                    let error = error.clone();
                    env::log(
                        Level::WARN,
                        move || tracing::warn!(%error, "grant notifications are unavailable: waiters poll instead"),
                    );
                }
                Err(error)
            }
        }
    }
}
