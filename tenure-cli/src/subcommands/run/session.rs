//! The steps that every `tenure run` takes, whether or not its command is a job.

use std::sync::mpsc::Sender;
use std::time::{Duration, Instant, SystemTime};

use tenure::internals::job::{Schedule, Slot};
use tenure::{Client, ErrorKind, Guard, Lock};

use super::args::Options;
use crate::shared::clock::{self, ms, unix_ms};
use crate::shared::exit::{End, LOST, Result};
use crate::shared::identity;
use crate::shared::locking::acquire::{self, Stop, lock_and_renew_if_short, unless_signalled};
use crate::shared::locking::report::{Event, Reporter};
use crate::shared::process::child::Setup;
use crate::shared::process::signals::{OnLost, Signals};
use crate::shared::store::StoreChoice;
use crate::shared::supervisor::{Ending, KnownLoss, Supervision, Verdict, release, run_command, wait_for_slow_nodes};

/// How long a job without --wait waits for a store that's down at startup. A misspelt host must not hang for a day.
const OUTAGE: Duration = Duration::from_secs(60);
const EXPLAIN_LOSS_LIMIT: Duration = Duration::from_millis(200);
/// The timeout for releasing the lock once `tenure cron` has told the run to kill its command.
const LAST_RELEASE_LIMIT: Duration = Duration::from_secs(1);
/// How long a job that didn't get its lock spends recording who holds it.
const RECORD_CAUSE_LIMIT: Duration = Duration::from_secs(2);

/// When the run was started, and how long it may wait.
pub(super) struct Timing {
    /// Determines a job's slot.
    pub(super) wall_start: SystemTime,
    /// The wait is measured from here.
    start: Instant,
    /// How long to wait for the lock, or `None` for no limit.
    wait: Option<Duration>,
    /// How long to wait for a store that's down at startup. `None` if the command isn't a job and the user set no
    /// limit.
    pub(super) wait_for_store: Option<Duration>,
}

impl Timing {
    pub(super) fn of(options: &Options, schedule: Option<&Schedule>) -> Result<Self> {
        let wall_start = clock::wall();
        let period = schedule.map(|schedule| schedule.period_at(wall_start)).transpose()?;

        // By default, a job waits for at most one period, so that waiters don't pile up.
        let wait_of_user = options.request.wait_limit();
        let wait = wait_of_user.or(period);
        let wait_for_store = wait_of_user.or(period.map(|period| period.min(OUTAGE)));
        Ok(Self { wall_start, start: clock::now(), wait, wait_for_store })
    }

    /// How much of the wait is left.
    pub(super) fn time_left(&self) -> Duration {
        self.wait.unwrap_or(Duration::MAX).saturating_sub(clock::now() - self.start)
    }
}

pub(super) struct Session<'a> {
    pub(super) store: &'a StoreChoice,
    pub(super) options: &'a Options,
    pub(super) supervision: Supervision,
    pub(super) timing: Timing,
    pub(super) reporter: Reporter<'a>,
    /// Used for messages once we hold the lock, when a blocked stderr must not stall us.
    pub(super) writer: &'a Sender<String>,
    pub(super) signals: Signals,
}

/// What the release of the lock needs to know about the command. The default stands for one that never ran.
#[derive(Clone, Copy, Default)]
pub(super) struct CommandEnd {
    pub(super) was_lock_held: bool,
    /// Whether the command ended without us stopping it.
    has_ended_by_itself: bool,
}

impl Session<'_> {
    pub(super) async fn connect(&mut self) -> Result<Client, Stop> {
        let open = acquire::open(self.store, self.timing.wait_for_store, self.reporter);
        Ok(unless_signalled(&mut self.signals, open).await??)
    }

    pub(super) fn build_lock(&self, client: &Client) -> Result<Lock> {
        let request = &self.options.request;
        let program = &self.supervision.command[0];
        let metadata = identity::metadata(program, request.purpose.as_deref());
        Ok(acquire::lock_builder(client, request, self.options.ttl).meta(metadata).build()?)
    }

    /// `slot` is `None` unless the command is a job.
    pub(super) async fn acquire(&mut self, client: &Client, lock: &Lock, slot: Option<&Slot>) -> Result<Guard, Stop> {
        let ttl = self.options.ttl;
        let guard = if self.options.job.exact_slot.is_some() {
            // Under `tenure cron`, exit if the lock is busy. The daemon does the waiting.
            acquire::if_free(lock, client, ttl, self.reporter, &mut self.signals).await?
        } else {
            let wait = acquire::remaining_wait(self.timing.wait, clock::now() - self.timing.start);
            let least_remaining = ttl / 2;
            let acquiring = async {
                match slot {
                    Some(slot) => acquire_for_slot(lock, wait, least_remaining, slot).await,
                    None => lock_and_renew_if_short(lock, wait, least_remaining).await,
                }
            };
            acquire::wait_for(acquiring, client, &self.options.request, ttl, self.reporter, &mut self.signals).await?
        };

        self.reporter.writer = Some(self.writer);
        self.reporter.say(&Event::Acquired {
            fence: guard.fence().get(),
            waited_ms: ms(clock::now() - self.timing.start),
            deadline_ms: unix_ms(clock::wall() + guard.remaining()),
        });
        Ok(guard)
    }

    pub(super) async fn supervise(
        &mut self,
        client: &Client,
        guard: &Guard,
        setup: Setup,
    ) -> (Result<Ending>, CommandEnd) {
        let ending =
            run_command(client, guard, self.store, &self.supervision, self.reporter, &mut self.signals, setup).await;
        let has_ended_by_itself = matches!(ending, Ok(Ending::Exited(_) | Ending::Signalled { .. }));
        (ending, CommandEnd { was_lock_held: guard.is_held(), has_ended_by_itself })
    }

    /// Returns whether the run must fail because the lock was lost.
    pub(super) async fn release(&mut self, client: &Client, guard: Guard, command: CommandEnd) -> Verdict {
        // The lock may expire after the command ends, while we're recording the result. That's not a failure, since it
        // protected the whole command. A broken lock doesn't count as expired.
        let has_expired_afterwards = command.was_lock_held && !guard.is_held() && guard.broken_by().is_none();
        if has_expired_afterwards {
            return Verdict::KeepExitCode;
        }

        // If the guard already knows that the lock is lost, the release should only print an error if the supervisor
        // hasn't. With `--on-lost kill`, reporting the loss also stops the command (given permission to signal it), so
        // if the command ended on its own, we assume that nothing was reported.
        let no_loss_was_reported = command.has_ended_by_itself && self.supervision.on_lost == OnLost::Kill;
        let known_loss = if no_loss_was_reported { KnownLoss::ReportAsError } else { KnownLoss::ReportIfVerbose };
        // `tenure cron` kills a run soon after its order to kill the command, and would then log the command as killed.
        let time_is_up = async {
            self.signals.wait_until_told_to_kill().await;
            clock::sleep(LAST_RELEASE_LIMIT).await;
        };
        let mut verdict = None;
        let release_everywhere = async {
            verdict = Some(release(client, guard, known_loss, &self.supervision, self.reporter).await);
            wait_for_slow_nodes(client, self.store).await;
        };
        tokio::select! {
            biased;
            () = release_everywhere => {}
            // Other runs must not drop their signals here.
            () = time_is_up, if self.options.job.from_cron => {}
        }
        let Some(verdict) = verdict else {
            self.reporter.say(&Event::ReleaseFailed { error: "the store does not answer".to_owned() });
            return Verdict::KeepExitCode;
        };
        if verdict == Verdict::FailAsLost {
            self.explain_loss(client).await;
        }
        verdict
    }

    /// Prints why the lock was lost, if the store knows. SQLite does if its files were removed, and then fails reads
    /// with a `Foreign` error.
    async fn explain_loss(&self, client: &Client) {
        let answer = clock::timeout(EXPLAIN_LOSS_LIMIT, client.info(&self.options.request.name)).await;
        if let Some(Err(error)) = answer
            && error.kind() == ErrorKind::Foreign
        {
            self.reporter.say(&Event::Lost { reason: error.to_string() });
        }
    }
}

/// How to exit after the command has ended and the lock was released.
pub(super) fn exit_after(ending: &Ending, verdict: Verdict) -> End {
    match verdict {
        Verdict::FailAsLost => End::Code(LOST),
        Verdict::KeepExitCode => ending.end(),
    }
}

/// Acquires a job's lock, or returns `None` if it's busy. While waiting, records who holds it, so that the job's
/// history can name the cause if the slot is missed.
async fn acquire_for_slot(
    lock: &Lock,
    wait: Option<Duration>,
    least_remaining: Duration,
    slot: &Slot,
) -> tenure::Result<Option<Guard>> {
    let keep_recording_holder = slot.wait_for_lock();
    let acquired = tokio::select! {
        biased;
        acquired = lock_and_renew_if_short(lock, wait, least_remaining) => acquired,
        never = keep_recording_holder => never,
    };

    let is_busy = match &acquired {
        Ok(guard) => guard.is_none(),
        Err(error) => error.is_timeout(),
    };
    if is_busy {
        // Without an error of our own, `give_up` records the lock's holder as the cause.
        let own_error = None;
        let record_cause = slot.give_up(own_error);
        clock::timeout(RECORD_CAUSE_LIMIT, record_cause).await;
    }
    acquired
}
