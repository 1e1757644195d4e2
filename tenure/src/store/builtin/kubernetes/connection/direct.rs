//! Our own connections to an API server: HTTP/1.1, with the token from a file.

use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::header::{AUTHORIZATION, CONNECTION, HOST};
use http::{HeaderValue, Request, Response, StatusCode};
use http_body_util::Full;
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsConnector;

use super::super::errors::{ambiguous, unanswered};
use super::super::url::Endpoint;
use super::{Connection, collect};
use crate::base::env::{Env, Executor, Moment, call_program};
use crate::base::error::{Cause, Error, ErrorKind, Result, invalid};
use crate::base::sync::{Mutex, MutexGuard};
use crate::store::shared::net::{dial, read_file};

/// How long a token is used before its file is read again, and how long a connection may rest.
const FRESH: Duration = Duration::from_secs(60);
/// A connection that has not replied for so long may be dead, and so may those that have rested meanwhile.
const SUSPECT: Duration = Duration::from_millis(500);

type Sender = SendRequest<Full<Bytes>>;

struct Direct {
    endpoint: Endpoint,
    /// The connections that rest, and since when.
    idle: Mutex<Vec<(Sender, Moment)>>,
    /// The header with the token, and when it was read.
    token: Mutex<Option<(HeaderValue, Moment)>>,
}

/// It connects at the first request, which must run on tenure's thread.
pub(in super::super) fn to(endpoint: Endpoint) -> Connection {
    let direct = Arc::new(Direct { endpoint, idle: Mutex::default(), token: Mutex::default() });
    let ours = direct.clone();
    let connection = Connection::new(Box::new(move |request| Box::pin(ours.clone().send(request.map(Full::from)))));
    Connection { disconnect: Box::new(move || lock(&direct.idle).clear()), ..connection }
}

impl Direct {
    async fn send(self: Arc<Self>, mut request: Request<Full<Bytes>>) -> Result<Response<Bytes>> {
        request
            .headers_mut()
            .insert(HOST, HeaderValue::try_from(self.endpoint.address.to_string()).map_err(unanswered)?);
        let Some(file) = &self.endpoint.token_file else { return self.send_on_any(request).await };
        let token = self.token(file, FRESH).await?;
        request.headers_mut().insert(AUTHORIZATION, token.clone());
        let response = self.send_on_any(request.clone()).await?;
        if response.status() == StatusCode::UNAUTHORIZED {
            let rotated = self.token(file, Duration::ZERO).await?;
            if rotated != token {
                request.headers_mut().insert(AUTHORIZATION, rotated);
                return self.send_on_any(request).await;
            }
        }
        Ok(response)
    }

    async fn token(&self, file: &Path, max_age: Duration) -> Result<HeaderValue> {
        let (now, known, file) = (Env::system().now(), lock(&self.token).clone(), file.to_owned());
        if let Some((token, _)) = known.as_ref().filter(|(_, read_at)| now - *read_at < max_age) {
            return Ok(token.clone());
        }
        // The file may be on a disk that hangs. While somebody replaces it, the old token still works.
        let read = call_program(async move { read_token(&file) }).await;
        let token = read.or_else(|error| known.map(|(token, _)| token).ok_or(error))?;
        *lock(&self.token) = Some((token.clone(), now));
        Ok(token)
    }

    async fn send_on_any(&self, request: Request<Full<Bytes>>) -> Result<Response<Bytes>> {
        let mut lost_write = None;
        // The server may have closed a connection that rested. A request that closes its connection wants a new one.
        if !request.headers().contains_key(CONNECTION)
            && let Some(mut sender) = self.take_idle()
            && sender.ready().await.is_ok()
        {
            match self.send_on(sender, request.clone()).await {
                Ok(response) => return Ok(response),
                Err(error) => lost_write = (!request.method().is_safe()).then_some(error),
            }
        }
        let result = async { self.send_on(self.connect().await?, request).await }.await;
        // If the repetition is refused, the first write may still have been carried out.
        let is_settled = result.as_ref().is_ok_and(|response| matches!(response.status().as_u16(), 200..300 | 409));
        lost_write.filter(|_| !is_settled).map_or(result, |error| Err(ambiguous(error)))
    }

    fn take_idle(&self) -> Option<Sender> {
        let (now, mut idle) = (Env::system().now(), lock(&self.idle));
        idle.retain(|(sender, since)| !sender.is_closed() && now - *since < FRESH);
        idle.pop().map(|(sender, _)| sender)
    }

    async fn send_on(&self, mut sender: Sender, request: Request<Full<Bytes>>) -> Result<Response<Bytes>> {
        let mut attempt = Attempt { direct: self, is_served: false };
        sender.ready().await.map_err(|error| self.failed(error))?;
        let mut sent = pin!(sender.send_request(request));
        let response = match Env::system().timeout(SUSPECT, &mut sent).await {
            Some(response) => response,
            None => {
                lock(&self.idle).retain(|(_, since)| Env::system().now() - *since < SUSPECT);
                sent.await
            }
        };
        let response = collect(response.map_err(|error| self.failed(error))?).await?;
        // Behind a load balancer, a new connection may reach a server that does not refuse.
        attempt.is_served = !matches!(response.status().as_u16(), 401 | 429 | 500..);
        lock(&self.idle).push((sender, Env::system().now()));
        Ok(response)
    }

    async fn connect(&self) -> Result<Sender> {
        let Endpoint { address, tls, .. } = &self.endpoint;
        let stream =
            dial::tcp(&Env::system(), &address.host, address.port).await.map_err(|error| self.failed(error))?;
        let Some(tls) = tls else { return start(stream).await };
        let stream = TlsConnector::from(Arc::new(tls.config().await?)).connect(tls.name(&address.host)?, stream).await;
        start(stream.map_err(|error| self.failed(error))?).await
    }

    fn failed(&self, error: impl std::error::Error + Send + Sync + 'static) -> Error {
        let server = format!("the Kubernetes API server at {}", self.endpoint.address);
        self.endpoint.tls.as_ref().and_then(|tls| tls.explain(&server, &error)).unwrap_or_else(|| {
            let message = format!("{server} cannot be reached: {error}. Check its address, and any NetworkPolicy");
            Error::with_source(ErrorKind::Unavailable, message, error)
        })
    }
}

/// Closes the idle connections if a request fails or is dropped. They may lead to the same dead server, and each would cost a
/// renewal its whole time limit.
struct Attempt<'a> {
    direct: &'a Direct,
    is_served: bool,
}

impl Drop for Attempt<'_> {
    fn drop(&mut self) {
        if !self.is_served {
            lock(&self.direct.idle).clear();
        }
    }
}

async fn start(stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static) -> Result<Sender> {
    let (sender, connection) = handshake(TokioIo::new(stream)).await.map_err(unanswered)?;
    Executor::Thread.spawn(async move { drop(connection.await) });
    Ok(sender)
}

fn read_token(file: &Path) -> Result<HeaderValue> {
    // The path is not shown, because somebody may have given the token in its place.
    let wrong = |why: &str| {
        invalid(format!(
            "the file with the Kubernetes token cannot be used: {why}. Correct token_file=FILE, or give the pod \
             `automountServiceAccountToken: true`"
        ))
        .because(Cause::BadFile)
    };
    let bytes = read_file(file, 64 * 1024).map_err(|error| wrong(&error.to_string()))?;
    let token = bytes.trim_ascii();
    let header = HeaderValue::from_bytes(&[b"Bearer ", token].concat()).ok().filter(|_| !token.is_empty());
    let mut header = header.ok_or_else(|| wrong("expected one line of text"))?;
    header.set_sensitive(true);
    Ok(header)
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock()
}
