//! Decides when a client [lends](super::loan) its work. A loan has a cost, so it only begins while operations follow
//! each other closely on one runtime.

use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::{self, Handle};

use super::io_driver::has_io_driver;
use super::loan::{Direct, Loan, TICK};
use super::{Env, Executor, Moment};
use crate::base::process::Process;
use crate::base::sync::{Mutex, MutexGuard};

/// A loan begins after this many operations in a row, each within a tick of the previous one.
const BUSY_AFTER: u32 = 8;
/// A loan that lasts fewer ticks than this has cost more than it saved.
const TICKS_OF_USEFUL_LOAN: u32 = 8;
/// The pause after such a loan doubles each time, up to this.
const LONGEST_PAUSE: Duration = Duration::from_secs(1);
/// How often to look for a runtime's I/O driver before pausing.
const LOOKS_FOR_IO_DRIVER: u32 = 8;

/// When a client lends its work. Only tests change this.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Lending {
    /// While it's busy.
    #[default]
    WhenBusy,
    /// Whenever an operation starts without a loan. The caller's runtime must have an I/O driver.
    Always,
    /// Never.
    Never,
}

#[derive(Debug, Default)]
pub(crate) struct Lender {
    lending: Lending,
    process: Process,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    phase: Phase,
    /// The runtime that started the latest operation.
    caller: Option<runtime::Id>,
    last_started_at: Moment,
    started_in_a_row: u32,
    /// The last runtime that was found to have an I/O driver.
    able_borrower: Option<runtime::Id>,
    pause: Duration,
    paused_until: Moment,
}

#[derive(Debug, Default)]
enum Phase {
    #[default]
    NotLent,
    LookingForIoDriver,
    /// The loan may be over, if tenure's thread hasn't noticed yet.
    Lent(Arc<Loan>),
}

impl Lender {
    pub(crate) fn new(lending: Lending) -> Self {
        Self { lending, ..Self::default() }
    }

    /// Counts an operation that is about to start, which may begin or end a loan. Returns `None` unless it's direct.
    pub(crate) fn note_operation(self: &Arc<Self>) -> Option<Direct> {
        // Only on Linux can a connection move to another runtime.
        if cfg!(not(target_os = "linux")) || self.lending == Lending::Never || self.process.has_forked() {
            return None;
        }
        let runtime = super::program_runtime()?;

        let loan = self.loan_for(&runtime)?;
        if loan.runtime.id() != runtime.id() {
            // One of the program's runtimes must not delay the operations of another.
            loan.end();
        }
        loan.add_operation()
    }

    /// Returns the current loan, or a new one if it's time for that.
    fn loan_for(self: &Arc<Self>, runtime: &Handle) -> Option<Arc<Loan>> {
        let mut state = self.state.lock();
        match &state.phase {
            Phase::Lent(loan) => return Some(loan.clone()),
            Phase::LookingForIoDriver => return None,
            Phase::NotLent => {}
        }

        if self.lending == Lending::WhenBusy {
            let now = Env::system().now();
            if state.count_operation(runtime.id(), now) < BUSY_AFTER || now < state.paused_until {
                return None;
            }
            if state.able_borrower != Some(runtime.id()) {
                enter_phase(state, Phase::LookingForIoDriver, self.clone().look_for_io_driver(runtime.clone()));
                return None;
            }
        }

        let loan = Arc::new(Loan::new(runtime.clone()));
        enter_phase(state, Phase::Lent(loan.clone()), self.clone().supervise(loan.clone()));
        Some(loan)
    }

    async fn look_for_io_driver(self: Arc<Self>, runtime: Handle) {
        let mut is_found = false;
        for _ in 0..LOOKS_FOR_IO_DRIVER {
            is_found = has_io_driver(&runtime);
            if is_found {
                break;
            }
            Env::system().sleep(Duration::from_millis(1)).await;
        }

        let mut state = self.state.lock();
        state.phase = Phase::NotLent;
        if is_found {
            state.able_borrower = Some(runtime.id());
        } else {
            state.back_off();
        }
    }

    async fn supervise(self: Arc<Self>, loan: Arc<Loan>) {
        let mut ticks = 0_u32;
        loop {
            Env::system().sleep(TICK).await;
            if !loan.tick() {
                break;
            }
            ticks = ticks.saturating_add(1);
        }

        let mut state = self.state.lock();
        state.phase = Phase::NotLent;
        if ticks < TICKS_OF_USEFUL_LOAN {
            state.back_off();
        } else {
            state.pause = Duration::ZERO;
        }
    }
}

/// `task` runs on tenure's thread, and ends the phase. That thread exists already, because the store is connected.
fn enter_phase(mut state: MutexGuard<'_, State>, phase: Phase, task: impl Future<Output = ()> + Send + 'static) {
    state.phase = phase;
    // Spawning makes a system call, in which this thread could be stopped for long.
    drop(state);
    Executor::OwnThread.spawn(task);
}

impl State {
    /// Returns how many operations have now started in a row.
    fn count_operation(&mut self, caller: runtime::Id, now: Moment) -> u32 {
        if now - self.last_started_at > TICK || self.caller != Some(caller) {
            self.started_in_a_row = 0;
        }
        self.caller = Some(caller);
        self.last_started_at = now;
        self.started_in_a_row = self.started_in_a_row.saturating_add(1);
        self.started_in_a_row
    }

    fn back_off(&mut self) {
        self.pause = (2 * self.pause).clamp(TICK, LONGEST_PAUSE);
        self.paused_until = Env::system().now() + self.pause;
    }
}
