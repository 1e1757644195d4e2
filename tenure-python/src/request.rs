//! A lock's name and options, from which each process builds the library's lock.

use std::time::Duration;

use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use tenure::{Lock, LockBuilder};

use crate::arguments::{Argument, count, duration, flag, optional, text};
use crate::client::Client;
use crate::errors::to_python;
use crate::hold::Hold;
use crate::lease::Lease;
use crate::operation::Operation;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum OnLost {
    Raise,
    Exit,
    Finish,
}

impl OnLost {
    pub(crate) fn parse(name: &str, value: Argument<'_, '_>) -> PyResult<Self> {
        match text(name, value)?.as_str() {
            "raise" => Ok(Self::Raise),
            "exit" => Ok(Self::Exit),
            "finish" => Ok(Self::Finish),
            other => {
                Err(PyValueError::new_err(format!(r#"{name} must be "raise", "exit" or "finish", not {other:?}"#)))
            }
        }
    }
}

/// What happens to a holder that is losing its lock.
#[derive(Clone, Copy)]
pub(crate) struct Stopping {
    pub(crate) on_lost: OnLost,
    /// How long before the end of the hold the lock counts as lost.
    pub(crate) grace: Duration,
}

impl Stopping {
    /// `lifetime` is the TTL, or `max_hold` if that's shorter. The grace period is a fifth of it, as for Rust's leaders.
    pub(crate) fn new(on_lost: OnLost, lifetime: Duration) -> Self {
        Self { on_lost, grace: if on_lost == OnLost::Finish { Duration::ZERO } else { lifetime / 5 } }
    }
}

#[derive(Clone, Copy)]
enum Kind {
    Exclusive,
    Read,
    Semaphore { limit: u32, permits: u32, is_resizable: bool },
}

/// How long an acquisition waits.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Patience {
    None,
    Timeout(Duration),
    Endless,
}

impl Patience {
    /// Either argument may be `None`, and `self` applies if both are.
    pub(crate) fn overridden(self, blocking: Argument<'_, '_>, timeout: Argument<'_, '_>) -> PyResult<Self> {
        match (optional(flag, "blocking", blocking)?, optional(duration, "timeout", timeout)?) {
            (Some(false), Some(_)) => Err(PyValueError::new_err(
                "blocking=False doesn't wait, so it can't have a timeout. To set the lock's time to live, use ttl",
            )),
            (Some(false), None) | (_, Some(Duration::ZERO)) => Ok(Self::None),
            (_, Some(Duration::MAX)) => Ok(Self::Endless),
            (_, Some(timeout)) => Ok(Self::Timeout(timeout)),
            (Some(true), None) if self == Self::None => Ok(Self::Endless),
            (_, None) => Ok(self),
        }
    }

    pub(crate) fn limit<T>(self, wait: tenure::Wait<T>) -> tenure::Wait<T> {
        if let Self::Timeout(timeout) = self { wait.timeout(timeout) } else { wait }
    }
}

#[pyclass(frozen, module = "tenure._native")]
pub(crate) struct Request {
    client: Py<Client>,
    name: String,
    kind: Kind,
    patience: Patience,
    ttl: Duration,
    max_hold: Option<Duration>,
    stopping: Stopping,
    /// How many times an owner may hold the lock at once.
    max_depth: Option<u32>,
    purpose: Option<String>,
}

impl Request {
    fn builder(&self, client: &tenure::Client) -> LockBuilder {
        let mut builder = match self.kind {
            Kind::Exclusive => client.lock(&self.name),
            Kind::Read => client.read(&self.name),
            Kind::Semaphore { limit, permits, is_resizable } => {
                let semaphore = client.semaphore(&self.name, limit).permits(permits);
                if is_resizable { semaphore.resizable() } else { semaphore }
            }
        };
        if self.ttl != self.client.get().ttl {
            builder = builder.ttl(self.ttl);
        }
        if let Some(purpose) = &self.purpose {
            builder = builder.purpose(purpose);
        }
        builder
    }

    fn lock(&self, owner: Option<&str>) -> PyResult<Lock> {
        let client = self.client.get().opened()?;
        let mut builder = match (owner, self.max_depth) {
            (Some(owner), Some(max_depth)) => self.builder(&client.owner(owner)).reentrant(max_depth),
            _ => self.builder(client),
        };
        if let Some(max_hold) = self.max_hold {
            // The holder is stopped at `max_hold`, and the lock is only freed after its grace period.
            builder = builder.max_hold(max_hold.saturating_add(self.stopping.grace));
        }
        builder.build().map_err(to_python)
    }
}

#[pymethods]
impl Request {
    /// `semaphore` is a limit, a number of permits and whether it's resizable.
    #[new]
    #[expect(clippy::too_many_arguments, reason = "a dict or a builder would slow down every lock")]
    fn new(
        client: Py<Client>,
        name: Argument<'_, '_>,
        is_read: bool,
        semaphore: Option<[Bound<'_, PyAny>; 3]>,
        blocking: Argument<'_, '_>,
        timeout: Argument<'_, '_>,
        ttl: Argument<'_, '_>,
        max_hold: Argument<'_, '_>,
        on_lost: Argument<'_, '_>,
        max_depth: Argument<'_, '_>,
        purpose: Argument<'_, '_>,
    ) -> PyResult<Self> {
        let kind = match &semaphore {
            Some([limit, permits, resizable]) => Kind::Semaphore {
                limit: count("limit", limit)?,
                permits: count("permits", permits)?,
                is_resizable: flag("resizable", resizable)?,
            },
            None if is_read => Kind::Read,
            None => Kind::Exclusive,
        };
        let ttl = optional(duration, "ttl", ttl)?.unwrap_or(client.get().ttl);
        let max_hold = optional(duration, "max_hold", max_hold)?;
        let on_lost = optional(OnLost::parse, "on_lost", on_lost)?.unwrap_or(client.get().on_lost);

        let request = Self {
            client,
            name: text("name", name)?,
            kind,
            patience: Patience::Endless.overridden(blocking, timeout)?,
            ttl,
            max_hold,
            stopping: Stopping::new(on_lost, max_hold.map_or(ttl, |max_hold| max_hold.min(ttl))),
            max_depth: optional(count, "reentrant", max_depth)?,
            purpose: optional(text, "purpose", purpose)?,
        };
        request.lock(None)?;
        Ok(request)
    }

    /// Whether a call with these arguments waits at all, and whether it waits for ever.
    fn patience(&self, blocking: Argument<'_, '_>, timeout: Argument<'_, '_>) -> PyResult<(bool, bool)> {
        let patience = self.patience.overridden(blocking, timeout)?;
        Ok((patience != Patience::None, patience == Patience::Endless))
    }

    #[getter]
    fn interrupts(&self) -> bool {
        self.stopping.on_lost == OnLost::Raise
    }

    fn acquire(
        &self,
        guard: &Bound<'_, Hold>,
        owner: Option<&str>,
        blocking: Argument<'_, '_>,
        timeout: Argument<'_, '_>,
    ) -> PyResult<Operation> {
        let lock = self.lock(owner)?;
        match self.patience.overridden(blocking, timeout)? {
            Patience::None => Hold::fill(guard, self.stopping, async move { lock.try_lock().await }),
            patience => {
                let wait = patience.limit(lock.lock());
                Hold::fill(guard, self.stopping, async { wait.await.map(Some) })
            }
        }
    }

    fn lease(&self, term: Argument<'_, '_>) -> PyResult<Operation> {
        if self.max_hold.is_some() || self.max_depth.is_some() {
            return Err(PyValueError::new_err("a lease lasts for its term, so it can't have max_hold or be reentrant"));
        }

        let term = duration("term", term)?;
        let patience = self.patience;
        let lock = self.lock(None)?;
        Lease::acquire(self.stopping.on_lost, async move {
            match patience {
                Patience::None => lock.try_lease(term).await,
                _ => patience.limit(lock.lease(term)).await.map(Some),
            }
        })
    }
}
