//! `tenure run --on-failure`: runs the hook for the job's alerts. Under `tenure cron`, the scheduler does that instead.
//!
//! The hook runs beside the steps of the run, so that a slow one costs no slot.

use std::cell::{Cell, RefCell};
use std::convert::Infallible;
use std::ffi::{OsStr, OsString};
use std::future::pending;
use std::path::PathBuf;
use std::process::Command;
use std::rc::Rc;
use std::time::Duration;

use nix::sys::signal::Signal;
use tenure::job::internals::Plan;
use tenure::job::{Job, RunInfo};
use tokio::sync::watch;

use super::args::shell;
use crate::shared::attempt::slot_name;
use crate::shared::clock;
use crate::shared::hook::{self, FailedAttempt};
use crate::shared::locking::report::{Event, Reporter};
use crate::shared::process::signals::Signals;
use crate::shared::store::Choice;

/// After this time, a round leaves further alerts to later runs, so that this one can end.
pub(super) const ROUND: Duration = Duration::from_secs(10);

pub(super) struct Hook<'a> {
    name: &'a str,
    script: &'a OsStr,
    store: &'a Choice,
    reporter: Reporter<'a>,
    job: watch::Sender<Option<(Rc<Plan>, Job)>>,
    /// Our own failure until it is reported, and whether the store has it.
    own: RefCell<Option<(FailedAttempt, bool)>>,
    /// A further round has to begin.
    is_wanted: Cell<bool>,
    is_busy: watch::Sender<bool>,
    signal: watch::Sender<Option<Signal>>,
}

impl<'a> Hook<'a> {
    pub(super) fn new(name: &'a str, script: &'a OsStr, store: &'a Choice, reporter: Reporter<'a>) -> Self {
        let (job, own, is_wanted, is_busy, signal) = Default::default();
        Self { name, script, store, reporter, job, own, is_wanted, is_busy, signal }
    }

    pub(super) fn follow(&self, plan: Rc<Plan>, job: Job) {
        self.job.send_replace(Some((plan, job)));
    }

    /// Asks for a round over the alerts that are due.
    pub(super) fn look(&self, own: Option<(FailedAttempt, bool)>) {
        if let Some((plan, _)) = &*self.job.borrow() {
            self.own.replace(own);
            self.is_wanted.set(true);
            self.is_busy.send_replace(true);
            plan.alerts().look_again();
        }
    }

    pub(super) async fn until_idle(&self) {
        let _ = self.is_busy.subscribe().wait_for(|is_busy| !is_busy).await;
    }

    /// The same, and it passes on signals. The `first` one has come already.
    pub(super) async fn finish(&self, first: Option<Signal>, signals: &mut Signals) {
        self.signal.send_if_modified(|signal| std::mem::replace(signal, first) != first);
        loop {
            tokio::select! {
                biased;
                () = self.until_idle() => return,
                signal = signals.next_fatal() => self.signal.send_modify(|last| *last = Some(signal)),
            }
        }
    }

    /// Does the rounds.
    pub(super) async fn serve(this: Option<&Self>) -> Infallible {
        let Some(this) = this else { return pending().await };
        let job = this.job.subscribe().wait_for(Option::is_some).await.ok().and_then(|job| job.clone());
        let Some((plan, job)) = job else { return pending().await };
        loop {
            plan.alerts().until_due().await;
            this.is_wanted.set(false);
            this.is_busy.send_replace(true);
            let is_recorded = this.own.borrow().as_ref().is_none_or(|(_, is_recorded)| *is_recorded);
            let is_complete = is_recorded && this.round(&plan).await;
            // After a complete round, another process has taken our failure, unless the job is gone.
            if !this.is_wanted.get()
                && let Some((own, _)) = this.own.take()
                && !(is_complete && job.info().await.is_ok_and(|job| job.is_some()))
            {
                this.run(&own).await;
            }
            this.is_busy.send_replace(this.is_wanted.get());
            // After a signal, a round leaves the alerts due, so the next one would begin at once.
            if this.signal.borrow().is_some() && !this.is_wanted.get() {
                return pending().await;
            }
        }
    }

    /// Returns whether no alert is due any more.
    async fn round(&self, plan: &Plan) -> bool {
        let (alerts, until, mut signal) = (plan.alerts(), clock::now() + ROUND, self.signal.subscribe());
        while clock::now() < until {
            let alert = tokio::select! {
                biased;
                // The signal that has ended the command may come a second time.
                _ = signal.wait_for(Option::is_some), if self.own.borrow().is_none() => break,
                next = alerts.next() => match next {
                    Ok(Some(alert)) => alert,
                    none => return none.is_ok(),
                },
            };
            self.own.borrow_mut().take_if(|(own, _)| (own.slot, own.attempt) == (alert.slot, alert.attempt));
            if let Some(message) = alert.message.clone() {
                self.reporter.say(&alert.run.clone().map_or(Event::Overdue { message }, interrupted));
            }
            alerts.settle(&alert, self.run(&(&alert).into()).await).await;
        }
        false
    }

    /// Returns whether it has succeeded.
    async fn run(&self, failed: &FailedAttempt) -> bool {
        let prepare = |hook: &mut Command| {
            hook.arg(hook_shell()).arg("-c").arg(self.script).envs(self.store.variables());
            Ok(())
        };
        let mut signal = self.signal.subscribe();
        let next_signal = async || signal.changed().await.ok().and(*signal.borrow()).unwrap_or(Signal::SIGTERM);
        let result = hook::run(self.name, failed, prepare, next_signal).await;
        result.map_err(|cause| self.reporter.say(&Event::HookFailed { cause })).is_ok()
    }
}

/// `$SHELL`, unless that can run nothing. The account of a service often has `nologin`, and its alerts must still arrive.
fn hook_shell() -> OsString {
    let path = PathBuf::from(shell());
    let is_useless = path.ends_with("nologin") || path.ends_with("false") || (path.is_absolute() && !path.is_file());
    if is_useless { "/bin/sh".into() } else { path.into() }
}

pub(super) fn interrupted(run: RunInfo) -> Event {
    Event::Interrupted { slot: slot_name(run.slot), attempt: run.attempt, host: run.host }
}
