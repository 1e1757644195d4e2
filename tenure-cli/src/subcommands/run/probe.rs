//! `tenure try` without a command: says whether the lock could be taken now, and takes nothing.

use serde_json::json;
use tenure::LockInfo;
use tenure::record::Permits;

use crate::shared::exit::{Failure, Result};
use crate::shared::locking::report::{Event, Reporter};
use crate::shared::locking::request::Request;
use crate::shared::output::Output;
use crate::shared::store::Choice;
use crate::shared::view::lock::who;

pub(super) async fn probe(store: &Choice, request: &Request, out: Output) -> Result<u8> {
    Reporter::new(request, out).warn_if_local(store);
    // A file that does not exist yet has no locks.
    let client = store.open_existing().await?.unwrap_or_else(|| tenure::Client::new(tenure::store::Memory::new()));
    let info = client.info(&request.name).await?;
    let (event, code) = match is_free(&info, request)? {
        true => (Event::Free, 0),
        false => (Event::Busy { held_by: info.holders.iter().map(who).collect() }, request.busy_code),
    };
    if out.json && !request.quiet {
        let mut answer = json!(event);
        answer["name"] = json!(request.name);
        out.print(&answer, "")?;
    } else {
        Reporter::new(request, out).say(&event);
    }
    Ok(code)
}

fn is_free(info: &LockInfo, request: &Request) -> Result<bool> {
    if (info.is_locked() || !info.waiters.is_empty()) && info.limit != request.slots {
        let fix = info.limit.map_or("leave out --slots".to_owned(), |limit| format!("give --slots {limit}"));
        return Err(Failure::usage(format!("{} is in use as another kind of lock: {fix}", info.name)));
    }
    let wanted = if request.shared || request.slots.is_some() { 1 } else { Permits::ALL };
    let needed: u64 = info.holders.iter().map(|holder| holder.permits).chain([wanted]).map(u64::from).sum();
    Ok(info.waiters.is_empty() && needed <= request.slots.unwrap_or(Permits::ALL).into())
}
