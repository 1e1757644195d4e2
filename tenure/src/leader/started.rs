//! Runs a job's schedule or a candidate as a background task, and keeps the panics of its work from ending that task.

use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, ready};
use tokio::sync::{Notify, watch};

use super::Term;
use super::work::{WorkError, is_from_close, log_end, with_causes};
use crate::base::env::{block_on, runtime_id, spawn};
use crate::base::error::{Error, ErrorKind, Result};
use crate::client::client::Client;

/// The handle of a job or a candidate that runs in the background, from [`Job::start`](crate::job::Job::start) or
/// [`Election::start`](super::Election::start). It is cheap to clone.
///
/// Dropping the handle stops nothing. The task goes on until [`stop`](Self::stop), [`Client::close`], a lasting error, or the end
/// of its runtime.
#[derive(Clone, Debug)]
pub struct Started {
    stop: Arc<Notify>,
    result: watch::Receiver<Option<Result<()>>>,
    /// The latest term of a candidate.
    pub(super) term: Option<watch::Receiver<Option<Term>>>,
}

impl Started {
    /// Spawns the future that `run_until` makes for a shutdown signal. `role` names the task in messages.
    pub(crate) fn spawn<F>(
        client: &Client,
        role: &'static str,
        name: &Arc<str>,
        run_until: impl FnOnce(BoxFuture<'static, ()>) -> F,
    ) -> Result<Self>
    where
        F: Future<Output = Result<()>> + Send + 'static,
    {
        client.client.check_open()?;
        let (stop, (sender, result)) = (Arc::new(Notify::new()), watch::channel(None));
        let started = Self { stop: stop.clone(), result, term: None };
        let report = Report { client: client.clone(), role, name: name.clone(), sender };
        let running = run_until(async move { stop.notified().await }.boxed());
        let task = async move {
            // The work's panics do not get here. But tokio panics in a runtime without timers.
            let result = AssertUnwindSafe(running).catch_unwind().await.unwrap_or_else(|panic| {
                Err(Error::new(ErrorKind::Unsupported, panicked(&format!("the {role} {:?}", report.name), &*panic)))
            });
            report.send(result);
        };
        match runtime_id() {
            Some(_) => drop(spawn(task)),
            None => block_on(async { drop(spawn(task)) }),
        }
        Ok(started)
    }

    /// Whether this candidate leads now, as [`Term::is_leader`] says. It does not ask the store. For a job, it is always `false`.
    #[doc(alias("is_leading", "leads"))]
    pub fn is_leader(&self) -> bool {
        self.term.as_ref().and_then(|term| term.borrow().clone()).is_some_and(|term| term.is_leader())
    }

    /// Stops the job or the candidate in this process, and waits until it has ended.
    ///
    /// A job first finishes a run that has begun, for as long as its [`max_hold`](crate::job::Job::max_hold) allows. A leader's work
    /// gets its [`grace`](super::Election::grace). Do not await this in the work itself, which would then wait for its own end.
    ///
    /// # Errors
    ///
    /// As [`wait`](Self::wait), also if the task had ended before this call.
    ///
    /// # Cancel safety
    ///
    /// Once the future was polled, the task stops in the background. Call `stop` or `wait` again to wait for its end.
    pub async fn stop(&self) -> Result<()> {
        self.stop.notify_one();
        self.wait().await
    }

    /// Waits until the job or the candidate has ended. It returns `Ok` after [`stop`](Self::stop) or [`Client::close`]. Every call
    /// returns the same result.
    ///
    /// # Errors
    ///
    /// The lasting error that has ended the task, such as [`ErrorKind::Denied`]. [`ErrorKind::Closed`] if the task's runtime has
    /// ended. Outages, and errors and panics of the work, do not end the task.
    ///
    /// # Cancel safety
    ///
    /// It changes nothing, so it can be a branch of `select!`.
    pub async fn wait(&self) -> Result<()> {
        let mut result = self.result.clone();
        let result = result.wait_for(Option::is_some).await.ok().and_then(|result| result.clone());
        result.expect("a report is sent before it is dropped")
    }
}

/// Passes the result of the task to the log and to the handles, also if the runtime drops the task.
struct Report {
    client: Client,
    role: &'static str,
    name: Arc<str>,
    sender: watch::Sender<Option<Result<()>>>,
}

impl Report {
    fn send(&self, result: Result<()>) {
        let result = match result {
            Err(error) if is_from_close(&self.client, &error) => Ok(()),
            // The log comes first, because the process may end as soon as a handle has the result.
            result => result.inspect_err(|error| log_end(&self.client, self.role, &self.name, error)),
        };
        self.sender.send_replace(Some(result));
    }
}

impl Drop for Report {
    fn drop(&mut self) {
        if self.sender.borrow().is_none() {
            let message = format!(
                "the runtime of the {} {:?} has ended. Start it in a runtime that lasts, and await `stop` or `Client::close` \
                 before that runtime ends",
                self.role, self.name
            );
            self.send(Err(Error::new(ErrorKind::Closed, message)));
        }
    }
}

type WorkFuture = BoxFuture<'static, Result<(), WorkError>>;

/// Work that never panics. It is boxed, so that the loop around it is compiled once, and not for each closure of a program.
pub(crate) type BoxedWork<A> = Box<dyn FnMut(A) -> WorkFuture + Send>;

/// Calls a clone of `work` each time, and turns its panics into errors.
pub(crate) fn catch_panics<A, W, F, E>(work: W) -> BoxedWork<A>
where
    A: Send + 'static,
    W: FnOnce(A) -> F + Clone + Send + 'static,
    F: Future<Output = Result<(), E>> + Send,
    E: Into<WorkError>,
{
    Box::new(move |argument| match catch_unwind(AssertUnwindSafe(|| work.clone())) {
        // The error becomes text here, because its `Display` may panic too.
        Ok(work) => {
            Call(Box::pin(async move { work(argument).await.map_err(|error| with_causes(&*error.into()).into()) }))
                .catch()
        }
        Err(panic) => ready(Err(panicked("the work", &*panic).into())).boxed(),
    })
}

/// One call of the work. It is dropped halfway if the lock is lost or the grace ends, and its destructors may panic then.
struct Call(WorkFuture);

impl Call {
    fn catch(mut self) -> WorkFuture {
        Box::pin(async move {
            let end = AssertUnwindSafe(&mut self.0).catch_unwind().await;
            end.unwrap_or_else(|panic| Err(panicked("the work", &*panic).into()))
        })
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        let call = std::mem::replace(&mut self.0, std::future::pending().boxed());
        // The panic hook has printed the message, and the caller reports why it dropped the work.
        let _ = catch_unwind(AssertUnwindSafe(|| drop(call)));
    }
}

/// The message for a panic: `the work panicked: index out of bounds`.
pub(crate) fn panicked(subject: &str, panic: &(dyn Any + Send)) -> String {
    match panic.downcast_ref::<String>().map(String::as_str).or(panic.downcast_ref().copied()) {
        Some(message) => format!("{subject} panicked: {message}"),
        None => format!("{subject} panicked"),
    }
}
