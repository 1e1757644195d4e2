//! Leaders on Kubernetes, against client-go as kube-scheduler runs it: their requests, a hand-over, and a take-over after a crash.
//!
//! All rounds run side by side, each on its own Lease. Our candidates are copies of this program. They are not `tenure lead`,
//! because its watchdog would release the lock after KILL.

#![allow(missing_docs, reason = "a benchmark")]
#![allow(clippy::disallowed_methods, reason = "a benchmark runs in real time")]

use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

use testkit::bench::{Limit, figure, median};
use testkit::child::{self, Process, Role, Signal};
use testkit::{Account, Kubernetes, Scheduler};
use tokio::signal::unix::{SignalKind, signal};

const ROUNDS: usize = 7;
/// The default of kube-scheduler.
const TTL: Duration = Duration::from_secs(15);
/// A new standby of ours asks more often at first.
const SETTLE: Duration = Duration::from_secs(10);
const NAMESPACE: &str = "default";
/// Each has an account, whose requests the API server counts.
const ROLES: [&str; 4] = ["our-leader", "their-leader", "our-standby", "their-standby"];

fn main() {
    if let Some((_, args)) = child::role() {
        return tenure::block_on(be_candidate(&args[0], &args[1]));
    }
    let server = Kubernetes::start();
    let accounts = ROLES.map(|role| counted_account(&server, role));
    let leaders = candidates(&server, &accounts[..2]);
    wait_until(|| leaders.iter().all(Candidate::has_led));
    let standbys = candidates(&server, &accounts[2..]);
    sleep(SETTLE);

    let (before, start) = (requests(&server), Instant::now());
    sleep(Duration::from_secs(60));
    let (after, minutes) = (requests(&server), start.elapsed().as_secs_f64() / 60.0);
    let rate = |role: usize| (after[role] - before[role]) / minutes / ROUNDS as f64;
    println!("requests per minute of a leader: {:.0} against {:.0}", rate(0), rate(1));
    println!("requests per minute of a standby: {:.0} against {:.0}", rate(2), rate(3));

    let (ours, theirs, times) = replace(leaders, &standbys, Signal::TERM, TTL / 3);
    figure("hand-over on Kubernetes / client-go", ours / theirs, Limit::AtMost(1.0), &times);

    let successors = candidates(&server, &accounts[2..]);
    sleep(SETTLE);
    // These leaders began one after the other. With the same spread again, all would die equally long after a renewal.
    let (ours, theirs, times) = replace(standbys, &successors, Signal::KILL, TTL * 2 / 3);
    figure("take-over after KILL, seconds behind client-go", ours - theirs, Limit::AtMost(8.0), &times);
}

/// Signals the leaders at moments within `spread`, and measures the seconds until their standbys lead. Returns our median, theirs,
/// and a text with both ranges.
fn replace(leaders: Vec<Candidate>, standbys: &[Candidate], signal: Signal, spread: Duration) -> (f64, f64, String) {
    let measure = |index: usize, leader: Candidate| {
        sleep(spread.mul_f64((index % ROUNDS) as f64 / ROUNDS as f64));
        assert!(!standbys[index].has_led(), "a leader has lost its Lease: the machine is too busy");
        let start = Instant::now();
        // For KILL, this drops the leader at once.
        let _ending = (signal == Signal::TERM).then_some(leader).inspect(Candidate::terminate);
        wait_until(|| standbys[index].has_led());
        start.elapsed().as_secs_f64()
    };
    let mut times: Vec<f64> = scope(|scope| {
        let rounds: Vec<_> = leaders
            .into_iter()
            .enumerate()
            .map(|(index, leader)| scope.spawn(move || measure(index, leader)))
            .collect();
        rounds.into_iter().map(|round| round.join().unwrap()).collect()
    });
    let (ours, theirs) = times.split_at_mut(ROUNDS);
    let [ours, theirs] = [ours, theirs].map(|times| {
        times.sort_by(f64::total_cmp);
        let middle = median(times.iter().copied());
        (middle, format!("{middle:.2} s, {:.2} to {:.2}", times[0], times[ROUNDS - 1]))
    });
    (ours.0, theirs.0, format!("{}, against {}", ours.1, theirs.1))
}

/// A process. Dropping it kills it (SIGKILL).
enum Candidate {
    Ours(Process),
    Theirs(Scheduler),
}

/// Starts one for each Lease: first ours with the first account, then theirs with the second.
fn candidates(server: &Kubernetes, accounts: &[Account]) -> Vec<Candidate> {
    let ours = (0..ROUNDS).map(|round| {
        Candidate::Ours(Role::new("candidate").arg(accounts[0].url()).arg(format!("ours-{round}")).start())
    });
    let flags = ["--kubeconfig", &accounts[1].kubeconfig, &format!("--leader-elect-lease-duration={TTL:?}")];
    let theirs =
        (0..ROUNDS).map(|round| Candidate::Theirs(server.scheduler(NAMESPACE, &format!("theirs-{round}"), &flags)));
    let all: Vec<Candidate> = ours.chain(theirs).collect();
    wait_until(|| all.iter().all(Candidate::is_ready));
    all
}

impl Candidate {
    fn is_ready(&self) -> bool {
        match self {
            Self::Ours(process) => process.has_printed("connected"),
            Self::Theirs(scheduler) => scheduler.is_candidate(),
        }
    }

    fn has_led(&self) -> bool {
        match self {
            Self::Ours(process) => process.has_printed("leading"),
            Self::Theirs(scheduler) => scheduler.has_led(),
        }
    }

    fn terminate(&self) {
        match self {
            Self::Ours(process) => process.signal(Signal::TERM),
            Self::Theirs(scheduler) => scheduler.terminate(),
        }
    }
}

async fn be_candidate(url: &str, lease: &str) {
    let (client, mut terminate) = (tenure::open(url).await.unwrap(), signal(SignalKind::terminate()).unwrap());
    println!("connected");
    let lead = |term: tenure::leader::Term| async move {
        println!("leading");
        term.ending().await;
        Ok::<_, tenure::WorkError>(())
    };
    client.leader(lease).ttl(TTL).run_until(terminate.recv(), lead).await.unwrap();
    client.close().await;
}

/// An account with all rights, because kube-scheduler reads the whole cluster. A FlowSchema of its own counts its requests for Leases.
fn counted_account(server: &Kubernetes, role: &str) -> Account {
    let account = server.account(role);
    let manifests = format!(
        "apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {{name: {role}}}
roleRef: {{apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: cluster-admin}}
subjects: [{{kind: Group, name: 'system:serviceaccounts:{role}'}}]
---
apiVersion: flowcontrol.apiserver.k8s.io/v1
kind: FlowSchema
metadata: {{name: {role}}}
spec:
  priorityLevelConfiguration: {{name: leader-election}}
  rules:
    - subjects: [{{kind: Group, group: {{name: 'system:serviceaccounts:{role}'}}}}]
      resourceRules: [{{apiGroups: [coordination.k8s.io], resources: [leases], verbs: ['*'], namespaces: ['*']}}]"
    );
    server.apply(role, &manifests);
    Account { namespace: NAMESPACE.to_owned(), ..account }
}

/// The requests of each role so far.
fn requests(server: &Kubernetes) -> [f64; 4] {
    let metrics = server.kubectl(&["get", "--raw=/metrics"]);
    ROLES.map(|role| {
        let name = format!("apiserver_flowcontrol_dispatched_requests_total{{flow_schema=\"{role}\"");
        metrics.lines().find_map(|line| line.strip_prefix(&name)?.split_once(' ')?.1.parse().ok()).expect(&name)
    })
}

fn wait_until(condition: impl Fn() -> bool) {
    let start = Instant::now();
    while !condition() {
        assert!(start.elapsed() < Duration::from_secs(120), "a candidate does not start, or does not lead");
        sleep(Duration::from_millis(10));
    }
}
