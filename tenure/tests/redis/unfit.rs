//! Servers that are unsafe for locks: those that evict keys or are one of several masters, 32-bit builds and Dragonfly.

use std::sync::Arc;

use tenure::store::{Breaker, BreakerState, Quorum, Redis, Store};
use tenure::{Client, Error, ErrorKind, Fallback};
use testkit::{Handling, RedisProxy};

use crate::wrapper::Naive;
use crate::*;

const CACHE: [&str; 4] = ["--maxmemory", "256mb", "--maxmemory-policy", "volatile-lru"];

fn set_eviction(server: &testkit::Redis, policy: &str) {
    server.command(&["CONFIG", "SET", "maxmemory", "256mb"]);
    server.command(&["CONFIG", "SET", "maxmemory-policy", policy]);
}

/// A client that would run without the lock after any failure of the store.
fn with_fallback(store: impl Store) -> Client {
    let builder = Client::builder(Arc::new(store)).op_timeout(secs(60));
    builder.fallback(|_, _| std::future::ready(Ok(Fallback::Unlocked))).build().unwrap()
}

#[track_caller]
fn assert_refusal(error: &Error, words: &str) {
    assert!(error.kind() == ErrorKind::Invalid && error.to_string().contains(words), "{error:?}");
}

async fn assert_refuses(client: &Client, name: &str, words: &str) {
    assert_refusal(&within(client.lock(name)).await.unwrap_err(), words);
    assert_refusal(&within(client.lock(name).try_lock()).await.unwrap_err(), words);
}

/// The job has missed its latest slot, so it has no reason to request its lock.
async fn assert_refuses_job(client: &Client) {
    let job = client.job("job").every(secs(12 * 3_600)).late(ms(1));
    let error = within(job.run_until(std::future::pending::<()>(), |_| async { Ok(()) })).await.unwrap_err();
    assert_refusal(&error, "volatile-lru");
}

#[tokio::test]
async fn an_evicting_server_is_refused_until_it_is_fixed_and_that_is_no_outage() {
    let server = testkit::Redis::start_with(&CACHE);
    let breaker = Breaker::builder(Arc::new(connect(&server.url()).await)).failures(1).build().unwrap();
    let clients = [
        with_fallback(breaker.clone()),
        with_fallback(Naive(connect(&server.url()).await)),
        with_fallback(Redis::builder(patient(&server.url())).lazy().unwrap()),
        with_fallback(Redis::over(own_connection(&server.url()).await).open().await.unwrap()),
    ];

    for client in &clients {
        for words in ["volatile-lru", "noeviction", "eviction=allow", "TENURE_EVICTION=allow"] {
            assert_refuses(client, "a", words).await;
        }
    }
    assert_eq!(breaker.state(), BreakerState::Closed);
    assert_refuses_job(&clients[0]).await;
    assert_refuses_job(&clients[2]).await;

    set_eviction(&server, "noeviction");
    for client in &clients {
        within(client.lock("a")).await.unwrap().release().await.unwrap();
    }
}

#[tokio::test]
async fn a_user_who_may_only_read_some_sections_of_info_refuses_an_evicting_server() {
    let server = testkit::Redis::start_with(&CACHE);
    server.command(&["ACL", "SETUSER", "app", "on", ">pw", "~*", "&*", "+@all", "-info", "+info|memory"]);
    assert_refuses(&open(&server.url().replace("//", "//app:pw@")).await, "a", "volatile-lru").await;
}

#[tokio::test]
async fn eviction_can_be_allowed_and_a_refusing_client_still_renews_releases_and_reads() {
    let server = testkit::Redis::start_with(&CACHE);
    let by_builder = Redis::over(own_connection(&server.url()).await).allow_eviction().open().await.unwrap();
    hold(&by_builder, "a", 1).await;
    hold(&connect(&format!("{}?eviction=allow", server.url())).await, "b", 2).await;

    let refusing = connect(&server.url()).await;
    assert_eq!(holders(&refusing, "a").await.len(), 1);
    assert!(is_held(done(&refusing, "a", renew(1)).await));
    done(&refusing, "a", release(1)).await;
    assert_eq!(holders(&refusing, "a").await, []);

    let replies = refusing.apply_many(&[(key("c"), acquire(3)), (key("b"), renew(2))]).await;
    assert_refusal(replies[0].as_ref().unwrap_err(), "volatile-lru");
    assert!(is_held(replies[1].as_ref().unwrap().outcome));
}

#[tokio::test]
async fn the_request_that_reconnects_to_an_evicting_server_is_refused_and_a_standby_waits() {
    let server = testkit::Redis::start();
    let link = testkit::Link::to(server.port());
    let store = connect(&link.redis_url()).await;
    let client = patient_client(store.clone());
    set_eviction(&server, "volatile-lru");
    link.close_at_next_use();
    assert_refusal(&within(client.lock("a")).await.unwrap_err(), "volatile-lru");
    assert_eq!(holders(&store, "a").await, []);

    let election = client.leader("leader");
    let campaign = tenure::internals::Campaign::new(&election, &[]).unwrap();
    let mut warning = None;
    let won = campaign.win(|error| {
        warning = Some(error.clone());
        set_eviction(&server, "noeviction");
    });
    drop(within(won).await.unwrap());
    assert_refusal(&warning.unwrap(), "volatile-lru");
}

#[tokio::test]
async fn a_commit_is_refused_on_a_server_that_could_evict_its_outcome() {
    let server = testkit::Redis::start();
    let link = testkit::Link::to(server.port());
    let client = open(&link.redis_url()).await;
    let guard = within(client.lock("a")).await.unwrap();
    set_eviction(&server, "volatile-lru");
    link.close_at_next_use();
    assert_refuses(&client, "b", "volatile-lru").await;

    let mut transaction = guard.begin_transaction().unwrap();
    transaction.set("balance", "1");
    let id = transaction.id().clone();
    assert_refusal(&within(transaction.commit()).await.unwrap_err(), "volatile-lru");
    assert_refusal(&within(client.resolve(&id)).await.unwrap_err(), "volatile-lru");
    within(guard.release()).await.unwrap();
}

#[cfg(feature = "tls")]
#[tokio::test]
async fn an_evicting_server_is_refused_over_tls() {
    let server = testkit::TlsRedis::start_with(testkit::Certificates::new(), &CACHE);
    let client = open(&format!("{}?ca={}", server.url(), server.ca().display())).await;
    assert_refuses(&client, "a", "volatile-lru").await;
}

#[tokio::test]
async fn an_evicting_master_is_refused_behind_sentinels() {
    let group = testkit::SentinelGroup::start_with_replicas(0);
    set_eviction(&group.nodes[0], "volatile-lru");
    assert_refuses(&open(&group.url()).await, "a", &group.nodes[0].port().to_string()).await;
}

/// Checks that exactly those names are refused which `is_on_cache` picks, and that there are names of both kinds.
async fn assert_refuses_only(client: &Client, is_on_cache: impl Fn(&str) -> bool) {
    let names = || (0..).map(|number| format!("lock-{number}"));
    assert_refuses(client, &names().find(|name| is_on_cache(name)).unwrap(), "volatile-lru").await;
    let guard = within(client.lock(names().find(|name| !is_on_cache(name)).unwrap())).await.unwrap();
    assert!(!guard.is_degraded());
}

#[tokio::test]
async fn a_cluster_refuses_only_the_locks_of_its_evicting_master() {
    let cluster = testkit::Cluster::start();
    let cache = cluster.master_of(0);
    set_eviction(&cluster.nodes[cache], "volatile-lru");
    let client = with_fallback(connect(&cluster.url()).await);
    assert_refuses_only(&client, |name| cluster.master_of(cluster.slot(name)) == cache).await;
}

fn group_url(scheme: &str, ports: &[u16]) -> String {
    let hosts: Vec<_> = ports.iter().map(|port| format!("127.0.0.1:{port}")).collect();
    patient(&format!("{scheme}://{}?node_timeout=20s", hosts.join(",")))
}

/// A new quorum or ring, whose nodes have a vote from the start.
async fn group(scheme: &str, ports: &[u16]) -> Quorum {
    let group = within(Quorum::connect(&group_url(scheme, ports))).await.unwrap();
    within(group.init()).await.unwrap();
    group
}

#[tokio::test]
async fn a_ring_refuses_only_the_locks_of_its_evicting_node() {
    let servers = [testkit::Redis::start_with(&CACHE), testkit::Redis::start()];
    let ring = group("ring", &servers.each_ref().map(testkit::Redis::port)).await;
    let cache = format!("127.0.0.1:{}", servers[0].port());
    assert_refuses_only(&with_fallback(ring.clone()), |name| ring.nodes_of(&key(name)) == [cache.as_str()]).await;
}

#[tokio::test]
async fn an_unfit_node_only_loses_its_vote() {
    for is_cache in [true, false] {
        let servers = [(); 3].map(|()| testkit::Redis::start());
        let proxy = RedisProxy::to(servers[0].port());
        let ports = [proxy.port(), servers[1].port(), servers[2].port()];
        group("redlock", &ports).await;
        if is_cache {
            set_eviction(&servers[0], "volatile-lru");
        } else {
            proxy.handle(|_| Handling::AS_32_BIT);
        }

        let quorum = within(Quorum::connect(&group_url("redlock", &ports))).await.unwrap();
        let (first, second) = (with_fallback(quorum.clone()), with_fallback(quorum));
        // Some of these names prefer the unfit node for their queue.
        for name in (0..12).map(|number| format!("lock-{number}")) {
            let guard = within(first.lock(&*name)).await.unwrap();
            assert!(!guard.is_degraded());
            assert!(within(second.lock(&*name).try_lock()).await.unwrap().is_none());
            assert_eq!(servers[0].command(&["EXISTS", &format!("tenure:{{{name}}}")]), ":0\r\n");

            let (next, released) = within(async { tokio::join!(second.lock(&*name), guard.release()) }).await;
            released.unwrap();
            assert!(!next.unwrap().is_degraded());
        }
    }
}

#[tokio::test]
async fn a_quorum_with_too_few_fit_nodes_is_refused_even_while_another_node_is_down() {
    let mut servers = [testkit::Redis::start_with(&CACHE), testkit::Redis::start_with(&CACHE), testkit::Redis::start()];
    let client = with_fallback(group("redlock", &servers.each_ref().map(testkit::Redis::port)).await);
    assert_refuses(&client, "a", "eviction=allow").await;
    assert_refuses_job(&client).await;

    servers[2].kill();
    for name in ["a", "b", "c", "d"] {
        assert_refuses(&client, name, "eviction=allow").await;
    }
}

#[tokio::test]
async fn a_quorum_with_too_few_fit_nodes_is_refused_even_if_its_fit_node_is_busy() {
    let servers = [testkit::Redis::start_with(&CACHE), testkit::Redis::start_with(&CACHE), testkit::Redis::start()];
    let client = with_fallback(group("redlock", &servers.each_ref().map(testkit::Redis::port)).await);
    let fit_node = connect(&servers[2].url()).await;

    // Some of these names prefer the fit node, whose answer then comes first.
    for number in 0..12 {
        let name = format!("lock-{number}");
        // This is like the vote of another request that is about to be refused.
        hold(&fit_node, &name, 1).await;
        let lock = client.lock(name);
        let result = if number % 2 == 0 { within(lock.try_lock()).await } else { within(lock).await.map(Some) };
        assert_refusal(&result.unwrap_err(), "eviction=allow");
    }
}

#[tokio::test]
async fn a_32_bit_server_and_dragonfly_are_refused_even_if_eviction_is_allowed() {
    let server = testkit::Redis::start();
    let other_lua = Handling::Prelude("local _VERSION = 'Lua 5.4'");
    for (imitation, words) in [(Handling::AS_32_BIT, "32-bit"), (other_lua, "Dragonfly")] {
        let proxy = RedisProxy::to(server.port());
        proxy.handle(move |_| imitation);
        let client = with_fallback(connect(&format!("{}?eviction=allow", proxy.url())).await);
        assert_refuses(&client, "a", words).await;
    }
}

/// The proxy says what KeyDB and Redis Enterprise document.
#[tokio::test]
async fn an_active_active_server_is_refused_unless_that_is_allowed() {
    let server = testkit::Redis::start();
    for (section, fields) in [("replication", "role:active-replica"), ("crdt", "crdt_config_version:1")] {
        let proxy = RedisProxy::to(server.port());
        proxy
            .handle(move |words| if words == ["INFO", section] { Handling::Answer(fields) } else { Handling::Forward });
        let over = async || Redis::over(own_connection(&proxy.url()).await);

        for store in [connect(&format!("{}?eviction=allow", proxy.url())).await, over().await.open().await.unwrap()] {
            let client = with_fallback(store);
            for words in ["several masters", "active_active=allow", "TENURE_ACTIVE_ACTIVE=allow"] {
                assert_refuses(&client, "a", words).await;
            }
        }

        let by_url = connect(&format!("{}?active_active=allow", proxy.url())).await;
        for store in [by_url, over().await.allow_active_active().open().await.unwrap()] {
            let guard = within(with_fallback(store).lock("a")).await.unwrap();
            assert!(!guard.is_degraded());
            guard.release().await.unwrap();
        }
    }
}

/// The cases run side by side, because each waits for the interval between two checks.
#[tokio::test]
async fn eviction_that_is_turned_on_later_is_noticed_by_active_clients_and_costs_the_others_nothing() {
    const BLIND_USER: [&str; 8] = ["--user", "blind", "on", ">pw", "~*", "&*", "+@all", "-info"];
    let [active, idle, hidden] = [(); 3].map(|()| testkit::Redis::start_with(&BLIND_USER));
    let cluster = testkit::Cluster::start();
    let idle_client = open(&idle.url()).await;
    idle_client.lock("a").await.unwrap().release().await.unwrap();
    let clients = [
        open(&active.url()).await,
        patient_client(Redis::over(own_connection(&active.url()).await).open().await.unwrap()),
        open(&cluster.url()).await,
    ];
    let blind_client = open(&hidden.url().replace("//", "//blind:pw@")).await;

    // These clients only renew.
    let mut guards = Vec::new();
    for (number, client) in clients.iter().chain([&blind_client]).enumerate() {
        guards.push(within(client.lock(number.to_string()).ttl(secs(60)).watchdog_interval(secs(1))).await.unwrap());
    }
    for server in cluster.nodes.iter().chain([&active]) {
        set_eviction(server, "volatile-lru");
    }
    let checks_before = [&active, &idle].map(|server| calls(server, "info"));
    let denials_before = info(&hidden, "total_error_replies");
    tokio::time::sleep(secs(63)).await;

    for (number, client) in clients.iter().enumerate() {
        let is_refused = async || client.lock(number.to_string()).try_lock().await.is_err();
        until("eviction is noticed", is_refused).await;
    }
    assert!(guards.iter().all(tenure::Guard::is_held));
    // Reading the count is a call too.
    assert_eq!(calls(&idle, "info"), checks_before[1] + 1);
    assert!(calls(&active, "info") < checks_before[0] + 20);
    assert_eq!(info(&hidden, "total_error_replies"), denials_before);
    assert_refuses(&clients[0], "b", "volatile-lru").await;
}
