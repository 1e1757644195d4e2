//! Two-phase transactions: several participants commit together, or none of them does.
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
//! The holder of the lock coordinates. The journal decides: each arrow in its row is one compare-and-set.
//!
//! 1. **Begin.** The coordinator writes the record *preparing*, with the lock, the fence and the participants.
//! 2. **Prepare.** All participants stage their work durably and reserve what the commit needs, or refuse. Before that,
//!    the coordinator settles what the same hold has left staged there.
//! 3. **Decide.** If all have prepared and the lock is still held, *preparing* becomes *committed*, otherwise
//!    *aborted*. When no reply comes, the coordinator reads the journal and tries again. It never guesses.
//! 4. **Tell.** Only now the participants learn the decision, again and again until each has acknowledged it. A
//!    participant with nothing to roll back keeps a tombstone, which refuses a prepare that arrives late.
//! 5. **Done.** When all have acknowledged, the record becomes *done*, and expires after the
//!    [retention](Coordinator::retention). Then the participants may forget the transaction. Each does so when it sees
//!    a newer fence for the lock, because the fence then refuses a late prepare.
//!
//! **Recovery** can be done by anybody, at any time, and by several at once. *Preparing* becomes *aborted* by the same
//! compare-and-set, and the participants learn what was decided. The next holder of the lock
//! [recovers](Coordinator::recover) before it does anything else. From then on the participants refuse earlier holders.
//! If it forgets to recover, its transaction is rolled back where something of an earlier hold is staged.
//!
//! To *settle* a transaction is to roll it back if it is undecided, and to tell its participants the decision.
//!
//! **No record means rolled back** (presumed abort), as long as the retention is not over.
//!
//! **Heuristics.** If a participant did not follow the decision, usually because an operator intervened, the outcome,
//! the log and the record say so. The record is then kept until somebody [removes](Coordinator::remove) it.
//!
//! The protocol follows Mohan, Lindsay and Obermarck, *Transaction management in the R\* distributed database
//! management system* (1986), with fences and tombstones instead of sessions. The project's `dev/models/` check it with
//! every order of events.

mod order;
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

/// Runs two-phase transactions, and recovers those that others left unfinished.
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
    /// A coordinator that writes to this journal. It has no participants yet.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Unsupported`](tenure::ErrorKind::Unsupported) if the journal may lose a decision in a crash; the
    /// message says what to change. Any other error comes from the journal.
    ///
    /// # Cancel safety
    ///
    /// It only reads.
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

    /// Adds a participant. To recover a transaction, add its participants under the same names.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`](tenure::ErrorKind::Invalid) if there is already one with this name.
    pub fn participant(mut self, participant: impl Participant) -> Result<Self> {
        if self.participant_named(participant.name()).is_some() {
            return Err(invalid(format!("there are two participants named {:?}: rename one", participant.name())));
        }
        self.participants.push(Arc::new(participant));
        Ok(self)
    }

    /// Says that a participant has moved here from `from`, its earlier [location](Participant::location).
    ///
    /// Without this, it does not learn the decision on a transaction from another location: that may belong to another
    /// service's participant with the same name.
    #[must_use]
    pub fn moved(mut self, participant: &str, from: &str) -> Self {
        self.moves.push(Move { participant: participant.to_owned(), from: from.to_owned() });
        self
    }

    /// How long to retry while a participant or the journal fails: 10 s by default. After that, a transaction that is
    /// not decided is rolled back. For one that is decided, recovery does the rest. One attempt at a participant may
    /// take half of this time, and 5 s at least. Listing all its locks for [`recover_older`](Self::recover_older) may
    /// take six times this time.
    #[must_use]
    pub fn timeout(mut self, time: Duration) -> Self {
        self.timeout = time;
        self
    }

    /// How long the journal keeps the record of a finished transaction, so that its outcome can be
    /// [resolved](Self::resolve): 7 days by default.
    ///
    /// It has to be longer than any message can be delayed, and longer than it takes until somebody recovers. Without
    /// the record, participants are not told any more that they may forget the transaction.
    #[must_use]
    pub fn retention(mut self, time: Duration) -> Self {
        self.retention = time;
        self
    }

    /// The clock and randomness, for tests.
    #[must_use]
    #[cfg(feature = "internals")]
    pub fn env(mut self, env: Env) -> Self {
        self.env = env;
        self
    }

    /// A transaction under this hold. It does nothing until you [commit](TwoPhase::commit) it.
    pub fn begin<'a>(&'a self, guard: &'a Guard) -> TwoPhase<'a> {
        TwoPhase::new(self, guard, TransactionId::new(&self.env))
    }

    /// The transactions in the journal, the oldest first. It omits unreadable records, which
    /// [`recover_older`](Self::recover_older) reports.
    ///
    /// # Errors
    ///
    /// When the journal cannot be read.
    ///
    /// # Cancel safety
    ///
    /// It only reads.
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
