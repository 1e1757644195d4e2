//! The Leases of one namespace: reading them, and changing them on the condition that nobody else did.
//!
//! A *conflict* is a write that the server refuses because the Lease has changed since it was read. To avoid conflicts
//! within this process, its changes of one Lease wait for each other. A change has its *turn* while it keeps the others
//! waiting.

use std::collections::HashMap;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use http::Method;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Value, json};

use super::connection::{Answer, Connection, request};
use super::errors::{NO_RIGHTS_NEEDED, explain, with_unknown_outcome, with_unknown_outcome_unless_refused};
use super::lease::{Kind, Lease};
use crate::base::env::{Env, Moment, NEVER};
use crate::base::error::{Error, Result};
use crate::base::sync::Mutex;
use crate::record::Micros;

/// Each user who has logged in may read this path.
pub(super) const API_GROUP_PATH: &str = "/apis/coordination.k8s.io/v1";
/// How many Leases one reply lists.
const PAGE_SIZE: usize = 200;
/// A change that hangs keeps the next one of this process waiting for so long.
const LONGEST_TURN: Duration = Duration::from_secs(1);
/// The longest pause after a conflict.
const LONGEST_PAUSE: Duration = Duration::from_millis(200);
/// An operation fails after so many conflicts on a Lease that has not changed. A quota's counter can cause a few such
/// conflicts.
const MAX_CONFLICTS: u32 = 5;
/// The HTTP status of a conflict.
const CONFLICT: u16 = 409;
/// For how long we assume that the namespace still exists, after we have seen that it does.
const TRUST_NAMESPACE_FOR: Duration = Duration::from_secs(60);

pub(super) struct Api {
    pub(super) connection: Connection,
    pub(super) namespace: String,
    /// The [`Moment`] until which nobody asks whether the namespace exists.
    trusted_until: AtomicU64,
    turns: Mutex<HashMap<String, Arc<Turns>>>,
    /// The latest version of each Lease for which the server records no times, by the Lease's name.
    versions: Mutex<HashMap<String, SeenVersion>>,
}

#[derive(Default)]
struct SeenVersion {
    version: Value,
    /// See [`Lease::first_seen`].
    first_seen: Micros,
}

/// A renewal gets its turn before most other changes of its Lease.
#[derive(Clone, Copy)]
pub(super) enum Priority {
    Renewal,
    Usual,
}

/// How a write or a deletion has ended.
#[derive(PartialEq, Eq)]
pub(super) enum Write {
    Done,
    /// The Lease has changed since it was read. Another attempt may succeed.
    Conflict,
}

/// Changes of one Lease take turns, because they would only conflict with each other.
#[derive(Default)]
struct Turns {
    /// All changes but renewals lock this first, so a renewal has at most one of them ahead of it.
    usual_changes: tokio::sync::Mutex<()>,
    /// The change that has locked this has its turn.
    all_changes: tokio::sync::Mutex<()>,
}

/// The conflicts of one operation.
#[derive(Default)]
pub(super) struct Conflicts {
    /// The version of the Lease at the last conflict.
    version: Value,
    /// How many conflicts that version has had.
    count: u32,
}

impl Conflicts {
    /// Counts a conflict. The count begins again if the Lease has another version than at the last conflict.
    fn add(&mut self, lease: &Lease) {
        if self.version != *lease.version() {
            *self = Self { version: lease.version().clone(), count: 0 };
        }
        self.count += 1;
    }

    fn allow_another_attempt(&self) -> bool {
        self.count < MAX_CONFLICTS
    }
}

/// The result of a change, and whether the Lease must be written for it to count.
pub(super) enum Decision<T> {
    Write(T),
    Keep(T),
}

impl<T> Decision<T> {
    pub(super) fn result_mut(&mut self) -> &mut T {
        match self {
            Self::Write(result) | Self::Keep(result) => result,
        }
    }
}

impl Api {
    pub(super) fn new(connection: Connection, namespace: String) -> Self {
        Self {
            connection,
            namespace,
            trusted_until: AtomicU64::new(0),
            turns: Mutex::default(),
            versions: Mutex::default(),
        }
    }

    /// Checks that an API server answers, and that its answer has a `Date`.
    pub(super) async fn ping(&self) -> Result<()> {
        let answer = self.connection.send(request(Method::GET, API_GROUP_PATH, None)).await?;
        if answer.body["kind"] != "APIResourceList" {
            return Err(self.explain_answer(&answer, NO_RIGHTS_NEEDED));
        }
        answer.server_time()?;
        Ok(())
    }

    /// Reads a Lease. If there is none, it returns an empty one that a write would create.
    pub(super) async fn get(&self, name: &str) -> Result<Lease> {
        let mut answer = self.send(Method::GET, &format!("/{name}"), None).await?;
        if is_absent(&answer) {
            return Ok(Lease::absent(name, answer.server_time()?));
        }
        if answer.code != 200 {
            return Err(self.explain_answer(&answer, "get"));
        }

        let lease = self.parse_and_remember(answer.body.take(), answer.server_time()?);
        lease.ok_or_else(|| self.explain_answer(&answer, "get"))
    }

    /// Parses a Lease that the server has sent at the time `now`. `None` if it is no Lease.
    ///
    /// This also notes that the namespace exists, and for some Leases when we first saw their present version.
    fn parse_and_remember(&self, json: Value, now: Micros) -> Option<Lease> {
        let mut lease = Lease::parse(json, now)?;
        // A namespace that has a Lease exists.
        self.trust_namespace();

        // A foreign hold expires some time after the Lease's last write. The server usually records that time, but not
        // for a Lease that was created empty. We then use the time at which we first saw its present version, as
        // client-go does.
        let has_no_times = lease.write_times().all(Value::is_null);
        if has_no_times {
            let mut versions = self.versions.lock();
            let seen = versions.entry(lease.name().to_owned()).or_default();
            if seen.version != *lease.version() {
                *seen = SeenVersion { version: lease.version().clone(), first_seen: now };
            }
            lease.first_seen = seen.first_seen;
        }
        Some(lease)
    }

    /// All Leases whose labels match the selector.
    pub(super) async fn list_all(&self, selector: &str) -> Result<Vec<Lease>> {
        let never_has_enough = |_: &[Lease]| false;
        self.list_until(selector, never_has_enough).await
    }

    /// The Leases whose labels match the selector. It reads no further page once it `has_enough`.
    pub(super) async fn list_until(&self, selector: &str, has_enough: fn(&[Lease]) -> bool) -> Result<Vec<Lease>> {
        let selector = utf8_percent_encode(selector, NON_ALPHANUMERIC).to_string();
        let mut leases = Vec::new();
        let mut page_token = String::new();
        loop {
            let query = format!("?labelSelector={selector}&limit={PAGE_SIZE}&continue={page_token}");
            let mut answer = self.send(Method::GET, &query, None).await?;
            let items = answer.body.get_mut("items").map(Value::take);
            let Some(Value::Array(items)) = items else {
                return Err(self.explain_answer(&answer, "list"));
            };

            let now = answer.server_time()?;
            for item in items {
                if let Some(lease) = self.parse_and_remember(item, now) {
                    leases.push(lease);
                }
            }

            let next_token = answer.body["metadata"]["continue"].as_str().unwrap_or_default();
            let is_last_page = next_token.is_empty();
            if is_last_page || has_enough(&leases) {
                return Ok(leases);
            }
            page_token = utf8_percent_encode(next_token, NON_ALPHANUMERIC).to_string();
        }
    }

    /// Fails if the server says that the namespace does not exist. A read of Leases does not show that, because the
    /// server answers it as for an empty namespace. This sends nothing while we still trust an earlier answer.
    pub(super) async fn check_namespace(&self) -> Result<()> {
        if Env::system().now() < Moment(self.trusted_until.load(Relaxed)) {
            return Ok(());
        }

        let path = format!("/api/v1/namespaces/{}", self.namespace);
        match self.connection.send_once(request(Method::GET, &path, None)).await {
            Ok(answer) if answer.code == 404 && answer.body["details"]["kind"] == "namespaces" => {
                return Err(self.explain_answer(&answer, NO_RIGHTS_NEEDED));
            }
            // Our account has no right to read the namespace. We never ask again, because each refusal is a line in the
            // audit log.
            Ok(answer) if answer.code == 403 => self.trust_namespace_forever(),
            // The namespace exists, or the server has not said.
            _ => self.trust_namespace(),
        }
        Ok(())
    }

    fn trust_namespace(&self) {
        let until = Env::system().now() + TRUST_NAMESPACE_FOR;
        self.trusted_until.fetch_max(until.0, Relaxed);
    }

    fn trust_namespace_forever(&self) {
        let Moment(end_of_time) = NEVER;
        self.trusted_until.store(end_of_time, Relaxed);
    }

    /// Reads a Lease, lets `decide` change it, and writes it. After a conflict it starts again.
    ///
    /// A proxy may send a write twice, and the second copy then conflicts with the first. So `decide` may find its own
    /// change.
    ///
    /// The change first waits for its turn, and keeps that turn for [`LONGEST_TURN`] at most.
    pub(super) async fn change<T>(
        &self,
        name: &str,
        priority: Priority,
        decide: impl FnMut(&mut Lease) -> Result<Decision<T>>,
    ) -> Result<T> {
        let mut attempts = pin!(self.attempt_until_done(name, decide));

        let turns = self.turns(name);
        let turn_among_usual = match priority {
            Priority::Renewal => None,
            Priority::Usual => Some(turns.usual_changes.lock().await),
        };
        let turn = turns.all_changes.lock().await;

        let done_in_time = Env::system().timeout(LONGEST_TURN, &mut attempts).await;
        if let Some(result) = done_in_time {
            return result;
        }

        // A slow change goes on, but must not hold up the next one.
        drop(turn);
        drop(turn_among_usual);
        attempts.await
    }

    /// Reads, decides and writes, until a write has no conflict or `decide` wants none. It fails after too many
    /// conflicts on one version.
    async fn attempt_until_done<T>(
        &self,
        name: &str,
        mut decide: impl FnMut(&mut Lease) -> Result<Decision<T>>,
    ) -> Result<T> {
        let env = Env::system();
        let mut conflicts = Conflicts::default();
        loop {
            let begun = env.now();
            let has_sent_write = conflicts.count > 0;
            let mut lease = match self.get(name).await {
                Ok(lease) => lease,
                // Our earlier write may have been carried out despite its conflict, if a proxy sent it twice.
                Err(error) if has_sent_write => return Err(with_unknown_outcome(error)),
                Err(error) => return Err(error),
            };

            let result = match decide(&mut lease)? {
                Decision::Write(result) => result,
                Decision::Keep(result) => return Ok(result),
            };
            let written = self.try_put(&lease, &mut conflicts).await.map_err(with_unknown_outcome_unless_refused)?;
            if written == Write::Done {
                return Ok(result);
            }

            // The first conflict on a version probably means that another client was faster. A repeated conflict on the
            // same version has another cause.
            let is_race = conflicts.count == 1;
            let pause = if is_race {
                // The pause only depends on how long the attempt took. It does not grow with each lost race, because a
                // renewal that keeps losing gets more and more urgent.
                let attempt_took = env.now() - begun;
                (2 * attempt_took).min(LONGEST_PAUSE)
            } else {
                LONGEST_PAUSE
            };
            env.sleep(env.jitter(pause)).await;
        }
    }

    /// The mutexes at which the changes of that Lease wait. This also forgets the mutexes that no change uses any more.
    fn turns(&self, name: &str) -> Arc<Turns> {
        let mut by_name = self.turns.lock();
        let is_in_use = |turns: &Arc<Turns>| Arc::strong_count(turns) > 1;
        by_name.retain(|_, turns| is_in_use(turns));
        by_name.entry(name.to_owned()).or_default().clone()
    }

    /// Writes or creates the Lease. A conflict is counted in `conflicts`, and is an error once there have been too
    /// many.
    ///
    /// The server only accepts the write if the Lease still has the `resourceVersion` and the `uid` that we send.
    /// Without the `uid`, a late write would bring back a deleted Lease. We also create with PUT, because a Role with
    /// `resourceNames` allows no POST.
    async fn try_put(&self, lease: &Lease, conflicts: &mut Conflicts) -> Result<Write> {
        let mut answer = self.send(Method::PUT, &format!("/{}", lease.name()), Some(&lease.json)).await?;
        if matches!(answer.code, 200 | 201) && answer.body["kind"] == "Lease" {
            return Ok(Write::Done);
        }

        // If another client has created the Lease since our read, the server reports that conflict as 422.
        let blames_version = answer.body["details"]["causes"][0]["field"] == "metadata.resourceVersion";
        if answer.code == 422 && blames_version && !lease.exists() {
            answer.code = CONFLICT;
        }
        if answer.code == CONFLICT {
            conflicts.add(lease);
            if conflicts.allow_another_attempt() {
                return Ok(Write::Conflict);
            }
        }

        let needed_rights = if lease.exists() { "update" } else { "create, update" };
        Err(self.explain_answer(&answer, needed_rights))
    }

    /// Deletes the Lease of that name, if tenure has written it. `kind` says what the Lease must store, such as a lock.
    pub(super) async fn remove(&self, kind: Kind, name: &str) -> Result<()> {
        let mut conflicts = Conflicts::default();
        loop {
            let lease = self.get(name).await?;
            let is_ours = lease.key(kind).is_some();
            if !is_ours {
                return Ok(());
            }

            let deleted = self.try_delete(&lease, &mut conflicts).await.map_err(with_unknown_outcome_unless_refused)?;
            if deleted == Write::Done {
                return Ok(());
            }
        }
    }

    /// Sends one request that deletes the Lease, unless the Lease has changed since it was read. Such a conflict is
    /// counted in `conflicts`, and is an error once there have been too many.
    pub(super) async fn try_delete(&self, lease: &Lease, conflicts: &mut Conflicts) -> Result<Write> {
        let uid = &lease.json["metadata"]["uid"];
        let options = json!({ "preconditions": { "uid": uid, "resourceVersion": lease.version() } });
        let answer = self.send(Method::DELETE, &format!("/{}", lease.name()), Some(&options)).await?;

        if matches!(answer.code, 200 | 202) || is_absent(&answer) {
            return Ok(Write::Done);
        }
        if answer.code == CONFLICT {
            conflicts.add(lease);
            if conflicts.allow_another_attempt() {
                return Ok(Write::Conflict);
            }
        }
        Err(self.explain_answer(&answer, "delete"))
    }

    /// Sends a request to the path of the namespace's Leases, followed by `rest`.
    async fn send(&self, method: Method, rest: &str, body: Option<&Value>) -> Result<Answer> {
        let path = format!("{API_GROUP_PATH}/namespaces/{}/leases{rest}", self.namespace);
        self.connection.send(request(method, &path, body)).await
    }

    /// The error for an answer that was not as expected. The request needed the rights `verbs` on Leases.
    pub(super) fn explain_answer(&self, answer: &Answer, verbs: &str) -> Error {
        explain(answer.code, &answer.body, &self.namespace, verbs)
    }
}

/// Whether the API server says that the Lease does not exist. The 404 of a proxy does not count, because the lock may
/// be held.
fn is_absent(answer: &Answer) -> bool {
    answer.code == 404 && answer.body["details"]["kind"] == "leases"
}
