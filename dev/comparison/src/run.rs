//! One version in one case.
//!
//! ```text
//!   ├─ taking locks ─┼─ first fault ─┼─ second fault ─┼─ more than a ttl ─┼─ ending ─┤
//!                    └────── the service is busy ────────┘
//! ```
//!
//! The service keeps three locks for which the rival waits, and tries free locks. From the first fault on, both contend for one more.
//! With replicas or a proxy, both also run jobs, and the service commits.

use std::sync::Arc;
use std::thread::{scope, sleep};
use std::time::Duration;

use testkit::{Handling, Link};

use crate::case::{Case, DEFAULT_OP_TIMEOUT, Ending, Failover, Fault, Store};
use crate::figures::Figures;
use crate::load::{Load, Pace};
use crate::servers::{LEDGER, OWN_JOB, SHARED_JOB, Servers};
use crate::version::{Process, Version};
use crate::witness::{Role, Time, Try, Witness, now};

const KEPT: [&str; 3] = ["kept-1", "kept-2", "kept-3"];
const CONTENDED: &str = "contended";
const LAST: &str = "last";

/// The default ttl, and the default `op_timeout`.
const TTL: Duration = Duration::from_secs(30);
const OP_TIMEOUT: Duration = Duration::from_secs(DEFAULT_OP_TIMEOUT);
/// The time in each direction on a healthy network, and on a slow one.
const USUAL_DELAY: Duration = Duration::from_millis(10);
const SLOW_DELAY: Duration = Duration::from_millis(1_200);
/// The kept locks begin so far apart, so that a fault meets each at another age.
const BETWEEN_KEPT: Duration = Duration::from_secs(3);
/// How long a fault lasts. A lock is renewed after a third of its ttl, so one fault alone need not cost it.
const FAULT: Duration = Duration::from_secs(14);
/// So long after the promotion, the old master returns. Each client has had the time to find the new one.
const UNTIL_RETURN: Duration = Duration::from_secs(6);
/// For so long, a proxy answers with errors.
const PROXY_FAULT: Duration = Duration::from_secs(5);
/// No version knows this text.
const PROXY_ERROR: &str = "ERR the backend has not answered";
/// A longer time without a commit, or without a run of a job, is a gap.
const GAP: Duration = Duration::from_secs(10);
/// This is long enough for the late answers of the first fault to arrive.
const BETWEEN_FAULTS: Duration = Duration::from_millis(300);
/// So long after the faults, the service becomes calm again. That saves processor time for other cases.
const BUSY_AFTERWARDS: Duration = Duration::from_secs(3);
/// How long the service gets to release its locks and to close its connections.
const AFTER_END: Duration = Duration::from_secs(3);
/// So long after the service has got a free lock, the rival tries the same one.
const PROBE_AFTER: Duration = Duration::from_millis(120);
const TICK: Duration = Duration::from_millis(20);

struct Run<'a> {
    store: Store,
    servers: &'a Servers,
    service: Process,
    rival: Process,
    witness: Arc<Witness>,
    load: Load,
    /// The rival has dealt with so many of the service's tries.
    probed: usize,
    /// The rival tries one of so many of the service's free locks.
    probes_every: usize,
    peak_connections: usize,
    promoted_at: Option<Time>,
}

pub(crate) fn measure(case: &Case, version: Version) -> Figures {
    let servers = Servers::start(case, version);
    let mut run = Run::start(case, version, &servers);
    run.start_tasks();
    run.take_locks();
    run.become_busy();
    for (number, fault) in case.faults.iter().enumerate() {
        if number > 0 {
            run.pass(BETWEEN_FAULTS);
        }
        run.inflict(*fault);
    }
    let healed_at = run.promoted_at.unwrap_or_else(now);
    run.pass(BUSY_AFTERWARDS);
    run.load.begin(Pace::CALM);
    run.pass(TTL);
    let mut figures = run.figures(healed_at);
    match case.ending {
        Ending::Close => run.end_by_close(&mut figures),
        Ending::Return => run.end_by_return(&mut figures),
        Ending::Exit => run.end_by_exit(),
    }
    figures.overlap = run.witness.seen().overlap();
    if case.store.gets_jobs() {
        figures.false_results = Some(run.witness.seen().false_results(&servers.ledger()));
    }
    figures
}

impl<'a> Run<'a> {
    fn start(case: &Case, version: Version, servers: &'a Servers) -> Self {
        for link in &servers.links {
            link.delay(USUAL_DELAY);
        }
        let witness = Arc::new(Witness::default());
        let url = &servers.far_url;
        let far = match (case.store, case.op_timeout) {
            // With the default `response_timeout`, new tries would fail in a stall, and rightly open the breaker.
            (Store::Breaker, seconds) => {
                vec!["--breaker".to_owned(), seconds.to_string(), format!("{url}?response_timeout={seconds}s")]
            }
            (_, DEFAULT_OP_TIMEOUT) => vec![url.clone()],
            (_, seconds) => vec!["--op-timeout".to_owned(), seconds.to_string(), url.clone()],
        };
        let endangers_short_holds = |fault: &Fault| matches!(fault, Fault::Repeat | Fault::Failover(Failover::Depose));
        let start = |role, store| Process::start(version, store, role, witness.clone(), version.log(case, role));
        Self {
            store: case.store,
            servers,
            service: start(Role::Service, &far[..]),
            rival: start(Role::Rival, &servers.near),
            witness,
            load: Load::new(case.random()),
            probed: 0,
            // Each try costs processor time.
            probes_every: if case.faults.iter().any(endangers_short_holds) { 1 } else { 8 },
            peak_connections: 0,
            promoted_at: None,
        }
    }

    fn start_tasks(&mut self) {
        if self.store.gets_jobs() {
            self.service.order(&format!("schedule {OWN_JOB}"));
            self.service.order(&format!("schedule {SHARED_JOB}"));
            self.rival.order(&format!("schedule {SHARED_JOB}"));
        }
        if self.store.gets_commits() {
            self.service.order(&format!("commit {LEDGER}"));
        }

        let do_all_work = |run: &Self| run.successes().iter().all(|times| !times.is_empty());
        self.pass_until(TTL, do_all_work);
        assert!(do_all_work(self), "the job or the commits do not work on a healthy network");
    }

    fn take_locks(&mut self) {
        for name in KEPT {
            self.take("keep", name);
            self.pass(BETWEEN_KEPT);
        }
    }

    /// The load rises just as the first fault strikes, so the service has opened no connection for it yet.
    fn become_busy(&mut self) {
        self.service.order(&format!("contend {CONTENDED}"));
        self.rival.order(&format!("contend {CONTENDED}"));
        self.load.begin(Pace::BURSTS);
    }

    /// Lets the service take a lock by that order, and then lets the rival wait for it.
    fn take(&mut self, order: &str, name: &str) {
        self.service.order(&format!("{order} {name}"));
        let is_working = |run: &Self| run.witness.seen().latest_start(Role::Service, name).is_some();
        self.pass_until(TTL, is_working);
        assert!(is_working(self), "the service has not got the free lock {name} on a healthy network");
        self.rival.order(&format!("keep {name}"));
    }

    /// Returns when the fault is over. Silent connections stay silent.
    fn inflict(&mut self, fault: Fault) {
        match fault {
            Fault::Slow => {
                self.on_links(|link| link.delay(SLOW_DELAY));
                self.pass(FAULT);
                self.on_links(|link| link.delay(USUAL_DELAY));
            }
            Fault::Stall => {
                self.on_links(Link::hold_replies);
                self.pass(FAULT);
                self.on_links(Link::deliver);
            }
            Fault::Silent => self.on_links(Link::silence_present),
            Fault::Cut => self.on_links(Link::close_present),
            Fault::Hang => {
                self.on_links(|link| link.hang_new());
                self.pass(FAULT);
                self.on_links(|link| link.accept_new());
            }
            Fault::Pause => {
                let _paused = self.servers.pause_writes();
                self.pass(FAULT);
            }
            Fault::Freeze => self.freeze(),
            Fault::Repeat => self.repeat_transactions(),
            Fault::Failover(failover) => self.fail_over(failover),
            Fault::ErrorBefore => self.fail_in_proxy(Handling::FailBefore(PROXY_ERROR)),
            Fault::ErrorAfter => self.fail_in_proxy(Handling::FailAfter(PROXY_ERROR)),
        }
    }

    fn fail_over(&mut self, failover: Failover) {
        let servers = self.servers;
        self.pass_during(|| servers.replicated().replace_master(failover, &servers.links));
        self.promoted_at = Some(now());

        self.pass(UNTIL_RETURN);
        self.pass_during(|| servers.replicated().return_old_master(failover));
    }

    fn fail_in_proxy(&mut self, handling: Handling) {
        self.servers.proxy().handle(move |_| handling);
        self.pass(PROXY_FAULT);
        self.servers.proxy().heal();
    }

    fn freeze(&mut self) {
        self.on_links(Link::hold_replies);
        let before = self.load.sent;
        self.pass_until(OP_TIMEOUT, |run| run.load.sent > before);
        self.pass(5 * TICK);
        self.service.freeze();
        self.on_links(Link::deliver);
        sleep(FAULT);
        self.service.thaw();
        // The tries of that time are left out, and do not all come at once.
        self.load.begin(Pace::BURSTS);
    }

    fn repeat_transactions(&mut self) {
        let link = self.servers.haproxy.as_ref().expect("this case has a haproxy").transactions();
        // etcd has to carry out the first request before its connection ends.
        link.delay(USUAL_DELAY);
        self.load.begin(Pace::STEADY);
        let end = now() + FAULT;
        while now() < end {
            link.lose(1);
            self.pass(10 * TICK);
        }
        link.heal();
        self.load.begin(Pace::BURSTS);
    }

    fn on_links(&self, change: impl Fn(&Link)) {
        for link in &self.servers.links {
            change(link);
        }
    }

    /// The figures of all but the ending.
    fn figures(&mut self, healed_at: Time) -> Figures {
        let sent = self.load.sent;
        self.load.begin(Pace::STOPPED);
        self.pass_until(2 * OP_TIMEOUT, |run| run.witness.seen().tries.len() == sent);

        let watched_until = now();
        let gap_ends = self.gap_ends(watched_until);
        let stopped_tasks = gap_ends.iter().filter(|end| **end == watched_until).count();

        let seen = self.witness.seen();
        let has_contended = seen.latest_start(Role::Service, CONTENDED).is_some_and(|start| start > healed_at);
        let is_troubled = |one: &&Try| !one.is_taken || one.ended - one.begun > OP_TIMEOUT;
        let troubled_until = if seen.tries.len() == sent && has_contended {
            seen.tries.iter().filter(is_troubled).map(|one| one.ended).chain(gap_ends).max().unwrap_or_default()
        } else {
            watched_until
        };

        let has_election = matches!(self.store, Store::Sentinel | Store::Cluster);
        let is_fine = |one: &&Try| one.is_taken || (has_election && one.begun < healed_at);
        let lost_holds = seen.lost.iter().filter(|name| KEPT.contains(&name.as_str()) || *name == LEDGER).count();
        Figures {
            stopped_tasks: self.store.gets_jobs().then_some(stopped_tasks),
            lost_holds,
            lost_short_holds: seen.lost.len() - lost_holds,
            failed_tries: sent - seen.tries.iter().filter(is_fine).count(),
            recovery: troubled_until.saturating_sub(healed_at),
            peak_connections: self.peak_connections,
            ..Figures::default()
        }
    }

    /// When the last gap has ended, for each task of the service that has had one. An open gap ends at `watched_until`.
    fn gap_ends(&self, watched_until: Time) -> Vec<Time> {
        let last_gap_end = |mut successes: Vec<Time>| {
            successes.push(watched_until);
            successes.windows(2).rfind(|pair| pair[1] > pair[0] + GAP).map(|pair| pair[1])
        };
        self.successes().into_iter().filter_map(last_gap_end).collect()
    }

    /// When the service has run its own job, and when it has committed. A store without such a task has no list for it.
    fn successes(&self) -> Vec<Vec<Time>> {
        let seen = self.witness.seen();
        let runs = self.store.gets_jobs().then(|| seen.starts(Role::Service, OWN_JOB));
        let commits = self.store.gets_commits().then(|| seen.commit_times());
        runs.into_iter().chain(commits).collect()
    }

    fn end_by_close(&mut self, figures: &mut Figures) {
        self.service.order("close");
        self.pass_until(2 * TTL, |run| run.witness.seen().is_closed);
        assert!(self.witness.seen().is_closed, "`close` does not return");
        self.pass(AFTER_END);
        figures.closed_connections = Some(self.servers.connections());
        figures.locks_left = Some(self.locks_left());
    }

    fn end_by_return(&mut self, figures: &mut Figures) {
        self.service.order("return");
        self.wait_for_the_end();
        self.pass(AFTER_END);
        figures.locks_left = Some(self.locks_left());
    }

    fn end_by_exit(&mut self) {
        self.take("exit-on-loss", LAST);
        self.on_links(Link::hold_all);
        self.wait_for_the_end();
        // Without a next holder, the witness could not see an overlap.
        let has_rival = |run: &Self| run.witness.seen().latest_start(Role::Rival, LAST).is_some();
        self.pass_until(TTL, has_rival);
        assert!(has_rival(self), "the rival has not got the lock of a service that has ended");
    }

    fn wait_for_the_end(&mut self) {
        self.pass_until(2 * TTL, |run| run.service.has_ended());
        assert!(self.service.has_ended(), "the service does not end");
    }

    /// How many of the kept locks the rival still waits for.
    fn locks_left(&self) -> usize {
        let seen = self.witness.seen();
        KEPT.iter().filter(|name| seen.latest_start(Role::Rival, name).is_none()).count()
    }

    fn pass(&mut self, time: Duration) {
        self.pass_until(time, |_| false);
    }

    /// Keeps the load going while another thread does a step that blocks.
    fn pass_during(&mut self, step: impl FnOnce() + Send) {
        scope(|scope| {
            let step = scope.spawn(step);
            while !step.is_finished() {
                self.pass(TICK);
            }
        });
    }

    /// Keeps the load going until the condition is true, but for no longer than `longest`.
    fn pass_until(&mut self, longest: Duration, is_done: impl Fn(&Self) -> bool) {
        let end = now() + longest;
        while now() < end && !is_done(self) {
            while let Some(order) = self.load.next_due() {
                self.service.order(&order);
            }
            self.probe();
            self.peak_connections = self.peak_connections.max(self.servers.connections());
            sleep(TICK);
        }
    }

    /// Lets the rival try free locks under which the service works now.
    fn probe(&mut self) {
        let seen = self.witness.seen();
        while let Some(one) = seen.tries.get(self.probed)
            && one.ended + PROBE_AFTER <= now()
        {
            if one.is_taken && self.probed.is_multiple_of(self.probes_every) {
                self.rival.order(&format!("try {}", one.name));
            }
            self.probed += 1;
        }
    }
}
