//! A server that is slow or full, with all default time limits. Those are real times, so the machine must not be busy.

use std::time::Duration;

use futures_util::future::try_join_all;
use tenure::Client;
use testkit::Link;
use tokio::time::sleep;

use super::server;

/// Takes free locks until it is dropped.
async fn take_free_locks(client: &Client, task: usize, pause: Duration) -> tenure::Result<()> {
    for n in 0.. {
        drop(client.lock(format!("free-{task}-{n}")).await?);
        sleep(pause).await;
    }
    Ok(())
}

/// More holds than fit into two statements outlast their ttl, beside a task that also wants the connections.
async fn hundreds_of_holds_are_kept(slow_down: impl FnOnce(&testkit::Postgres, &Link)) {
    let server = server();
    let link = Link::to(server.port());
    let client = tenure::open(&server.url_through(link.port())).await.unwrap();
    let mut guards = Vec::new();
    for n in 0..300 {
        guards.push(client.lock(format!("held-{n}")).await.unwrap());
    }
    slow_down(&server, &link);
    tokio::time::timeout(Duration::from_secs(52), take_free_locks(&client, 0, Duration::from_secs(1)))
        .await
        .unwrap_err();
    assert_eq!(guards.iter().filter(|guard| !guard.is_held()).count(), 0);
    assert!(client.metrics().acquired > 300);
}

#[tokio::test]
#[ignore = "long"]
async fn hundreds_of_holds_outlast_slow_round_trips() {
    hundreds_of_holds_are_kept(|_, link| link.delay(Duration::from_secs(3))).await;
}

#[tokio::test]
#[ignore = "long"]
async fn hundreds_of_holds_outlast_slow_commits() {
    let once_in_each_commit = "CREATE FUNCTION linger() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
            IF current_setting('test.slept', true) IS DISTINCT FROM 'yes' THEN
                PERFORM set_config('test.slept', 'yes', true), pg_sleep(5);
            END IF;
            RETURN NULL;
        END $$;
        CREATE CONSTRAINT TRIGGER linger AFTER INSERT OR UPDATE ON tenure_lock INITIALLY DEFERRED
        FOR EACH ROW EXECUTE FUNCTION linger()";
    hundreds_of_holds_are_kept(|server, _| drop(server.psql(once_in_each_commit))).await;
}

#[tokio::test]
#[ignore = "long"]
async fn a_listing_uses_the_busy_connection_if_the_server_accepts_no_other() {
    let server = server();
    // One of them is for notifications.
    server.psql(
        "CREATE ROLE app LOGIN PASSWORD 'app' CONNECTION LIMIT 2; GRANT ALL ON ALL TABLES IN SCHEMA public TO app",
    );
    let link = Link::to(server.port());
    let client = tenure::open(&format!("postgres://app:app@127.0.0.1:{}/postgres", link.port())).await.unwrap();
    link.delay(Duration::from_millis(5));
    let load = try_join_all((0..20).map(|task| take_free_locks(&client, task, Duration::from_millis(task as u64))));
    let listings = async {
        for _ in 0..10 {
            sleep(Duration::from_millis(200)).await;
            client.list().await.unwrap();
        }
    };
    tokio::select! {
        failed = load => panic!("{failed:?}"),
        () = listings => {}
    }
}
