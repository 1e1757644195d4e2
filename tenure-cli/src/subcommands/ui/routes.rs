//! The answer to each request: the page's files, the state, and the changes.

use std::time::{Duration, Instant};

use hyper::header::{HeaderValue, WWW_AUTHENTICATE};
use hyper::{Method, StatusCode};
use percent_encoding::percent_decode_str;
use serde_json::json;
use tenure::{Fence, Holder};
use tokio::sync::{Notify, watch};

use super::Ui;
use super::access::{Access, Refusal};
use super::board::{Board, handle};
use super::changes::{Change, GONE};
use super::view::{self, Filter, MAX_ROWS};
use crate::shared::http::{Request, Response, message, respond, wrong_method};
use crate::shared::output::Output;
use crate::shared::{clock, duration};

/// How long a request waits for the first read of the store, also after a time without requests.
const FIRST_READ: Duration = Duration::from_secs(5);

const SCRIPT: &str = "text/javascript; charset=utf-8";

/// The path, type and text of each file. They have no data of the store, so they need no token.
const FILES: [(&str, &str, &str); 8] = [
    ("/", "text/html; charset=utf-8", include_str!("../../../page/src/index.html")),
    ("/page.css", "text/css; charset=utf-8", include_str!("../../../page/src/page.css")),
    ("/icon.svg", "image/svg+xml", include_str!("../../../page/src/icon.svg")),
    ("/page.js", SCRIPT, include_str!("../../../page/src/page.js")),
    ("/views.js", SCRIPT, include_str!("../../../page/src/views.js")),
    ("/jobs.js", SCRIPT, include_str!("../../../page/src/jobs.js")),
    ("/parts.js", SCRIPT, include_str!("../../../page/src/parts.js")),
    ("/dom.js", SCRIPT, include_str!("../../../page/src/dom.js")),
];

/// With trusted types, the browser refuses to turn any string of a script into HTML. The hash is that of the script in `index.html`.
const POLICY: &str = "default-src 'none'; script-src 'self' 'sha256-HG5Pfn4J0fe/r+uEUsewd9IKu6CUQjfOOOJeu91adow='; \
                      style-src 'self'; img-src 'self'; connect-src 'self'; \
                      base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'";

const HEADERS: [(&str, &str); 5] = [
    ("content-security-policy", POLICY),
    ("x-content-type-options", "nosniff"),
    ("cross-origin-resource-policy", "same-origin"),
    ("referrer-policy", "same-origin"),
    ("cache-control", "no-store"),
];

pub(super) struct Routes<'a> {
    pub(super) access: Access,
    pub(super) board: watch::Receiver<Board>,
    /// The time of the last request for data or for a change.
    pub(super) asked: watch::Sender<Instant>,
    /// The store's URL without its secrets.
    pub(super) store: String,
    pub(super) options: &'a Ui,
    /// Ends the pause between two samples, so that the page shows a change at once.
    pub(super) changed: &'a Notify,
    pub(super) out: Output,
}

impl Routes<'_> {
    pub(super) async fn answer(&self, request: &Request) -> Response {
        let mut response = self.route(request).await.unwrap_or_else(|(status, text)| message(status, text));
        if response.status() == StatusCode::UNAUTHORIZED {
            response.headers_mut().insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
        }
        for (name, value) in HEADERS {
            response.headers_mut().insert(name, HeaderValue::from_static(value));
        }
        response
    }

    async fn route(&self, request: &Request) -> Result<Response, Refusal> {
        // A proxy that replaces `/locks` by `/` doubles the slash.
        let path = request.uri().path();
        let path = path.strip_prefix('/').filter(|rest| rest.starts_with('/')).unwrap_or(path);
        self.access.check_site(request.headers())?;
        if path.starts_with("/api/") {
            self.access.check_call(request.headers(), clock::now())?;
            self.asked.send_replace(clock::now());
            clock::timeout(FIRST_READ, self.board.clone().wait_for(|board| board.is_current)).await;
        }
        match (path, request.method()) {
            ("/api/break" | "/api/trigger" | "/api/retry" | "/api/pause" | "/api/resume", method) => match *method {
                Method::POST => self.change(path, request).await,
                _ => Ok(wrong_method("POST")),
            },
            ("/api/state", &Method::GET | &Method::HEAD) => Ok(self.state(request)),
            (_, &Method::GET | &Method::HEAD) => match FILES.iter().find(|(file, ..)| *file == path) {
                Some((_, kind, text)) => Ok(respond(kind, *text)),
                None => Err((StatusCode::NOT_FOUND, "Not found. The page is at /")),
            },
            _ => Ok(wrong_method("GET, HEAD")),
        }
    }

    fn state(&self, request: &Request) -> Response {
        let filter = match parameter(request, "lock") {
            name if name.is_empty() => Filter::Search(parameter(request, "q").trim().to_lowercase()),
            name => Filter::Name(name),
        };
        let rows = parameter(request, "rows").parse().unwrap_or(MAX_ROWS).min(MAX_ROWS);
        let board = self.board.borrow();
        let mut state = json!({
            "store": self.store,
            "can_break": self.options.allow_break,
            "can_change_jobs": self.options.allow_job_changes,
            "down": board.down,
        });
        state["picture"] = view::picture(&board, &filter, rows).into();
        respond("application/json", state.to_string())
    }

    async fn change(&self, path: &str, request: &Request) -> Result<Response, Refusal> {
        const DOWN: Refusal = (StatusCode::SERVICE_UNAVAILABLE, "Nothing was changed: the store cannot be read.");
        let (name, change) =
            if path == "/api/break" { self.break_hold(request)? } else { self.change_job(path, request)? };
        let client = self.board.borrow().client.clone().ok_or(DOWN)?;
        let (status, text) = change.make(&client, &name, self.out).await;
        if status.is_success() {
            self.changed.notify_one();
        }
        Ok(message(status, &text))
    }

    /// The lock's name and the change, if the request is allowed.
    fn break_hold(&self, request: &Request) -> Result<(String, Change), Refusal> {
        if !self.options.allow_break {
            return Err((StatusCode::FORBIDDEN, "This page may not break locks. Start tenure ui with --allow-break."));
        }
        let name = parameter(request, "lock");
        let holder = self.holder(&name, &parameter(request, "handle")).ok_or((StatusCode::CONFLICT, GONE))?;
        Ok((name, Change::Break(holder)))
    }

    /// The job's name and the change, if the request is allowed.
    fn change_job(&self, path: &str, request: &Request) -> Result<(String, Change), Refusal> {
        if !self.options.allow_job_changes {
            return Err((
                StatusCode::FORBIDDEN,
                "This page may not change jobs. Start tenure ui with --allow-job-changes.",
            ));
        }
        let name = parameter(request, "job");
        // The picture only has the jobs that --match allows.
        if !self.board.borrow().picture.iter().flat_map(|picture| picture.jobs()).any(|job| job.name == name) {
            return Err((StatusCode::NOT_FOUND, "Nothing was changed: this page shows no such job."));
        }
        let given = |name| Some(parameter(request, name)).filter(|value| !value.is_empty());
        let change = match path {
            "/api/trigger" => Change::Trigger,
            "/api/retry" => {
                let after = given("after").map(|fence| fence.parse().map(Fence::new)).transpose();
                Change::Retry {
                    after: after.or(Err((StatusCode::BAD_REQUEST, "Nothing was changed: the fence is invalid.")))?,
                }
            }
            "/api/pause" => {
                let length = given("for").map(|length| duration::parse(&length)).transpose();
                let length =
                    length.or(Err((StatusCode::BAD_REQUEST, "Nothing was changed: give a length such as 1h.")))?;
                Change::Pause { reason: parameter(request, "reason").trim().to_owned(), length }
            }
            _ => Change::Resume,
        };
        Ok((name, change))
    }

    /// The holder with that handle in the last picture.
    fn holder(&self, name: &str, wanted: &str) -> Option<Holder> {
        let board = self.board.borrow();
        let lock = board.picture.as_ref()?.locks().iter().find(|lock| lock.info.name == name)?;
        lock.info.holders.iter().find(|holder| handle(holder) == wanted).cloned()
    }
}

/// A parameter of the request's query; empty if there is none.
fn parameter(request: &Request, name: &str) -> String {
    let mut pairs = request.uri().query().unwrap_or_default().split('&');
    let value = pairs.find_map(|pair| pair.strip_prefix(name)?.strip_prefix('=')).unwrap_or_default();
    percent_decode_str(&value.replace('+', " ")).decode_utf8_lossy().into_owned()
}
