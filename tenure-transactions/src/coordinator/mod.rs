//! Two-phase commit: either all participants commit, or none of them does.
//!
//! ```text
//!   journal      absent ──▶ preparing ──▶ committed ──▶ done ──▶ deleted after the retention
//!                               └───────▶ aborted ────────┘
//!   participant  nothing ─▶ staged ─────▶ committed ──▶ deleted, once a newer fence was seen
//!                     └────────┴────────▶ rolled back ────┘
//! ```
//!
//! # The protocol
//!
//! The lock holder acts as the coordinator, but the journal has the final say. Each arrow in the journal's row above is
//! a single compare-and-set.
//!
//! 1. **Begin.** The coordinator writes a record in the *preparing* state, naming the lock, the fencing token and the
//!    participants.
//! 2. **Prepare.** Each participant either stages its work durably and reserves what the commit needs, or refuses.
//!    Before preparing a participant, the coordinator settles anything that the same hold left staged there.
//! 3. **Decide.** If every participant has prepared and the lock is still held, the record moves from *preparing* to
//!    *committed*. Otherwise it moves to *aborted*. If the write gets no reply, the coordinator reads the journal and
//!    tries again. It never guesses.
//! 4. **Tell.** Only now is the decision sent to the participants, and it is resent until each has acknowledged it. A
//!    participant with nothing to roll back stores a *tombstone*, a marker that makes it reject a late prepare.
//! 5. **Done.** Once every participant has acknowledged the decision, the record moves to *done*, and it expires after
//!    the [retention period](Coordinator::retention). The participants are now allowed to forget the transaction. Each
//!    one does so when it sees a newer token for the lock, because that token is enough to reject a late prepare.
//!
//! # Recovery
//!
//! To *settle* a transaction means to roll it back if it's undecided, and then send the decision to its participants.
//!
//! Any process can run recovery at any time, even concurrently with others. It moves a record from *preparing* to
//! *aborted* with the same compare-and-set, and tells the participants what was decided. The next lock holder should
//! [recover](Coordinator::recover) before it does anything else, and from then on the participants reject earlier
//! holders. If it skips this step, its own transaction is rolled back when a participant still has work staged by an
//! earlier hold.
//!
//! Within the retention period, a missing record means that the transaction was rolled back (*presumed abort*).
//!
//! If a participant didn't follow the decision, usually because an operator intervened, the outcome, the log and the
//! record all report a *heuristic decision*. The record is then kept until someone [removes](Coordinator::remove) it.
//!
//! # Background
//!
//! The protocol follows Mohan, Lindsay and Obermarck, *Transaction management in the R\* distributed database
//! management system* (1986), with fencing tokens and tombstones in place of sessions. The models in the repository's
//! `dev/models/` directory check it under every ordering of events.

mod order;
#[cfg(feature = "internals")]
#[doc(hidden)]
pub mod orphan;
mod outcome;
mod record;
mod recover;
mod settle;
mod transaction;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use tenure::internals::Env;
use tenure::{Guard, Result};

pub use self::outcome::{Recovered, TransactionOutcome};
use self::record::Records;
pub use self::record::TransactionRecord;
pub use self::transaction::TwoPhase;
pub use crate::decision::Decision;
use crate::journal::Journal;
use crate::participant::Participant;
use crate::{TransactionId, invalid};

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);
const DEFAULT_RETENTION: Duration = Duration::from_secs(7 * 24 * 3600);

/// Runs two-phase transactions, and recovers the ones that other coordinators left unfinished.
///
/// ```
/// use std::sync::Arc;
/// use tenure_transactions::coordinator::{Coordinator, TransactionOutcome};
/// # use tenure_transactions::{journal::Journal, participant::Participant};
/// # async fn pay(
/// #     guard: &tenure::Guard, journal: Arc<dyn Journal>, bank: impl Participant, shop: impl Participant,
/// # ) -> tenure::Result<()> {
/// let coordinator = Coordinator::new(journal).await?.participant(bank)?.participant(shop)?;
///
/// // Settle what an earlier holder left unfinished.
/// if !coordinator.recover(guard).await?.is_complete() {
///     return Ok(()); // a participant is away: try again later
/// }
///
/// match coordinator.begin(guard).work("bank", "-100 EUR").work("shop", "ship it").commit().await? {
///     TransactionOutcome::Committed { .. } => println!("paid"),
///     TransactionOutcome::RolledBack { reason, .. } => println!("not paid: {reason}"),
///     TransactionOutcome::Unknown { id, .. } => println!("call coordinator.resolve({id}) later"),
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct Coordinator {
    journal: Arc<dyn Journal>,
    participants: Vec<Arc<dyn Participant>>,
    moves: Vec<Move>,
    env: Env,
    timeout: Duration,
    retention: Duration,
}

/// A participant that has [moved](Coordinator::moved).
#[derive(Clone)]
struct Move {
    participant: String,
    /// Its earlier location.
    from: String,
}

impl Coordinator {
    /// Creates a coordinator that writes to `journal` and has no participants yet.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Unsupported`](tenure::ErrorKind::Unsupported) if the journal could lose a decision in a crash. The
    /// message says what to change. Any other error comes from the journal.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe, because it only reads.
    pub async fn new(journal: Arc<dyn Journal>) -> Result<Self> {
        journal.require_durable().await?;
        Ok(Self {
            journal,
            participants: Vec::new(),
            moves: Vec::new(),
            env: Env::system(),
            timeout: DEFAULT_TIMEOUT,
            retention: DEFAULT_RETENTION,
        })
    }

    /// Adds a participant.
    ///
    /// To recover a transaction, add its participants under their original names.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`](tenure::ErrorKind::Invalid) if the coordinator already has a participant with this name.
    pub fn participant(mut self, participant: impl Participant) -> Result<Self> {
        if self.participant_named(participant.name()).is_some() {
            return Err(invalid(format!("there are two participants named {:?}: rename one", participant.name())));
        }
        self.participants.push(Arc::new(participant));
        Ok(self)
    }

    /// Declares that a participant has moved, and that `from` was its previous [location](Participant::location).
    ///
    /// Without this, the participant isn't sent the decision for a transaction that was recorded at another location,
    /// because that transaction could belong to another service's participant with the same name.
    #[must_use]
    pub fn moved(mut self, participant: &str, from: &str) -> Self {
        self.moves.push(Move { participant: participant.to_owned(), from: from.to_owned() });
        self
    }

    /// Sets how long to keep retrying when a participant or the journal fails. Defaults to 10 s.
    ///
    /// When the time is up, an undecided transaction is rolled back, and a decided one is left for recovery to finish.
    ///
    /// A single call to a participant may take half of this timeout or 5 s, whichever is longer. Listing all of a
    /// participant's locks for [`recover_older`](Self::recover_older) may take six times the timeout.
    #[must_use]
    pub fn timeout(mut self, time: Duration) -> Self {
        self.timeout = time;
        self
    }

    /// Sets how long the journal keeps the record of a finished transaction. Defaults to 7 days.
    ///
    /// You can [resolve](Self::resolve) the transaction's outcome during this period. It must be longer than any
    /// message can be delayed, and longer than it takes for someone to run recovery. Once the record is gone, the
    /// participants can no longer be told that they may forget the transaction.
    #[must_use]
    pub fn retention(mut self, time: Duration) -> Self {
        self.retention = time;
        self
    }

    /// Sets the clock and the source of randomness, for tests.
    #[must_use]
    #[cfg(feature = "internals")]
    pub fn env(mut self, env: Env) -> Self {
        self.env = env;
        self
    }

    /// Starts building a transaction under the lock that `guard` holds.
    ///
    /// Nothing happens until you [commit](TwoPhase::commit) it.
    pub fn begin<'a>(&'a self, guard: &'a Guard) -> TwoPhase<'a> {
        TwoPhase::new(self, guard, TransactionId::new(&self.env))
    }

    /// Returns the transactions in the journal, oldest first.
    ///
    /// Unreadable records are skipped. [`recover_older`](Self::recover_older) reports those.
    ///
    /// # Errors
    ///
    /// Fails if the journal can't be read.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe, because it only reads.
    pub async fn list(&self) -> Result<Vec<TransactionRecord>> {
        let entries = self.journal.list().await?;
        Ok(Records::read(&entries).readable)
    }

    fn participant_named(&self, name: &str) -> Option<&Arc<dyn Participant>> {
        self.participants.iter().find(|participant| participant.name() == name)
    }

    fn has_moved(&self, participant: &str, from: &str) -> bool {
        self.moves.iter().any(|moved| moved.participant == participant && moved.from == from)
    }
}

impl fmt::Debug for Coordinator {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names: Vec<&str> = self.participants.iter().map(|participant| participant.name()).collect();
        let mut debug = f.debug_struct("Coordinator");
        debug.field("journal", &self.journal.location()).field("participants", &names).finish_non_exhaustive()
    }
}
