//! `tenure try` without a command: says whether the lock could be taken now, and takes nothing.

use serde_json::json;
use tenure::LockInfo;
use tenure::record::Permits;

use crate::shared::exit::{Failure, Result};
use crate::shared::locking::report::{Event, Reporter};
use crate::shared::locking::request::Request;
use crate::shared::output::{self, Output, print};
use crate::shared::store::StoreChoice;
use crate::shared::view::lock::describe_holder;

/// Reports whether the lock is free, and returns the exit code.
pub(super) async fn probe(store: &StoreChoice, request: &Request, out: Output) -> Result<u8> {
    let reporter = Reporter::new(request, out);
    reporter.warn_if_local(store);

    // A SQLite file that does not exist yet has no locks, so an empty store stands in for it.
    let client = store.open_existing().await?.unwrap_or_else(|| tenure::Client::new(tenure::store::Memory::new()));
    let info = client.info(&request.name).await?;
    let is_free = is_free(&info, request)?;
    let event =
        if is_free { Event::Free } else { Event::Busy { held_by: info.holders.iter().map(describe_holder).collect() } };
    let exit_code = if is_free { 0 } else { request.busy_code };

    if request.quiet {
        return Ok(exit_code);
    }
    if out.json {
        // The JSON is a result, so it goes to stdout. The reporter would write it to stderr.
        let mut answer = json!(event);
        answer["name"] = json!(request.name);
        print(&output::json(&answer))?;
    } else {
        reporter.say(&event);
    }
    Ok(exit_code)
}

/// Whether the store would grant the request now. Fails if the request disagrees with the lock's users about `--slots`.
fn is_free(info: &LockInfo, request: &Request) -> Result<bool> {
    // All who use a lock at the same time must give the same limit, or none.
    let is_in_use = info.is_locked() || !info.waiters.is_empty();
    if is_in_use && info.limit != request.slots {
        let fix = match info.limit {
            Some(limit) => format!("give --slots {limit}"),
            None => "leave out --slots".to_owned(),
        };
        return Err(Failure::usage(format!("{} is in use as another kind of lock: {fix}", info.name)));
    }

    // A lock that is no semaphore has `Permits::ALL` permits.
    let is_exclusive = !request.shared && request.slots.is_none();
    let wanted_permits = if is_exclusive { Permits::ALL } else { 1 };
    let held_permits: u64 = info.holders.iter().map(|holder| u64::from(holder.permits)).sum();
    let limit = request.slots.unwrap_or(Permits::ALL);
    let has_room = held_permits + u64::from(wanted_permits) <= u64::from(limit);
    // A new request may not overtake the waiters.
    Ok(has_room && info.waiters.is_empty())
}
