//! HTTP routes for the static files, the state and the changes.

use std::time::{Duration, Instant};

use hyper::header::{HeaderValue, WWW_AUTHENTICATE};
use hyper::{Method, StatusCode};
use percent_encoding::percent_decode_str;
use serde_json::{Value, json};
use tenure::{Fence, Holder};
use tokio::sync::{Notify, watch};

use super::Ui;
use super::access::{Access, Refusal};
use super::board::{Board, handle};
use super::changes::{Change, HOLDER_IS_GONE_MESSAGE};
use super::stops::Stops;
use super::view::{self, Filter, MAX_ROWS};
use crate::shared::http::{Request, Response, message, respond, wrong_method};
use crate::shared::output::Output;
use crate::shared::view::job::parse_slot;
use crate::shared::{clock, duration};

/// How long a request waits for the first read after startup or an idle period.
const FIRST_READ: Duration = Duration::from_secs(5);

const HTML: &str = "text/html; charset=utf-8";
const STYLE: &str = "text/css; charset=utf-8";
const SCRIPT: &str = "text/javascript; charset=utf-8";

struct File {
    path: &'static str,
    content_type: &'static str,
    text: &'static str,
}

/// Static files contain no store data, so they need no token.
const FILES: [File; 13] = [
    File { path: "/", content_type: HTML, text: include_str!("../../../page/src/index.html") },
    File { path: "/page.css", content_type: STYLE, text: include_str!("../../../page/src/page.css") },
    File { path: "/icon.svg", content_type: "image/svg+xml", text: include_str!("../../../page/src/icon.svg") },
    File { path: "/page.js", content_type: SCRIPT, text: include_str!("../../../page/src/page.js") },
    File { path: "/changes.js", content_type: SCRIPT, text: include_str!("../../../page/src/changes.js") },
    File { path: "/server.js", content_type: SCRIPT, text: include_str!("../../../page/src/server.js") },
    File { path: "/views.js", content_type: SCRIPT, text: include_str!("../../../page/src/views.js") },
    File { path: "/jobs.js", content_type: SCRIPT, text: include_str!("../../../page/src/jobs.js") },
    File { path: "/machines.js", content_type: SCRIPT, text: include_str!("../../../page/src/machines.js") },
    File { path: "/outputs.js", content_type: SCRIPT, text: include_str!("../../../page/src/outputs.js") },
    File { path: "/log.js", content_type: SCRIPT, text: include_str!("../../../page/src/log.js") },
    File { path: "/parts.js", content_type: SCRIPT, text: include_str!("../../../page/src/parts.js") },
    File { path: "/dom.js", content_type: SCRIPT, text: include_str!("../../../page/src/dom.js") },
];

const CHANGE_PATHS: [&str; 6] = ["/api/break", "/api/trigger", "/api/stop", "/api/retry", "/api/pause", "/api/resume"];

/// Trusted Types stop scripts from turning strings into HTML. The hash is for the inline script in `index.html`.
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
    /// Wakes the reader, so a change shows up immediately.
    pub(super) changed: &'a Notify,
    pub(super) stops: Stops,
    pub(super) out: Output,
}

impl Routes<'_> {
    pub(super) async fn answer(&self, request: &Request) -> Response {
        let mut response = match self.route(request).await {
            Ok(response) => response,
            Err(refusal) => message(refusal.status, refusal.message),
        };

        if response.status() == StatusCode::UNAUTHORIZED {
            response.headers_mut().insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
        }
        for (name, value) in HEADERS {
            response.headers_mut().insert(name, HeaderValue::from_static(value));
        }
        response
    }

    async fn route(&self, request: &Request) -> Result<Response, Refusal> {
        // A proxy that serves us under `/locks` may replace that prefix with `/`, turning `/locks/api` into `//api`.
        let mut path = request.uri().path();
        if path.starts_with("//") {
            path = &path[1..];
        }

        self.access.check_site(request.headers())?;
        if path.starts_with("/api/") {
            self.access.check_api_request(request.headers(), clock::now())?;
            self.wait_for_current_board().await;
        }

        let method = request.method();
        if CHANGE_PATHS.contains(&path) {
            if method != Method::POST {
                return Ok(wrong_method("POST"));
            }
            return self.make_change(path, request).await;
        }

        if method != Method::GET && method != Method::HEAD {
            return Ok(wrong_method("GET, HEAD"));
        }
        if path == "/api/state" {
            return Ok(self.state(request));
        }
        match FILES.iter().find(|file| file.path == path) {
            Some(file) => Ok(respond(file.content_type, file.text)),
            None => Err(Refusal::new(StatusCode::NOT_FOUND, "Not found. The page is at /")),
        }
    }

    /// Keeps the reader active. If it was idle, waits up to [`FIRST_READ`] for it to refresh the board.
    async fn wait_for_current_board(&self) {
        self.asked.send_replace(clock::now());
        let mut board = self.board.clone();
        clock::timeout(FIRST_READ, board.wait_for(|board| board.is_being_updated)).await;
    }

    /// The page's JSON. The `lock` parameter selects a single lock or job; otherwise, `q` is the search text.
    fn state(&self, request: &Request) -> Response {
        let filter = match optional_parameter(request, "lock") {
            Some(name) => Filter::Name(name),
            None => Filter::Search(parameter(request, "q").trim().to_lowercase()),
        };
        let rows = parameter(request, "rows").parse().unwrap_or(MAX_ROWS).min(MAX_ROWS);

        let board = self.board.borrow();
        let mut state = json!({
            "store": self.store,
            "can_break": self.options.allow_break,
            "can_change_jobs": self.options.allow_job_changes,
            "pattern": self.options.pattern,
            "down": board.down,
            "stop": self.stops.outcome(&parameter(request, "lock")),
        });
        // The picture is null until a read of the store has succeeded.
        state["picture"] = view::picture(&board, &filter, rows).unwrap_or(Value::Null);
        respond("application/json", state.to_string())
    }

    async fn make_change(&self, path: &str, request: &Request) -> Result<Response, Refusal> {
        const DOWN: Refusal =
            Refusal::new(StatusCode::SERVICE_UNAVAILABLE, "Nothing was changed: the store cannot be read.");
        let (name, change) = if path == "/api/break" {
            self.requested_break(request)?
        } else {
            self.requested_job_change(path, request)?
        };

        let client = self.board.borrow().client.clone().ok_or(DOWN)?;
        let (status, text) = change.make(&client, &name, &self.stops, self.out).await;
        // After a conflict, the page is out of date too.
        if status.is_success() || status == StatusCode::CONFLICT {
            self.changed.notify_one();
        }
        Ok(message(status, &text))
    }

    /// The lock's name and the change, if the request is allowed.
    fn requested_break(&self, request: &Request) -> Result<(String, Change), Refusal> {
        if !self.options.allow_break {
            let why = "This page may not break locks. Start tenure ui with --allow-break.";
            return Err(Refusal::new(StatusCode::FORBIDDEN, why));
        }

        let name = parameter(request, "lock");
        let wanted_handle = parameter(request, "handle");
        let Some(holder) = self.find_holder_in_last_picture(&name, &wanted_handle) else {
            return Err(Refusal::new(StatusCode::CONFLICT, HOLDER_IS_GONE_MESSAGE));
        };
        Ok((name, Change::Break(holder)))
    }

    /// The job's name and the change, if the request is allowed.
    fn requested_job_change(&self, path: &str, request: &Request) -> Result<(String, Change), Refusal> {
        if !self.options.allow_job_changes {
            let why = "This page may not change jobs. Start tenure ui with --allow-job-changes.";
            return Err(Refusal::new(StatusCode::FORBIDDEN, why));
        }

        let name = parameter(request, "job");
        if !self.shows_job(&name) {
            return Err(Refusal::new(StatusCode::NOT_FOUND, "Nothing was changed: this page shows no such job."));
        }

        let change = match path {
            "/api/trigger" if has_parameter(request, "slot") => {
                Change::Rerun(parse_slot(&parameter(request, "slot")).map_err(|_| INVALID_SLOT)?)
            }
            "/api/trigger" => Change::Trigger,
            "/api/retry" => Change::Retry { shown_fence: fence(request, "after")? },
            "/api/stop" => Change::Stop {
                shown_fence: fence(request, "fence")?.ok_or(INVALID_FENCE)?,
                can_break: self.options.allow_break,
            },
            "/api/pause" => {
                let reason = parameter(request, "reason").trim().to_owned();
                Change::Pause { reason, length: pause_duration(request)? }
            }
            // Only "/api/resume" is left.
            _ => Change::Resume { shown_since: parameter(request, "since") },
        };
        Ok((name, change))
    }

    /// Whether the job is in the last picture, which is filtered by --match.
    fn shows_job(&self, name: &str) -> bool {
        let board = self.board.borrow();
        let Some(picture) = &board.picture else { return false };
        picture.jobs().iter().any(|job| job.name == name)
    }

    fn find_holder_in_last_picture(&self, name: &str, wanted_handle: &str) -> Option<Holder> {
        let board = self.board.borrow();
        let lock = board.picture.as_ref()?.locks().iter().find(|lock| lock.info.name == name)?;
        lock.info.holders.iter().find(|holder| handle(holder) == wanted_handle).cloned()
    }
}

const INVALID_SLOT: Refusal = Refusal::new(StatusCode::BAD_REQUEST, "Nothing was changed: the slot is invalid.");
const INVALID_FENCE: Refusal = Refusal::new(StatusCode::BAD_REQUEST, "Nothing was changed: the fence is invalid.");

fn has_parameter(request: &Request, name: &str) -> bool {
    let query = request.uri().query().unwrap_or_default();
    query.split('&').any(|pair| pair.split('=').next() == Some(name))
}

fn fence(request: &Request, parameter_name: &str) -> Result<Option<Fence>, Refusal> {
    let Some(text) = optional_parameter(request, parameter_name) else { return Ok(None) };
    match text.parse() {
        Ok(number) => Ok(Some(Fence::new(number))),
        Err(_) => Err(INVALID_FENCE),
    }
}

fn pause_duration(request: &Request) -> Result<Option<Duration>, Refusal> {
    let Some(text) = optional_parameter(request, "for") else { return Ok(None) };
    match duration::parse(&text) {
        Ok(length) => Ok(Some(length)),
        Err(_) => Err(Refusal::new(StatusCode::BAD_REQUEST, "Nothing was changed: enter a duration such as 1h.")),
    }
}

/// A query parameter, or `None` if it's missing or empty.
fn optional_parameter(request: &Request, name: &str) -> Option<String> {
    let value = parameter(request, name);
    if value.is_empty() { None } else { Some(value) }
}

/// A query parameter, or an empty string if it's missing.
fn parameter(request: &Request, name: &str) -> String {
    let query = request.uri().query().unwrap_or_default();
    let prefix = format!("{name}=");
    let value = query.split('&').find_map(|pair| pair.strip_prefix(&prefix)).unwrap_or_default();
    percent_decode_str(&value.replace('+', " ")).decode_utf8_lossy().into_owned()
}
