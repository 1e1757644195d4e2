//! Runs a *hook*: the user's `--on-failure` or `--on-change` command. The former reports a failed or slow attempt,
//! missed slots or an outage, and the latter that an incident has opened or is resolved.

use std::io;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, SystemTime};

use nix::sys::signal::{Signal, kill, killpg};
use nix::unistd::Pid;
use tenure::internals::job::REPORT_LIMIT;
use tenure::job::{Alert, AlertEvent, AlertReason};

use crate::shared::attempt::slot_name;
use crate::shared::process::exec;
use crate::shared::supervisor::Ending;
use crate::shared::{clock, duration, identity};

/// How often to check whether the hook has exited.
const POLL: Duration = Duration::from_millis(20);

/// The event that triggers a hook.
pub(crate) struct HookEvent {
    /// The value of `TENURE_EVENT`.
    pub(crate) name: &'static str,
    pub(crate) reason: AlertReason,
    pub(crate) slot: SystemTime,
    /// 0 if it isn't about an attempt.
    pub(crate) attempt: u32,
    pub(crate) attempts: u32,
    pub(crate) cause: String,
    /// The machine that ran the attempt.
    pub(crate) host: Option<String>,
}

impl HookEvent {
    /// Whether it goes to `--on-change` rather than to `--on-failure`.
    pub(crate) fn is_change(&self) -> bool {
        [AlertEvent::Failing.as_str(), AlertEvent::Recovered.as_str()].contains(&self.name)
    }

    /// The option that names its hook.
    pub(crate) fn option(&self) -> &'static str {
        if self.is_change() { "--on-change" } else { "--on-failure" }
    }

    /// An attempt that has failed on this machine.
    pub(crate) fn own_failure(slot: SystemTime, attempt: u32, attempts: u32, cause: String) -> Self {
        let host = Some(identity::host());
        Self { name: AlertEvent::Failed.as_str(), reason: AlertReason::Failed, slot, attempt, attempts, cause, host }
    }

    /// Something that isn't in the job's history: an `outage` or a `conflict`.
    pub(crate) fn of_daemon(reason: AlertReason, slot: SystemTime, attempts: u32, cause: String) -> Self {
        let name = if matches!(reason, AlertReason::Conflict | AlertReason::SameHost) { "conflict" } else { "outage" };
        Self { name, reason, slot, attempt: 0, attempts, cause, host: None }
    }
}

impl From<&Alert> for HookEvent {
    fn from(alert: &Alert) -> Self {
        Self {
            name: alert.event.as_str(),
            reason: alert.reason,
            slot: alert.slot,
            attempt: alert.attempt,
            attempts: alert.attempts,
            cause: alert.cause.clone(),
            host: alert.run.as_ref().map(|run| run.host.clone()),
        }
    }
}

/// Runs the job's hook to completion. Returns the reason if it fails or times out.
///
/// `prepare` receives the command for a helper process that executes its arguments. It must append the hook's program
/// and arguments, and may set the environment, working directory and output. Signals from `next_signal` are forwarded
/// to the hook.
pub(crate) async fn run(
    name: &str,
    event: &HookEvent,
    prepare: impl FnOnce(&mut Command) -> io::Result<()>,
    mut next_signal: impl AsyncFnMut() -> Signal,
) -> Result<(), String> {
    let mut hook = start(name, event, prepare).map_err(|error| format!("cannot start it: {error}"))?;
    let pid = Pid::from_raw(hook.id() as i32);

    let give_up_at = clock::now() + REPORT_LIMIT;
    loop {
        if let Some(status) = hook.try_wait().map_err(|error| error.to_string())? {
            return if status.success() { Ok(()) } else { Err(Ending::from(status).to_string()) };
        }
        if clock::now() >= give_up_at {
            send_to_hook(pid, Signal::SIGKILL);
            let _ = hook.wait();
            return Err(format!("it had not ended after {}", duration::text(REPORT_LIMIT)));
        }
        if let Some(signal) = clock::timeout(POLL, next_signal()).await {
            send_to_hook(pid, signal);
        }
    }
}

/// Signals the hook's process group, whose ID is the hook's PID.
fn send_to_hook(pid: Pid, signal: Signal) {
    let sent_to_group = killpg(pid, signal);
    if sent_to_group.is_err() {
        // Right after it's spawned, the hook doesn't have its own group yet.
        let _ = kill(pid, signal);
    }
}

/// Spawns the hook with the event in its environment. See [`run`] for `prepare`.
fn start(name: &str, event: &HookEvent, prepare: impl FnOnce(&mut Command) -> io::Result<()>) -> io::Result<Child> {
    // The hook must have no terminal, because a prompt would suspend it.
    let mut helper = exec::without_terminal()?;
    prepare(&mut helper)?;
    identity::pass_host_to(&mut helper);

    helper
        .env("TENURE_NAME", name)
        .env("TENURE_EVENT", event.name)
        .env("TENURE_REASON", event.reason.as_str())
        .env("TENURE_SLOT", slot_name(event.slot))
        .env("TENURE_ATTEMPT", event.attempt.to_string())
        .env("TENURE_ATTEMPTS", event.attempts.to_string())
        .env("TENURE_CAUSE", safe_in_json(&event.cause))
        .env("TENURE_HOST", safe_in_json(event.host.as_deref().unwrap_or_default()))
        .stdin(Stdio::null())
        .spawn()
        .map_err(exec::explain_helper_spawn_error)
}

/// Replaces characters that need escaping in a JSON string, because hooks paste these values into webhook bodies.
/// Escaping them instead would garble an email.
fn safe_in_json(text: &str) -> String {
    text.replace('"', "'").replace('\\', "/").replace(char::is_control, " ")
}
