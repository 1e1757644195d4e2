//! The native half of `tenure.RateLimit`.

use std::time::Duration;

use pyo3::prelude::*;
use tenure::Admission;

use crate::arguments::{Argument, count, duration, text};
use crate::client::Client;
use crate::operation::Operation;
use crate::request::Patience;

#[pyclass(frozen, module = "tenure._native")]
pub(crate) struct RateLimit {
    client: Py<Client>,
    name: String,
    limit: u32,
    window: Duration,
}

#[pymethods]
impl RateLimit {
    #[new]
    fn new(
        client: Py<Client>,
        name: Argument<'_, '_>,
        limit: Argument<'_, '_>,
        window: Argument<'_, '_>,
    ) -> PyResult<Self> {
        Ok(Self {
            client,
            name: text("name", name)?,
            limit: count("limit", limit)?,
            window: duration("window", window)?,
        })
    }

    /// The result is `None` if the call is admitted, and otherwise the seconds until it's worth retrying.
    fn acquire(
        &self,
        cost: Argument<'_, '_>,
        blocking: Argument<'_, '_>,
        timeout: Argument<'_, '_>,
    ) -> PyResult<Operation> {
        let cost = count("cost", cost)?;
        let patience = Patience::Endless.overridden(blocking, timeout)?;
        let rate_limit = self.client.get().opened()?.rate_limit(&self.name, self.limit, self.window);
        Operation::of_value(async move {
            if patience != Patience::None {
                return patience.limit(rate_limit.acquire(cost)).await.map(|()| None);
            }
            Ok(match rate_limit.try_acquire(cost).await? {
                Admission::Admitted => None,
                Admission::Refused { retry_after } => Some(retry_after.as_secs_f64()),
            })
        })
    }
}
