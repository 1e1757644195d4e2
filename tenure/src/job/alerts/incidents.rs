//! The incidents that a daemon keeps in memory, because they aren't about one job's runs: an outage, a job that can't be
//! scheduled, or a conflict.
//!
//! Every daemon reports these itself, since the store may be what's broken. Their keys don't name the daemon, so that a
//! pager merges the reports.

use std::collections::BTreeSet;

use tokio::sync::Notify;

use super::alert::{Alert, AlertReason};
use super::closing::{self, Orphan};
use super::marks::RETRIES;
use super::status::LONGEST_PAUSE;
use crate::base::env::{Env, Moment, NEVER};
use crate::base::error::Result;
use crate::base::sync::Mutex;
use crate::client::client::Client;
use crate::client::info::to_system_time;

/// Something that needs a person.
#[derive(Clone, Debug)]
pub struct Incident {
    /// What the hook gets as the name.
    pub key: String,
    /// The application whose daemons resolve it if this one is gone.
    pub app: Option<String>,
    /// Why it's open.
    pub reason: AlertReason,
    /// What happened, and what to do about it.
    pub cause: String,
}

/// A daemon's open incidents. `H` identifies a hook, and each distinct one gets its own reports.
///
/// An incident stays open for as long as it has a *witness*, such as one of the jobs that an outage affects.
#[derive(Debug)]
pub struct Incidents<H> {
    env: Env,
    pages: Mutex<Vec<Page<H>>>,
    changed: Notify,
    /// What we last put on the [list of orphans](closing).
    listed: Mutex<Vec<Orphan>>,
    is_heard: fn(&H) -> bool,
}

/// One incident, for one hook.
#[derive(Debug)]
struct Page<H> {
    incident: Incident,
    hook: H,
    witnesses: BTreeSet<String>,
    /// Those that have left. Their hooks owe the recovery.
    former_witnesses: BTreeSet<String>,
    /// What the latest try reported. This counts even if the try failed, since the hook may have paged someone first.
    has_reported_failing: bool,
    failed_tries: usize,
    /// [`NEVER`] once a try has succeeded.
    retry_at: Moment,
}

impl<H> Page<H> {
    fn is_failing(&self) -> bool {
        !self.witnesses.is_empty()
    }

    fn has_changed(&self) -> bool {
        self.is_failing() != self.has_reported_failing
    }

    fn due_at(&self) -> Moment {
        if self.has_changed() { Moment::default() } else { self.retry_at }
    }

    fn is_over(&self) -> bool {
        !self.is_failing() && self.due_at() == NEVER
    }
}

impl<H: Clone + PartialEq> Incidents<H> {
    /// Reports nothing until [`report_next`](Self::report_next) is called.
    pub fn new(env: Env) -> Self {
        Self {
            env,
            pages: Mutex::new(Vec::new()),
            changed: Notify::new(),
            listed: Mutex::new(Vec::new()),
            is_heard: |_| true,
        }
    }

    /// Sets which hooks reach anybody. The incidents of the others aren't listed in the store, where they would keep
    /// another daemon's page from being resolved.
    #[must_use]
    pub fn only_heard_if(self, is_heard: fn(&H) -> bool) -> Self {
        Self { is_heard, ..self }
    }

    /// Opens the incident for that hook, or adds a witness if it's already open.
    pub fn open(&self, incident: Incident, hook: H, witness: &str) {
        self.change(incident.clone(), hook, |page| {
            if !page.is_failing() {
                page.incident = incident;
            }
            page.witnesses.insert(witness.to_owned());
        });
    }

    /// Reports the end of an incident that an earlier process may have opened, unless it's open now.
    pub fn resolve_inherited(&self, incident: Incident, hook: H, witness: &str) {
        self.change(incident, hook, |page| {
            if !page.is_failing() {
                page.has_reported_failing = true;
                // If it opens before the recovery is reported, this hook may not have heard of it yet.
                page.retry_at = Moment::default();
                page.former_witnesses.insert(witness.to_owned());
            }
        });
    }

    fn change(&self, incident: Incident, hook: H, change: impl FnOnce(&mut Page<H>)) {
        let mut pages = self.pages.lock();
        let known = pages.iter().position(|page| page.incident.key == incident.key && page.hook == hook);
        let index = known.unwrap_or(pages.len());
        if known.is_none() {
            pages.push(Page {
                incident,
                hook,
                witnesses: BTreeSet::new(),
                former_witnesses: BTreeSet::new(),
                has_reported_failing: false,
                failed_tries: 0,
                retry_at: NEVER,
            });
        }
        change(&mut pages[index]);
        self.changed.notify_one();
    }

    /// Removes the witnesses that `is_gone` selects, which resolves the incidents that have no other.
    pub fn withdraw(&self, is_gone: impl Fn(&str) -> bool) {
        let mut pages = self.pages.lock();
        for page in pages.iter_mut() {
            page.former_witnesses.extend(page.witnesses.extract_if(.., |witness| is_gone(witness)));
        }
        pages.retain(|page| !page.is_over());
        self.changed.notify_one();
    }

    /// Moves the witnesses that `is_moved` selects to another hook, which then reports their incidents. The old hook
    /// doesn't report a recovery, because both hooks may reach the same pager.
    pub fn move_to_hook(&self, hook: &H, is_moved: impl Fn(&str) -> bool) {
        let mut moved = Vec::new();
        let mut unreported_recoveries = Vec::new();
        self.pages.lock().retain_mut(|page| {
            let is_recovery_moved = !page.is_failing() && page.former_witnesses.iter().any(|witness| is_moved(witness));
            if !is_recovery_moved && !page.witnesses.iter().any(|witness| is_moved(witness)) {
                return true;
            }
            if page.hook == *hook {
                // Equal hooks may differ in their environment.
                page.hook = hook.clone();
                return true;
            }
            if is_recovery_moved {
                for witness in page.former_witnesses.extract_if(.., |witness| is_moved(witness)) {
                    unreported_recoveries.push((page.incident.clone(), witness));
                }
                return !page.former_witnesses.is_empty();
            }
            let witnesses: Vec<String> = page.witnesses.extract_if(.., |witness| is_moved(witness)).collect();
            moved.push((page.incident.clone(), witnesses, page.has_reported_failing));
            page.is_failing()
        });

        for (incident, witness) in unreported_recoveries {
            self.resolve_inherited(incident, hook.clone(), &witness);
        }
        for (incident, witnesses, was_reported) in moved {
            self.change(incident, hook.clone(), |page| {
                if was_reported && !page.has_reported_failing {
                    // This hook owes the recovery, even if that comes before its first report.
                    page.has_reported_failing = true;
                    page.retry_at = Moment::default();
                }
                page.witnesses.extend(witnesses);
            });
        }
    }

    /// Whether an incident has opened or ended since its hook last ran.
    pub fn has_news(&self) -> bool {
        self.pages.lock().iter().any(Page::has_changed)
    }

    /// Waits until a report or a retry is due.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub async fn until_due(&self) {
        loop {
            let due_at = self.pages.lock().iter().map(Page::due_at).min().unwrap_or(NEVER);
            tokio::select! {
                biased;
                () = self.env.sleep_until(due_at), if due_at != NEVER => return,
                () = self.changed.notified() => {}
            }
        }
    }

    /// Makes the report that has been due the longest, if any. `report` returns whether its hook succeeded. Calls must not
    /// overlap, or a recovery could overtake its failure.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the report is retried.
    pub async fn report_next(&self, report: impl AsyncFn(&Alert, &H) -> bool) {
        let Some((alert, hook)) = self.begin_try() else { return };
        let has_succeeded = report(&alert, &hook).await;

        let mut pages = self.pages.lock();
        if let Some(page) = pages.iter_mut().find(|page| page.incident.key == alert.job && page.hook == hook) {
            let pause = RETRIES.get(page.failed_tries).unwrap_or(&LONGEST_PAUSE);
            page.retry_at = if has_succeeded { NEVER } else { self.env.now() + *pause };
            page.failed_tries += 1;
        }
        pages.retain(|page| !page.is_over());
    }

    fn begin_try(&self) -> Option<(Alert, H)> {
        let now = self.env.now();
        let mut pages = self.pages.lock();
        let page = pages.iter_mut().filter(|page| page.due_at() <= now).min_by_key(|page| page.due_at())?;
        if page.has_changed() {
            page.failed_tries = 0;
        }
        page.has_reported_failing = page.is_failing();
        page.retry_at = now;

        let Incident { key, reason, cause, .. } = &page.incident;
        let time = to_system_time(self.env.wall());
        let alert = if page.is_failing() {
            Alert::without_run(key, *reason, time, cause.clone())
        } else {
            Alert::without_run(key, AlertReason::Ended, time, "the problem is over".to_owned())
        };
        Some((alert, page.hook.clone()))
    }

    /// Calls [`update_list`](Self::update_list) once a minute.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub async fn keep_listed(&self, client: &Client) -> ! {
        loop {
            // The daemon's jobs report a failing store.
            let _ = self.update_list(client).await;
            self.env.sleep(closing::INTERVAL).await;
        }
    }

    /// Lists the open incidents in the store, so that another daemon resolves them once we're gone. This makes no request
    /// if there are none.
    ///
    /// # Errors
    ///
    /// If the store fails.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub async fn update_list(&self, client: &Client) -> Result<()> {
        let mut open = Vec::new();
        for Page { incident, .. } in self.pages.lock().iter().filter(|page| (self.is_heard)(&page.hook)) {
            let orphan = Orphan { key: incident.key.clone(), app: incident.app.clone(), is_job: false };
            if !open.contains(&orphan) {
                open.push(orphan);
            }
        }

        let resolved: Vec<Orphan> =
            self.listed.lock().iter().filter(|orphan| !open.contains(orphan)).cloned().collect();
        if !resolved.is_empty() {
            closing::remove(client, &resolved).await?;
        }
        self.listed.lock().clone_from(&open);
        closing::add(client, &open).await
    }
}
