//! `Guard::verify` in two halves, between which Python runs the statement on the application's own connection.

use std::sync::Arc;

use async_trait::async_trait;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use pyo3::exceptions::PyRuntimeError;
use pyo3::prelude::*;
use tenure::internals::Mutex;
use tenure::store::{PostgresClient, PostgresError, PostgresTransaction};
use tenure::{Error, ErrorKind, Guard};
use tokio::sync::oneshot;

use crate::errors::to_python;
use crate::open_holds::Grant;

type Rows = Result<Vec<String>, PostgresError>;

#[pyclass(frozen, module = "tenure._native")]
pub(crate) struct Verification {
    /// It has the placeholders `$1`, `$2` and so on.
    #[pyo3(get)]
    statement: String,
    #[pyo3(get)]
    parameters: Vec<String>,
    rest: Mutex<Option<Rest>>,
}

struct Rest {
    rows: oneshot::Sender<Rows>,
    verified: BoxFuture<'static, tenure::Result<()>>,
}

struct Query {
    statement: String,
    parameters: Vec<String>,
    rows: oneshot::Sender<Rows>,
}

/// Hands over its one query, and waits for the rows.
struct Relay(Option<oneshot::Sender<Query>>);

#[async_trait]
impl PostgresClient for Relay {
    async fn query(&mut self, statement: &str, parameters: &[&str]) -> Rows {
        let (rows, reply) = oneshot::channel();
        let parameters = parameters.iter().map(|parameter| (*parameter).to_owned()).collect();
        if let Some(queries) = self.0.take() {
            let _ = queries.send(Query { statement: statement.to_owned(), parameters, rows });
        }
        reply.await.map_err(|error| PostgresError::NotSent(error.into()))?
    }
}

impl PostgresTransaction for Relay {}

impl Verification {
    pub(crate) fn begin(guard: Guard, grant: Arc<Grant>) -> tenure::Result<Self> {
        let (queries, mut query) = oneshot::channel();
        let mut verified: BoxFuture<'static, _> = Box::pin(async move {
            let verified = guard.verify(&mut Relay(Some(queries))).await;
            if let Err(error) = &verified
                && error.is_lost()
            {
                grant.record_loss(error.to_string());
            }
            verified
        });

        let _timers = tenure::internals::own_runtime()?.enter();
        (&mut verified).now_or_never().transpose()?;
        let Query { statement, parameters, rows } = query.try_recv().map_err(|_| unfinished())?;
        Ok(Self { statement, parameters, rest: Mutex::new(Some(Rest { rows, verified })) })
    }

    fn finish(&self, rows: Rows) -> PyResult<()> {
        let rest = self.rest.lock().take();
        let rest = rest.ok_or_else(|| PyRuntimeError::new_err("this verification has finished"))?;
        let _ = rest.rows.send(rows);
        rest.verified.now_or_never().unwrap_or_else(|| Err(unfinished())).map_err(to_python)
    }
}

fn unfinished() -> Error {
    Error::new(ErrorKind::Unsupported, "the verification didn't take exactly one statement")
}

#[pymethods]
impl Verification {
    fn accept(&self, rows: Vec<String>) -> PyResult<()> {
        self.finish(Ok(rows))
    }

    /// Raises the library's explanation of a database error.
    fn explain(&self, code: String, message: String) -> PyResult<()> {
        self.finish(Err(PostgresError::Refused { code, message }))
    }
}
