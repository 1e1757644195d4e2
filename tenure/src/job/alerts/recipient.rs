//! Where a machine's alerts go: to a program's callback, or to the hook of `tenure run` or `tenure cron`.

use std::time::Duration;

use tokio::sync::Semaphore;

use super::alert::Alert;

/// How long a hook or a callback may run. Soon afterwards, other machines assume that it has died with its machine.
pub const REPORT_LIMIT: Duration = Duration::from_secs(60);

/// The caller's part of [`Alerts::deliver`](super::Alerts::deliver).
pub trait Recipient {
    /// Logs the alert, runs the hook if there is one, and returns whether that succeeded. A
    /// [change](super::alert::AlertEvent::is_change) goes to the change hook. Either hook must be terminated after
    /// [`REPORT_LIMIT`].
    fn report(&self, alert: &Alert) -> impl Future<Output = bool>;

    /// Completes when the recipient no longer wants to wait for the next alert. This never interrupts a report.
    fn give_up(&self) -> impl Future<Output = ()>;

    /// Limits how many jobs report concurrently.
    fn permits(&self) -> Option<&Semaphore> {
        None
    }
}

/// How a call of [`Alerts::deliver`](super::Alerts::deliver) ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Delivery {
    /// No alert is due any more.
    Complete,
    /// The job couldn't be read.
    StoreFailed,
    /// The recipient [gave up](Recipient::give_up).
    GivenUp,
}
