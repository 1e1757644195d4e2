//! From the store's URL to a granted lock: connect, wait, and leave the queue if the wait ends without the lock.

use std::pin::pin;
use std::time::Duration;

use tenure::internals::{default_queue_ttl, opened_after_outage};
use tenure::{Client, Guard, Lock, LockBuilder};

use super::report::{Event, Reporter};
use super::request::Request;
use super::waiting;
use crate::shared::clock::{self, ms};
use crate::shared::duration;
use crate::shared::exit::{End, Failure, Result, STORE};
use crate::shared::process::signals::Signals;
use crate::shared::store::{Choice, op_timeout};
use crate::shared::view::lock::holders;

/// How long we try to leave the queue, or to ask who holds the lock, before we exit.
pub(crate) const LAST_WORDS: Duration = Duration::from_millis(500);
/// How long we try to release a lock while the store fails.
pub(crate) const RELEASE: Duration = Duration::from_secs(10);
/// The store gets at least this long to accept a connection, however short --wait is.
const CONNECT: Duration = Duration::from_secs(1);
/// How long a wait without a limit tries to connect to a store that is silent.
const SILENT_START: Duration = Duration::from_secs(60);
/// If connecting has failed for this long, we say so.
const REPORT_AFTER: Duration = Duration::from_millis(1500);
/// How long we look for a failure before we say that the store is back. It is twice the default node_timeout of a quorum.
const PING: Duration = Duration::from_millis(500);
/// The store gets this long to grant a free lock, even if connecting has used up --wait.
const GRANT: Duration = Duration::from_millis(500);

/// Why a subcommand ends before it has the lock.
#[derive(Debug)]
pub(crate) enum Stop {
    /// Nothing is left to report.
    End(End),
    Failure(Failure),
}

impl<E: Into<Failure>> From<E> for Stop {
    fn from(error: E) -> Self {
        Self::Failure(error.into())
    }
}

impl Stop {
    pub(crate) fn end(self) -> Result<End> {
        match self {
            Self::End(end) => Ok(end),
            Self::Failure(failure) => Err(failure),
        }
    }
}

/// The output of `future`, unless a signal ends us first.
pub(crate) async fn unless_signalled<T>(signals: &mut Signals, future: impl Future<Output = T>) -> Result<T, Stop> {
    tokio::select! {
        biased;
        signal = signals.next_fatal() => Err(Stop::End(End::Signal(signal as i32))),
        output = future => Ok(output),
    }
}

/// Opens the store. With a limit for the wait, it tries until then. Without one it only tries a silent store again, and not
/// for ever: a misspelt host must not hang.
pub(crate) async fn open(store: &Choice, wait: Option<Duration>, reporter: Reporter<'_>) -> Result<Client> {
    reporter.say(&Event::Store(store.name()));
    reporter.warn_if_local(store);
    if wait == Some(Duration::ZERO) {
        return store.open().await;
    }
    let start = clock::now();
    let mut last_failure = None;
    let mut is_reported = false;
    let tries_again = |failure: &Failure, took| {
        let waited = clock::now() - start;
        let may_pass = if wait.is_some() {
            failure.is_transient
        } else {
            op_timeout::may_be_slow(failure, took) && waited < SILENT_START
        };
        if !may_pass {
            return false;
        }
        last_failure = Some(failure.message.clone());
        if waited >= REPORT_AFTER && !is_reported {
            is_reported = true;
            reporter.say(&Event::StoreDown { error: failure.message.clone() });
        }
        true
    };
    let limit = wait.unwrap_or(Duration::MAX).max(CONNECT);
    let Some(opened) = clock::timeout(limit, op_timeout::connect_while(|| store.open(), tries_again)).await else {
        let limit = duration::text(limit);
        let why = last_failure.map(|message| format!(": {message}")).unwrap_or_default();
        return Err(Failure::new(STORE, format!("the store did not accept a connection within {limit}{why}")));
    };
    let client = opened?;
    // A quorum opens even if its nodes are too slow. The client's events then report when it is back.
    if is_reported && !matches!(clock::timeout(PING, client.store().ping()).await, Some(Err(_))) {
        reporter.say(&Event::StoreUp);
    }
    if last_failure.is_some() {
        opened_after_outage(&client);
    }
    Ok(client)
}

/// How much of the wait is left after connecting took `spent`.
pub(crate) fn left(wait: Option<Duration>, spent: Duration) -> Option<Duration> {
    wait.map(|wait| wait.saturating_sub(spent).max(wait.min(GRANT)))
}

/// The lock as the options describe it.
pub(crate) fn lock(client: &Client, request: &Request, ttl: Duration) -> LockBuilder {
    let name = request.name.as_str();
    let builder = match request.slots {
        Some(limit) => client.semaphore(name, limit),
        None if request.shared => client.read(name),
        None => client.lock(name),
    };
    builder.ttl(ttl).queue_ttl(queue_ttl(client, ttl))
}

/// A process that dies while it waits must not delay the others longer than one that dies while it holds.
pub(crate) fn queue_ttl(client: &Client, ttl: Duration) -> Duration {
    ttl.min(default_queue_ttl(&**client.store()))
}

/// Reports the wait until `acquire` has the lock. `None` or a timeout say that the lock is busy.
pub(crate) async fn wait_for<T>(
    acquire: impl Future<Output = tenure::Result<Option<T>>>,
    client: &Client,
    request: &Request,
    ttl: Duration,
    reporter: Reporter<'_>,
    signals: &mut Signals,
) -> Result<T, Stop> {
    let name = &request.name;
    let acquired = tokio::select! {
        biased;
        acquired = unless_signalled(signals, acquire) => acquired,
        never = waiting::report(client, request, reporter) => match never {},
    };
    if let Ok(Ok(Some(held))) = acquired {
        return Ok(held);
    }
    let extra_time = time_to_withdraw(client, &acquired, request.wait());
    // A closed client would have to connect again for this.
    let is_busy = acquired.as_ref().is_ok_and(|result| result.as_ref().err().is_none_or(tenure::Error::is_timeout));
    let held_by = if is_busy { clock::timeout(LAST_WORDS + extra_time, holders(client, name)).await } else { None };
    let has_left = withdraw(client, ttl, extra_time, reporter, signals).await;
    Err(match acquired? {
        Err(error) if !error.is_timeout() => error.into(),
        _ if has_left => {
            reporter.say(&Event::Busy { held_by: held_by.and_then(Result::ok).unwrap_or_default() });
            Stop::End(End::Code(request.busy_code))
        }
        // The exit code for a busy lock would hide that the store has failed.
        _ => Failure::new(STORE, format!("{name} was busy, and then the store stopped answering")).into(),
    })
}

/// Acquires the lock if it is free. A busy lock ends the subcommand in silence.
pub(crate) async fn if_free(
    lock: &Lock,
    client: &Client,
    ttl: Duration,
    reporter: Reporter<'_>,
    signals: &mut Signals,
) -> Result<Guard, Stop> {
    let acquire = async {
        match guard(lock, Some(Duration::ZERO), ttl / 2).await {
            // The store may only be slow. Unlike a single attempt, a wait uses a late answer.
            Err(error) if error.is_ambiguous() => match guard(lock, Some(ttl), ttl / 2).await {
                Err(error) if error.is_timeout() => Ok(None),
                acquired => acquired,
            },
            acquired => acquired,
        }
    };
    let acquired = unless_signalled(signals, acquire).await;
    if !matches!(acquired, Ok(Ok(Some(_)))) {
        withdraw(client, ttl, time_to_withdraw(client, &acquired, None), reporter, signals).await;
    }
    acquired??.ok_or(Stop::End(End::Code(0)))
}

/// How much time [`withdraw`] gets after a wait has ended without the lock.
fn time_to_withdraw<T>(
    client: &Client,
    acquired: &Result<tenure::Result<T>, Stop>,
    wait: Option<Duration>,
) -> Duration {
    match acquired {
        Err(_) => Duration::ZERO,
        Ok(Err(error)) if error.is_transient() || error.is_ambiguous() => {
            // With a limit for the wait, the caller wants us to end by then.
            if wait.is_none_or(|wait| wait.is_zero()) { RELEASE } else { Duration::ZERO }
        }
        // A slow store needs a few round trips, or a busy lock would look like an outage.
        Ok(_) => client.health().iter().filter(|node| node.up).map(|node| 4 * node.latency).max().unwrap_or_default(),
    }
}

/// Closes the client, which takes back each request that the store may have queued or granted. If we exited without this, a late
/// reply would leave the lock held for its ttl. Returns whether the store has confirmed it.
/// After [`LAST_WORDS`] it waits for `extra_time`, unless a signal comes.
pub(crate) async fn withdraw(
    client: &Client,
    ttl: Duration,
    extra_time: Duration,
    reporter: Reporter<'_>,
    signals: &mut Signals,
) -> bool {
    let mut close = pin!(client.close());
    // Further signals do not shorten the first wait: timeout(1) sends each signal twice.
    let is_confirmed = clock::timeout(LAST_WORDS, &mut close).await.is_some()
        || matches!(unless_signalled(signals, clock::timeout(extra_time, close)).await, Ok(Some(())));
    if !is_confirmed {
        reporter.say(&Event::StillQueued { queue_ttl_ms: ms(queue_ttl(client, ttl)), ttl_ms: ms(ttl) });
    }
    is_confirmed
}

/// Acquires the lock for at least `least`; `None` if it is busy.
pub(crate) async fn guard(lock: &Lock, wait: Option<Duration>, least: Duration) -> tenure::Result<Option<Guard>> {
    let start = clock::now();
    loop {
        let acquired = match wait {
            Some(Duration::ZERO) => lock.try_lock().await,
            Some(limit) => lock.lock().timeout(limit.saturating_sub(clock::now() - start)).await.map(Some),
            None => lock.lock().await.map(Some),
        };
        let Some(guard) = acquired? else { return Ok(None) };
        // A slow reply, or a pause of this process, may have used up most of the ttl.
        if guard.remaining() >= least {
            return Ok(Some(guard));
        }
        match guard.refresh().await {
            // It expired before we could renew it: try again.
            Err(error) if error.is_lost() => {}
            _ => return Ok(Some(guard)),
        }
    }
}
