//! The clock that all machines of a job share.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use jiff::Timestamp;

use crate::base::env::{Env, Moment};
use crate::base::error::Result;
use crate::base::key::Key;
use crate::client::client::Client;
use crate::record::Micros;
use crate::store::{WallClock, WallClockReading, ask};

/// How far two clocks may be apart.
pub(in crate::job) const MAX_SKEW: Duration = Duration::from_secs(300);
/// For this time, the jobs of a client may share one reading of the store's clock.
const RECENT: Duration = Duration::from_secs(30);

/// A wall clock that was read once, and goes on by the time that passes here.
#[derive(Clone, Debug)]
pub(in crate::job) struct Clock {
    env: Env,
    time: Micros,
    read_at: Moment,
}

impl Clock {
    pub(in crate::job) fn at(env: &Env, time: Micros) -> Self {
        Self { env: env.clone(), time, read_at: env.now() }
    }

    /// The wall clock of this machine.
    pub(in crate::job) fn own(client: &Client) -> Self {
        let env = &client.core.store.env;
        Self::at(env, env.wall())
    }

    /// Reads the store's clock. For a store without a wall clock, this returns the clock of this machine.
    pub(in crate::job) fn of_store(client: &Client, key: &Key) -> impl Future<Output = Result<Self>> {
        Self::of_store_or(client, key, Self::own(client))
    }

    /// Reads the store's clock. For a store without a wall clock, this returns `fallback`.
    ///
    /// The reply takes some time to get here. So the returned clock is a little behind that of the store, and never
    /// ahead of it.
    pub(in crate::job) async fn of_store_or(client: &Client, key: &Key, fallback: Self) -> Result<Self> {
        let store = &client.core.store;
        if store.properties.wall_clock == WallClock::None {
            return Ok(fallback);
        }

        // We read the job's lock only because the reply has the store's time.
        let snapshot =
            ask::for_job_with_timeout(store, key, client.options.op_timeout, |store, key| store.read(key)).await?;
        let clock = Self::at(&store.env, snapshot.now);
        if store.properties.wall_clock == WallClock::Common {
            store.wall_clock.send_replace(Some(WallClockReading { time: clock.time, read_at: clock.read_at }));
        }
        Ok(clock)
    }

    /// The store's clock without a request, if the client has read that clock for some job in the last half minute.
    pub(in crate::job) fn recent(client: &Client) -> Option<Self> {
        let store = &client.core.store;
        let latest_reading = *store.wall_clock.borrow();
        let WallClockReading { time, read_at } = latest_reading?;
        let age = store.env.now() - read_at;
        if age < RECENT { Some(Self { env: store.env.clone(), time, read_at }) } else { None }
    }

    pub(in crate::job) fn now(&self) -> Micros {
        self.time + (self.env.now() - self.read_at).as_micros() as Micros
    }

    pub(in crate::job) fn moment(&self) -> Moment {
        self.env.now()
    }

    /// The time that this clock showed at an earlier moment, or its present time if the moment is still to come.
    pub(in crate::job) fn wall_time_of(&self, moment: Moment) -> Micros {
        self.now().saturating_sub((self.env.now() - moment).as_micros() as Micros)
    }

    /// Zero if that time has passed.
    pub(in crate::job) fn until(&self, time: Micros) -> Duration {
        Duration::from_micros(time.saturating_sub(self.now()))
    }

    /// Zero if that time is still to come.
    pub(in crate::job) fn since(&self, time: Micros) -> Duration {
        Duration::from_micros(self.now().saturating_sub(time))
    }

    /// How far this clock is ahead of the other one. Zero if this clock is behind.
    pub(in crate::job) fn lead_over(&self, other: &Self) -> Duration {
        self.since(other.now())
    }
}

/// The microseconds since 1970.
pub(in crate::job) fn micros(time: SystemTime) -> Micros {
    time.duration_since(UNIX_EPOCH).unwrap_or_default().as_micros() as Micros
}

pub(in crate::job) fn timestamp(time: Micros) -> Timestamp {
    Timestamp::from_microsecond(time as i64).unwrap_or(Timestamp::MAX)
}
