//! The answer to each request: the page's files, the state, and breaking a hold.

use std::time::Duration;

use hyper::header::{HeaderValue, WWW_AUTHENTICATE};
use hyper::{Method, StatusCode};
use percent_encoding::percent_decode_str;
use serde_json::json;
use tenure::{Client, Holder};
use tokio::sync::watch;

use super::access::{Access, Refusal};
use super::board::{Board, handle};
use super::view::{self, Filter, MAX_ROWS};
use crate::shared::http::{Request, Response, message, respond, wrong_method};
use crate::shared::output::Output;
use crate::shared::view::lock::who;
use crate::shared::{clock, identity};

/// How long a request waits for the first read of the store.
pub(super) const FIRST_READ: Duration = Duration::from_secs(5);

const SCRIPT: &str = "text/javascript; charset=utf-8";

/// The path, type and text of each file. They have no data of the store, so they need no token.
const FILES: [(&str, &str, &str); 6] = [
    ("/", "text/html; charset=utf-8", include_str!("../../../page/src/index.html")),
    ("/page.css", "text/css; charset=utf-8", include_str!("../../../page/src/page.css")),
    ("/icon.svg", "image/svg+xml", include_str!("../../../page/src/icon.svg")),
    ("/page.js", SCRIPT, include_str!("../../../page/src/page.js")),
    ("/views.js", SCRIPT, include_str!("../../../page/src/views.js")),
    ("/dom.js", SCRIPT, include_str!("../../../page/src/dom.js")),
];

/// With trusted types, the browser refuses to turn any string of a script into HTML.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
                      base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'";

const HEADERS: [(&str, &str); 5] = [
    ("content-security-policy", POLICY),
    ("x-content-type-options", "nosniff"),
    ("cross-origin-resource-policy", "same-origin"),
    ("referrer-policy", "same-origin"),
    ("cache-control", "no-store"),
];

pub(super) struct Routes {
    pub(super) access: Access,
    pub(super) board: watch::Receiver<Board>,
    /// The store's URL without its secrets.
    pub(super) store: String,
    pub(super) can_break: bool,
    pub(super) out: Output,
}

impl Routes {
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
        let path = request.uri().path();
        self.access.check_site(request.headers())?;
        if path.starts_with("/api/") {
            self.access.check_call(request.headers(), clock::now())?;
        }
        match (path, request.method()) {
            ("/api/break", &Method::POST) => self.break_hold(request).await,
            ("/api/break", _) => Ok(wrong_method("POST")),
            ("/api/state", &Method::GET | &Method::HEAD) => Ok(self.state(request).await),
            (_, &Method::GET | &Method::HEAD) => match FILES.iter().find(|(file, ..)| *file == path) {
                Some((_, kind, text)) => Ok(respond(kind, *text)),
                None => Err((StatusCode::NOT_FOUND, "Not found. The page is at /")),
            },
            _ => Ok(wrong_method("GET, HEAD")),
        }
    }

    async fn state(&self, request: &Request) -> Response {
        let filter = match parameter(request, "lock") {
            name if name.is_empty() => Filter::Search(parameter(request, "q").trim().to_lowercase()),
            name => Filter::Name(name),
        };
        let rows = parameter(request, "rows").parse().unwrap_or(MAX_ROWS).min(MAX_ROWS);
        let mut board = self.board.clone();
        clock::timeout(FIRST_READ, board.wait_for(|board| board.picture.is_some() || board.down.is_some())).await;
        let board = board.borrow();
        let mut state = json!({ "store": self.store, "can_break": self.can_break, "down": board.down });
        state["picture"] = view::picture(&board, &filter, rows).into();
        respond("application/json", state.to_string())
    }

    async fn break_hold(&self, request: &Request) -> Result<Response, Refusal> {
        const GONE: Refusal = (StatusCode::CONFLICT, "Nothing was broken: this holder no longer has the lock.");
        const DOWN: Refusal = (StatusCode::SERVICE_UNAVAILABLE, "Nothing was broken: the store is down.");
        if !self.can_break {
            return Err((StatusCode::FORBIDDEN, "This page is read-only. Start tenure ui with --allow-break."));
        }
        let name = parameter(request, "lock");
        let holder = self.holder(&name, &parameter(request, "handle")).ok_or(GONE)?;
        let store = self.board.borrow().client.as_ref().ok_or(DOWN)?.store().clone();
        // The holder learns the purpose of the client that breaks its lock.
        let client = Client::builder(store).purpose(format!("tenure ui of {}", identity::user())).build();
        match async { client?.break_holder(&name, &holder).await }.await {
            Ok(true) => {
                let who = who(&holder);
                let event = json!({ "event": "broken", "name": name, "holder": who });
                self.out.report(&event, &format!("broke {name}, held by {who}"));
                Ok(message(StatusCode::OK, &format!("Took the lock “{name}” away from {who}.")))
            }
            Ok(false) => Err(GONE),
            Err(error) => {
                Ok(message(StatusCode::BAD_GATEWAY, &format!("The store did not confirm the break: {error}")))
            }
        }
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
