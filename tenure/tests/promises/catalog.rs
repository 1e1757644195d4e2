//! The promises, and the exceptions that stores have. `docs/design/promises.md` shows both as they stand here.

use std::time::Duration;

use futures_util::future::LocalBoxFuture;

use crate::checks::{answers, closing, exit, holds, jobs, leaders, leases, load, locks, maintenance, outages, owners};
use crate::checks::{program, rights, routines, running, servers, sharing, slowness, transactions, waiting};
use crate::deployment::Kind::{self, Etcd, Memory, Postgres, PostgresQuorum, RedisQuorum, Ring, Sqlite};
use crate::deployment::Kind::{Cluster, Kubernetes, Redis, Sentinel};
use crate::deployment::incident::Incident;
use crate::world::World;

pub(crate) struct Promise {
    pub(crate) name: &'static str,
    pub(crate) text: &'static str,
    pub(crate) check: fn(&World) -> LocalBoxFuture<'_, tenure::Result<()>>,
    pub(crate) runs: Runs,
    /// How much of the machine the check needs, in eighths of a processor. It is 1 unless `(weight N)` follows the name.
    pub(crate) weight: u32,
    pub(crate) exceptions: &'static [&'static Exception],
}

/// When the check of a promise runs on a store.
#[derive(Clone, Copy)]
pub(crate) enum Runs {
    /// In each run of the tests, and again after each incident in the long step.
    Always,
    /// The check starts servers, a process or a crowd of its own, so it is not repeated after incidents. Stores with costly servers have it in the long step.
    Once,
    /// The same, but all stores have it in the long step.
    Long,
}

#[derive(PartialEq)]
pub(crate) struct Exception {
    stores: &'static [Kind],
    /// It only applies after this incident.
    during: Option<Incident>,
    pub(crate) effect: Effect,
    pub(crate) text: &'static str,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Effect {
    /// The check must end with that kind of error.
    Unsupported,
    /// The check demands a refusal of one of its steps.
    Refused,
    /// The check is not run.
    NotKept,
    /// The check allows a request to overtake the waiters if it took at least this long.
    OvertakesAfter(Duration),
    /// The check allows for a hold to expire so much later.
    Late(Duration),
    /// The check renews a broken hold, because no notification comes.
    AtRenewal,
}

pub(crate) const EXPIRES_LATE: &Exception = &Exception {
    stores: &[Etcd, Kubernetes],
    during: None,
    effect: Effect::Late(Duration::from_secs(3)),
    text: "On etcd, a hold or a waiter expires up to 3 s late, and a new etcd leader [starts every ttl again](../stores/etcd.md#limits). On Kubernetes, it expires up to [`skew` and 2 s](../stores/kubernetes.md#guarantees) late.",
};
const NO_NOTIFICATIONS: &Exception = &Exception {
    stores: &[Kubernetes],
    during: None,
    effect: Effect::AtRenewal,
    text: "On Kubernetes, a holder learns of a break at its next renewal.",
};
const NEAR_CLIENTS_WIN: &Exception = &Exception {
    stores: &[Kubernetes],
    during: None,
    effect: Effect::NotKept,
    text: "On Kubernetes, a far client can lose every race for a busy Lease.",
};
const NO_CROWDS: &Exception = &Exception {
    stores: &[Kubernetes],
    during: None,
    effect: Effect::NotKept,
    text: "Kubernetes takes [100 holders and waiters for each lock](../stores/kubernetes.md#limits), and is not tested with thousands of locks.",
};
const COPIES_IN_ETCD: &Exception = &Exception {
    stores: &[Kubernetes],
    during: None,
    effect: Effect::NotKept,
    text: "This is not tested on Kubernetes, whose API server leaves the copies to its etcd.",
};
const QUORUM_ORDER: &Exception = &Exception {
    stores: &[RedisQuorum, PostgresQuorum],
    during: None,
    effect: Effect::OvertakesAfter(Duration::from_millis(5)),
    text: "A quorum keeps its queue on one server. If that server takes more than 5 ms to answer, a new request can overtake the waiters.",
};
const NO_NETWORK: &Exception = &Exception {
    stores: &[Memory, Sqlite],
    during: None,
    effect: Effect::NotKept,
    text: "This is not tested on memory and SQLite, which have no network.",
};
const NO_ROUTINES: &Exception = &Exception {
    stores: &[Memory],
    during: None,
    effect: Effect::NotKept,
    text: "The memory store has no maintenance tasks and no dumps.",
};
const REFUSED_AFTER_FORK: &Exception = &Exception {
    stores: &[Sqlite],
    during: None,
    effect: Effect::Refused,
    text: "The child is refused a SQLite file that [was open at the fork](../stores/sqlite.md#limits).",
};
const NO_THREAD: &Exception = &Exception {
    stores: &[Memory],
    during: None,
    effect: Effect::NotKept,
    text: "The memory store and a store over [your own connection](../connect.md) renew and release in your runtime, and only while that has a free thread. So does a store of your own, [by default](../../tenure/src/store/shared/contract.rs).",
};
const SEMAPHORE_NEEDS_VOTES: &Exception = &Exception {
    stores: &[RedisQuorum, PostgresQuorum],
    during: Some(Incident::MinorityDown),
    effect: Effect::NotKept,
    text: "On a quorum, a semaphore needs [more votes than a majority](../stores/quorum.md#guarantees). With three servers, none may be down.",
};
const RING_LISTS_ALL: &Exception = &Exception {
    stores: &[Ring],
    during: Some(Incident::MinorityDown),
    effect: Effect::NotKept,
    text: "A ring cannot list anything while a server is down.",
};
const RING_SPREADS_JOBS: &Exception = &Exception {
    stores: &[Ring],
    during: Some(Incident::MinorityDown),
    effect: Effect::NotKept,
    text: "On a ring, a job's history, pause and triggers may be unavailable while any server is down.",
};
const FORGETTING_NEEDS_ALL: &Exception = &Exception {
    stores: &[RedisQuorum, PostgresQuorum],
    during: Some(Incident::MinorityDown),
    effect: Effect::NotKept,
    text: "A quorum needs all of its servers to forget a job.",
};
const ONLY_REDIS: &Exception = &Exception {
    stores: &[Memory, Sqlite, Postgres, Etcd, Kubernetes, RedisQuorum, PostgresQuorum, Ring],
    during: None,
    effect: Effect::Unsupported,
    text: "[Commits](../commits.md) need a single Redis, Sentinels or a cluster.",
};
const ONLY_POSTGRES: &Exception = &Exception {
    stores: &[Memory, Sqlite, Etcd, Kubernetes, Redis, Sentinel, Cluster, RedisQuorum, PostgresQuorum, Ring],
    during: None,
    effect: Effect::Unsupported,
    text: "`verify` needs a single Postgres.",
};
const NO_SERVER: &Exception = &Exception {
    stores: &[Memory, Sqlite],
    during: None,
    effect: Effect::NotKept,
    text: "This is not tested on memory and SQLite, which have no server.",
};
const CLOCK_AS_ON_REDIS: &Exception = &Exception {
    stores: &[Sentinel, Cluster],
    during: None,
    effect: Effect::NotKept,
    text: "This is not tested on Sentinel and Cluster, which make fences as a single Redis does.",
};
const ONE_ADDRESS: &Exception = &Exception {
    stores: &[Memory, Sqlite, Kubernetes, Redis],
    during: None,
    effect: Effect::NotKept,
    text: "This is not tested on memory, SQLite, Kubernetes and a single Redis, whose URLs have one address.",
};
const TWO_PRIMARIES: &Exception = &Exception {
    stores: &[Postgres],
    during: None,
    effect: Effect::NotKept,
    text: "A client of Postgres uses any host of its URL that accepts writes, so two primaries each grant the lock. `tenure doctor` reports such a URL.",
};
const NO_CONNECTION_LIMIT: &Exception = &Exception {
    stores: &[Memory, Sqlite, Etcd, Kubernetes],
    during: None,
    effect: Effect::NotKept,
    text: "This is not tested on memory, SQLite, etcd and Kubernetes, which have no setting that limits connections.",
};
const NO_CLUSTER: &Exception = &Exception {
    stores: &[Memory, Sqlite, Postgres, Kubernetes, Redis, Sentinel, RedisQuorum, PostgresQuorum, Ring],
    during: None,
    effect: Effect::NotKept,
    text: "This is only tested on etcd and Cluster, whose servers know which cluster they belong to.",
};
const NO_MEMBERS: &Exception = &Exception {
    stores: &[Memory, Sqlite, Postgres, Kubernetes, Redis, Sentinel],
    during: None,
    effect: Effect::NotKept,
    text: "This is not tested on stores without members.",
};
const NO_RETURN: &Exception = &Exception {
    stores: &[Etcd, Cluster],
    during: None,
    effect: Effect::NotKept,
    text: "This is not tested on etcd and Cluster, where no former member returns with old data.",
};

impl Exception {
    pub(crate) fn effect_on(&self, kind: Kind, incident: Option<Incident>) -> Option<Effect> {
        (self.stores.contains(&kind) && (self.during.is_none() || self.during == incident)).then_some(self.effect)
    }
}

impl Promise {
    pub(crate) fn effect_on(&self, kind: Kind, incident: Option<Incident>) -> Option<Effect> {
        self.exceptions.iter().find_map(|exception| exception.effect_on(kind, incident))
    }
}

pub(crate) fn promises() -> impl Iterator<Item = &'static Promise> {
    TOPICS.iter().flat_map(|(_, promises)| *promises)
}

macro_rules! promises {
    (@weight) => { 1 };
    (@weight $weight:literal) => { $weight };
    (@runs) => { Runs::Always };
    (@runs $runs:ident) => { Runs::$runs };
    ($($([$runs:ident])? $module:ident::$name:ident $((weight $weight:literal))?: $text:literal $(, except $exception:ident)*;)*) => {
        &[$(Promise {
            name: stringify!($name),
            text: $text,
            check: |world| Box::pin($module::$name(world)),
            runs: promises!(@runs $($runs)?),
            weight: promises!(@weight $($weight)?),
            exceptions: &[$($exception),*],
        }),*]
    };
}

pub(crate) const TOPICS: &[(&str, &[Promise])] = &[
    (
        "Locks",
        promises! {
            locks::a_lock_has_one_holder_and_each_grant_a_higher_fence:
                "A lock has one holder at a time, and each grant has a higher fence.";
            running::run_returns_the_result_of_the_work_and_always_releases_the_lock:
                "`run` returns the result of its work, stops the work if the lock is lost, and releases the lock.", except NO_NOTIFICATIONS;
            locks::each_of_a_crowd_of_processes_gets_its_turn (weight 8):
                "Every contending process gets its turn, and readers never block each other.";
            locks::any_text_is_the_name_of_a_lock_of_its_own:
                "Any text of up to 256 bytes can name a lock.";
            locks::several_locks_are_taken_all_or_none:
                "`lock_all` takes all locks or none, and opposite orders do not deadlock.";
            locks::a_broken_lock_stops_its_holder_and_goes_on_with_a_higher_fence:
                "`break_lock` stops the holder's protected work, and the next holder has a higher fence.", except NO_NOTIFICATIONS;
            locks::a_break_ends_exactly_the_broken_holds_of_its_own_client:
                "When `break_lock` or `break_holder` returns, its own client has lost exactly the holds that it has broken.";
            locks::others_see_who_holds_a_lock_and_who_waits:
                "`info` shows the holder and the waiters, with owner, fence and purpose.";
            locks::a_list_has_the_locks_that_are_in_use:
                "`list` returns the locks that are in use.", except RING_LISTS_ALL;
            locks::events_and_metrics_show_each_grant_and_release:
                "Events and metrics show each grant and each release.";
        },
    ),
    (
        "Waiting",
        promises! {
            waiting::a_request_that_gives_up_leaves_nothing_behind:
                "A request that does not wait, times out, uses up its retries or is cancelled leaves nothing behind.";
            waiting::waiters_are_served_in_the_order_of_their_requests:
                "Waiting processes get the lock in FIFO order.";
            waiting::a_release_wakes_a_waiter_also_of_a_new_client:
                "A release wakes the next waiter, also if its client was opened a moment before.";
            waiting::a_guard_starts_with_its_whole_ttl_also_after_a_wait:
                "A guard that the store has just granted starts with its whole ttl, less the time that the answer took. Time in the queue does not count.";
            waiting::the_tasks_of_one_process_do_not_starve_another:
                "The tasks of one process do not starve another process.";
            waiting::a_kept_lock_goes_to_the_next_process_that_asks:
                "A lock that is only kept (`keep_for`) goes to the next process that asks for it.";
            waiting::a_dead_waiter_delays_the_others_by_its_queue_ttl_at_most:
                "A dead waiter delays the others until its queue entry expires: after its `queue_ttl`, or [later in a long queue](../limits.md).", except EXPIRES_LATE;
            waiting::a_free_lock_is_never_reported_as_busy:
                "On a slow network, a wait for a free lock can fail with `Timeout`, but its message does not call the lock busy.", except SEMAPHORE_NEEDS_VOTES;
        },
    ),
    (
        "Holding",
        promises! {
            holds::the_watchdog_keeps_a_lock_beyond_its_ttl:
                "The watchdog keeps a lock beyond its ttl.";
            holds::a_refresh_gives_a_hold_its_whole_ttl_again:
                "`refresh` gives a hold its whole ttl again.";
            holds::a_hold_that_is_not_renewed_ends_before_the_next_grant:
                "A hold that is not renewed is reported as lost before anybody else gets the lock, and stays lost.";
            holds::the_lock_of_a_dead_holder_is_free_after_its_ttl:
                "The lock of a dead holder is free after its ttl.", except EXPIRES_LATE;
            holds::max_hold_ends_a_hold_and_frees_the_lock:
                "`max_hold` ends a hold and frees the lock.";
            holds::a_loss_that_only_the_release_finds_is_reported_once:
                "If the release of a guard, dropped or explicit, finds the lock gone, the client reports and counts one loss.";
            holds::a_task_that_drops_its_guard_can_take_the_lock_again_at_once:
                "A task that drops its guard can take the lock again at once, with a higher fence.";
            holds::a_dropped_guard_frees_its_lock_while_the_task_computes:
                "A dropped guard frees its lock even if the task then blocks its thread, except over your own connection.";
            holds::hundreds_of_holders_of_one_semaphore_keep_their_permits (weight 8):
                "Hundreds of holders of one semaphore keep their permits, and do not disturb other locks.", except NO_CROWDS, except SEMAPHORE_NEEDS_VOTES;
        },
    ),
    (
        "Readers, semaphores and owners",
        promises! {
            sharing::readers_share_a_lock_and_exclude_writers:
                "Readers share a lock, and exclude writers.";
            sharing::new_readers_do_not_overtake_a_waiting_writer:
                "New readers do not overtake a waiting writer.", except QUORUM_ORDER;
            sharing::a_far_reader_is_not_refused_beside_near_ones:
                "A reader with a slow network is not refused beside faster ones.", except NEAR_CLIENTS_WIN, except NO_NETWORK;
            sharing::a_semaphore_grants_all_of_its_permits_and_no_more:
                "A semaphore grants all of its permits and no more, and refuses another limit.", except SEMAPHORE_NEEDS_VOTES;
            owners::an_owner_enters_its_lock_again_up_to_its_limit:
                "An owner acquires its lock again with the same fence, also from another process, up to its limit.";
            owners::a_reader_can_upgrade_and_two_upgrades_are_refused:
                "An owner can upgrade a read lock to a write lock. A second upgrader gets `Deadlock`.";
            owners::a_writer_that_downgrades_lets_other_readers_in:
                "An owner that downgrades a write lock to a read lock lets other readers in.";
            owners::an_owner_keeps_only_the_permits_of_its_remaining_guards:
                "An owner keeps only the permits that its remaining guards need.", except SEMAPHORE_NEEDS_VOTES;
        },
    ),
    (
        "Leases and pipelines",
        promises! {
            leases::a_lease_outlives_its_client_and_another_one_resumes_it:
                "A lease outlives its process. Another process resumes, refreshes and releases it with the ticket.";
            leases::an_extension_lasts_for_its_term:
                "An extension lasts for its term.";
            leases::neither_a_resume_nor_a_short_extension_changes_the_end_of_a_lease:
                "Neither `resume` nor a shorter extension changes the end of a lease.", except EXPIRES_LATE;
            leases::a_short_lease_ends_with_its_term_also_after_a_wait:
                "A short lease ends with its term, also after a wait.", except EXPIRES_LATE;
            leases::an_ended_lease_stays_ended_and_disturbs_no_later_holder:
                "A lease that has expired, was released or was broken stays ended. Its ticket disturbs no later holder.", except EXPIRES_LATE;
            leases::a_released_lease_stays_released_if_a_server_misses_the_release:
                "A released lease stays ended even if one server has missed the release.", except NO_NETWORK;
            leases::a_lease_becomes_a_guard_that_is_renewed_and_released:
                "A lease can become a guard, which is renewed and released.";
        },
    ),
    (
        "True answers",
        promises! {
            answers::no_try_says_busy_in_a_known_outage:
                "Once a client knows of an outage, each of its concurrent tries of a free lock fails.", except NO_NETWORK;
            answers::each_of_several_locks_falls_back_in_an_outage:
                "If one lock of `lock_all` has met an outage, the later ones on its node fall back too. Its tasks count as waiting.", except NO_NETWORK;
            answers::a_brief_stall_leaves_a_busy_lock_busy:
                "A wait for a busy lock calls no fallback if the store is silent for less than its last second.", except NO_NETWORK;
            answers::one_closed_connection_opens_no_breaker:
                "A `Breaker` stays closed if the connections close once, with many requests in flight.", except NO_NETWORK;
            answers::concurrent_tasks_of_an_owner_keep_its_limit:
                "Concurrent tasks of an owner get no more guards than its limit.";
            answers::a_lease_that_has_run_out_counts_as_lost:
                "The release of a lease that has run out counts one loss.";
        },
    ),
    (
        "Outages",
        promises! {
            outages::a_holder_that_is_cut_off_stops_before_the_next_grant:
                "A holder that is cut off learns of the loss before anybody else gets the lock. Its late renewals change nothing.", except NO_NETWORK;
            outages::a_hold_and_its_release_outlast_a_short_outage:
                "A hold outlasts a short outage, and a release that failed is repeated.", except NO_NETWORK;
            outages::a_wait_outlasts_an_outage_and_a_timeout_names_it:
                "A wait outlasts an outage. With a timeout it fails as `Unavailable`.", except NO_NETWORK;
            outages::a_fallback_is_used_for_an_outage_and_not_for_a_busy_lock:
                "The fallback handler is called for an outage, and not for a busy lock.", except NO_NETWORK;
            outages::a_request_is_sent_again_if_its_idle_connection_was_closed:
                "`try_lock`, a read and `refresh` succeed although the server has closed the idle connection unnoticed.", except NO_NETWORK;
            slowness::a_slow_store_costs_no_hold_and_grants_a_free_lock:
                "While each operation is answered within a quarter of the ttl, and within 20 s, a hold is kept and a wait gets a free lock. `keep_for` and `retry` [narrow this](../locks.md#a-slow-store).", except NO_NETWORK;
            slowness::a_dead_connection_costs_no_hold_whatever_the_limits_of_the_store:
                "A connection that dies in silence is replaced in time for the next renewals, also after a late answer, and with long time limits in the URL.", except NO_NETWORK;
            slowness::a_waiter_that_gets_no_answers_says_so_and_leaves_the_lock_to_others:
                "A waiter whose requests arrive, but get no answers, reports that and leaves the lock to others.", except NO_NETWORK;
        },
    ),
    (
        "Leaders and jobs",
        promises! {
            leaders::one_candidate_leads_at_a_time_and_hands_over_at_its_shutdown:
                "One candidate leads at a time. At a shutdown its work ends first, and then the next one leads.";
            leaders::observers_see_the_leader_and_its_successor:
                "Observers see the leader, and its successor after `step_down`.", except QUORUM_ORDER;
            jobs::each_slot_of_a_job_is_run_by_one_machine (weight 4):
                "Each slot of a job is run by one machine.";
            leaders::one_client_serves_a_lock_a_job_and_a_leader_together:
                "One client with the default options serves a lock, a job and a leader together.";
            leaders::a_started_job_and_leader_go_on_after_a_panic_until_they_are_stopped (weight 4):
                "After `start`, a job and a leader go on after a panic of their work, and `stop` releases their locks.";
            jobs::a_slot_is_started_as_often_as_its_attempts_allow:
                "A slot that fails is started as often as `attempts` allows, and the failure is recorded.";
            jobs::the_attempt_delay_holds_for_all_machines:
                "After a failure on one machine, another one waits for the `attempt_delay`.";
            jobs::a_failure_stays_in_the_history_after_a_success:
                "A failure and its cause stay in a job's history after a success.", except RING_SPREADS_JOBS;
            jobs::a_retry_allows_exactly_one_more_attempt:
                "A retry of a slot without attempts left allows exactly one more, however many operators and machines race.";
            jobs::a_slot_that_did_not_run_is_in_the_history:
                "A slot that did not run is in the job's history.", except RING_SPREADS_JOBS;
            jobs::a_trigger_starts_one_run_and_uses_up_no_slot:
                "A trigger starts one run, and uses up no slot.", except RING_SPREADS_JOBS;
            jobs::a_paused_job_starts_nothing_until_it_is_resumed:
                "A paused job starts nothing until it is resumed.", except RING_SPREADS_JOBS;
            jobs::a_job_is_listed_until_it_is_forgotten:
                "A job is listed, and its slot counts as done, until the job is forgotten.", except RING_LISTS_ALL, except FORGETTING_NEEDS_ALL;
        },
    ),
    (
        "Your program",
        promises! {
            program::holds_are_renewed_while_the_program_is_blocked:
                "While the process runs and the store is healthy, locks, permits, leaders and jobs are renewed, also if the program blocks all of its workers.", except NO_THREAD, except RING_SPREADS_JOBS;
            program::a_hold_does_not_depend_on_the_runtime_that_opened_its_client:
                "A hold goes on if the runtime that opened its client is no longer driven, or shuts down.", except NO_THREAD;
            program::a_blocked_program_releases_dropped_guards_and_notices_a_broken_lock:
                "While the program is blocked, a dropped guard is released, and a broken lock is noticed.", except NO_NOTIFICATIONS, except NO_THREAD;
            [Once] program::a_guard_that_is_dropped_as_main_returns_is_released:
                "A guard that is dropped as `main` returns is released, if the store answers within a second and before any hold's deadline, and the process has lost no lock.", except NO_THREAD;
            [Once] exit::exit_waits_neither_after_a_loss_nor_beyond_a_deadline:
                "A process that exits does not wait beyond the deadline of one of its holds, and not at all once it has learned of a loss.", except NO_THREAD;
            [Once] exit::nothing_is_granted_once_the_process_exits:
                "While the end of a process waits for a release, its other threads get no further lock.", except NO_THREAD;
            [Once] load::futures_that_nobody_polls_hold_up_no_other_task (weight 8):
                "A task that polls its lock futures late holds up no other task.";
            [Once] program::a_log_that_nobody_reads_costs_no_hold:
                "Unless its level is `DEBUG` or `TRACE`, a log that blocks because nobody reads it costs no hold.", except NO_THREAD;
            [Once] program::after_a_fork_a_new_client_works_and_an_inherited_one_fails:
                "After `fork`, a new store and client work in the child. An inherited client leaves the parent's locks alone. It fails at once, but [can hang if its store was busy](../locks.md#frozen-and-forked-processes).", except REFUSED_AFTER_FORK;
            [Once] program::clients_share_their_threads_which_let_the_process_end:
                "All clients of a process share their threads, which do not keep the process from ending.";
            [Once] load::a_crowd_of_releases_starves_no_renewal (weight 8):
                "Thousands of releases at once, 40 ms from the store, cost no other lock its hold.", except NO_CROWDS;
            [Once] load::a_crowd_of_tasks_on_free_locks_gets_no_error (weight 16):
                "A large load makes a healthy store slower: thousands of tasks, 40 ms from the store, get no error and lose no hold.", except NO_CROWDS;
        },
    ),
    (
        "Closing a client",
        promises! {
            closing::close_waits_for_dropped_guards_and_their_events:
                "`close` waits until dropped guards are released, and until `on_event` has received the events.";
            closing::close_ends_the_waits_of_its_client:
                "`close` ends the waits of its client.";
            closing::close_waits_until_a_leader_has_handed_over:
                "`close` waits until a leader has handed over, and a candidate has left the queue.";
            closing::the_last_client_that_closes_leaves_no_connection:
                "`close` closes the connections, unless a guard or another client still uses the store.", except NO_NETWORK;
            closing::a_task_that_was_waiting_leaves_no_connection_after_close:
                "`close` also closes the connections if a task is waiting for a lock.", except NO_NETWORK;
            closing::close_lets_a_job_finish_a_short_run:
                "`close` lets a job finish and record a run that takes no longer than the ttl.";
        },
    ),
    (
        "Servers, users and maintenance",
        promises! {
            rights::a_user_with_the_documented_rights_takes_locks:
                "A user with only the documented permissions takes locks, waits for them and runs jobs. On Redis, that user needs no `SCAN`.", except NO_SERVER;
            rights::a_user_who_may_only_read_lists_locks_and_jobs:
                "A user who may only read lists locks and jobs.", except NO_SERVER, except RING_LISTS_ALL;
            [Once] servers::a_url_of_two_separate_deployments_gives_no_second_holder:
                "A URL that names two separate deployments is refused, or its clients exclude each other.", except ONE_ADDRESS, except TWO_PRIMARIES;
            [Once] servers::a_member_that_comes_back_as_a_separate_server_grants_nothing:
                "A member that comes back as a separate, empty server grants nothing to a client that was connected before.", except NO_CLUSTER;
            [Once] servers::a_server_at_its_limit_of_connections_is_named_and_waited_for:
                "A server at its limit of connections is an outage: the error names the cause, and a wait goes on.", except NO_CONNECTION_LIMIT;
            [Once] routines::the_routines_of_an_operator_cost_no_hold:
                "The [maintenance tasks](../maintenance.md) that keep the data cost no hold and no wait.", except NO_ROUTINES;
            [Once] routines::after_a_restore_the_holder_notices_and_the_store_is_safe_again:
                "After a restore, a wait goes on, a forgotten holder notices at its next renewal, and locks exclude again.", except NO_ROUTINES;
            [Once] servers::nothing_is_acknowledged_that_the_required_copies_lack:
                "No grant or renewal is acknowledged before a synchronous standby, the `replicas` of the URL or a majority of etcd has it.", except COPIES_IN_ETCD, except NO_SERVER;
            [Once] servers::a_fence_rises_after_a_break_although_the_clock_of_the_client_is_behind:
                "A fence rises after `break_lock` also if the client's clock is a day behind.", except NO_SERVER, except CLOCK_AS_ON_REDIS;
            [Long] maintenance::a_contended_lease_survives_a_change_of_members:
                "A ticket survives a change of members under contention, with the old and with the new URL.", except NO_MEMBERS;
            [Long] maintenance::a_forgotten_job_stays_forgotten_when_a_former_member_returns:
                "A forgotten job stays forgotten when a former member returns.", except NO_MEMBERS, except NO_RETURN;
        },
    ),
    (
        "Transactions",
        promises! {
            transactions::a_commit_writes_everything_or_nothing_and_only_for_the_holder:
                "A commit writes everything or nothing, and only while the lock is held.", except ONLY_REDIS;
            transactions::a_verified_transaction_keeps_the_lock_until_it_ends:
                "A transaction that has verified the lock keeps it until it ends.", except ONLY_POSTGRES;
        },
    ),
];
