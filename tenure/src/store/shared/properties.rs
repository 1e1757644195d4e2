//! What the client needs to know about a store, beyond its capabilities.

use std::time::Duration;

use super::Note;
use crate::base::env::Executor;
use crate::record::Record;

/// Generic advice for stores without commits.
pub(crate) const CHECK_THE_FENCE: &str = "Check the fence where the data is, with tenure-fence: `FenceTable` in Postgres or SQLite, `FenceGate` in a service";

/// Settings that tell the client how to use a store.
///
/// These are separate from [`Capabilities`](crate::store::Capabilities) because applications construct that struct
/// directly, so it can't gain new fields. See [`Store::properties`](crate::store::Store::properties).
///
/// ```
/// use std::time::Duration;
/// use tenure::store::Properties;
///
/// // A store that charges for each request, and whose time is no wall clock.
/// let properties = Properties::new()
///     .poll(Duration::from_millis(100), Duration::from_secs(2))
///     .queue_ttl(Duration::from_secs(20))
///     .wall_clock(false);
/// ```
#[derive(Clone, Copy, Debug)]
#[must_use]
#[non_exhaustive]
pub struct Properties {
    /// The value of [`Capabilities::queue`](crate::store::Capabilities::queue) before the store is open.
    pub(crate) has_queue: bool,
    pub(crate) wall_clock: WallClock,
    /// How many hand-offs a process may make before it asks the store again. Each one increments the fencing token.
    /// `None` if the store has a clock that overtakes those tokens.
    pub(crate) max_passes: Option<u64>,
    /// Whether a transaction in the store's database can verify a lock, and keep others out until it ends.
    pub(crate) verifies_transactions: bool,
    /// The advice to give a user who starts a transaction on a store without commits.
    pub(crate) instead_of_commits: &'static str,
    /// How many holders a semaphore can have.
    pub(crate) max_holders: u32,
    /// How many bytes of an attempt's output the store keeps.
    pub(crate) max_log: usize,
    /// Whether a replaced note may keep using space until a compaction, so that frequent writes can fill the store.
    pub(crate) keeps_old_writes: bool,
    /// Whether [`NoteStore::peek_batch`](super::NoteStore::peek_batch) sends a request. If it doesn't, its success says
    /// nothing about the store's health.
    pub(crate) batches_reads: bool,
    pub(crate) load: Load,
    pub(crate) waiting: Waiting,
    /// Where the client renews and releases in the background.
    pub(crate) executor: Executor,
}

impl Properties {
    /// Returns the default properties.
    ///
    /// Each setter documents its default.
    pub const fn new() -> Self {
        Self {
            has_queue: true,
            wall_clock: WallClock::Common,
            max_passes: None,
            verifies_transactions: false,
            instead_of_commits: CHECK_THE_FENCE,
            max_holders: Record::MAX_REQUESTS as u32,
            max_log: Note::MAX,
            keeps_old_writes: true,
            batches_reads: false,
            load: Load::USUAL,
            waiting: Waiting::USUAL,
            executor: Executor::Caller,
        }
    }

    /// Sets how often a waiter polls if the store has no notifications.
    ///
    /// The interval grows from `shortest` to `longest`, by default from 5 ms to 100 ms. It is always at least 1 ms and
    /// at most a third of the `queue_ttl`.
    pub fn poll(mut self, shortest: Duration, longest: Duration) -> Self {
        const SHORTEST_ALLOWED: Duration = Duration::from_millis(1);
        const LONGEST_ALLOWED: Duration = Duration::from_secs(3600);
        let shortest = shortest.clamp(SHORTEST_ALLOWED, LONGEST_ALLOWED);
        let longest = longest.clamp(shortest, LONGEST_ALLOWED);
        self.waiting.poll = (shortest, longest);
        self
    }

    /// Sets the [`queue_ttl`](crate::LockBuilder::queue_ttl) for clients that don't specify one.
    ///
    /// The value is clamped to between 10 ms and one hour. Defaults to 3 s.
    pub fn queue_ttl(mut self, queue_ttl: Duration) -> Self {
        let (shortest, longest) = Waiting::QUEUE_TTL;
        self.waiting.queue_ttl = queue_ttl.clamp(shortest, longest);
        self
    }

    /// Sets whether the timestamps in the store's replies all come from a single wall clock.
    ///
    /// If they don't, jobs follow each machine's own clock. Defaults to `true`.
    pub fn wall_clock(self, has_one: bool) -> Self {
        Self { wall_clock: if has_one { WallClock::Common } else { WallClock::None }, ..self }
    }

    /// Sets how many times a process may hand a lock from task to task without contacting the store.
    ///
    /// Each hand-off increments the fencing token, and the next token that the store issues must be higher still. By
    /// default there is no limit, which requires a clock with microsecond resolution.
    pub fn max_passes(self, passes: u64) -> Self {
        Self { max_passes: Some(passes), ..self }
    }

    /// Sets whether the client renews and releases locks on tenure's own thread, so that they survive a blocked
    /// runtime.
    ///
    /// If you enable this, the store must never block and must not depend on the application's runtime. By default, the
    /// client uses the caller's runtime.
    pub fn own_thread(self, uses_it: bool) -> Self {
        Self { executor: if uses_it { Executor::OwnThread } else { Executor::Caller }, ..self }
    }
}

impl Default for Properties {
    fn default() -> Self {
        Self::new()
    }
}

/// A client's concurrency limits for one node of a store.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Load {
    /// The maximum number of requests, and separately of releases. A client starts with a lower limit.
    pub(crate) operations: usize,
    pub(crate) reads: usize,
    /// Any more renewals would queue up at the node, where an urgent one can't overtake them.
    pub(crate) renewals: usize,
    /// Load must not delay replies by this much, even if their timeout is longer.
    pub(crate) answer_within: Duration,
    /// An unanswered operation may be hedged after this long, even if its timeout is longer.
    pub(crate) hedge_after: Option<Duration>,
}

impl Load {
    pub(crate) const USUAL: Self =
        Self { operations: 1_024, reads: 64, renewals: 1_000, answer_within: Duration::MAX, hedge_after: None };
}

/// How often waiters ask a store.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Waiting {
    /// The next waiter's minimum and maximum polling interval, if the store has no notifications.
    pub(crate) poll: (Duration, Duration),
    /// The default `queue_ttl`.
    pub(crate) queue_ttl: Duration,
}

impl Waiting {
    /// The minimum and maximum `queue_ttl`.
    pub(crate) const QUEUE_TTL: (Duration, Duration) = (Duration::from_millis(10), Duration::from_secs(3600));
    /// For a store whose requests are cheap.
    pub(crate) const USUAL: Self =
        Self { poll: (Duration::from_millis(5), Duration::from_millis(100)), queue_ttl: Duration::from_secs(3) };
}

/// Whether a store's replies carry wall-clock time. If so, jobs use it instead of their machine's clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WallClock {
    None,
    /// All locks have the same wall clock.
    Common,
    /// Each lock uses its own node's wall clock.
    PerNode,
}
