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
use crate::shared::exit::{Failure, LOST, MAX_HOLD, Result};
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
    loss: Option<Loss>,
    /// Whether `--on-lost` was carried out.
    has_acted: bool,
    /// Our exit code, if we ended the command.
    code: Option<u8>,
    /// When to kill the command's processes.
    kill_at: Option<Instant>,
    /// The signal that told us or the command to end.
    end_signal: Option<Signal>,
}

/// How often to check whether a lock was renewed after all.
const SOON: Duration = Duration::from_millis(100);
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
        let (loss, has_acted, code, kill_at, end_signal) = (None, false, None, None, None);
        let mut this = Self { child, watchdog, guard, options, reporter, loss, has_acted, code, kill_at, end_signal };
        this.feed_watchdog();
        this
    }

    /// Waits until the command has ended. `events` are those of the guard's client.
    pub(crate) async fn run(mut self, events: Events, signals: &mut Signals) -> Result<Ending> {
        let end = self.wait_for_command(events, signals).await?;
        let is_passed_on = self.end_signal.is_some();
        // HUP can also tell a program to read its settings again.
        let ends = [Signal::SIGINT, Signal::SIGQUIT, Signal::SIGTERM, Signal::SIGHUP];
        let ended_by = ends.into_iter().find(|signal| end.signal() == Some(*signal as i32));
        // A script that catches Ctrl-C exits with 130.
        let ended_by = ended_by.or((end.code() == Some(130)).then_some(Signal::SIGINT));
        self.end_signal = self.end_signal.or(ended_by);
        // If we ended the command, all of its processes have got TERM already.
        if self.options.is_daemon && self.code.is_none() && !self.child.processes.are_gone() {
            if is_passed_on && self.end_signal == Some(Signal::SIGTERM) {
                // The group has got it, and many programs take a second one for an order to quit at once.
                self.child.processes.signal_orphans(Signal::SIGTERM);
            } else {
                self.terminate();
            }
            self.kill_within(self.options.grace);
        }
        self.wait_for_processes(signals).await;
        Ok(match (self.code, end.code()) {
            (Some(LOST), _) => self.report_loss(),
            (Some(_), _) => Ending::MaxHold(self.options.max_hold.unwrap_or_default()),
            (None, Some(code)) => Ending::Exited(code as u8),
            (None, None) => Ending::Signalled { signal: end.signal().unwrap_or_default(), is_passed_on },
        })
    }

    fn report_loss(&self) -> Ending {
        let by = self.guard.broken_by();
        let reason = match (self.loss, &by) {
            (_, Some(by)) => format!("{by} broke it"),
            (Some(Loss::Gone), None) => "somebody broke it, or the store lost it".to_owned(),
            (loss, None) => loss.unwrap_or(Loss::Expired).to_string(),
        };
        self.reporter.say(&Event::Stopped { command: self.child.program.clone(), reason: reason.clone() });
        by.map_or(Ending::Lost { reason }, |by| Ending::Broken { by })
    }

    async fn wait_for_command(&mut self, mut events: Events, signals: &mut Signals) -> Result<ExitStatus> {
        let mut lost = pin!(self.guard.lost());
        let mut max_hold = self.options.max_hold.map(|limit| clock::now() + limit);
        let (mut check_at, mut renewal_error) = (clock::now(), None);
        loop {
            tokio::select! {
                biased;
                loss = &mut lost, if self.loss.is_none() => self.lock_lost(loss),
                () = until(self.kill_at) => {
                    self.kill_at = None;
                    self.signal(Signal::SIGKILL);
                }
                Some(event) = events.recv() => match event.kind {
                    EventKind::Suspect { error, .. } => renewal_error = Some(error),
                    EventKind::Renewed { .. } => (renewal_error, check_at) = (None, clock::now()),
                    _ => {}
                },
                () = clock::sleep_until(check_at), if self.loss.is_none() && self.code != Some(LOST) => {
                    check_at = clock::now() + self.check_deadline(renewal_error.clone());
                }
                () = until(max_hold) => {
                    max_hold = None;
                    self.reporter.say(&Event::MaxHold { held_ms: ms(self.guard.held_for()) });
                    self.code.get_or_insert(MAX_HOLD);
                    self.terminate();
                    self.kill_within(self.options.grace);
                }
                signal = signals.next_for(&self.child.processes) => match signal {
                    Signal::SIGCHLD => {
                        // While we were suspended, the watchdog may have killed it, and no timer of ours has run since.
                        if self.loss.is_none() && !self.guard.is_held() {
                            self.lock_lost(Loss::Expired);
                        }
                        match self.child.poll() {
                            Ok(Some(status)) => return Ok(status),
                            Ok(None) => {}
                            Err(error) => return Err(Failure::system("cannot wait for the command", error)),
                        }
                    }
                    Signal::SIGKILL => {
                        self.end_signal = Some(Signal::SIGKILL);
                        self.signal(Signal::SIGKILL);
                    }
                    signal => {
                        if matches!(signal, Signal::SIGTERM | Signal::SIGINT | Signal::SIGQUIT) {
                            self.end_signal = Some(signal);
                            if self.options.is_daemon {
                                self.kill_within(self.options.grace);
                            }
                        }
                        self.child.processes.signal_group(signal);
                    }
                },
            }
        }
    }

    /// Stops the command if the lock can hardly be renewed in time. Returns when to check again.
    fn check_deadline(&mut self, error: Option<String>) -> Duration {
        self.feed_watchdog();
        let remaining = self.guard.remaining();
        match next_step(remaining, self.guard.state() == HoldState::Suspect, self.options.grace) {
            Step::CheckAfter(time) => {
                // If more than the grace is left, it was renewed after all.
                self.has_acted &= remaining <= self.options.grace;
                time
            }
            Step::StopWithin(_) if self.has_acted => SOON,
            Step::StopWithin(time) => {
                self.reporter.say(&Event::RenewalFailing { remaining_ms: ms(remaining), error });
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
        let is_first = !std::mem::replace(&mut self.has_acted, true);
        match self.on_lost() {
            OnLost::Kill => {
                self.code = Some(LOST);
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
        // A suspended process only receives it when it continues.
        self.child.processes.signal(Signal::SIGCONT);
    }

    fn kill_within(&mut self, time: Duration) {
        let moment = clock::now() + time;
        self.kill_at = Some(self.kill_at.map_or(moment, |earlier| earlier.min(moment)));
    }

    /// If the command was stopped, the lock is held until its other processes have ended, too. If we stopped it, they must end
    /// in time.
    async fn wait_for_processes(&mut self, signals: &mut Signals) {
        // If we ended the command, we have told all of them, and they have a time limit.
        if self.kill_at.is_none() {
            let Some(signal) = self.end_signal else { return };
            self.child.processes.signal_orphans(signal);
            if let Some(limit) = self.options.max_hold {
                self.kill_within(limit.saturating_sub(self.guard.held_for()) + self.options.grace);
            }
        }
        let mut report_at = Some(clock::now() + REPORT_AFTER);
        while !self.child.processes.are_gone() {
            let is_first = signals.interrupts == 0 && report_at.is_some();
            let is_held = self.guard.is_held();
            if is_held {
                self.feed_watchdog();
            }
            if report_at.take_if(|report_at| clock::now() >= *report_at).is_some() {
                self.reporter.say(&Event::ProcessesLeft { command: self.child.program.clone() });
            }
            // If the command was stopped because of the loss, its processes have until `kill_at` to clean up.
            let may_run = is_held || self.code == Some(LOST) && self.kill_at.is_some();
            if !may_run || self.kill_at.is_some_and(|kill_at| clock::now() >= kill_at) {
                if self.kill_at.is_some() || self.options.on_lost == OnLost::Kill {
                    self.signal(Signal::SIGKILL);
                }
                return;
            }
            let poll = if report_at.is_some() { POLL } else { POLL_RARELY };
            let poll = self.kill_at.map_or(poll, |kill_at| poll.min(kill_at.saturating_duration_since(clock::now())));
            match clock::timeout(poll, signals.next_fatal()).await {
                // On a busy machine, we can learn of the command's end before the Ctrl-C that caused it. That is no second one.
                signal @ Some(Signal::SIGINT | Signal::SIGQUIT) if is_first && signal == self.end_signal => {}
                // Shells start background jobs with INT and QUIT ignored.
                Some(Signal::SIGINT | Signal::SIGQUIT) => self.terminate(),
                Some(signal) => self.child.processes.signal(signal),
                None => {}
            }
        }
    }

    /// Signals all processes of the command, and reports it.
    fn signal(&self, signal: Signal) {
        self.child.processes.signal(signal);
        self.reporter.say(&Event::SignalSent { signal: signal.as_str() });
    }
}

/// Waits until `moment`, or for ever without one.
async fn until(moment: Option<Instant>) {
    match moment {
        Some(moment) => clock::sleep_until(moment).await,
        None => std::future::pending().await,
    }
}
