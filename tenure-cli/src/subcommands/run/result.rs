//! Turns the end of a job's command into the attempt's result, and prints a failure.

use std::io::stdout;
use std::os::fd::AsFd;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use tenure::internals::job::{AfterFailure, Attempt, AttemptEnd, EndedBy, Recorded};

use super::args::Job;
use crate::shared::attempt::slot_name;
use crate::shared::clock::ms;
use crate::shared::exit::{End, Result, signalled};
use crate::shared::hook::HookEvent;
use crate::shared::locking::report::{Event, Reporter};
use crate::shared::process::signals::Signals;
use crate::shared::supervisor::{Ending, Leftovers};

/// The result of a command whose processes are all gone.
pub(super) fn of_command(ending: &Result<Ending>, signals: &Signals, options: &Job) -> AttemptEnd {
    let ending = match ending {
        Ok(ending) => ending,
        Err(failure) => return AttemptEnd { exit_code: Some(failure.code), ..AttemptEnd::failure(&failure.message) },
    };

    let by = match ending {
        Ending::Stopped(_) => EndedBy::Stop,
        Ending::Broken { .. } | Ending::Lost { .. } => EndedBy::LostLock,
        Ending::Exited(_) | Ending::Signalled { .. } | Ending::MaxHold(_) => EndedBy::Other,
    };
    let cause = match (ending, describe_shutdown(signals, options)) {
        // A shell dies of TERM even if the program that it's waiting for ignores it.
        (Ending::Signalled { .. }, Some(shutdown)) if signals.was_told_to_kill => {
            format!("killed by SIGKILL; {shutdown}")
        }
        (Ending::Exited(_) | Ending::Signalled { .. }, Some(shutdown)) => format!("{ending}; {shutdown}"),
        _ => ending.to_string(),
    };
    let exit_code = exit_code_of(ending);
    AttemptEnd { error: (exit_code != 0).then_some(cause), exit_code: Some(exit_code), output: None, by }
}

/// The result of a failed command whose processes still hold the lock. They raise an alert even after a stop.
pub(super) fn of_leftovers(Leftovers { ending, processes }: &Leftovers) -> AttemptEnd {
    let mut cause = format!("{ending}; its remaining processes kept the lock");
    if !processes.is_empty() {
        cause += &format!(": {processes}");
    }
    AttemptEnd { error: Some(cause), exit_code: Some(exit_code_of(ending)), output: None, by: EndedBy::Leftovers }
}

fn exit_code_of(ending: &Ending) -> u8 {
    match ending.end() {
        End::Code(exit_code) => exit_code,
        End::Signal(signal) => signalled(signal),
    }
}

/// Describes the shutdown that terminated the command, if any. The exit status alone looks like any other kill.
fn describe_shutdown(signals: &Signals, options: &Job) -> Option<String> {
    if options.from_cron && signals.was_ended_by_parent {
        let signal = if signals.was_told_to_kill { "SIGKILL" } else { "SIGTERM" };
        return Some(format!("tenure cron was shutting down, and sent {signal}"));
    }
    if let Some(signal) = signals.stop_signal {
        return Some(format!("tenure run was shut down by {signal}"));
    }
    let has_daemon_died = options.from_cron && has_stdout_lost_its_reader();
    has_daemon_died.then(|| "tenure cron had died, so the command could no longer write output".to_owned())
}

pub(super) fn has_stdout_lost_its_reader() -> bool {
    // With no events to wait for, `poll` only reports an error or a hang-up.
    poll(&mut [PollFd::new(stdout().as_fd(), PollFlags::empty())], PollTimeout::ZERO) == Ok(1)
}

pub(super) fn report_missing_history(recorded: &Recorded, reporter: Reporter<'_>) {
    if let Recorded::WithoutHistory(error) = recorded {
        reporter.say(&Event::NoHistory { error: error.to_string() });
    }
}

/// Returns `None` if the attempt has succeeded.
pub(super) fn for_hook(attempt: &Attempt, end: &AttemptEnd) -> Option<HookEvent> {
    Some(HookEvent::own_failure(attempt.slot(), attempt.number(), attempt.last_number(), end.error.clone()?))
}

/// Prints nothing if the attempt has succeeded.
pub(super) fn report_failure(attempt: &Attempt, end: &AttemptEnd, reporter: Reporter<'_>) {
    let Some(cause) = end.error.clone() else { return };
    if attempt.is_triggered() {
        reporter.say(&Event::TriggeredRunFailed { cause });
    } else {
        let slot = slot_name(attempt.slot());
        let next_attempt_in_ms = match attempt.after_failure() {
            AfterFailure::NextAttempt(delay) => Some(ms(delay)),
            AfterFailure::NoAttemptsLeft | AfterFailure::NoTimeLeft => None,
        };
        reporter.say(&Event::Failed {
            slot,
            attempt: attempt.number(),
            attempts: attempt.last_number(),
            cause,
            host: None,
            delay_outlasts_slot: attempt.delay_outlasts_slot(),
            is_lock_kept: end.by == EndedBy::Leftovers,
            next_attempt_in_ms,
        });
    }
}
