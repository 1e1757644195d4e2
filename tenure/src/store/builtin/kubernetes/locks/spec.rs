//! The `spec` of a Lease, which kubectl shows and client-go obeys.

use std::time::Duration;

use jiff::Timestamp;
use serde_json::Value;

use super::super::lease::{Lease, hash};
use crate::record::{Entry, Inbox, Micros, Owner, Permits, Record, RequestId, micros};

const SECOND: Micros = 1_000_000;

/// Writes the record's holders into the `spec`, so that other libraries stay out until the last of them has expired.
pub(super) fn mirror(lease: &mut Lease, record: &Record) {
    let (now, is_new) = (lease.now, lease.exists() && !names_holder_of(lease, record));
    let spec = &mut lease.json["spec"];
    let Some(first) = record.holders.first() else {
        // client-go releases a Lease in this form. The Java clients fail on one that lacks a field.
        spec["holderIdentity"] = "".into();
        spec["leaseDurationSeconds"] = 1.into();
        spec["acquireTime"] = text(now);
        spec["renewTime"] = text(now);
        return;
    };
    let meta: Value = serde_json::from_slice(&first.meta).unwrap_or_default();
    let process = meta["host"].as_str().zip(meta["pid"].as_u64()).map(|(host, pid)| format!("{host}:{pid}:"));
    let until = record.holders.iter().map(|holder| holder.until).fold(now, Micros::max);
    let int32 = |number: u64| Value::from(number.min(i32::MAX as u64));
    spec["holderIdentity"] = format!("tenure:{}{}", process.unwrap_or_default(), first.id).into();
    spec["acquireTime"] = text(first.since);
    spec["renewTime"] = text(now);
    spec["leaseDurationSeconds"] = int32((until - now).div_ceil(SECOND));
    spec["leaseTransitions"] = int32(spec["leaseTransitions"].as_u64().unwrap_or(0).saturating_add(is_new.into()));
}

pub(super) fn names_holder_of(lease: &Lease, record: &Record) -> bool {
    identity(lease)
        .zip(record.holders.first())
        .is_some_and(|(identity, first)| identity.ends_with(&first.id.to_string()))
}

/// Whether the `spec` is as we have left it. Our times are whole seconds, unlike those with which client-go releases a Lease.
pub(super) fn is_ours(lease: &Lease, record: &Record) -> bool {
    let is_our_time = time(&lease.json["spec"]["renewTime"]).is_some_and(|time| time % SECOND == 0);
    names_holder_of(lease, record) || (identity(lease).is_none() && is_our_time)
}

/// Whether another library has written its time since our holders came. That library's clock may be a minute behind. A manifest may
/// also have the time, so a `spec` without a holder only counts in the form in which client-go releases a Lease.
pub(super) fn was_taken_over(lease: &Lease, record: &Record) -> bool {
    let since = record.holders.first().map_or(0, |first| first.since);
    (identity(lease).is_some() || lease.json["spec"]["leaseDurationSeconds"] == 1)
        && time(&lease.json["spec"]["renewTime"]).is_some_and(|time| time % SECOND != 0 && time + 60 * SECOND > since)
}

/// The holder in the `spec`, unless it has expired.
pub(super) fn foreign_holder(lease: &Lease, padding: Duration) -> Option<Entry> {
    let (identity, metadata, spec) = (identity(lease)?, &lease.json["metadata"], &lease.json["spec"]);
    // The server writes the times in `managedFields`. `renewTime` is on the holder's clock, so it never counts.
    let written =
        metadata["managedFields"].as_array().into_iter().flatten().filter_map(|entry| time(&entry["time"])).max();
    let renewed = written.unwrap_or(lease.first_seen);
    let duration = Duration::from_secs(spec["leaseDurationSeconds"].as_u64().unwrap_or(0));
    let until = renewed + micros(duration) + micros(padding);
    (until > lease.now).then(|| Entry {
        id: RequestId::new(hash(identity)),
        owner: Some(Owner::new(identity)),
        permits: Permits::ALL,
        since: 0,
        until,
        fence: 0,
        inbox: Inbox::default(),
        meta: identity.to_owned().into(),
    })
}

fn identity(lease: &Lease) -> Option<&str> {
    lease.json["spec"]["holderIdentity"].as_str().filter(|identity| !identity.is_empty())
}

fn time(text: &Value) -> Option<Micros> {
    text.as_str()?.parse::<Timestamp>().ok()?.as_microsecond().try_into().ok()
}

/// Kubernetes wants exactly six decimals.
fn text(time: Micros) -> Value {
    Timestamp::from_microsecond(time as i64).ok().map(|time| format!("{time:.6}")).into()
}
