//! The signals that we receive and forward to the command.

use std::fs::File;
use std::future::pending;
use std::str::FromStr;
use std::{io, thread};

use nix::sys::signal::Signal::{self, *};
use signal_hook::iterator::SignalsInfo;
use signal_hook::iterator::exfiltrator::WithOrigin;
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};

use super::orphans;
use super::processes::Processes;

/// The signals that we forward to the command.
const FORWARDED: [Signal; 10] =
    [SIGINT, SIGTERM, SIGHUP, SIGQUIT, SIGUSR1, SIGUSR2, SIGALRM, SIGWINCH, SIGCONT, SIGURG];

/// The signals that do not end a process by default.
const HARMLESS: [Signal; 4] = [SIGCHLD, SIGWINCH, SIGCONT, SIGURG];

/// With this signal, `tenure cron` orders a run to kill its command. A run could not pass KILL itself on.
pub(crate) const KILL_COMMAND: Signal = SIGALRM;

/// The signals that we receive.
#[derive(Debug)]
pub(crate) struct Signals {
    /// Each signal, and whether a process sent it. Otherwise the terminal did.
    receiver: UnboundedReceiver<(Signal, bool)>,
    /// How many INT and QUIT we have handled.
    pub(crate) interrupts: usize,
    /// The first TERM, INT or QUIT that we have handled.
    pub(crate) told_to_end: Option<Signal>,
    /// The first of these signals counts as the second.
    alias: Option<(Signal, Signal)>,
}

impl Signals {
    /// Listens for the signals that [`register`] names.
    pub(crate) fn listen() -> io::Result<Self> {
        let mut signals = register()?;
        let (sender, receiver) = unbounded_channel();
        thread::Builder::new().spawn(move || {
            for origin in signals.forever() {
                let _ = Signal::try_from(origin.signal).map(|signal| sender.send((signal, origin.process.is_some())));
            }
        })?;
        Ok(Self { receiver, interrupts: 0, told_to_end: None, alias: None })
    }

    /// The same for a daemon, which may take HUP for an order to read its settings again. On a terminal, HUP says that the terminal
    /// is gone, so it counts as TERM there.
    pub(crate) fn listen_for_daemon() -> io::Result<Self> {
        Ok(Self { alias: has_terminal().then_some((SIGHUP, SIGTERM)), ..Self::listen()? })
    }

    /// The same for a run of `tenure cron`, where [`KILL_COMMAND`] counts as KILL.
    pub(crate) fn listen_under_cron() -> io::Result<Self> {
        Ok(Self { alias: Some((KILL_COMMAND, SIGKILL)), ..Self::listen()? })
    }

    /// No signal is lost if the future is dropped.
    async fn next(&mut self) -> (Signal, bool) {
        let Some((signal, is_sent)) = self.receiver.recv().await else { return pending().await };
        let signal = self.alias.filter(|(sent, _)| *sent == signal).map_or(signal, |(_, meant)| meant);
        self.interrupts += usize::from(matches!(signal, SIGINT | SIGQUIT));
        if matches!(signal, SIGTERM | SIGINT | SIGQUIT) {
            self.told_to_end.get_or_insert(signal);
        }
        (signal, is_sent)
    }

    /// Waits for TERM, INT or QUIT, unless one of them has come already. Drops all other signals.
    pub(crate) async fn end(&mut self) -> Signal {
        loop {
            match self.told_to_end {
                Some(signal) => return signal,
                None => _ = self.next().await,
            }
        }
    }

    /// The next signal that `command` has not got yet.
    pub(crate) async fn next_for(&mut self, command: &Processes) -> Signal {
        loop {
            let (signal, is_sent) = self.next().await;
            if signal == SIGCHLD {
                orphans::reap(command.command);
            }
            if !is_from_keyboard(signal, is_sent) || !command.shares_our_group() {
                return signal;
            }
        }
    }

    /// The next signal that ends a process by default.
    pub(crate) async fn next_fatal(&mut self) -> Signal {
        loop {
            let (signal, _) = self.next().await;
            if !HARMLESS.contains(&signal) {
                return signal;
            }
        }
    }
}

/// Whether this process has a terminal, which sends signals to its whole group.
pub(crate) fn has_terminal() -> bool {
    File::open("/dev/tty").is_ok()
}

/// Catches the signals to forward, and SIGCHLD. Those that are ignored already (by nohup, or in a shell's background job) stay
/// ignored, by us and by the command.
pub(super) fn register() -> io::Result<SignalsInfo<WithOrigin>> {
    let ignored = ignored();
    let heard = FORWARDED.into_iter().filter(|signal| ignored >> (*signal as i32 - 1) & 1 == 0);
    SignalsInfo::new(heard.chain([SIGCHLD]).map(|signal| signal as i32))
}

/// Whether the signal is Ctrl-C or Ctrl-\, which the terminal sends to our whole group. `is_sent`: a process sent it.
pub(super) fn is_from_keyboard(signal: Signal, is_sent: bool) -> bool {
    !is_sent && matches!(signal, SIGINT | SIGQUIT)
}

/// The signals that are ignored: bit 0 for signal 1, and so on. Only known on Linux.
fn ignored() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).unwrap_or(0)
}

/// What to do if the lock is lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OnLost {
    Kill,
    Signal(Signal),
    Warn,
}

impl FromStr for OnLost {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "kill" => Ok(Self::Kill),
            "warn" => Ok(Self::Warn),
            _ => text.strip_prefix("signal:").and_then(parse).map(Self::Signal).ok_or_else(|| {
                "write kill, warn, or signal:NAME with a signal's name or number, as in signal:USR1".to_owned()
            }),
        }
    }
}

/// `USR1`, `SIGUSR1`, `usr1` or `10`.
fn parse(text: &str) -> Option<Signal> {
    if let Ok(number) = text.parse::<i32>() {
        return Signal::try_from(number).ok();
    }
    let name = text.to_ascii_uppercase();
    name.parse().or_else(|_| format!("SIG{name}").parse()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signals_are_named_as_kill_names_them() {
        for text in ["signal:USR1", "signal:SIGUSR1", "signal:usr1", "signal:10"] {
            assert_eq!(text.parse(), Ok(OnLost::Signal(Signal::SIGUSR1)), "{text}");
        }
        assert_eq!("kill".parse(), Ok(OnLost::Kill));
        assert_eq!("warn".parse(), Ok(OnLost::Warn));
        for text in ["", "signal:", "signal:NONE", "signal:0", "signal:99", "USR1"] {
            assert!(text.parse::<OnLost>().is_err(), "{text:?} is refused");
        }
    }
}
