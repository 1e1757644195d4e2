//! `tenure acquire`, `extend` and `release`: a lock that is held between processes, as a lease.

mod receipt;
mod ticket;

use std::path::Path;
use std::time::Duration;

use serde_json::{Value, json};
use tenure::{Client, Lease};

use crate::args::Acquire;
use crate::clock::{self, ms, unix_ms};
use crate::exit::{End, Failure, LOST, Result, STORE};
use crate::identity;
use crate::inspect::timestamp;
use crate::output::Output;
use crate::run::acquire::{self, Stop, unless_signalled};
use crate::run::report::{Event, Reporter};
use crate::run::signals::Signals;
use crate::store::Choice;

/// How long `extend` and `release` try again while the store fails, and the pause between two tries.
const OUTAGE: (Duration, Duration) = (Duration::from_secs(10), Duration::from_millis(250));
/// How long `acquire` waits for the store to say whether an earlier ticket is still in use.
const LOOK: Duration = Duration::from_secs(1);

pub(crate) async fn acquire(store: &Choice, options: &Acquire, out: Output) -> Result<End> {
    let mut lease = match wait(store, options, out).await {
        Ok(lease) => lease,
        Err(stop) => return stop.end(),
    };
    let given = ticket::give(lease.ticket(), options.ticket_file.as_deref(), out.json.then(|| about(&lease)));
    if given.is_err() {
        // Without its ticket, nobody could release it.
        let _ = lease.release().await;
    }
    given.map(|()| End::Code(0))
}

async fn wait(store: &Choice, options: &Acquire, out: Output) -> Result<Lease, Stop> {
    let (request, term, start) = (&options.request, options.term, clock::now());
    let reporter = Reporter::new(request, out);
    let mut signals = Signals::listen().map_err(|error| Failure::system("cannot listen for signals", error))?;
    let client = unless_signalled(&mut signals, acquire::open(store, request.wait(), reporter)).await??;
    if let Some(path) = options.ticket_file.as_deref().filter(|_| !request.quiet) {
        unless_signalled(&mut signals, warn_if_in_use(&client, path, out)).await?;
    }
    let metadata = identity::metadata(identity::ACQUIRE.as_ref(), request.purpose.as_deref());
    let lock = acquire::lock(&client, request, term).meta(metadata).build()?;
    let lease = async {
        match acquire::left(request.wait(), clock::now() - start) {
            Some(Duration::ZERO) => lock.try_lease(term).await,
            Some(limit) => lock.lease(term).timeout(limit).await.map(Some),
            None => lock.lease(term).await.map(Some),
        }
    };
    let lease = acquire::wait_for(lease, &client, request, term, reporter, &mut signals).await?;
    let (waited_ms, deadline_ms) = (ms(clock::now() - start), unix_ms(clock::wall() + lease.remaining()));
    reporter.say(&Event::Acquired { fence: lease.fence().get(), waited_ms, deadline_ms });
    Ok(lease)
}

/// Warns if the file has the ticket of a lease that still lasts. `release` cannot tell which pipeline calls it, so two that share
/// the file release each other's locks. It is no error: they may take turns, and each may release only after its own `acquire`.
async fn warn_if_in_use(client: &Client, path: &Path, out: Output) {
    // Reading a pipe or a terminal would block.
    let Some(ticket) = path.is_file().then(|| ticket::read(Some(path)).ok()).flatten() else { return };
    let Some(Ok(lock)) = clock::timeout(LOOK, client.info(ticket.name())).await else { return };
    if lock.holders.iter().any(|holder| holder.owner.as_deref() == Some(ticket.owner())) {
        out.say(&format!(
            "warning: {} has the ticket of a holder of {:?}. Pipelines that share a ticket file can release each other's locks: \
             give each run a file of its own",
            path.display(),
            ticket.name()
        ));
    }
}

pub(crate) async fn extend(store: &Choice, file: Option<&Path>, term: Option<Duration>, out: Output) -> Result<u8> {
    let ticket = ticket::read(file)?;
    let lease = repeat(store, async |client| {
        let mut lease = client.resume(ticket.clone()).await?;
        lease.extend(term.unwrap_or(ticket.term())).await?;
        Ok(lease)
    });
    let lease = lease.await?;
    if out.json {
        out.print(&about(&lease), "")?;
    }
    Ok(0)
}

pub(crate) async fn release(store: &Choice, file: Option<&Path>, out: Output) -> Result<u8> {
    let (ticket, mut was_held) = (ticket::read(file)?, false);
    let release = async |client: &Client| {
        let released = async {
            let mut lease = client.resume(ticket.clone()).await?;
            was_held = true;
            // First, so that nobody finds the lease gone and no receipt. Without one, a second release only reports a loss.
            let _ = receipt::leave(client, &ticket).await;
            lease.release().await
        };
        match released.await {
            Err(error) if error.is_lost() => Ok(was_held || receipt::exists(client, &ticket).await?),
            released => released.map(|()| true),
        }
    };
    if !repeat(store, release).await? {
        let why = "it expired, somebody broke it, or it is in another store. Others may have held it meanwhile";
        return Err(Failure::new(LOST, format!("lost the lock {:?} before it was released: {why}", ticket.name())));
    }
    if out.json {
        out.print(&json!({ "name": ticket.name(), "fence": ticket.fence().get(), "already_released": !was_held }), "")?;
    }
    Ok(0)
}

/// Opens the store and does something there. It tries again through a short outage, such as a failover.
async fn repeat<T>(store: &Choice, mut action: impl AsyncFnMut(&Client) -> tenure::Result<T>) -> Result<T> {
    let give_up = clock::now() + OUTAGE.0;
    loop {
        let result = match store.open_existing().await {
            Ok(Some(client)) => {
                let result = action(&client).await;
                client.close().await;
                result
            }
            Ok(None) => {
                let message = format!("{} does not exist: give the store that `tenure acquire` used", store.name());
                return Err(Failure::new(STORE, message));
            }
            Err(error) => Err(error),
        };
        match result {
            Err(error) if error.is_transient() && clock::now() < give_up => clock::sleep(OUTAGE.1).await,
            result => return Ok(result?),
        }
    }
}

fn about(lease: &Lease) -> Value {
    json!({ "name": lease.name(), "fence": lease.fence().get(), "until": timestamp(clock::wall() + lease.remaining()) })
}
