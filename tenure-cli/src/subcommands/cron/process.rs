//! One attempt at a job: a `tenure run` as a process of its own, which takes the lock, supervises the command and records its end.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::future::pending;
use std::io::{self, Write};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::rc::Rc;
use std::thread;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, Uid, User};
use tokio::signal::unix::{self, SignalKind, signal};
use tokio::sync::watch;

use super::crontab::Job;
use super::log::{Log, Stream};
use super::reload_socket;
use crate::shared::attempt::Began;
use crate::shared::clock;
use crate::shared::hook::{self, FailedAttempt};
use crate::shared::process::exec::{explain_own_start, this_program};
use crate::shared::process::signals::KILL_COMMAND;
use crate::shared::process::{folder, systemd};
use crate::shared::store::{Choice, kubernetes, op_timeout};

const SHELL: &str = "/bin/sh";
/// We put this before the name of a variable that is for the command, and that `tenure run` must not use.
const HIDDEN: &str = "TENURE_CRON_";
/// After the order to kill its command, a run has this long to record that and to release its lock.
const LAST_STEPS: Duration = Duration::from_secs(4);

/// The attempt that a `tenure run` is to make.
pub(super) struct Order {
    pub(super) job: Rc<Job>,
    pub(super) zone: String,
    pub(super) slot: SystemTime,
    pub(super) is_triggered: bool,
}

/// How a `tenure run` has ended.
pub(super) struct Ended {
    pub(super) status: ExitStatus,
    /// `None` if it made no attempt, as when another machine was faster.
    pub(super) began: Option<Began>,
    /// The error that has prevented the attempt.
    pub(super) error: Option<String>,
}

/// Runs the attempt to its end, and logs its start and its end. Each new value of `signals` is sent to its command.
pub(super) async fn run(
    order @ Order { job, .. }: &Order,
    store: &Choice,
    log: &Log,
    signals: watch::Receiver<Option<Signal>>,
) -> io::Result<Ended> {
    let ends = signal(SignalKind::child())?;
    let ((stdout, began), stderr) = (log.stdout_of_run(&job.name)?, log.pipe(&job.name, Stream::Stderr)?);
    let child = command(order, store)?.stdin(input(&job.input)?).stdout(stdout).stderr(stderr).spawn();
    let child = child.map_err(explain_own_start)?;
    let status = wait(child, ends, signals).await?;
    let announced = began.await.ok().transpose();
    let (began, start) = announced.clone().unwrap_or_default().unzip();
    let ended = Ended { status, began, error: announced.err() };
    if let Some((began, start)) = ended.began.zip(start) {
        log.run_ended(&job.name, began, ended.status, clock::now() - start);
    }
    Ok(ended)
}

async fn wait(
    mut run: Child,
    mut ends: unix::Signal,
    mut signals: watch::Receiver<Option<Signal>>,
) -> io::Result<ExitStatus> {
    let (pid, mut kill_at) = (Pid::from_raw(run.id() as i32), None);
    loop {
        if let Some(status) = run.try_wait()? {
            return Ok(status);
        }
        tokio::select! {
            _ = ends.recv() => {}
            Ok(()) = signals.changed() => match *signals.borrow() {
                // Only the run knows all processes of its command.
                Some(Signal::SIGKILL) => {
                    let _ = kill(pid, KILL_COMMAND).and_then(|()| kill(pid, Signal::SIGCONT));
                    kill_at = Some(clock::now() + LAST_STEPS);
                }
                signal => _ = kill(pid, signal),
            },
            () = clock::sleep_until(kill_at.unwrap_or_else(clock::now)), if kill_at.is_some() => {
                kill_at = None;
                run.kill()?;
            }
        }
    }
}

/// Runs the line's `--on-failure`, if it has one. The error is the cause of the hook's own failure.
///
/// If the future is dropped, the hook goes on without its time limit.
pub(super) async fn hook(job: &Job, failed: &FailedAttempt, store: &Choice, log: &Log) -> Result<(), String> {
    let Some(script) = &job.options.on_failure else { return Ok(()) };
    let prepare = |hook: &mut Command| {
        hide_service(hook);
        let has_shell = job.variable("SHELL").is_none_or(|shell| !shell.starts_with('/') || Path::new(shell).is_file());
        match (job.options.has_own_hook && has_shell).then(|| set_surroundings(hook, job, store)) {
            Some(Ok(shell)) => hook.args(shell),
            _ => set_own_surroundings(hook, job, store).args([SHELL, "-c"]),
        };
        hook.arg(script);
        hook.stdout(log.pipe(&job.name, Stream::Stdout)?).stderr(log.pipe(&job.name, Stream::Stderr)?);
        Ok(())
    };
    hook::run(&job.name, failed, prepare, pending).await
}

fn command(Order { job, zone, slot, is_triggered }: &Order, store: &Choice) -> io::Result<Command> {
    let time = slot.duration_since(UNIX_EPOCH).unwrap_or_default().as_micros().to_string();
    let mut run = Command::new(this_program()?);
    hide_service(&mut run);
    run.arg0("tenure").args(["run", "--cron", &job.when, "--tz", zone, "--exact-slot", &time, "--from-cron"]);
    run.args(is_triggered.then_some("--triggered")).args(&job.options.words);
    if job.options.name.is_none() {
        run.arg(&job.name);
    }
    let shell = set_surroundings(&mut run, job, store)?;
    run.arg("--").args(shell).arg(&job.command);
    Ok(run)
}

/// A command must neither report to systemd in our name, nor replace our socket.
fn hide_service(command: &mut Command) {
    command.env_remove(systemd::VARIABLE).env_remove(reload_socket::VARIABLE);
}

/// For a hook that has to report even a missing HOME, SHELL or release. The crontab's variables only add to ours, and replace none.
fn set_own_surroundings<'a>(hook: &'a mut Command, job: &Job, store: &Choice) -> &'a mut Command {
    let is_new =
        |(name, _): &(&str, &str)| std::env::var_os(name).is_none() && !["HOME", "SHELL", "PATH"].contains(name);
    let usual = usual_variables();
    if let Some(folder) = own_folder(&usual).filter(|folder| folder.is_dir()) {
        hook.current_dir(folder);
    }
    hook.envs(usual).envs(job.variables().filter(is_new)).envs(store.variables())
}

/// The variables that cron sets, and that our environment lacks.
fn usual_variables() -> Vec<(&'static str, OsString)> {
    let user = User::from_uid(Uid::effective()).ok().flatten();
    let usual = user.into_iter().flat_map(|user| [("HOME", user.dir.into_os_string()), ("LOGNAME", user.name.into())]);
    usual.filter(|(name, _)| std::env::var_os(name).is_none()).collect()
}

/// Sets the folder and the variables of the line. Returns the words that run a text, as their next word, with the line's shell.
fn set_surroundings(run: &mut Command, job: &Job, store: &Choice) -> io::Result<Vec<String>> {
    let usual = usual_variables();
    if let Some(folder) = folder_of(job, &usual)? {
        run.current_dir(folder);
    }
    let shell = job.variable("SHELL").filter(|shell| !shell.is_empty()).unwrap_or(SHELL);
    let script = set_variables(run.envs(usual), job, store);
    run.env("SHELL", shell);

    let restore = if script.is_empty() { &[][..] } else { &[SHELL, "-c", &format!("{script}exec \"$@\""), "sh"] };
    Ok(restore.iter().chain(&[shell, "-c"]).map(|word| (*word).to_owned()).collect())
}

/// Sets the variables of the crontab and our store, and returns a script that has to run before the command.
///
/// `tenure run` must use our store, with its password, but the command must get the crontab's variables. So we rename some
/// variables, and the script restores their names. It contains no value, because other users can read arguments.
fn set_variables(run: &mut Command, job: &Job, store: &Choice) -> String {
    let (url, for_command) = (store.absolute_url(), store.url_for_command());
    let mut hidden = BTreeMap::new();
    if for_command.as_ref() != Some(&url) {
        hidden.insert("TENURE_STORE", for_command.as_deref());
    }
    let context = kubernetes::context_variable();
    run.envs(op_timeout::variable());
    for (name, value) in job.variables() {
        if name == "TENURE_STORE" && url.starts_with("sqlite:") {
            // The path as it is written may mean another file in each release.
            hidden.insert(name, Some(&url));
        } else if chooses_store(name) || (context.is_some() && may_change_login(name)) {
            hidden.insert(name, Some(value));
        } else {
            run.env(name, value);
        }
    }
    run.env("TENURE_STORE", &url).envs(context);
    let mut script = String::new();
    for (name, value) in hidden {
        script += &match value {
            Some(_) => format!("export {name}=\"${HIDDEN}{name}\"; unset {HIDDEN}{name}; "),
            None => format!("unset {name}; "),
        };
        run.envs(value.map(|value| (format!("{HIDDEN}{name}"), value)));
    }
    script
}

/// Whether a variable could change the store of `tenure run`, its login, or its time zones. A crontab sets PGHOST for `pg_dump`.
fn chooses_store(name: &str) -> bool {
    let is_postgres = name.starts_with("PG") && name.bytes().all(|letter| letter.is_ascii_uppercase());
    let is_pod = ["KUBERNETES_SERVICE_HOST", "KUBERNETES_SERVICE_PORT"].contains(&name);
    is_postgres || is_pod || ["TENURE_STORE", "HOME", "SSL_CERT_FILE", "SSL_CERT_DIR", "TZDIR"].contains(&name)
}

/// A kubeconfig's credential plugin may read any variable, such as PATH or AWS_PROFILE. So we hide all that a shell can restore.
fn may_change_login(name: &str) -> bool {
    let is_word = name.bytes().all(|letter| letter.is_ascii_alphanumeric() || letter == b'_');
    let is_special =
        ["SHELL", "UID", "EUID", "PPID", "SHELLOPTS", "BASHOPTS"].contains(&name) || name.starts_with("TENURE_");
    is_word && !is_special && !name.starts_with(|first: char| first.is_ascii_digit())
}

/// The folder of the command; `None` for ours.
fn folder_of(job: &Job, usual: &[(&str, OsString)]) -> io::Result<Option<PathBuf>> {
    let home = job.variable("HOME").filter(|home| !home.is_empty()).map(PathBuf::from);
    if home.as_ref().is_none_or(|home| home.is_relative()) {
        folder::check().map_err(io::Error::other)?;
    }
    if let Some(home) = home {
        let missing = || io::Error::other(format!("the crontab's HOME, {}, is no folder", home.display()));
        let path = folder::join(&home);
        return if path.is_dir() { Ok(Some(path)) } else { Err(missing()) };
    }
    Ok(own_folder(usual))
}

/// Cron starts commands in the home. A container or a service that has chosen a working directory expects that one.
fn own_folder(usual: &[(&str, OsString)]) -> Option<PathBuf> {
    let home = std::env::var_os("HOME").or_else(|| Some(usual.iter().find(|(name, _)| *name == "HOME")?.1.clone()));
    let is_at_root = std::env::current_dir().is_ok_and(|folder| folder.parent().is_none());
    match home.map(PathBuf::from) {
        Some(home) if is_at_root && home.is_dir() => Some(home),
        _ => folder::followed().map(Path::to_owned),
    }
}

fn input(text: &str) -> io::Result<Stdio> {
    if text.is_empty() {
        return Ok(Stdio::null());
    }
    let ((reader, mut writer), text) = (io::pipe()?, text.to_owned());
    // The pipe may be smaller than the text, and the command need not read it.
    thread::Builder::new().spawn(move || writer.write_all(text.as_bytes()))?;
    Ok(reader.into())
}
