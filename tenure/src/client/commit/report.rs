use std::sync::Arc;

use super::{Transaction, is_uncertain};
use crate::base::env::{Moment, Trace};
use crate::base::error::{ErrorKind, Result};
use crate::record::{Permits, Txid};
use crate::store::ClientStore;
use crate::store::Verdict;
use crate::telemetry::event::EventKind;
use crate::telemetry::span;

/// Reports how one commit ended, when it is dropped.
pub(super) struct Report {
    store: Arc<ClientStore>,
    txid: Txid,
    permits: Permits,
    since: Moment,
    pub(super) span: Trace,
    /// `None`: the future of the commit was dropped.
    pub(super) verdict: Option<Result<Verdict>>,
}

impl Report {
    pub(super) fn begin(tx: &Transaction) -> Self {
        let (store, txid) = (tx.client.store.clone(), tx.txid.clone());
        let permits = tx.holds.first().map_or(Permits::EXCLUSIVE, |hold| hold.shared.terms.permits);
        let (since, span) = (store.env.now(), span::commit(&txid, tx.holds.len(), tx.steps.len()));
        Self { store, txid, permits, since, span, verdict: None }
    }
}

impl Drop for Report {
    fn drop(&mut self) {
        let (txid, took) = (self.txid.clone(), self.store.env.now() - self.since);
        let event = match &self.verdict {
            None => EventKind::CommitUnknown { txid, took, cause: "cancelled" },
            Some(Err(error)) if is_uncertain(error) => EventKind::CommitUnknown { txid, took, cause: "no_reply" },
            Some(Err(error)) => {
                let cause = if error.kind() == ErrorKind::Invalid { "refused" } else { "store" };
                EventKind::RolledBack { txid, took, cause, message: error.to_string() }
            }
            Some(Ok(verdict)) => match verdict.refusal() {
                None => EventKind::Committed { txid, took },
                Some((_, cause, message)) => EventKind::RolledBack { txid, took, cause, message },
            },
        };
        self.store.telemetry.report(&self.txid.lock, self.permits, &self.span, event);
    }
}
