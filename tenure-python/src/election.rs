//! The native half of `tenure.Election`.

use std::time::Duration;

use pyo3::prelude::*;
use tenure::internals::{self, Mutex, OneLine, Process, TermEnd};

use crate::arguments::{Argument, duration, optional, text};
use crate::client::Client;
use crate::errors::{inherited, to_python};
use crate::hold::Hold;
use crate::operation::Operation;
use crate::request::{OnLost, Stopping};

#[pyclass(frozen, module = "tenure._native")]
pub(crate) struct Election {
    client: Py<Client>,
    name: String,
    address: Option<String>,
    ttl: Duration,
    on_lost: OnLost,
}

impl Election {
    fn opened(&self) -> PyResult<tenure::leader::Election> {
        let election = self.client.get().opened()?.leader(&self.name).ttl(self.ttl);
        Ok(match &self.address {
            Some(address) => election.address(address),
            None => election,
        })
    }
}

#[pymethods]
impl Election {
    #[new]
    fn new(
        client: Py<Client>,
        name: Argument<'_, '_>,
        address: Argument<'_, '_>,
        ttl: Argument<'_, '_>,
        on_lost: Argument<'_, '_>,
    ) -> PyResult<Self> {
        let election = Self {
            name: text("name", name)?,
            address: optional(text, "address", address)?,
            ttl: optional(duration, "ttl", ttl)?.unwrap_or(client.get().ttl),
            on_lost: optional(OnLost::parse, "on_lost", on_lost)?.unwrap_or(client.get().on_lost),
            client,
        };
        election.campaign()?;
        Ok(election)
    }

    #[getter]
    fn interrupts(&self) -> bool {
        self.on_lost == OnLost::Raise
    }

    fn campaign(&self) -> PyResult<Campaign> {
        let campaign = internals::Campaign::new(&self.opened()?, &[]).map_err(to_python)?;
        let stopping = Stopping::new(self.on_lost, self.ttl);
        Ok(Campaign { campaign: Mutex::new(campaign), stopping, process: Process::current() })
    }

    fn current(&self) -> PyResult<Operation> {
        let election = self.opened()?;
        Operation::of_value(async move {
            let leader = election.current().await?;
            Ok(leader.map(|leader| (leader.host, leader.pid, leader.address, leader.fence.get())))
        })
    }
}

/// One candidate.
#[pyclass(frozen, module = "tenure._native")]
pub(crate) struct Campaign {
    campaign: Mutex<internals::Campaign>,
    stopping: Stopping,
    process: Process,
}

#[pymethods]
impl Campaign {
    fn win(&self, term: &Bound<'_, Hold>) -> PyResult<Operation> {
        if self.process.has_forked() {
            return Err(inherited("this candidate"));
        }

        let campaign = self.campaign.lock().clone();
        let warn = |error: &tenure::Error| tracing::warn!(target: "tenure", "the candidate waits: {}", OneLine(error));
        Hold::fill(term, self.stopping, async move { campaign.win(warn).await.map(Some) })
    }

    fn end_term(&self, was_lost: bool) {
        let end = if was_lost { TermEnd::Stopped } else { TermEnd::Returned };
        // The length only matters after a failure, which in Python ends the campaign.
        self.campaign.lock().end_term(end, Duration::ZERO);
    }
}
