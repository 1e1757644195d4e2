//! The promises, and the exceptions that stores have. `dev/docs/promises.md` shows both as they stand here.

use std::time::Duration;

use futures_util::future::LocalBoxFuture;

use crate::checks::{
    answers, closing, exit, holds, job_bulk, job_changes, job_control, job_incidents, job_pipelines, job_restore, jobs,
    leaders, leases, load, locks, machines, maintenance, outages, owners,
};
use crate::checks::{
    program, rate_limits, rights, routines, running, semaphores, servers, sharing, slowness, transactions, waiting,
};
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
    text: "On etcd, a hold or a waiter can expire up to 3 s late, and a new etcd leader [restarts every TTL](../../docs/stores/etcd.md#limits). On Kubernetes, it can expire up to [`skew` plus 2 s](../../docs/stores/kubernetes.md#guarantees) late.",
};
const NO_NOTIFICATIONS: &Exception = &Exception {
    stores: &[Kubernetes],
    during: None,
    effect: Effect::AtRenewal,
    text: "On Kubernetes, a holder doesn't learn that its lock was broken until its next renewal.",
};
const NO_BROADCASTS: &Exception = &Exception {
    stores: &[Sqlite, Etcd, Kubernetes],
    during: None,
    effect: Effect::NotKept,
    text: "On SQLite, etcd and Kubernetes, a job can take [up to a minute](../../docs/job-pipelines.md) to notice a run that it didn't expect.",
};
const NEAR_CLIENTS_WIN: &Exception = &Exception {
    stores: &[Kubernetes],
    during: None,
    effect: Effect::NotKept,
    text: "On Kubernetes, a distant client can lose every race for a contended Lease.",
};
const NO_CROWDS: &Exception = &Exception {
    stores: &[Kubernetes],
    during: None,
    effect: Effect::NotKept,
    text: "Kubernetes supports [100 holders and waiters per lock](../../docs/stores/kubernetes.md#limits), and isn't tested with thousands of locks.",
};
const COPIES_IN_ETCD: &Exception = &Exception {
    stores: &[Kubernetes],
    during: None,
    effect: Effect::NotKept,
    text: "Not tested on Kubernetes, whose API server leaves replication to its etcd.",
};
const QUORUM_ORDER: &Exception = &Exception {
    stores: &[RedisQuorum, PostgresQuorum],
    during: None,
    effect: Effect::OvertakesAfter(Duration::from_millis(5)),
    text: "A quorum keeps its queue on one server. If that server takes more than 5 ms to respond, a new request can overtake the waiters.",
};
const NO_NETWORK: &Exception = &Exception {
    stores: &[Memory, Sqlite],
    during: None,
    effect: Effect::NotKept,
    text: "Not tested on the memory store or SQLite, which don't use a network.",
};
const NO_ROUTINES: &Exception = &Exception {
    stores: &[Memory],
    during: None,
    effect: Effect::NotKept,
    text: "The memory store has no maintenance tasks or backups.",
};
const REFUSED_AFTER_FORK: &Exception = &Exception {
    stores: &[Sqlite],
    during: None,
    effect: Effect::Refused,
    text: "The child can't open a SQLite file that [was open at the time of the fork](../../docs/stores/sqlite.md#limits).",
};
const NO_THREAD: &Exception = &Exception {
    stores: &[Memory],
    during: None,
    effect: Effect::NotKept,
    text: "The memory store, and any store that uses [your own connection](../../docs/connect.md), renew and release locks on your runtime, so they need it to have a free thread. [By default](../../tenure/src/store/shared/contract.rs), so does a custom store.",
};
const SEMAPHORE_NEEDS_VOTES: &Exception = &Exception {
    stores: &[RedisQuorum, PostgresQuorum],
    during: Some(Incident::MinorityDown),
    effect: Effect::NotKept,
    text: "On a quorum, a semaphore needs [more than a simple majority of votes](../../docs/stores/quorum.md#guarantees). With three servers, all of them must be up.",
};
const RESIZABLE_NEEDS_ALL: &Exception = &Exception {
    stores: &[RedisQuorum, PostgresQuorum],
    during: Some(Incident::MinorityDown),
    effect: Effect::NotKept,
    text: "On a quorum, a [resizable semaphore](../../docs/locks.md#change-a-semaphores-limit) needs every server to be up.",
};
const NO_QUORUM: &Exception = &Exception {
    stores: &[Memory, Sqlite, Postgres, Etcd, Kubernetes, Redis, Sentinel, Cluster, Ring],
    during: None,
    effect: Effect::NotKept,
    text: "Only applies to quorums.",
};
const RING_LISTS_ALL: &Exception = &Exception {
    stores: &[Ring],
    during: Some(Incident::MinorityDown),
    effect: Effect::NotKept,
    text: "A ring can't list anything while one of its servers is down.",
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
    text: "A quorum can only forget a job while all of its servers are up.",
};
const ONLY_REDIS: &Exception = &Exception {
    stores: &[Memory, Sqlite, Postgres, Etcd, Kubernetes, RedisQuorum, PostgresQuorum, Ring],
    during: None,
    effect: Effect::Unsupported,
    text: "[Commits](../../docs/protecting-writes.md#fenced-commits-on-redis) require a single Redis server, Sentinel or Redis Cluster.",
};
const ONLY_POSTGRES: &Exception = &Exception {
    stores: &[Memory, Sqlite, Etcd, Kubernetes, Redis, Sentinel, Cluster, RedisQuorum, PostgresQuorum, Ring],
    during: None,
    effect: Effect::Unsupported,
    text: "`verify` requires a single Postgres database.",
};
const NO_SERVER: &Exception = &Exception {
    stores: &[Memory, Sqlite],
    during: None,
    effect: Effect::NotKept,
    text: "Not tested on the memory store or SQLite, which have no server.",
};
const CLOCK_AS_ON_REDIS: &Exception = &Exception {
    stores: &[Sentinel, Cluster],
    during: None,
    effect: Effect::NotKept,
    text: "Not tested on Sentinel or Redis Cluster, which generate fencing tokens the same way as a single Redis server.",
};
const ONE_ADDRESS: &Exception = &Exception {
    stores: &[Memory, Sqlite, Kubernetes, Redis],
    during: None,
    effect: Effect::NotKept,
    text: "Not tested on the memory store, SQLite, Kubernetes or a single Redis server, whose URLs contain only one address.",
};
const TWO_PRIMARIES: &Exception = &Exception {
    stores: &[Postgres],
    during: None,
    effect: Effect::NotKept,
    text: "A Postgres client uses any host in its URL that accepts writes, so two primaries can each grant the same lock. `tenure doctor` reports such URLs.",
};
const NO_CONNECTION_LIMIT: &Exception = &Exception {
    stores: &[Memory, Sqlite, Etcd, Kubernetes],
    during: None,
    effect: Effect::NotKept,
    text: "Not tested on the memory store, SQLite, etcd or Kubernetes, which have no setting to limit connections.",
};
const KEEPS_NOTES: &Exception = &Exception {
    stores: &[Memory, Sqlite, Postgres, Etcd, Kubernetes, RedisQuorum, PostgresQuorum],
    during: None,
    effect: Effect::NotKept,
    text: "Only tested on a single Redis server, Sentinel, Cluster and a ring of Redis servers. The other stores keep jobs on disk or on a majority of servers.",
};
const RING_WAITS_AFTER_RESTART: &Exception = &Exception {
    stores: &[Ring],
    during: None,
    effect: Effect::NotKept,
    text: "Not tested on a ring, where no job can run until `longest_ttl` after such a restart.",
};
const NO_CLUSTER: &Exception = &Exception {
    stores: &[Memory, Sqlite, Postgres, Kubernetes, Redis, Sentinel, RedisQuorum, PostgresQuorum, Ring],
    during: None,
    effect: Effect::NotKept,
    text: "Only tested on etcd and Redis Cluster, whose servers know which cluster they belong to.",
};
const NO_MEMBERS: &Exception = &Exception {
    stores: &[Memory, Sqlite, Postgres, Kubernetes, Redis, Sentinel],
    during: None,
    effect: Effect::NotKept,
    text: "Not tested on stores that have no members.",
};
const NO_RETURN: &Exception = &Exception {
    stores: &[Etcd, Cluster],
    during: None,
    effect: Effect::NotKept,
    text: "Not tested on etcd or Redis Cluster, where a former member never returns with stale data.",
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
                "Locks provide mutual exclusion, and each grant has a higher fencing token than the last.";
            running::run_returns_the_result_of_the_work_and_always_releases_the_lock:
                "`run` returns the work's result, cancels the work if the lock is lost, and releases the lock.", except NO_NOTIFICATIONS;
            locks::each_of_a_crowd_of_processes_gets_its_turn (weight 8):
                "Every contending process gets its turn, and readers never block each other.";
            locks::any_text_is_the_name_of_a_lock_of_its_own:
                "Any string of up to 256 bytes can be a lock name.";
            locks::several_locks_are_taken_all_or_none:
                "`lock_all` acquires all of its locks or none, and callers that list them in opposite orders don't deadlock.";
            locks::a_broken_lock_stops_its_holder_and_goes_on_with_a_higher_fence:
                "`break_lock` cancels the holder's protected work, and the next holder gets a higher fencing token.", except NO_NOTIFICATIONS;
            locks::a_break_ends_exactly_the_broken_holds_of_its_own_client:
                "By the time `break_lock` or `break_holder` returns, the calling client has lost those of its own holds that the call broke, and no others.";
            locks::others_see_who_holds_a_lock_and_who_waits:
                "`info` shows the holder and the waiters, with their owner, fencing token and purpose.";
            locks::a_list_has_the_locks_that_are_in_use:
                "`list` returns the locks that are in use.", except RING_LISTS_ALL;
            locks::events_and_metrics_show_each_grant_and_release:
                "Every grant and release shows up in events and metrics.";
        },
    ),
    (
        "Waiting",
        promises! {
            waiting::a_request_that_gives_up_leaves_nothing_behind:
                "A request leaves nothing behind if it gives up, whether it was non-blocking, timed out, ran out of retries or was cancelled.";
            waiting::waiters_are_served_in_the_order_of_their_requests:
                "Waiting processes get the lock in FIFO order.";
            waiting::a_release_wakes_a_waiter_also_of_a_new_client:
                "A release wakes the next waiter, even if that waiter's client has only just been opened.";
            waiting::a_guard_starts_with_its_whole_ttl_also_after_a_wait:
                "A guard that the store has just granted starts with its full TTL, minus the request's round trip. Time spent in the queue costs it at most 5%.";
            waiting::the_tasks_of_one_process_do_not_starve_another:
                "One process's tasks can't starve another process.";
            waiting::a_kept_lock_goes_to_the_next_process_that_asks:
                "A cached lock (`keep_for`) that isn't in use goes to the next process that asks for it.";
            waiting::a_dead_waiter_delays_the_others_by_its_queue_ttl_at_most:
                "A crashed waiter delays the others until its queue entry expires, which happens after its `queue_ttl`, or [later in a long queue](../../docs/limits.md).", except EXPIRES_LATE;
            waiting::a_free_lock_is_never_reported_as_busy:
                "On a slow network, waiting for a free lock can fail with `Timeout`, but the error message doesn't claim that the lock was busy.", except SEMAPHORE_NEEDS_VOTES;
        },
    ),
    (
        "Holding",
        promises! {
            holds::the_watchdog_keeps_a_lock_beyond_its_ttl:
                "The watchdog keeps a lock held beyond its TTL.";
            holds::a_refresh_gives_a_hold_its_whole_ttl_again:
                "`refresh` restores a lock's full TTL.";
            holds::a_hold_that_is_not_renewed_ends_before_the_next_grant:
                "A lock that isn't renewed is reported as lost before anyone else can acquire it, and it stays lost.";
            holds::the_lock_of_a_dead_holder_is_free_after_its_ttl:
                "A crashed holder's lock is free after its TTL.", except EXPIRES_LATE;
            holds::max_hold_ends_a_hold_and_frees_the_lock:
                "`max_hold` ends a hold and frees the lock.";
            holds::a_loss_that_only_the_release_finds_is_reported_once:
                "If a guard is dropped or explicitly released and the lock turns out to be gone, the client reports and counts exactly one lost lock.";
            holds::a_task_that_drops_its_guard_can_take_the_lock_again_at_once:
                "A task that drops its guard can reacquire the lock immediately, with a higher fencing token.";
            holds::a_dropped_guard_frees_its_lock_while_the_task_computes:
                "Dropping a guard releases its lock even if the task then blocks its thread, unless the store uses your own connection.";
            holds::hundreds_of_holders_of_one_semaphore_keep_their_permits (weight 16):
                "Hundreds of holders of one semaphore all keep their permits, without affecting other locks.", except NO_CROWDS, except SEMAPHORE_NEEDS_VOTES;
        },
    ),
    (
        "Readers, semaphores and owners",
        promises! {
            sharing::readers_share_a_lock_and_exclude_writers:
                "Readers share a lock with each other, and exclude writers.";
            sharing::new_readers_do_not_overtake_a_waiting_writer:
                "New readers don't overtake a waiting writer.", except QUORUM_ORDER;
            sharing::a_far_reader_is_not_refused_beside_near_ones:
                "A reader on a slow network isn't turned away while faster readers are using the lock.", except NEAR_CLIENTS_WIN, except NO_NETWORK;
            sharing::a_semaphore_grants_all_of_its_permits_and_no_more:
                "A semaphore grants all of its permits and no more, and rejects callers that specify a different limit.", except SEMAPHORE_NEEDS_VOTES;
            semaphores::resizable_permits_of_different_limits_add_up_exactly:
                "A resizable semaphore accepts callers with different limits, and grants permits until their fractions fill it.", except RESIZABLE_NEEDS_ALL;
            semaphores::a_rolling_change_of_the_limit_fails_no_call (weight 4):
                "Under load, changing a resizable semaphore's limit from 2 to 5 and back fails no call, and never admits more than 5 holders.", except RESIZABLE_NEEDS_ALL;
            rate_limits::a_rate_limit_admits_no_more_than_its_limit_in_a_window:
                "A rate limit refuses a call that doesn't fit and says when to retry. A waiting call is admitted once the window has passed.", except RESIZABLE_NEEDS_ALL, except EXPIRES_LATE;
            rate_limits::callers_with_different_limits_share_a_rate_limit:
                "While a rate limit is being changed, each call counts as a fraction of its own caller's limit. An impossible cost or limit is an error.", except RESIZABLE_NEEDS_ALL;
            [Once] semaphores::a_quorum_says_that_a_resizable_semaphore_needs_every_node:
                "While one of a quorum's nodes is down, a request for a resizable semaphore fails with an error that says why.", except NO_QUORUM;
            [Long] semaphores::a_used_up_semaphore_is_busy_with_as_many_holders_as_the_store_allows (weight 16):
                "A non-blocking attempt on a used-up semaphore reports busy, even if the store has no room for another holder.";
            owners::an_owner_enters_its_lock_again_up_to_its_limit:
                "An owner can reacquire its lock with the same fencing token, even from another process, up to its reentrancy limit.";
            owners::a_reader_can_upgrade_and_two_upgrades_are_refused:
                "An owner can upgrade a read lock to a write lock. A second upgrader gets `Deadlock`.";
            owners::a_writer_that_downgrades_lets_other_readers_in:
                "When an owner downgrades a write lock to a read lock, other readers can acquire it.";
            owners::an_owner_keeps_only_the_permits_of_its_remaining_guards:
                "An owner keeps only the permits that its remaining guards need.", except SEMAPHORE_NEEDS_VOTES;
        },
    ),
    (
        "Leases and pipelines",
        promises! {
            leases::a_lease_outlives_its_client_and_another_one_resumes_it:
                "A lease outlives its process. With the ticket, another process can resume, refresh and release it.";
            leases::an_extension_lasts_for_its_term:
                "An extended lease lasts for its new term.";
            leases::neither_a_resume_nor_a_short_extension_changes_the_end_of_a_lease:
                "Neither `resume` nor a shorter extension changes when a lease expires.", except EXPIRES_LATE;
            leases::a_short_lease_ends_with_its_term_also_after_a_wait:
                "A short lease expires at the end of its term, even if it had to wait for the lock.", except EXPIRES_LATE;
            leases::an_ended_lease_stays_ended_and_disturbs_no_later_holder:
                "Once a lease has expired, been released or been broken, it can't be revived, and its ticket has no effect on later holders.", except EXPIRES_LATE;
            leases::a_released_lease_stays_released_if_a_server_misses_the_release:
                "A released lease stays released, even if one server missed the release.", except NO_NETWORK;
            leases::a_lease_becomes_a_guard_that_is_renewed_and_released:
                "A lease can be converted into a guard, which is then renewed and released as usual.";
        },
    ),
    (
        "Accurate results",
        promises! {
            answers::no_try_says_busy_in_a_known_outage:
                "Once a client has detected an outage, all of its concurrent `try_lock` calls on a free lock return an error instead of reporting it as busy.", except NO_NETWORK;
            answers::each_of_several_locks_falls_back_in_an_outage:
                "If one of the locks in a `lock_all` call runs into an outage, the later ones on the same node take the fallback too. Tasks in `lock_all` are counted as waiting in the metrics.", except NO_NETWORK;
            answers::a_brief_stall_leaves_a_busy_lock_busy:
                "A wait for a busy lock doesn't call the fallback if the store stalls for less than a second at the end of the wait.", except NO_NETWORK;
            answers::one_closed_connection_opens_no_breaker:
                "A `Breaker` doesn't open if the connections drop once, even with many requests in flight.", except NO_NETWORK;
            answers::concurrent_tasks_of_an_owner_keep_its_limit:
                "An owner's concurrent tasks never get more guards than its reentrancy limit allows.";
            answers::a_lease_that_has_run_out_counts_as_lost:
                "Releasing an expired lease counts as one lost lock.";
        },
    ),
    (
        "Outages",
        promises! {
            outages::a_holder_that_is_cut_off_stops_before_the_next_grant:
                "A holder that is cut off from the store learns that its lock is lost before anyone else can acquire it. Renewals that arrive late have no effect.", except NO_NETWORK;
            outages::a_hold_and_its_release_outlast_a_short_outage:
                "A held lock survives a short outage, and a failed release is retried.", except NO_NETWORK;
            outages::a_wait_outlasts_an_outage_and_a_timeout_names_it:
                "A wait continues through an outage. If it has a timeout, it fails with `Unavailable`.", except NO_NETWORK;
            outages::a_fallback_is_used_for_an_outage_and_not_for_a_busy_lock:
                "The fallback handler is called for an outage, but not for a busy lock.", except NO_NETWORK;
            outages::a_request_is_sent_again_if_its_idle_connection_was_closed:
                "`try_lock`, `info` and `refresh` succeed even if the server has closed an idle connection without the client noticing.", except NO_NETWORK;
            slowness::a_slow_store_costs_no_hold_and_grants_a_free_lock:
                "As long as the store answers each operation within a quarter of the TTL and within 20 s, held locks stay held and a wait acquires a free lock. `keep_for` and `retry` [tighten these limits](../../docs/ttl-and-outages.md#a-slow-store).", except NO_NETWORK;
            slowness::a_dead_connection_costs_no_hold_whatever_the_limits_of_the_store:
                "A connection that dies silently is replaced in time for the next renewals, even after a late reply and with long timeouts in the URL.", except NO_NETWORK;
            slowness::a_waiter_that_gets_no_answers_says_so_and_leaves_the_lock_to_others:
                "If a waiter's requests reach the store but the replies never arrive, it reports the problem and leaves the lock to others.", except NO_NETWORK;
        },
    ),
    (
        "Leaders and jobs",
        promises! {
            leaders::one_candidate_leads_at_a_time_and_hands_over_at_its_shutdown:
                "Only one candidate leads at a time. At shutdown, the leader's work stops before the next candidate takes over.";
            leaders::observers_see_the_leader_and_its_successor:
                "Observers see the leader, and see its successor after `step_down`.", except QUORUM_ORDER;
            jobs::each_slot_of_a_job_is_run_by_one_machine (weight 4):
                "Each of a job's slots runs on one machine.";
            leaders::one_client_serves_a_lock_a_job_and_a_leader_together:
                "A single client with default options can handle a lock, a job and a leader at the same time.";
            leaders::a_started_job_and_leader_go_on_after_a_panic_until_they_are_stopped (weight 4):
                "After `start`, a job or leader keeps running even if its work panics, and `stop` releases its lock.";
            jobs::a_slot_is_started_as_often_as_its_attempts_allow:
                "A failing slot is started as many times as `attempts` allows, and the failure is recorded.";
            jobs::the_attempt_delay_holds_for_all_machines:
                "After a failure on one machine, other machines also wait for the `attempt_delay`.";
            jobs::a_failure_stays_in_the_history_after_a_success:
                "A failure and its cause stay in the job's history after a later run succeeds.", except RING_SPREADS_JOBS;
            jobs::a_retry_allows_exactly_one_more_attempt:
                "Retrying a slot that has no attempts left allows exactly one more, no matter how many operators and machines race to do it.";
            jobs::a_slot_that_did_not_run_is_in_the_history:
                "A slot that didn't run appears in the job's history.", except RING_SPREADS_JOBS;
            jobs::a_trigger_starts_one_run_and_uses_up_no_slot:
                "A trigger starts one run, without using up a slot.", except RING_SPREADS_JOBS;
            jobs::a_paused_job_starts_nothing_until_it_is_resumed:
                "A paused job doesn't start any runs until it is resumed.", except RING_SPREADS_JOBS;
            job_bulk::many_jobs_are_paused_resumed_and_forgotten_together:
                "Pausing many jobs at once keeps their existing pauses. Pausing, resuming or forgetting them affects no other job.", except RING_SPREADS_JOBS, except FORGETTING_NEEDS_ALL;
            job_control::a_stop_ends_one_attempt_under_its_lock_and_allows_no_other:
                "A stopped attempt keeps its lock while it cleans up, raises no alert, and is the last one of its slot. A late request doesn't affect a later attempt.", except RING_SPREADS_JOBS;
            job_control::a_stop_reports_work_that_had_to_be_cancelled:
                "If the work doesn't return within the grace period, a stop reports it as cancelled rather than stopped.", except RING_SPREADS_JOBS;
            job_control::work_that_blocks_its_task_is_reported_as_slow_and_sees_a_stop:
                "Work that blocks the job's task still raises its slow alert, and sees a stop through `is_stopping`.", except RING_SPREADS_JOBS;
            job_control::a_stop_is_not_final_between_attempts_or_after_a_break:
                "A stop reports when another attempt may follow, or when the attempt has lost its lock. After `tenure break`, the job, its history, its alert and a stop give the same cause.", except RING_SPREADS_JOBS;
            job_control::a_slow_attempt_raises_one_alert_on_any_machine_and_keeps_running:
                "An attempt that exceeds `warn_after` keeps running, and any machine with the option can raise its one alert.", except RING_SPREADS_JOBS;
            job_control::output_is_stored_until_no_command_can_show_it:
                "Stored output is returned unchanged, survives its attempt's crash, and is deleted by the attempts that replace it, even if they store none.", except RING_SPREADS_JOBS;
            [Once] job_restore::a_scheduler_restores_the_run_and_the_pause_that_a_restart_has_lost:
                "If the servers restart without their data, a running scheduler writes back its job's latest run and pause, and raises an alert.", except KEEPS_NOTES;
            [Once] job_restore::a_scheduler_restores_whatever_is_missing_unless_it_was_forgotten:
                "If any of a job's notes are deleted without `forget`, a running scheduler writes back its latest run and pause. It doesn't bring a forgotten job back.";
            [Long] job_restore::a_success_during_an_outage_is_recorded_afterwards:
                "A scheduled run that succeeds during an outage is recorded once the store is back. It isn't repeated, and raises no alert.", except NO_NETWORK;
            job_incidents::a_slow_attempt_opens_the_incident_and_its_success_resolves_it:
                "`on_change` hears of an attempt that exceeds `warn_after`, and of its success.", except RING_SPREADS_JOBS;
            [Long] job_incidents::the_incident_of_a_forgotten_job_or_a_dead_daemon_is_resolved_once:
                "If a failing job is forgotten, or a daemon dies while it has an incident open, one daemon of the application resolves it.", except RING_SPREADS_JOBS, except FORGETTING_NEEDS_ALL;
            job_incidents::a_line_with_two_names_is_a_conflict:
                "If one crontab line runs under two names, both jobs keep running, and are reported as a conflict.", except RING_LISTS_ALL;
            job_pipelines::a_job_only_starts_after_its_predecessor_has_succeeded:
                "A job with `after` shows what it's waiting for, and only starts once that job has succeeded for its slot.", except RING_SPREADS_JOBS;
            [Once] job_pipelines::a_waiting_job_holds_no_lock_and_hears_of_a_repair_without_polling:
                "A waiting job holds no lock, and starts as soon as a retry of its predecessor has succeeded on another machine.", except NO_BROADCASTS;
            [Once] job_pipelines::a_slot_that_is_lost_by_waiting_alerts_and_names_the_predecessor:
                "A slot that is lost by waiting raises an alert that names the predecessor.";
            [Once] job_pipelines::a_spread_delays_a_run_and_leaves_its_slot_alone:
                "`spread` delays a run by the job's offset, and doesn't change its slot.";
            [Long] job_pipelines::a_daemon_catches_up_in_the_order_of_the_slots:
                "After downtime, a daemon's overdue line waits for the one whose slot was earlier.";
            job_pipelines::a_rerun_gets_its_slot_and_leaves_a_later_failure_standing:
                "A rerun gets the past slot that was asked for, and its success doesn't hide the failure of a later slot.", except RING_SPREADS_JOBS;
            job_changes::a_failing_job_is_reported_once_and_so_is_its_recovery:
                "Across all machines, `on_change` is called once when a slot has failed for good, and once after the next success.", except RING_SPREADS_JOBS;
            job_changes::a_recovery_never_overtakes_the_report_of_the_failure:
                "A recovery isn't reported until the report of the failure has ended, even if that runs on another machine.", except RING_SPREADS_JOBS;
            job_changes::a_slot_that_runs_out_of_time_is_reported_as_failing:
                "A failed slot that runs out of time before its last attempt is reported as failing.", except RING_SPREADS_JOBS;
            [Once] job_changes::a_recovery_is_reported_although_a_restart_has_lost_the_incident:
                "If the servers restart without their data while a job is failing, a running scheduler still reports its recovery.", except KEEPS_NOTES, except RING_WAITS_AFTER_RESTART;
            job_control::a_redrawn_line_replaces_its_earlier_state:
                "A running attempt's stored output shows the latest state of a redrawn line, even if that's no longer than the one before.", except RING_SPREADS_JOBS;
            job_control::forgotten_output_never_comes_back:
                "An attempt whose job is forgotten doesn't store its output again, even if the job has been scheduled again by the time it ends.", except RING_SPREADS_JOBS, except FORGETTING_NEEDS_ALL;
            jobs::a_job_is_listed_until_it_is_forgotten:
                "A job is listed, and its slot counts as done, until the job is forgotten.", except RING_LISTS_ALL, except FORGETTING_NEEDS_ALL;
            machines::a_machine_with_jobs_of_its_own_is_listed_until_it_is_forgotten:
                "A machine with `--each-host` jobs is listed until it is forgotten. That is refused while it's running, and deletes its jobs unless they're paused.", except RING_LISTS_ALL, except FORGETTING_NEEDS_ALL;
            machines::a_survivor_takes_care_of_the_jobs_of_dead_machines:
                "The surviving machines watch a dead host's own jobs, and delete those of an ephemeral one. They never delete a paused job, or one of a running host.", except RING_LISTS_ALL, except FORGETTING_NEEDS_ALL;
            [Once] machines::a_host_that_dies_with_the_stores_data_stays_listed:
                "If the store loses its data, a surviving daemon lists a dead host and its own jobs again.";
            machines::two_daemons_with_one_host_name_are_told_apart:
                "Of two machines with one host name, the younger takes another name until the older has gone. Two daemons on one machine open an incident instead.", except RING_LISTS_ALL, except FORGETTING_NEEDS_ALL;
            machines::a_job_that_no_machine_runs_raises_one_alert:
                "A job that none of its machines starts raises one alert on the machines that watch it.", except RING_SPREADS_JOBS;
        },
    ),
    (
        "Your program",
        promises! {
            program::holds_are_renewed_while_the_program_is_blocked:
                "As long as the process is running and the store is healthy, locks, permits, leaders and jobs are renewed, even if the program blocks all of its worker threads.", except NO_THREAD, except RING_SPREADS_JOBS;
            program::a_hold_does_not_depend_on_the_runtime_that_opened_its_client:
                "A lock stays held if the runtime that opened its client is no longer driven, or shuts down.", except NO_THREAD;
            program::a_blocked_program_releases_dropped_guards_and_notices_a_broken_lock:
                "Even while the program is blocked, dropped guards are released and broken locks are noticed.", except NO_NOTIFICATIONS, except NO_THREAD;
            [Once] program::a_guard_that_is_dropped_as_main_returns_is_released:
                "A guard that is dropped as `main` returns is released, provided that the store answers within a second and before any hold's deadline, and that the process hasn't lost a lock.", except NO_THREAD;
            [Once] exit::exit_waits_neither_after_a_loss_nor_beyond_a_deadline:
                "An exiting process never waits past the deadline of any of its holds, and doesn't wait at all once it knows that it has lost a lock.", except NO_THREAD;
            [Once] exit::nothing_is_granted_once_the_process_exits:
                "While an exiting process waits for a release, its other threads can't acquire any more locks.", except NO_THREAD;
            [Once] load::futures_that_nobody_polls_hold_up_no_other_task (weight 8):
                "A task that is slow to poll its lock futures doesn't hold up other tasks.";
            [Once] program::a_log_that_nobody_reads_costs_no_hold:
                "A log that blocks because nobody is reading it doesn't cause a lock to be lost, unless the log level is `DEBUG` or `TRACE`.", except NO_THREAD;
            [Once] program::after_a_fork_a_new_client_works_and_an_inherited_one_fails:
                "After `fork`, the child can open and use a new store and client. An inherited client leaves the parent's locks alone and fails immediately, though it [can hang if its store was busy](../../docs/limits.md#aws-lambda-and-fork).", except REFUSED_AFTER_FORK;
            [Once] program::clients_share_their_threads_which_let_the_process_end:
                "All of a process's clients share the same background threads, and those don't prevent it from exiting.";
            [Once] load::a_crowd_of_releases_starves_no_renewal (weight 8):
                "Thousands of simultaneous releases, with the store 40 ms away, don't cause any other lock to be lost.", except NO_CROWDS;
            [Once] load::a_crowd_of_tasks_on_free_locks_gets_no_error (weight 16):
                "Heavy load only slows a healthy store down: with the store 40 ms away, thousands of tasks see no errors and lose no locks.", except NO_CROWDS;
        },
    ),
    (
        "Closing a client",
        promises! {
            closing::close_waits_for_dropped_guards_and_their_events:
                "`close` waits until dropped guards have been released and `on_event` has received their events.";
            closing::close_ends_the_waits_of_its_client:
                "`close` ends the client's pending waits.";
            closing::close_waits_until_a_leader_has_handed_over:
                "`close` waits for a leader to hand over, and for a candidate to leave the queue.";
            closing::the_last_client_that_closes_leaves_no_connection:
                "`close` closes the connections, unless a guard or another client is still using the store.", except NO_NETWORK;
            closing::a_task_that_was_waiting_leaves_no_connection_after_close:
                "`close` closes the connections even if a task is waiting for a lock.", except NO_NETWORK;
            closing::close_lets_a_job_finish_a_short_run:
                "`close` lets a job finish and record its current run, if that takes no longer than the TTL.";
        },
    ),
    (
        "Servers, users and maintenance",
        promises! {
            rights::a_user_with_the_documented_rights_takes_locks:
                "A user with only the documented permissions can acquire locks, wait for them and run jobs. On Redis, that user doesn't need `SCAN`.", except NO_SERVER;
            rights::a_user_who_may_only_read_lists_locks_and_jobs:
                "A read-only user can list locks and jobs.", except NO_SERVER, except RING_LISTS_ALL;
            [Once] servers::a_url_of_two_separate_deployments_gives_no_second_holder:
                "A URL that names two separate deployments is either rejected, or its clients still exclude each other.", except ONE_ADDRESS, except TWO_PRIMARIES;
            [Once] servers::a_member_that_comes_back_as_a_separate_server_grants_nothing:
                "A member that comes back as a separate, empty server grants no locks to a client that was already connected.", except NO_CLUSTER;
            [Once] servers::a_server_at_its_limit_of_connections_is_named_and_waited_for:
                "A server at its connection limit is treated as an outage: the error names the cause, and waits continue.", except NO_CONNECTION_LIMIT;
            [Once] routines::the_routines_of_an_operator_cost_no_hold:
                "[Maintenance tasks](../../docs/maintenance.md) that preserve the data don't interrupt any holder or waiter.", except NO_ROUTINES;
            [Once] routines::after_a_restore_the_holder_notices_and_the_store_is_safe_again:
                "After a restore, waits continue, a holder that is missing from the backup notices at its next renewal, and locks provide mutual exclusion again.", except NO_ROUTINES;
            [Once] servers::nothing_is_acknowledged_that_the_required_copies_lack:
                "No grant or renewal is acknowledged until it has reached a synchronous Postgres replica, the number of `replicas` in the URL, or a majority of etcd members.", except COPIES_IN_ETCD, except NO_SERVER;
            [Once] servers::a_fence_rises_after_a_break_although_the_clock_of_the_client_is_behind:
                "Fencing tokens still increase after `break_lock`, even if the client's clock is a day behind.", except NO_SERVER, except CLOCK_AS_ON_REDIS;
            [Long] maintenance::a_contended_lease_survives_a_change_of_members:
                "A ticket survives a membership change under contention, and works with both the old and the new URL.", except NO_MEMBERS;
            [Long] maintenance::a_forgotten_job_stays_forgotten_when_a_former_member_returns:
                "A forgotten job stays forgotten when a former member returns.", except NO_MEMBERS, except NO_RETURN;
        },
    ),
    (
        "Transactions",
        promises! {
            transactions::a_commit_writes_everything_or_nothing_and_only_for_the_holder:
                "A commit applies all of its writes or none, and only while the lock is held.", except ONLY_REDIS;
            transactions::a_job_and_a_leader_commit_only_while_they_hold_their_lock:
                "A job's or a leader's commit is refused once its lock is lost, even if it hasn't noticed yet.", except ONLY_REDIS;
            transactions::a_verified_transaction_keeps_the_lock_until_it_ends:
                "A transaction that has verified a lock keeps that lock until the transaction ends.", except ONLY_POSTGRES;
        },
    ),
];
