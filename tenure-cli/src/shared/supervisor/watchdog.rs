//! `tenure __watchdog`: kills the command's processes before the lock expires if `tenure run` cannot.
//!
//! A suspended `tenure run` can neither renew the lock nor stop the command. If it is killed, the command dies with it, but not
//! the processes that the command has started. So this second process receives the deadline through a pipe.
//!
//! When the pipe closes, `tenure run` was killed. Then the watchdog releases the lock as soon as the last process of the
//! command has ended, so that nobody has to wait until it expires.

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
use crate::shared::exit::SYSTEM;
use crate::shared::process::exec::this_program;
use crate::shared::process::processes::Processes;
use crate::shared::store::{Choice, kubernetes, op_timeout};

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
    pub(crate) fn start(store: &Choice, guard: &Guard, is_daemon: bool) -> io::Result<Self> {
        let mut process = Command::new(this_program()?)
            .arg0("tenure")
            .arg(NAME)
            // Other users can read our arguments but not our environment, and nobody inherits it.
            .env("TENURE_STORE", store.absolute_url())
            .envs(kubernetes::context_variable())
            .env("TENURE_NAME", guard.name())
            .env(REQUEST, guard.id().to_string())
            .env(IS_DAEMON, is_daemon.to_string())
            .current_dir("/")
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            // Ctrl-Z must not suspend it.
            .process_group(0)
            .spawn()?;
        let pipe = process.stdin.take().ok_or(io::ErrorKind::BrokenPipe)?;
        // If it is suspended, a full pipe must not block us.
        ioctl_fionbio(&pipe, true)?;
        Ok(Self { process, pipe })
    }

    /// Orders it to kill `processes` after `left`, unless another order comes first.
    pub(crate) fn feed(&mut self, processes: &Processes, left: Duration) {
        // The upper half is the command and its group, the lower half the time since boot in microseconds.
        let [command, group] = [processes.command, processes.group].map(|pid| pid.as_raw() as u128);
        let order = command << 96 | group << 64 | (clock::since_boot() + left).as_micros();
        // If the watchdog has died, `tenure run` still does all this itself.
        let _ = self.pipe.write(&order.to_ne_bytes());
    }
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        // A daemon's supervisor may have reaped it with the orphans, and its id may belong to another process then.
        if let Ok(None) = self.process.try_wait() {
            let _ = self.process.kill();
            let _ = self.process.wait();
        }
    }
}

/// The longest time between two checks: timers stop while the machine is suspended.
const CHECK: Duration = Duration::from_secs(1);
/// The same after `tenure run` was killed. When the last process of the group has ended, others may soon get the group's id.
const CHECK_OFTEN: Duration = Duration::from_millis(50);

/// The watchdog's process.
pub(crate) fn run() -> ExitCode {
    // `poll` does not see what `Stdin` has buffered.
    let Ok(mut pipe) = stdin().as_fd().try_clone_to_owned().map(File::from) else { return ExitCode::from(SYSTEM) };
    let (mut is_open, mut order) = (true, None::<(Processes, Duration)>);
    loop {
        let mut wait = if is_open { CHECK } else { CHECK_OFTEN };
        match &order {
            Some((processes, until)) => {
                let left = until.saturating_sub(clock::since_boot());
                if left.is_zero() {
                    processes.signal(Signal::SIGKILL);
                    return ExitCode::SUCCESS;
                }
                if !is_open && processes.are_gone() {
                    // If this fails, the lock expires.
                    let _ = tenure::block_on(clock::timeout(left, release(left)));
                    return ExitCode::SUCCESS;
                }
                wait = wait.min(left);
            }
            None if is_open => {}
            None => return ExitCode::SUCCESS,
        }
        let mut sources = [PollFd::new(pipe.as_fd(), PollFlags::POLLIN)];
        if poll(&mut sources[..usize::from(is_open)], PollTimeout::try_from(wait).unwrap_or(PollTimeout::ZERO)) != Ok(1)
        {
            continue;
        }
        let mut orders = [0; 512];
        let length = pipe.read(&mut orders).unwrap_or(0);
        is_open = length > 0;
        if let Some((_, last)) = orders[..length].split_last_chunk() {
            let last = u128::from_ne_bytes(*last);
            let [command, group] = [last >> 96, last >> 64].map(|pid| Pid::from_raw(pid as i32));
            let is_daemon = std::env::var(IS_DAEMON).is_ok_and(|value| value == "true");
            let processes = Processes::new(command, group, std::env::var(REQUEST).unwrap_or_default(), is_daemon);
            order = Some((processes, Duration::from_micros(last as u64)));
        }
    }
}

/// Releases the lock, which expires after `left`; `None` if that fails. The caller sets the time limit.
async fn release(left: Duration) -> Option<()> {
    let key = Key::new(std::env::var("TENURE_NAME").ok()?).ok()?;
    let id = RequestId::parse(&std::env::var(REQUEST).ok()?)?;
    let store = Choice::of(None).ok()?;
    let may_be_slow = |error: &tenure::Error, took| op_timeout::may_be_slow(&error.clone().into(), took);
    let client = op_timeout::connect_while(|| store.open_existing(), may_be_slow).await.ok()??;
    // A late request of the killed process must not take the lock again, hence the tombstone.
    let release = Op::Release(Release { id, tombstone: left, fence: 0 });
    client.store().apply(&key, &release).await.ok().map(drop)
}
