//! The Leases of one namespace: reading them, and changing them on the condition that nobody else did.

use std::collections::HashMap;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use http::Method;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Value, json};

use super::connection::{Answer, Connection, request};
use super::errors::{after_write, ambiguous, explain};
use super::lease::{Kind, Lease};
use crate::base::env::Env;
use crate::base::error::{Error, Result};
use crate::base::sync::Mutex;
use crate::record::Micros;

/// Each user who has logged in may read this path.
pub(super) const GROUP: &str = "/apis/coordination.k8s.io/v1";
/// How many Leases one reply lists.
const PAGE: usize = 200;
/// A change that hangs keeps the next one of this process waiting for so long.
const TURN: Duration = Duration::from_secs(1);
/// The longest pause after a conflict.
const PAUSE: Duration = Duration::from_millis(200);
/// An operation fails after so many conflicts on a Lease that has not changed. A quota's counter can cause a few such conflicts.
const FUTILE: u32 = 5;
/// For how long a namespace counts as existing.
const TRUST: Duration = Duration::from_secs(60);

pub(super) struct Api {
    pub(super) connection: Connection,
    pub(super) namespace: String,
    /// The [`Moment`](crate::base::env::Moment) until which nobody asks whether the namespace exists.
    trusted_until: AtomicU64,
    turns: Mutex<HashMap<String, Arc<Turns>>>,
    /// The `resourceVersion` and the [`Lease::first_seen`] of each Lease without `managedFields`.
    versions: Mutex<HashMap<String, (Value, Micros)>>,
}

/// Changes of one Lease take turns, because they would only conflict with each other.
#[derive(Default)]
struct Turns {
    /// All changes but renewals wait here first, so a renewal has at most one of them ahead of it.
    others: tokio::sync::Mutex<()>,
    all: tokio::sync::Mutex<()>,
}

/// The conflicts of one operation.
#[derive(Default)]
pub(super) struct Conflicts {
    version: Value,
    /// How many that `resourceVersion` has had.
    count: u32,
}

impl Conflicts {
    /// Counts one, and returns whether another attempt may succeed.
    fn may_pass(&mut self, lease: &Lease) -> bool {
        let version = &lease.json["metadata"]["resourceVersion"];
        if self.version != *version {
            *self = Self { version: version.clone(), count: 0 };
        }
        self.count += 1;
        self.count < FUTILE
    }
}

/// The result of a change, and whether the Lease must be written for it to count.
pub(super) enum Decision<T> {
    Write(T),
    Keep(T),
}

impl Api {
    pub(super) fn new(connection: Connection, namespace: String) -> Self {
        Self { connection, namespace, trusted_until: 0.into(), turns: Mutex::default(), versions: Mutex::default() }
    }

    pub(super) async fn ping(&self) -> Result<()> {
        let answer = self.connection.send(request(Method::GET, GROUP, None)).await?;
        if answer.body["kind"] == "APIResourceList" { answer.date().map(drop) } else { Err(self.refused(&answer, "")) }
    }

    pub(super) async fn get(&self, name: &str) -> Result<Lease> {
        let mut answer = self.send(Method::GET, &format!("/{name}"), None).await?;
        let lease = match answer.code {
            200 => self.parse(answer.body.take(), answer.date()?),
            _ if is_absent(&answer) => Some(Lease::absent(name, answer.date()?)),
            _ => None,
        };
        lease.ok_or_else(|| self.refused(&answer, "get"))
    }

    /// The server records no times for a Lease that was created empty. So we watch for how long it stays the same, as client-go does.
    fn parse(&self, json: Value, now: Micros) -> Option<Lease> {
        let mut lease = Lease::parse(json, now)?;
        self.trust_namespace();
        let metadata = &lease.json["metadata"];
        if metadata["managedFields"].as_array().into_iter().flatten().all(|entry| entry["time"].is_null()) {
            let mut versions = self.versions.lock();
            let seen = versions.entry(lease.name().to_owned()).or_default();
            if seen.0 != metadata["resourceVersion"] {
                *seen = (metadata["resourceVersion"].clone(), now);
            }
            lease.first_seen = seen.1;
        }
        Some(lease)
    }

    /// The Leases whose labels match the selector. It reads no further page once it `has_enough`.
    pub(super) async fn list(&self, selector: &str, has_enough: fn(&[Lease]) -> bool) -> Result<Vec<Lease>> {
        let selector = utf8_percent_encode(selector, NON_ALPHANUMERIC).to_string();
        let (mut leases, mut next) = (Vec::new(), String::new());
        loop {
            let query = format!("?labelSelector={selector}&limit={PAGE}&continue={next}");
            let mut answer = self.send(Method::GET, &query, None).await?;
            let Some(Value::Array(items)) = answer.body.get_mut("items").map(Value::take) else {
                return Err(self.refused(&answer, "list"));
            };
            let now = answer.date()?;
            leases.extend(items.into_iter().filter_map(|item| self.parse(item, now)));
            match answer.body["metadata"]["continue"].as_str().filter(|_| !has_enough(&leases)) {
                None | Some("") => return Ok(leases),
                Some(token) => next = utf8_percent_encode(token, NON_ALPHANUMERIC).to_string(),
            }
        }
    }

    /// Fails if the server says that the namespace does not exist. It answers reads there as in an empty one.
    pub(super) async fn check_namespace(&self) -> Result<()> {
        if Env::system().now().0 < self.trusted_until.load(Relaxed) {
            return Ok(());
        }
        let path = format!("/api/v1/namespaces/{}", self.namespace);
        match self.connection.send_once(request(Method::GET, &path, None)).await {
            Ok(answer) if answer.code == 404 && answer.body["details"]["kind"] == "namespaces" => {
                return Err(self.refused(&answer, ""));
            }
            // Each refusal is a line in the server's audit log.
            Ok(answer) if answer.code == 403 => self.trusted_until.store(u64::MAX, Relaxed),
            _ => self.trust_namespace(),
        }
        Ok(())
    }

    fn trust_namespace(&self) {
        self.trusted_until.fetch_max((Env::system().now() + TRUST).0, Relaxed);
    }

    /// Reads a Lease, lets `decide` change it, and writes it. After a conflict it starts again.
    ///
    /// A write that was repeated on its way conflicts with itself. So `decide` may find its own change.
    pub(super) async fn change<T>(
        &self,
        name: &str,
        is_renewal: bool,
        mut decide: impl FnMut(&mut Lease) -> Result<Decision<T>>,
    ) -> Result<T> {
        let env = Env::system();
        let mut change = pin!(async {
            let mut conflicts = Conflicts::default();
            loop {
                let (begun, has_written) = (env.now(), conflicts.count > 0);
                let mut lease =
                    self.get(name).await.map_err(|error| if has_written { ambiguous(error) } else { error })?;
                let result = match decide(&mut lease)? {
                    Decision::Write(result) => result,
                    Decision::Keep(result) => return Ok(result),
                };
                if self.put(&lease, &mut conflicts).await.map_err(after_write)? {
                    return Ok(result);
                }
                // In a race the pause does not grow, because a renewal that has lost often is the most urgent one.
                let is_race = conflicts.count == 1;
                env.sleep(env.jitter(if is_race { (2 * (env.now() - begun)).min(PAUSE) } else { PAUSE })).await;
            }
        });
        let turns = self.turns(name);
        let among_others = if is_renewal { None } else { Some(turns.others.lock().await) };
        let turn = turns.all.lock().await;
        if let Some(result) = env.timeout(TURN, &mut change).await {
            return result;
        }
        drop((turn, among_others));
        change.await
    }

    fn turns(&self, name: &str) -> Arc<Turns> {
        let mut turns = self.turns.lock();
        turns.retain(|_, turn| Arc::strong_count(turn) > 1);
        turns.entry(name.to_owned()).or_default().clone()
    }

    /// Returns `false` after a conflict. The conditions are the `resourceVersion` and the `uid` in the Lease: without the `uid`, a
    /// late write would bring back a deleted Lease. PUT also creates, because a Role with `resourceNames` allows no POST.
    async fn put(&self, lease: &Lease, conflicts: &mut Conflicts) -> Result<bool> {
        let mut answer = self.send(Method::PUT, &format!("/{}", lease.name()), Some(&lease.json)).await?;
        // If another client has created the Lease since our read, the server reports that conflict as 422.
        let was_created = !lease.exists() && answer.body["details"]["causes"][0]["field"] == "metadata.resourceVersion";
        if answer.code == 422 && was_created {
            answer.code = 409;
        }
        match answer.code {
            200 | 201 if answer.body["kind"] == "Lease" => Ok(true),
            409 if conflicts.may_pass(lease) => Ok(false),
            _ => Err(self.refused(&answer, if lease.exists() { "update" } else { "create, update" })),
        }
    }

    /// Deletes the Lease of that name, if tenure has written it as that kind.
    pub(super) async fn remove(&self, kind: Kind, name: &str) -> Result<()> {
        let mut conflicts = Conflicts::default();
        loop {
            let lease = self.get(name).await?;
            if lease.key(kind).is_none() || self.delete(&lease, &mut conflicts).await.map_err(after_write)? {
                return Ok(());
            }
        }
    }

    /// Returns `false` if the Lease has changed since it was read.
    pub(super) async fn delete(&self, lease: &Lease, conflicts: &mut Conflicts) -> Result<bool> {
        let metadata = &lease.json["metadata"];
        let options =
            json!({ "preconditions": { "uid": metadata["uid"], "resourceVersion": metadata["resourceVersion"] } });
        let answer = self.send(Method::DELETE, &format!("/{}", lease.name()), Some(&options)).await?;
        match answer.code {
            200 | 202 => Ok(true),
            409 if conflicts.may_pass(lease) => Ok(false),
            _ if is_absent(&answer) => Ok(true),
            _ => Err(self.refused(&answer, "delete")),
        }
    }

    async fn send(&self, method: Method, rest: &str, body: Option<&Value>) -> Result<Answer> {
        self.connection
            .send(request(method, &format!("{GROUP}/namespaces/{}/leases{rest}", self.namespace), body))
            .await
    }

    pub(super) fn refused(&self, answer: &Answer, verbs: &str) -> Error {
        explain(answer.code, &answer.body, &self.namespace, verbs)
    }
}

/// The 404 of a proxy does not say that a lock is free.
fn is_absent(answer: &Answer) -> bool {
    answer.code == 404 && answer.body["details"]["kind"] == "leases"
}
