//! `tenure __watchdog`: kills the command's processes before the lock expires if `tenure run` cannot.
//!
//! A suspended `tenure run` can neither renew the lock nor stop the command. If it is killed, the command dies with it,
//! but not the processes that the command has started. So this second process receives the deadline through a pipe.
//!
//! When the pipe closes, `tenure run` was killed. Then the watchdog releases the lock as soon as the last process of
//! the command has ended, so that nobody has to wait until it expires.

use std::fs::File;
use std::io::{self, Read, Write, stdin};
use std::os::fd::AsFd;
use std::os::unix::process::CommandExt;
use std::process::{Child, ChildStdin, Command, ExitCode, Stdio};
use std::time::Duration;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::Signal;
use nix::unistd::Pid;
use rustix::io::ioctl_fionbio;
use tenure::record::{Op, Release, RequestId};
use tenure::{Guard, Key};

use crate::shared::clock;
use crate::shared::exit::{Failure, SYSTEM};
use crate::shared::process::exec::this_program;
use crate::shared::process::processes::Processes;
use crate::shared::store::{StoreChoice, kubernetes, op_timeout, pin};

/// The name of the hidden subcommand.
pub(crate) const NAME: &str = "__watchdog";

/// The variable with the id of the granted request.
const REQUEST: &str = "TENURE_REQUEST";
/// The variable that says whether the command is a daemon.
const IS_DAEMON: &str = "TENURE_IS_DAEMON";

/// The watchdog's process, as `tenure run` sees it.
#[derive(Debug)]
pub(crate) struct Watchdog {
    process: Child,
    pipe: ChildStdin,
}

impl Watchdog {
    /// Starts the watchdog's process. Its variables tell it which lock to release, and how to recognize the command's
    /// processes.
    pub(crate) fn start(store: &StoreChoice, guard: &Guard, is_daemon: bool) -> io::Result<Self> {
        let mut process = Command::new(this_program()?)
            .arg0("tenure")
            .arg(NAME)
            // The URL may have a password. Other users can read a process's arguments but not its environment, and the
            // watchdog starts nothing that could inherit it.
            .env("TENURE_STORE", store.absolute_url())
            .env_remove(pin::VARIABLE)
            // On Kubernetes, the watchdog must use the same cluster as we do.
            .envs(kubernetes::context_variable())
            .env("TENURE_NAME", guard.name())
            .env(REQUEST, guard.id().to_string())
            .env(IS_DAEMON, is_daemon.to_string())
            // The store's URL above has absolute paths, so the watchdog does not need our working directory.
            .current_dir("/")
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            // The watchdog gets a process group of its own, so that Ctrl-Z does not suspend it together with us.
            .process_group(0)
            .spawn()?;

        let pipe = process.stdin.take().ok_or(io::ErrorKind::BrokenPipe)?;
        // If the watchdog is suspended, a full pipe must not block us.
        ioctl_fionbio(&pipe, true)?;
        Ok(Self { process, pipe })
    }

    /// Orders the watchdog to kill `processes` after `left`, unless another order comes first.
    pub(crate) fn order_kill_after(&mut self, processes: &Processes, left: Duration) {
        let order = Order {
            command: processes.command,
            group: processes.group,
            excludes_detached: processes.excludes_detached,
            kill_at: clock::since_boot() + left,
        };
        // If the watchdog has died, `tenure run` still does all this itself.
        let _ = self.pipe.write(&order.encode());
    }
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        // A daemon's supervisor may have reaped the watchdog with the orphans. Its id may belong to another process
        // then.
        let is_running = matches!(self.process.try_wait(), Ok(None));
        if is_running {
            let _ = self.process.kill();
            let _ = self.process.wait();
        }
    }
}

/// A message in the pipe. It replaces all earlier ones.
struct Order {
    /// The command's own process.
    command: Pid,
    /// The group that the command was started in.
    group: Pid,
    excludes_detached: bool,
    /// When to kill the command's processes, as a time since boot.
    kill_at: Duration,
}

impl Order {
    /// One number of 128 bits: 32 for the command, 32 for the group, one for `excludes_detached`, and 63 for the
    /// time in microseconds.
    fn encode(&self) -> [u8; 16] {
        let command = self.command.as_raw() as u128;
        let group = self.group.as_raw() as u128;
        let excludes_detached = u128::from(self.excludes_detached);
        let number = (command << 96) | (group << 64) | (excludes_detached << 63) | self.kill_at.as_micros();
        number.to_ne_bytes()
    }

    fn decode(bytes: [u8; 16]) -> Self {
        let number = u128::from_ne_bytes(bytes);
        Self {
            command: Pid::from_raw((number >> 96) as i32),
            group: Pid::from_raw((number >> 64) as i32),
            excludes_detached: (number >> 63) & 1 == 1,
            kill_at: Duration::from_micros(number as u64 & (u64::MAX >> 1)),
        }
    }
}

/// The processes that the watchdog has to kill, and when.
struct Target {
    processes: Processes,
    /// A time since boot.
    kill_at: Duration,
}

impl Target {
    /// Completes an order with the variables that [`Watchdog::start`] has set.
    fn of(order: &Order) -> Self {
        let is_daemon = std::env::var(IS_DAEMON).is_ok_and(|value| value == "true");
        let request = std::env::var(REQUEST).unwrap_or_default();
        let mut processes = Processes::new(order.command, order.group, request, is_daemon);
        processes.excludes_detached = order.excludes_detached;
        Self { processes, kill_at: order.kill_at }
    }
}

/// The longest time between two checks: timers stop while the machine is suspended.
const CHECK: Duration = Duration::from_secs(1);
/// The time between two checks after `tenure run` was killed. It is short, because other processes may get the id of
/// the command's group soon after its last process has ended.
const CHECK_OFTEN: Duration = Duration::from_millis(50);

/// The main function of the watchdog's process. It reads orders from stdin, and ends in one of three ways:
///
/// - The time of the latest order has come. It kills the command's processes.
/// - `tenure run` was killed, and the command's processes have ended. It releases the lock.
/// - `tenure run` was killed before its first order. It does nothing.
pub(crate) fn run() -> ExitCode {
    // We read stdin as a plain file, because `poll` does not see what `Stdin` has buffered.
    let Ok(mut pipe) = stdin().as_fd().try_clone_to_owned().map(File::from) else { return ExitCode::from(SYSTEM) };
    // The pipe closes when `tenure run` is killed.
    let mut is_pipe_open = true;
    // This is `None` until the first order comes.
    let mut target: Option<Target> = None;

    loop {
        let mut wait = if is_pipe_open { CHECK } else { CHECK_OFTEN };
        if let Some(Target { processes, kill_at }) = &target {
            let left = kill_at.saturating_sub(clock::since_boot());
            if left.is_zero() {
                processes.signal(Signal::SIGKILL);
                return ExitCode::SUCCESS;
            }
            if !is_pipe_open && processes.are_gone() {
                // We try the release at most until the kill time, because the lock expires soon after that anyway.
                let _ = tenure::block_on(clock::timeout(left, release(left)));
                return ExitCode::SUCCESS;
            }
            wait = wait.min(left);
        } else if !is_pipe_open {
            // No order has come, and none can come any more.
            return ExitCode::SUCCESS;
        }

        if !is_pipe_open {
            sleep(wait);
            continue;
        }
        match receive(&mut pipe, wait) {
            Received::Order(order) => target = Some(Target::of(&order)),
            Received::Closed => is_pipe_open = false,
            Received::Nothing => {}
        }
    }
}

enum Received {
    /// The latest of the orders that were read.
    Order(Order),
    Closed,
    Nothing,
}

/// Waits for orders, at most for `limit`.
fn receive(pipe: &mut File, limit: Duration) -> Received {
    let ready_files = poll(&mut [PollFd::new(pipe.as_fd(), PollFlags::POLLIN)], poll_timeout(limit));
    // Anything but one ready file is a timeout or an interruption.
    if ready_files != Ok(1) {
        return Received::Nothing;
    }

    // The buffer takes a whole number of orders, which have 16 bytes each.
    let mut buffer = [0; 512];
    // An error counts as the end of the pipe.
    let length = pipe.read(&mut buffer).unwrap_or(0);
    if length == 0 {
        return Received::Closed;
    }

    // Each order replaces the earlier ones, so we only decode the last 16 bytes.
    match buffer[..length].last_chunk() {
        Some(latest) => Received::Order(Order::decode(*latest)),
        None => Received::Nothing,
    }
}

/// Without a file to watch, `poll` only waits.
fn sleep(time: Duration) {
    let _ = poll(&mut [], poll_timeout(time));
}

fn poll_timeout(time: Duration) -> PollTimeout {
    PollTimeout::try_from(time).unwrap_or(PollTimeout::ZERO)
}

/// Releases the lock that our variables name, which expires after `left`. Returns `None` if that fails.
///
/// It tries a slow store again and again, so the caller must set a time limit.
async fn release(left: Duration) -> Option<()> {
    let name = std::env::var("TENURE_NAME").ok()?;
    let key = Key::new(name).ok()?;
    let request = std::env::var(REQUEST).ok()?;
    let id = RequestId::parse(&request)?;

    // This finds the store in TENURE_STORE, which `Watchdog::start` has set.
    let store = StoreChoice::configured_or_default().ok()?;
    let should_retry = |error: &tenure::Error, attempt_took: Duration| {
        let failure = Failure::from(error.clone());
        op_timeout::may_be_slow(&failure, attempt_took)
    };
    let opened = op_timeout::retry_while(|| store.open_existing(), should_retry).await;
    // `Ok(None)` is a SQLite file that does not exist.
    let Ok(Some(client)) = opened else { return None };

    let unknown_fence = 0;
    // The tombstone keeps a late request of the killed process from taking the lock again.
    let release = Op::Release(Release { id, tombstone: left, fence: unknown_fence });
    client.store().apply(&key, &release).await.ok()?;
    Some(())
}
