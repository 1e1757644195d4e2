//! What a client does from time to time while it uses locks: it deletes unused rows, and notices a migration.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

use super::connection::pool::Class;
use super::schema::LockTable;
use super::{Inner, schema};
use crate::base::env::{Env, Moment};
use crate::base::error::{ErrorKind, Result};
use crate::base::sync::{Mutex, MutexGuard};

const EVERY: Duration = Duration::from_secs(10);

/// The requests of locks whose row was deleted.
const ORPHANS: &str = "DELETE FROM @tenure_request WHERE key = ANY (ARRAY(
    SELECT key FROM @tenure_request one WHERE until < (SELECT @tenure_now() - 60000000)
    AND NOT EXISTS (SELECT FROM @tenure_lock WHERE name = one.name) LIMIT 10000 FOR UPDATE SKIP LOCKED)) RETURNING ''::text";

pub(super) struct Upkeep {
    schema: String,
    state: Mutex<State>,
    /// Whether a client uses the store.
    is_used: watch::Sender<bool>,
}

struct State {
    has_rule: Result<bool>,
    checked_at: Moment,
    clean_at: Moment,
    /// The name after which the next unused rows are looked for.
    after: String,
}

impl Upkeep {
    pub(super) fn new(table: &LockTable, location: &str) -> Self {
        let now = Env::system().now();
        let state = State { has_rule: table.has_rule(location), checked_at: now, clean_at: now, after: String::new() };
        Self { schema: table.schema.clone(), state: Mutex::new(state), is_used: watch::Sender::new(true) }
    }

    /// The upkeep of a store that no client uses ends, because its statements would keep connections open.
    pub(super) fn set_used(&self, is_used: bool) {
        if *self.is_used.borrow() != is_used {
            self.is_used.send_replace(is_used);
        }
    }

    /// Whether the server carries out the rule. It fails while the table lacks its key, or another one hides it.
    pub(super) fn has_rule(&self) -> Result<bool> {
        self.state().has_rule.clone()
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

/// Does what is due, in the background. A client that only reads deletes nothing.
pub(super) fn start(store: &Arc<Inner>, may_write: bool) {
    let (now, mut state) = (Env::system().now(), store.upkeep.state());
    let pause = if state.has_rule.is_ok() { EVERY } else { EVERY / 20 };
    let (checks, cleans) = (now - state.checked_at >= pause, may_write && now >= state.clean_at);
    if checks {
        state.checked_at = now;
    }
    if cleans {
        // Not another one while this one may still run.
        state.clean_at = now + 2 * EVERY;
    }
    if checks || cleans {
        let (executor, store) = (store.database.executor(), store.clone());
        executor.spawn(async move {
            let work = async {
                if checks {
                    Env::system().timeout(EVERY, check(&store)).await;
                }
                if cleans {
                    Env::system().timeout(EVERY, clean(&store)).await;
                }
            };
            let mut is_used = store.upkeep.is_used.subscribe();
            tokio::select! {
                biased;
                _ = is_used.wait_for(|is_used| !is_used) => {}
                () = work => {}
            }
        });
    }
}

async fn check(Inner { database, upkeep, .. }: &Inner) {
    let Ok(rows) = database.query(Class::QUICK, schema::TABLES, &[]).await else { return };
    let named = Vec::from_iter(database.schema.as_deref().map(str::to_owned));
    match schema::find_again(database.location(), &rows, &named, &upkeep.schema) {
        Err(error) if error.kind() != ErrorKind::Mismatch => {}
        found => upkeep.state().has_rule = found.and_then(|table| table.has_rule(database.location())),
    }
}

async fn clean(Inner { database, upkeep, .. }: &Inner) {
    let after = upkeep.state().after.clone();
    let last = database.query_one(Class::SLOW, "SELECT @tenure_clean($1)", &[&after]).await.unwrap_or_default();
    if after.is_empty() && upkeep.has_rule().unwrap_or(false) {
        let _ = database.query(Class::SLOW, ORPHANS, &[]).await;
    }
    let mut state = upkeep.state();
    // Thousands of names may come and go each second.
    state.clean_at = Env::system().now() + if last.is_empty() { EVERY } else { EVERY / 100 };
    state.after = last;
}
