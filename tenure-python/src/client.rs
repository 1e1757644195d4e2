//! A client that each process opens for itself.

use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use pyo3::prelude::*;
use tenure::Ticket;
use tenure::internals::{Lending, PerProcess, Process, has_secrets, with_absolute_paths, without_secrets};
use tenure::store::{Lazy, Postgres, Store};

use crate::arguments::{Argument, duration, optional, text};
use crate::errors::{StoreError, to_python};
use crate::lease::Lease;
use crate::operation::{Operation, nothing};
use crate::request::OnLost;

#[pyclass(frozen, module = "tenure._native")]
pub(crate) struct Client {
    url: String,
    pub(crate) ttl: Duration,
    pub(crate) on_lost: OnLost,
    op_timeout: Option<Duration>,
    purpose: Option<String>,
    opened: PerProcess<OnceLock<tenure::Client>>,
    created_in: Process,
}

impl Client {
    fn kind(&self) -> &'static str {
        Lazy::new(&self.url).map_or("", |store| store.capabilities().kind)
    }

    /// Returns this process's client, which has no thread or socket until its first operation.
    pub(crate) fn opened(&self) -> PyResult<&tenure::Client> {
        let opened = self.opened.get();
        if let Some(client) = opened.get() {
            return Ok(client);
        }

        let store = Lazy::new(&self.url).map_err(to_python)?;
        if self.created_in.has_forked() && self.is_in_memory() {
            let message = "this `memory:` client was created before a fork, and can't share locks with other processes. \
                           Use a URL such as sqlite:locks.db";
            return Err(StoreError::new_err(message));
        }

        // Python's threads enter tenure's own runtime, so there's no other to lend work to.
        let mut builder = tenure::Client::builder(Arc::new(store)).ttl(self.ttl).lending(Lending::Never);
        if let Some(op_timeout) = self.op_timeout {
            builder = builder.op_timeout(op_timeout);
        }
        if let Some(purpose) = &self.purpose {
            builder = builder.purpose(purpose);
        }
        let client = builder.build().map_err(to_python)?;
        Ok(opened.get_or_init(|| client))
    }
}

#[pymethods]
impl Client {
    #[new]
    fn new(
        url: Argument<'_, '_>,
        ttl: Argument<'_, '_>,
        on_lost: Argument<'_, '_>,
        op_timeout: Argument<'_, '_>,
        purpose: Argument<'_, '_>,
    ) -> PyResult<Self> {
        let client = Self {
            // A child, or this process before it connects, may change its directory.
            url: with_absolute_paths(&text("url", url)?),
            ttl: duration("ttl", ttl)?,
            on_lost: OnLost::parse("on_lost", on_lost)?,
            op_timeout: optional(duration, "op_timeout", op_timeout)?,
            purpose: optional(text, "purpose", purpose)?,
            opened: PerProcess::new(),
            created_in: Process::current(),
        };
        client.opened()?;
        Ok(client)
    }

    fn url_with_secrets(&self) -> &str {
        &self.url
    }

    fn url_without_secrets(&self) -> String {
        without_secrets(&self.url)
    }

    fn is_in_memory(&self) -> bool {
        self.kind() == "memory"
    }

    fn has_secrets(&self) -> bool {
        has_secrets(&self.url)
    }

    fn info(&self, name: Argument<'_, '_>) -> PyResult<Operation> {
        let name = text("name", name)?;
        let client = self.opened()?.clone();
        Operation::of_value(async move {
            let info = client.info(name).await?;
            Ok(Info {
                name: info.name,
                limit: info.limit,
                holders: entries(info.holders),
                waiters: entries(info.waiters),
            })
        })
    }

    fn break_lock(&self, name: Argument<'_, '_>) -> PyResult<Operation> {
        let name = text("name", name)?;
        let client = self.opened()?.clone();
        Operation::of_value(async move { Ok(entries(client.break_lock(name).await?)) })
    }

    fn resume(&self, ticket: Argument<'_, '_>) -> PyResult<Operation> {
        let ticket = Ticket::decode(&text("ticket", ticket)?).map_err(to_python)?;
        let client = self.opened()?.clone();
        let on_lost = self.on_lost;
        Operation::of_value(async move { Ok(Lease::new(client.resume(ticket).await?, on_lost)) })
    }

    fn migrate(&self) -> PyResult<Operation> {
        if self.kind() != "postgres" {
            return nothing();
        }
        Operation::of_value(Postgres::migrate(self.url.clone()))
    }

    fn ping(&self) -> PyResult<Operation> {
        let client = self.opened()?.clone();
        Operation::of_value(async move { client.ping().await })
    }

    fn close(&self) -> PyResult<Operation> {
        let client = self.opened()?.clone();
        Operation::of_value(async move {
            client.close().await;
            Ok(())
        })
    }
}

/// Becomes a dict, as does [`Entry`].
#[derive(IntoPyObject)]
struct Info {
    name: String,
    limit: Option<u32>,
    holders: Vec<Entry>,
    waiters: Vec<Entry>,
}

#[derive(IntoPyObject)]
struct Entry {
    host: Option<String>,
    pid: Option<u32>,
    purpose: Option<String>,
    fence: Option<u64>,
    since: Option<f64>,
    until: Option<f64>,
}

fn entries(holders: Vec<tenure::Holder>) -> Vec<Entry> {
    let timestamp = |time: SystemTime| time.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64();
    let entry = |holder: tenure::Holder| Entry {
        host: holder.host,
        pid: holder.pid,
        purpose: holder.purpose,
        fence: holder.fence.map(tenure::Fence::get),
        since: holder.since.map(timestamp),
        until: holder.until.map(timestamp),
    };
    holders.into_iter().map(entry).collect()
}
