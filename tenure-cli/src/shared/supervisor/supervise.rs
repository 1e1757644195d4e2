//! Supervises the command while the lock is held: forwards signals, and stops it before the lock expires.

use std::ffi::OsString;
use std::os::unix::process::ExitStatusExt;
use std::pin::pin;
use std::process::ExitStatus;
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use tenure::{EventKind, Events, Guard, HoldState, Loss};

use super::deadline::{Step, next_step, time_after_loss, time_to_kill};
use super::ending::Ending;
use super::watchdog::Watchdog;
use crate::shared::clock::{self, ms};
use crate::shared::exit::{Failure, Result};
use crate::shared::locking::report::{Event, Level, Reporter};
use crate::shared::process::child::Child;
use crate::shared::process::signals::{OnLost, Signals};

/// A command, and when to stop it.
pub(crate) struct Supervision {
    /// The program and its arguments.
    pub(crate) command: Vec<OsString>,
    /// The command is ended after it has held the lock for this long.
    pub(crate) max_hold: Option<Duration>,
    /// If renewals fail, the command is stopped this long before the lock expires.
    pub(crate) grace: Duration,
    pub(crate) on_lost: OnLost,
    /// A daemon has only the grace to end after TERM, INT or QUIT, and none of its processes may outlive it.
    pub(crate) is_daemon: bool,
}

pub(crate) struct Supervisor<'a> {
    child: Child,
    /// Kills the command if we are stopped. Only with `--on-lost kill`.
    watchdog: Option<Watchdog>,
    guard: &'a Guard,
    options: &'a Supervision,
    reporter: Reporter<'a>,
    /// How the lock was lost, once we know of it.
    loss: Option<Loss>,
    /// Whether `--on-lost` was carried out.
    has_acted: bool,
    /// Why we have ended the command, if we have.
    stop_reason: Option<StopReason>,
    /// When to kill the command's processes.
    kill_at: Option<Instant>,
    /// The signal that told us or the command to end.
    end_signal: Option<Signal>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum StopReason {
    /// The lock was lost, or was about to expire.
    LockLost,
    /// The time of `--max-hold` has passed.
    MaxHold,
}

/// How often to check whether a lock was renewed after all.
const CHECK_RENEWAL: Duration = Duration::from_millis(100);
/// How often to check whether the last process has ended. Each check reads all of /proc.
const POLL: Duration = Duration::from_millis(10);
/// The same after [`REPORT_AFTER`].
const POLL_RARELY: Duration = Duration::from_millis(100);
/// When to report that we wait for processes after the command has ended.
const REPORT_AFTER: Duration = Duration::from_secs(1);

impl<'a> Supervisor<'a> {
    pub(crate) fn new(
        child: Child,
        watchdog: Option<Watchdog>,
        guard: &'a Guard,
        options: &'a Supervision,
        reporter: Reporter<'a>,
    ) -> Self {
        let mut supervisor = Self {
            child,
            watchdog,
            guard,
            options,
            reporter,
            loss: None,
            has_acted: false,
            stop_reason: None,
            kill_at: None,
            end_signal: None,
        };
        supervisor.feed_watchdog();
        supervisor
    }

    /// Waits until the command has ended. `events` are those of the guard's client.
    pub(crate) async fn run(mut self, events: Events, signals: &mut Signals) -> Result<Ending> {
        let status = self.wait_for_command(events, signals).await?;
        // So far, `end_signal` can only be a signal that we have received and passed on.
        let is_passed_on = self.end_signal.is_some();
        if !is_passed_on {
            self.end_signal = end_signal_of(status);
        }
        // No process of a daemon may outlive it. If we have ended the command ourselves, they all have got TERM already.
        if self.options.is_daemon && self.stop_reason.is_none() && !self.child.processes.are_gone() {
            let group_has_got_term = is_passed_on && self.end_signal == Some(Signal::SIGTERM);
            if group_has_got_term {
                // We leave the group out, because many programs take a second TERM for an order to quit at once.
                self.child.processes.signal_orphans(Signal::SIGTERM);
            } else {
                self.terminate();
            }
            self.kill_within(self.options.grace);
        }
        self.wait_for_processes(signals).await;
        Ok(match self.stop_reason {
            Some(StopReason::LockLost) => self.report_loss(),
            Some(StopReason::MaxHold) => Ending::MaxHold(self.options.max_hold.unwrap_or_default()),
            None => match status.code() {
                Some(code) => Ending::Exited(code as u8),
                None => Ending::Signalled { signal: status.signal().unwrap_or_default(), is_passed_on },
            },
        })
    }

    /// Reports that we have stopped the command because of its lock, and returns that ending.
    fn report_loss(&self) -> Ending {
        let broken_by = self.guard.broken_by();
        // If no loss is known, we have stopped the command because the lock was about to expire.
        let loss = self.loss.unwrap_or(Loss::Expired);
        let reason = match &broken_by {
            Some(by) => format!("{by} broke it"),
            None if loss == Loss::Gone => "somebody broke it, or the store lost it".to_owned(),
            None => loss.to_string(),
        };
        self.reporter.say(&Event::Stopped { command: self.child.program.clone(), reason: reason.clone() });
        match broken_by {
            Some(by) => Ending::Broken { by },
            None => Ending::Lost { reason },
        }
    }

    /// Watches the lock, the time limits and the signals, until the command's own process has ended.
    async fn wait_for_command(&mut self, mut events: Events, signals: &mut Signals) -> Result<ExitStatus> {
        let mut lost = pin!(self.guard.lost());
        let mut max_hold_at = self.options.max_hold.map(|limit| clock::now() + limit);
        let mut check_at = clock::now();
        let mut renewal_error = None;
        loop {
            let watches_deadline = self.loss.is_none() && !self.is_stopped_for_loss();
            tokio::select! {
                biased;
                loss = &mut lost, if self.loss.is_none() => self.lock_lost(loss),
                () = until(self.kill_at) => {
                    self.kill_at = None;
                    self.signal(Signal::SIGKILL);
                }
                Some(event) = events.recv() => match event.kind {
                    EventKind::Suspect { error, .. } => renewal_error = Some(error),
                    EventKind::Renewed { .. } => {
                        renewal_error = None;
                        // The deadline has moved, so we check it at once.
                        check_at = clock::now();
                    }
                    _ => {}
                },
                () = clock::sleep_until(check_at), if watches_deadline => {
                    let checked_at = clock::now();
                    let pause = self.check_deadline(renewal_error.clone());
                    check_at = checked_at + pause;
                }
                () = until(max_hold_at) => {
                    max_hold_at = None;
                    self.stop_for_max_hold();
                }
                signal = signals.next_for(&self.child.processes) => {
                    if signal != Signal::SIGCHLD {
                        self.pass_on(signal);
                    } else if let Some(status) = self.poll_command()? {
                        return Ok(status);
                    }
                }
            }
        }
    }

    fn is_stopped_for_loss(&self) -> bool {
        self.stop_reason == Some(StopReason::LockLost)
    }

    fn stop_for_max_hold(&mut self) {
        self.reporter.say(&Event::MaxHold { held_ms: ms(self.guard.held_for()) });
        if self.stop_reason.is_none() {
            self.stop_reason = Some(StopReason::MaxHold);
        }
        self.terminate();
        self.kill_within(self.options.grace);
    }

    /// How the command has ended; `None` if it still runs. Call this after each SIGCHLD.
    fn poll_command(&mut self) -> Result<Option<ExitStatus>> {
        // If we were suspended, the watchdog may have killed the command, and no timer of ours has noticed the loss yet.
        if self.loss.is_none() && !self.guard.is_held() {
            self.lock_lost(Loss::Expired);
        }
        self.child.poll().map_err(|error| Failure::system("cannot wait for the command", error))
    }

    /// Passes a signal that we have received on to the command.
    fn pass_on(&mut self, signal: Signal) {
        match signal {
            // Nobody can catch KILL itself. `Signals` gives us KILL when `tenure cron` orders us to kill the command.
            Signal::SIGKILL => {
                self.end_signal = Some(Signal::SIGKILL);
                self.signal(Signal::SIGKILL);
            }
            Signal::SIGTERM | Signal::SIGINT | Signal::SIGQUIT => {
                self.end_signal = Some(signal);
                if self.options.is_daemon {
                    self.kill_within(self.options.grace);
                }
                self.child.processes.signal_group(signal);
            }
            _ => self.child.processes.signal_group(signal),
        }
    }

    /// Carries out `--on-lost` if the lock can hardly be renewed in time. Returns the pause before the next check.
    fn check_deadline(&mut self, renewal_error: Option<String>) -> Duration {
        self.feed_watchdog();
        let remaining = self.guard.remaining();
        let is_failing = self.guard.state() == HoldState::Suspect;
        match next_step(remaining, is_failing, self.options.grace) {
            Step::CheckAfter(pause) => {
                if remaining > self.options.grace {
                    // If we have acted before, the lock was renewed after all. So we act again when it is next in danger.
                    self.has_acted = false;
                }
                pause
            }
            Step::StopWithin(_) if self.has_acted => CHECK_RENEWAL,
            Step::StopWithin(time) => {
                self.reporter.say(&Event::RenewalFailing { remaining_ms: ms(remaining), error: renewal_error });
                self.act(time);
                time
            }
        }
    }

    fn feed_watchdog(&mut self) {
        if let Some(watchdog) = &mut self.watchdog {
            watchdog.feed(&self.child.processes, time_to_kill(self.guard.remaining(), self.options.grace));
        }
    }

    fn lock_lost(&mut self, loss: Loss) {
        self.loss = Some(loss);
        let event = Event::Lost { reason: loss.to_string() };
        // If the command is killed, one line at the end reports both.
        let level = if self.on_lost() == OnLost::Kill { Level::Info } else { Level::Error };
        self.reporter.say_at(level, &event);
        self.act(time_after_loss(loss, self.has_acted, self.options.grace));
    }

    /// What to do if the lock is lost. A command that runs as another user, as with sudo, cannot be signalled. Then we only warn.
    fn on_lost(&self) -> OnLost {
        let on_lost = self.options.on_lost;
        if on_lost == OnLost::Kill && !self.child.processes.may_signal() { OnLost::Warn } else { on_lost }
    }

    /// Carries out `--on-lost`. The command's processes must be gone after `time`.
    fn act(&mut self, time: Duration) {
        let is_first = !self.has_acted;
        self.has_acted = true;
        match self.on_lost() {
            OnLost::Kill => {
                self.stop_reason = Some(StopReason::LockLost);
                self.kill_within(time);
                if is_first {
                    self.terminate();
                }
            }
            OnLost::Signal(signal) if is_first => self.signal(signal),
            OnLost::Signal(_) | OnLost::Warn => {}
        }
    }

    fn terminate(&self) {
        self.signal(Signal::SIGTERM);
        // A suspended process only receives TERM when it continues.
        self.child.processes.signal(Signal::SIGCONT);
    }

    /// Plans to kill the command's processes after `time`, unless an earlier time is planned already.
    fn kill_within(&mut self, time: Duration) {
        let moment = clock::now() + time;
        self.kill_at = match self.kill_at {
            Some(planned) => Some(planned.min(moment)),
            None => Some(moment),
        };
    }

    /// Keeps the lock after the command's own process has ended, until its other processes have ended too, or until their time is up.
    /// It returns at once if a command has ended by itself, and nobody has told its processes to end.
    async fn wait_for_processes(&mut self, signals: &mut Signals) {
        // If a kill is planned, we have told all processes to end already, and they have their time limit.
        if self.kill_at.is_none() {
            let Some(signal) = self.end_signal else { return };
            self.child.processes.signal_orphans(signal);
            if let Some(max_hold) = self.options.max_hold {
                let rest_of_max_hold = max_hold.saturating_sub(self.guard.held_for());
                self.kill_within(rest_of_max_hold + self.options.grace);
            }
        }
        let report_at = clock::now() + REPORT_AFTER;
        let mut has_reported = false;
        while !self.child.processes.are_gone() {
            // On a busy machine, we can learn of the command's end before we receive the Ctrl-C that has caused it. We allow for
            // that until we report the wait.
            let first_interrupt_may_be_late = signals.interrupts == 0 && !has_reported;
            let is_held = self.guard.is_held();
            if is_held {
                self.feed_watchdog();
            }
            if !has_reported && clock::now() >= report_at {
                has_reported = true;
                self.reporter.say(&Event::ProcessesLeft { command: self.child.program.clone() });
            }

            // If we have stopped the command because of the loss, its processes have until `kill_at` to clean up.
            let is_cleaning_up = self.is_stopped_for_loss() && self.kill_at.is_some();
            let may_run = is_held || is_cleaning_up;
            if !may_run || self.is_kill_due() {
                if self.kill_at.is_some() || self.options.on_lost == OnLost::Kill {
                    self.signal(Signal::SIGKILL);
                }
                return;
            }

            let mut pause = if has_reported { POLL_RARELY } else { POLL };
            if let Some(kill_at) = self.kill_at {
                pause = pause.min(kill_at.saturating_duration_since(clock::now()));
            }
            if let Some(signal) = clock::timeout(pause, signals.next_fatal()).await {
                let has_caused_the_end = first_interrupt_may_be_late && self.end_signal == Some(signal);
                match signal {
                    // The user has pressed Ctrl-C only once, and the command has got that already.
                    Signal::SIGINT | Signal::SIGQUIT if has_caused_the_end => {}
                    // We send TERM instead, because shells start background jobs with INT and QUIT ignored.
                    Signal::SIGINT | Signal::SIGQUIT => self.terminate(),
                    _ => self.child.processes.signal(signal),
                }
            }
        }
    }

    fn is_kill_due(&self) -> bool {
        self.kill_at.is_some_and(|kill_at| clock::now() >= kill_at)
    }

    /// Signals all processes of the command, and reports it.
    fn signal(&self, signal: Signal) {
        self.child.processes.signal(signal);
        self.reporter.say(&Event::SignalSent { signal: signal.as_str() });
    }
}

/// The signal that has told the command to end, as far as its status shows that.
fn end_signal_of(status: ExitStatus) -> Option<Signal> {
    // A script that catches Ctrl-C exits with 130.
    if status.code() == Some(130) {
        return Some(Signal::SIGINT);
    }
    // HUP only counts here, where the command has died of it. To a command that survives it, it may mean to read its settings again.
    let end_signals = [Signal::SIGINT, Signal::SIGQUIT, Signal::SIGTERM, Signal::SIGHUP];
    end_signals.into_iter().find(|signal| status.signal() == Some(*signal as i32))
}

/// Waits until `moment`, or for ever without one.
async fn until(moment: Option<Instant>) {
    match moment {
        Some(moment) => clock::sleep_until(moment).await,
        None => std::future::pending().await,
    }
}
