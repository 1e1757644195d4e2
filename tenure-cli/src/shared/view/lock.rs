//! Formats a lock as a table row, in detail, or as JSON.

use std::time::SystemTime;

use serde::Serialize;
use tenure::record::Permits;
use tenure::{Client, Fence, Holder, LockInfo};

use crate::shared::clock::{ms, timestamp};
use crate::shared::duration;
use crate::shared::identity::{ACQUIRE, Program};
use crate::shared::output::{BOLD, RED, count, fields, paint, printable, table, truncate_if_long};
use crate::shared::store::StoreName;

#[derive(Serialize)]
pub(crate) struct LockJson<'a> {
    name: &'a str,
    kind: &'static str,
    /// `null`: not a semaphore, or a resizable one.
    limit: Option<u32>,
    resizable: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    rate: Option<RateJson>,
    /// `null`: not a semaphore.
    percent_in_use: Option<f64>,
    fence: u64,
    holders: Vec<HolderJson<'a>>,
    waiters: Vec<HolderJson<'a>>,
    read_at: String,
    stale: bool,
    /// Why the record couldn't be read. If set, the fields above are meaningless.
    #[serde(skip_serializing_if = "Option::is_none")]
    unreadable: Option<&'a str>,
    #[serde(flatten)]
    store: StoreName,
}

#[derive(Serialize)]
struct RateJson {
    limit: u32,
    window_ms: u64,
}

/// A holder or a waiter.
#[derive(Serialize)]
pub(crate) struct HolderJson<'a> {
    id: String,
    /// The same as TENURE_OWNER: `host:pid`, unless an owner was named.
    owner: Option<String>,
    host: Option<&'a str>,
    pid: Option<u32>,
    user: Option<String>,
    program: Option<String>,
    purpose: Option<&'a str>,
    /// `null`: all, unless there is a `percent`.
    permits: Option<u32>,
    /// The holder's share of a resizable semaphore.
    #[serde(skip_serializing_if = "Option::is_none")]
    percent: Option<f64>,
    /// `null`: unknown, because the holder uses another library.
    since: Option<String>,
    /// `null`: never.
    until: Option<String>,
    fence: Option<u64>,
    meta: String,
}

impl<'a> LockJson<'a> {
    pub(crate) fn new(info: &'a LockInfo, store: StoreName) -> Self {
        Self {
            name: &info.name,
            kind: kind(info),
            limit: info.limit,
            resizable: info.resizable,
            rate: info.rate.map(|rate| RateJson { limit: rate.limit, window_ms: ms(rate.window) }),
            percent_in_use: info.percent_in_use(),
            fence: info.fence.get(),
            holders: info.holders.iter().map(HolderJson::from).collect(),
            waiters: info.waiters.iter().map(HolderJson::from).collect(),
            read_at: timestamp(info.read_at),
            stale: info.stale,
            unreadable: info.unreadable.as_deref(),
            store,
        }
    }
}

impl<'a> From<&'a Holder> for HolderJson<'a> {
    fn from(holder: &'a Holder) -> Self {
        let Program { user, program } = Program::of(holder);
        let percent = holder.percent();
        let has_count = holder.permits != Permits::ALL && percent.is_none();
        Self {
            id: holder.id.to_string(),
            owner: holder.owner.clone().or_else(|| host_and_pid(holder)),
            host: holder.host.as_deref(),
            pid: holder.pid,
            user,
            program,
            purpose: holder.purpose.as_deref(),
            permits: has_count.then_some(holder.permits),
            percent,
            since: holder.since.map(timestamp),
            until: holder.until.map(timestamp),
            fence: holder.fence.map(Fence::get),
            meta: String::from_utf8_lossy(&holder.meta).into_owned(),
        }
    }
}

fn host_and_pid(holder: &Holder) -> Option<String> {
    Some(format!("{}:{}", holder.host.as_ref()?, holder.pid?))
}

/// Formats a holder or waiter as `OWNER user@host:pid program (purpose)`, omitting unknown parts.
pub(crate) fn describe_holder(holder: &Holder) -> String {
    let Program { user, program } = Program::of(holder);
    let user_prefix = user.map(|user| format!("{user}@")).unwrap_or_default();
    let process = host_and_pid(holder).map(|host_and_pid| format!("{user_prefix}{host_and_pid}"));
    let purpose = holder.purpose.as_ref().map(|purpose| format!("({purpose})"));
    // The owner of a lease from `tenure acquire` is a random name, which tells the reader nothing.
    let is_lease = program.as_deref() == Some(ACQUIRE);
    let owner = if is_lease { None } else { holder.owner.clone() };

    let known_parts: Vec<String> = [owner, process, program, purpose].into_iter().flatten().collect();
    if !known_parts.is_empty() {
        truncate_if_long(&known_parts.join(" "))
    } else if !holder.meta.is_empty() {
        // The holder uses another library, or has metadata of its own.
        truncate_if_long(&String::from_utf8_lossy(&holder.meta))
    } else {
        holder.id.to_string()
    }
}

/// The holders of a lock, for messages.
pub(crate) async fn holders(client: &Client, name: &str) -> tenure::Result<Vec<String>> {
    Ok(client.info(name).await?.holders.iter().map(describe_holder).collect())
}

/// The holders in a sentence, as in `a, b and 3 others`.
pub(crate) fn holders_text(holders: &[String]) -> String {
    match holders {
        [] => "nobody".to_owned(),
        [one] => one.clone(),
        [one, two] => format!("{one} and {two}"),
        [one, two, others @ ..] => format!("{one}, {two} and {}", count(others.len(), "other")),
    }
}

/// The lock's `kind` in JSON.
fn kind(info: &LockInfo) -> &'static str {
    if info.unreadable.is_some() {
        return "unreadable";
    }
    if info.rate.is_some() {
        return "rate-limit";
    }
    // The CLI's option for a semaphore is `--slots`.
    if info.limit.is_some() || info.resizable {
        return "slots";
    }
    let first_request = info.holders.first().or(info.waiters.first());
    match first_request {
        None => "free",
        Some(request) if request.permits == Permits::ALL => "exclusive",
        Some(_) => "shared",
    }
}

/// The lock's kind in human-readable form, such as `2 of 5 slots` or `resizable, 40% in use`.
pub(crate) fn kind_text(info: &LockInfo, word_for_permits: &str) -> String {
    if tenure::leader::Leader::of(info).is_some() {
        return "leader".to_owned();
    }
    if let Some(rate) = info.rate {
        let percent = info.percent_in_use().unwrap_or_default();
        return format!("rate limit, {percent}% of {} per {}", rate.limit, duration::text(rate.window));
    }
    if info.resizable
        && let Some(percent) = info.percent_in_use()
    {
        return format!("resizable, {percent}% in use");
    }
    let Some(limit) = info.limit else { return kind(info).to_owned() };
    let in_use = info.holders.iter().map(|holder| holder.permits).fold(0, u32::saturating_add);
    format!("{in_use} of {limit} {word_for_permits}")
}

pub(crate) fn list(locks: &[LockInfo]) -> String {
    let rows: Vec<_> = locks.iter().map(row).collect();
    let is_stale = locks.iter().any(|info| info.stale);
    list_of_rows(&rows, is_stale)
}

pub(crate) fn list_of_rows(rows: &[Vec<String>], is_stale: bool) -> String {
    let header = ["NAME", "KIND", "HOLDERS", "WAITERS", "HELD FOR", "EXPIRES IN", "HELD BY"];
    table(&header, rows) + &warning_if_stale(is_stale)
}

fn warning_if_stale(is_stale: bool) -> String {
    if is_stale { paint(RED, "read from a replica, which may lag behind") + "\n" } else { String::new() }
}

/// A lock's row for [`list_of_rows`].
pub(crate) fn row(info: &LockInfo) -> Vec<String> {
    let earliest_grant = info.holders.iter().filter_map(|holder| holder.since).min();
    let latest_expiry = info.holders.iter().filter_map(|holder| holder.until).max();
    let held_by = match info.holders.as_slice() {
        // A lock that cannot be read has no holders.
        [] => info.unreadable.as_deref().map(truncate_if_long),
        [one] => Some(describe_holder(one)),
        [one, others @ ..] => Some(format!("{} and {}", describe_holder(one), count(others.len(), "other"))),
    };
    let held_for = earliest_grant.map(|grant| duration_text_between(grant, info.read_at));
    let expires_in = latest_expiry.map(|expiry| duration_text_between(info.read_at, expiry));

    let or_dash = |text: Option<String>| text.unwrap_or_else(|| "-".to_owned());
    vec![
        info.name.clone(),
        kind_text(info, "slots"),
        info.holders.len().to_string(),
        info.waiters.len().to_string(),
        or_dash(held_for),
        or_dash(expires_in),
        or_dash(held_by),
    ]
}

fn duration_text_between(from: SystemTime, to: SystemTime) -> String {
    duration::text(to.duration_since(from).unwrap_or_default())
}

/// The detailed view of a lock, with a block for each holder and waiter.
pub(crate) fn details(info: &LockInfo) -> String {
    let fence = if info.fence == Fence::NONE { "none remembered".to_owned() } else { info.fence.to_string() };
    let mut shown = paint(BOLD, &printable(&info.name)) + "\n";
    shown += &fields([
        ("kind", Some(kind_text(info, "slots"))),
        ("fence", Some(fence)),
        ("read at", Some(timestamp(info.read_at))),
    ]);
    shown += &warning_if_stale(info.stale);

    for (role, requests) in [("holder", &info.holders), ("waiter", &info.waiters)] {
        for (index, request) in requests.iter().enumerate() {
            let title = format!("{role} {}", index + 1);
            shown += &paint(BOLD, &title);
            shown += "\n";
            shown += &holder_details(request, info.read_at);
        }
    }
    shown
}

/// Relative times are measured from `read_at`.
fn holder_details(holder: &Holder, read_at: SystemTime) -> String {
    let permits = match holder.percent() {
        Some(percent) => format!("{percent}%"),
        None if holder.permits == Permits::ALL => "all".to_owned(),
        None => holder.permits.to_string(),
    };
    let meta = truncate_if_long(&String::from_utf8_lossy(&holder.meta));
    let since =
        holder.since.map(|since| format!("{} ({} ago)", timestamp(since), duration_text_between(since, read_at)));
    let expires = match holder.until {
        Some(until) => format!("{} (in {})", timestamp(until), duration_text_between(read_at, until)),
        None => "never".to_owned(),
    };

    fields([
        ("who", Some(describe_holder(holder))),
        ("fence", holder.fence.map(|fence| fence.to_string())),
        ("permits", Some(permits)),
        ("since", since),
        ("expires", Some(expires)),
        ("id", Some(holder.id.to_string())),
        ("metadata", if meta.is_empty() { None } else { Some(meta) }),
    ])
}
