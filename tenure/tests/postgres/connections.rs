//! The store's own pool, poolers, and connections that fail.

use futures_util::future::join_all;
use tenure::WorkError;
use tenure::store::{Password, Store};
use tokio::sync::Notify;

use super::*;

const OURS: &str = "FROM pg_stat_activity WHERE application_name = 'tenure'";

/// Opens all connections that the pool has for reads.
async fn fill(store: &Postgres) {
    join_all((0..30).map(|_| store.ping())).await;
}

#[tokio::test]
async fn the_pool_keeps_to_its_size_and_closes_idle_connections() {
    let server = server();
    let link = testkit::Link::to(server.port());
    let start = std::time::Instant::now();
    let store = store(&format!("{}?pool_size=4&idle_timeout=2s", server.url_through(link.port()))).await;
    until("the pool has opened a second connection", async || {
        fill(&store).await;
        link.accepted() >= 3
    })
    .await;
    // Each time that the idle timeout passes, the pool may replace its connections.
    let (accepted, most) = (link.accepted() as u64, 5 + 4 * (start.elapsed().as_secs() / 2));
    assert!(accepted <= most, "{accepted}");
    until("only the listener is left", async || server.psql(&format!("SELECT count(*) {OURS}")) == "1").await;
    hold(&store, "a", 1).await;
}

#[tokio::test]
async fn blocked_statements_take_at_most_twice_the_size_of_the_pool() {
    let server = server();
    // A wait for a lock would time out.
    server.psql(
        "CREATE FUNCTION hang() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN PERFORM pg_sleep(3600); RETURN NULL; END $$;
         CREATE TRIGGER hang BEFORE DELETE ON tenure_note EXECUTE FUNCTION hang()",
    );
    let store = store(&format!("{}?pool_size=4", server.url())).await;
    let name = key("a");
    let backlog = join_all((0..30).map(|_| store.note_store().unwrap().remove(&name)));
    let query = format!("SELECT count(*) {OURS} AND wait_event = 'PgSleep'");
    let count_blocked = || server.psql(&query).parse::<u32>().unwrap();
    let count_at_limit = async {
        until("the pool has replaced its silent connections", async || count_blocked() >= 8).await;
        // Without a limit, it would replace them again after 3.5 s.
        tokio::time::sleep(secs(5)).await;
        count_blocked()
    };
    tokio::select! {
        replies = backlog => panic!("no reply can come: {replies:?}"),
        blocked = count_at_limit => assert!(blocked <= 8, "{blocked}"),
    }
}

#[tokio::test]
async fn renewals_and_releases_pass_a_backlog_of_requests() {
    let server = server_without_lock_timeout();
    let (store, admin) = (store(&format!("{}?pool_size=2", server.url())).await, database(&server).await);
    hold(&store, "a", 1).await;
    hold(&store, "slow", 1).await;

    admin.batch_execute("BEGIN; SELECT FROM tenure_lock WHERE name = 'slow' FOR UPDATE").await.unwrap();
    let (slow, op) = (key("slow"), acquire(2));
    let mut backlog: Vec<_> = (0..4).map(|_| store.apply(&slow, &op)).collect();
    assert!(backlog.iter_mut().all(|request| futures_util::FutureExt::now_or_never(request).is_none()));
    let is_blocked = format!("SELECT count(*) > 0 {OURS} AND wait_event_type = 'Lock'");
    until("the backlog waits for the row", async || server.psql(&is_blocked) == "t").await;

    // If these waited for the backlog, the transaction would never end.
    assert!(is_held(done(&store, "a", renew(1)).await));
    done(&store, "a", release(1)).await;
    admin.batch_execute("COMMIT").await.unwrap();

    let replies = join_all(backlog).await;
    assert!(replies.iter().all(Result::is_ok), "they were still waiting: {replies:?}");
}

#[tokio::test]
async fn one_retry_is_enough_after_a_nat_has_forgotten_all_connections() {
    // After this time without a reply, the pool doubts its idle connections. It waits equally long for a new connection.
    let patience = ms(500);
    for _ in 0..SET_UPS {
        let server = server();
        let link = testkit::Link::to(server.port());
        let store = store(&format!("{}?pool_size=2", server.url_through(link.port()))).await;
        hold(&store, "a", 1).await;
        until_cleaned(&server).await;
        // No login must be under way at the fault. That connection would be forgotten, but not doubtful.
        until("both connections have served a ping", async || {
            fill(&store).await;
            server.psql(&format!("SELECT count(*) >= 2 {OURS} AND query = $$SELECT ''$$")) == "t"
        })
        .await;
        if link.accepted() > 3 {
            // A stall has made the pool open more than these two and the listener.
            continue;
        }

        link.hold_present_requests();
        let until_the_pool_has_doubts = async {
            until("the renewal is sent", async || link.carried().held > 0).await;
            tokio::time::sleep(2 * patience).await;
        };
        tokio::select! {
            outcome = done(&store, "a", renew(1)) => panic!("a forgotten connection has answered: {outcome:?}"),
            () = until_the_pool_has_doubts => {}
        }

        let start = std::time::Instant::now();
        let held = link.carried().held;
        // If the new connection is late, the pool rightly sends the retry on an old one, where it hangs.
        let if_the_new_connection_is_late = async {
            until("the pool uses or closes an old connection", async || link.carried().held > held).await;
            if start.elapsed() < patience {
                // So early, a correct pool only closes an old connection. The retry must be answered.
                std::future::pending::<()>().await;
            }
        };
        tokio::select! {
            outcome = done(&store, "a", renew(1)) => {
                assert!(is_held(outcome), "{outcome:?}");
                return;
            }
            () = if_the_new_connection_is_late => {}
        }
    }
    panic!("no set-up has succeeded");
}

#[tokio::test]
async fn the_open_connection_serves_all_statements_while_new_ones_hang() {
    let server = server();
    let link = testkit::Link::to(server.port());
    let store = store(&format!("{}?pgbouncer=true&pool_size=1", server.url_through(link.port()))).await;
    link.hang_new();
    // The silent renewal leaves the pool's only place to an attempt to connect.
    link.hold_replies();
    let deliver = async {
        until("an attempt to connect hangs", async || link.connections() == 2).await;
        link.deliver();
    };
    let pings = within(join_all((0..10).map(|_| store.ping())));
    let (_, replies, ()) = tokio::join!(done(&store, "a", renew(1)), pings, deliver);
    assert!(replies.iter().all(Result::is_ok), "{replies:?}");
}

#[tokio::test]
async fn a_flush_ends_silent_connections_and_attempts_to_connect() {
    let server = server();
    let link = testkit::Link::to(server.port());
    let store = store(&server.url_through(link.port())).await;
    hold(&store, "a", 1).await;
    let working = link.connections();
    link.silence_present();
    link.hang_new();
    let retries = async {
        loop {
            assert!(tokio::time::timeout(ms(600), store.apply(&key("a"), &renew(1))).await.is_err());
        }
    };
    tokio::select! {
        _ = retries => {}
        () = until("an attempt to connect hangs", async || link.connections() > working) => {}
    }
    store.flush().await;
    until("all connections are closed", async || link.connections() == 0).await;
}

#[tokio::test]
async fn a_release_after_a_flush_leaves_no_connection() {
    let server = server();
    let store = store(&server.url()).await;
    hold(&store, "a", 1).await;
    store.flush().await;
    done(&store, "a", release(1)).await;
    until("all connections are closed", async || server.psql(&format!("SELECT count(*) {OURS}")) == "0").await;
}

#[tokio::test]
async fn a_host_that_accepts_and_hangs_is_passed_over() {
    let (server, hung) = (server(), std::net::TcpListener::bind("127.0.0.1:0").unwrap());
    let both = server.url().replace('@', &format!("@{},", hung.local_addr().unwrap()));
    hold(&store(&format!("{both}?connect_timeout=600")).await, "a", 1).await;
}

#[tokio::test]
async fn a_hold_survives_a_new_password_and_cut_connections() {
    let (server, file) = (server(), tempfile::NamedTempFile::new().unwrap());
    let (url, path) = (add_user(&server, "app", "ALL").replace(":app@", "@"), file.path().to_owned());
    std::fs::write(&path, "app").unwrap();
    let by_file = store(&format!("{url}?password_file={}", path.display())).await;
    let provider = Password::provider(move || tokio::fs::read_to_string(path.clone()));
    let by_provider = Postgres::builder(&url).unwrap().password(provider).open().await.unwrap();
    hold(&by_file, "a", 1).await;
    std::fs::write(&file, "next").unwrap();
    server.psql("ALTER ROLE app PASSWORD 'next'");
    server.psql(&format!("SELECT pg_terminate_backend(pid) {OURS}"));
    until("both listen again", async || {
        server.psql(&format!("SELECT count(*) {OURS} AND query LIKE 'LISTEN%'")) == "2"
    })
    .await;
    for store in [by_file, by_provider] {
        until("it renews", async || store.apply(&key("a"), &renew(1)).await.is_ok_and(|reply| is_held(reply.outcome)))
            .await;
    }
}

#[tokio::test]
async fn a_pooler_gets_a_listen_only_in_session_mode() {
    let server = testkit::Postgres::start_with(&["fsync=off", "log_statement=all"]);
    server.psql(Postgres::MIGRATION);
    for (settings, listens) in [("", false), ("server_round_robin = 1", false), ("pool_mode = session", true)] {
        let pooler = testkit::PgBouncer::start_with(&server, settings);
        for _ in 0..2 {
            let store = store(&format!("{}?pool_size=3", pooler.url())).await;
            assert_eq!(store.capabilities().notifications, listens, "{settings}");
            fill(&store).await;
        }
        assert_eq!(
            std::fs::read_to_string(server.dir().join("log")).unwrap().contains("LISTEN"),
            listens,
            "{settings}"
        );
    }
}

#[cfg(feature = "sqlx")]
#[tokio::test]
async fn sqlx_works_through_a_pooler() {
    const NAME: &str = "it's \\' $2 \"; @ \u{e9}\\";
    let server = server();
    let (pooler, direct) = (testkit::PgBouncer::start(&server), client(&server).await);
    for _ in 0..2 {
        let pool = sqlx_postgres::PgPool::connect_lazy(&pooler.url()).unwrap();
        let guard = within(patient_client(Postgres::over(pool.clone()).open().await.unwrap()).read(NAME).purpose(NAME))
            .await
            .unwrap();
        let mut transaction = pool.begin().await.unwrap();
        guard.verify(&mut transaction).await.unwrap();
        transaction.commit().await.unwrap();
        assert_eq!(direct.info(NAME).await.unwrap().holders[0].purpose.as_deref(), Some(NAME));
        guard.release().await.unwrap();
    }
}

#[cfg(feature = "sqlx")]
#[tokio::test]
async fn a_program_with_a_pool_starts_while_the_server_is_down() {
    let mut server = server();
    server.stop();
    let pool = sqlx_postgres::PgPoolOptions::new().acquire_timeout(secs(1)).connect_lazy(&server.url()).unwrap();
    let client = patient_client(Postgres::over(pool).lazy());
    assert!(client.lock("a").op_timeout(secs(2)).try_lock().await.unwrap_err().is_transient());
    server.restart();
    assert!(within(client.lock("a")).await.unwrap().is_held());
}

#[test]
fn invalid_options_are_named_and_passwords_are_not() {
    for (rest, named) in [
        ("host/db?sslmod=require", "Did you mean sslmode"),
        ("host/db?sslmode=verify", "verify-full"),
        ("host/db?sslrootcert=system&sslmode=require", "verify-full"),
        ("host/db?schema=", "schema is empty"),
        ("host/db?schema=a&schema=b", "twice"),
        ("host/db?pool_size=0", "pool_size"),
        ("host/db?gssencmode=require", "gssencmode"),
        ("host/db?require_auth=md5", "require_auth"),
        ("host/db?port=1,2", "one port"),
        ("host:secret/db", "port"),
        ("secret@host/db", "percent-encoded"),
    ] {
        let error = full_text(&Postgres::builder(format!("postgres://user:secret@{rest}")).unwrap_err());
        assert!(error.contains(named) && !error.contains("secret"), "{rest}: {error}");
    }
}

#[test]
fn each_form_names_its_database() {
    for (url, location) in [
        ("postgres://u:open?sesame@a:1/db?supa=base-pooler.x&connection_limit=1", "a:1/db"),
        ("postgresql+asyncpg://u@[::1]:1,b:2/d%20b?ssl=require", "::1:1/d b"),
        ("postgres://u@a:1/db?host=/run/pg&port=2&dbname=other", "/run/pg:2/other"),
        ("host=a port = 1 password='x: y' dbname='it\\'s'", "a:1/it's"),
    ] {
        assert_eq!(tenure::internals::PostgresServer::new(url).unwrap().location(), format!("postgres://{location}"));
    }
}

/// The task that dropped the guard blocks its thread. So it also keeps the tasks that it has woken from running.
#[test]
fn a_dropped_guard_is_released_while_its_task_blocks_the_thread() {
    use tokio::runtime::Builder;
    let server = Arc::new(server());
    let builders = [Builder::new_current_thread, Builder::new_multi_thread];
    for (builder, is_connected) in builders.into_iter().flat_map(|builder| [(builder, true), (builder, false)]) {
        let (server, runtime) = (server.clone(), builder().enable_all().build().unwrap());
        let task = async move {
            let idle_timeout = if is_connected { "60s" } else { "1s" };
            let client = patient_client(store(&format!("{}?idle_timeout={idle_timeout}", server.url())).await);
            let guard = client.lock("a").ttl(secs(600)).await.unwrap();
            let idle = format!("SELECT count(*) {OURS} AND query NOT LIKE 'LISTEN%'");
            while !is_connected && server.psql(&idle) != "0" {
                tokio::time::sleep(ms(200)).await;
            }
            drop(guard);
            testkit::eventually("it is free", || server.psql("SELECT until FROM tenure_lock WHERE name = 'a'") == "0");
        };
        runtime.block_on(within(runtime.spawn(task))).unwrap();
    }
}

#[tokio::test]
async fn a_new_connection_that_leads_to_another_table_is_refused() {
    let server = server();
    let url = add_user(&server, "app", "ALL");
    server.psql(&format!("{}; CREATE SCHEMA other AUTHORIZATION app", Postgres::MIGRATION));
    let store = store(&url).await;
    hold(&store, "a", 1).await;
    Postgres::migrate(&format!("{url}?schema=other")).await.unwrap();
    let reconnect_with = |path: &str| {
        server.psql(&format!("ALTER ROLE app SET search_path = {path}"));
        server.psql(&format!("SELECT pg_terminate_backend(pid) {OURS}"));
    };
    reconnect_with("other");
    until("it is refused", async || {
        store.apply(&key("a"), &try_acquire(2)).await.expect_err("a second holder").kind() == ErrorKind::Mismatch
    })
    .await;
    reconnect_with("public");
    until("it is back", async || store.apply(&key("a"), &renew(1)).await.is_ok_and(|it| is_held(it.outcome))).await;
}

#[tokio::test]
async fn a_new_table_earlier_in_the_search_path_of_the_url_is_noticed() {
    let server = server();
    server.psql("CREATE SCHEMA first");
    let store = store(&format!("{}?search_path=first,public", server.url())).await;
    hold(&store, "a", 1).await;

    Postgres::migrate(&format!("{}?schema=first", server.url())).await.unwrap();
    until("it is refused", async || {
        store.apply(&key("a"), &try_acquire(2)).await.is_err_and(|error| error.kind() == ErrorKind::Mismatch)
    })
    .await;
}

#[cfg(feature = "tls")]
#[tokio::test]
async fn prefer_does_not_downgrade_a_remote_server_whose_key_we_do_not_support() {
    // tenure treats this address as remote, but the system connects it to the loopback interface.
    const REMOTE: &str = "0.0.0.0";
    let start = |certificates, hba| {
        let server = testkit::TlsPostgres::start_with(certificates, hba, &["fsync=off"]);
        server.postgres().psql(Postgres::MIGRATION);
        let url = server.postgres().url();
        (server, url)
    };

    for key in ["-newkey ec -pkeyopt ec_paramgen_curve:P-521", "-newkey rsa-pss -pkeyopt rsa_keygen_bits:2048"] {
        let (_server, url) =
            start(testkit::Certificates::with_server_key(key), "host all all 127.0.0.1/32 scram-sha-256\n");
        for remedy in ["P-256", "sslmode=disable"] {
            assert_refused(&format!("{url}?hostaddr={REMOTE}"), ErrorKind::Unsupported, remedy).await;
        }
        store(&format!("{url}?hostaddr={REMOTE}&sslmode=disable")).await;
        store(&format!("{url}?hostaddr=127.0.0.1")).await;
    }

    // psql doesn't encrypt here either.
    let (_server, url) = start(testkit::Certificates::new(), "hostnossl all all 127.0.0.1/32 scram-sha-256\n");
    store(&format!("{url}?hostaddr={REMOTE}")).await;
}

#[tokio::test]
async fn a_refused_login_is_transient_if_waiting_helps() {
    let server = server();
    server.psql("CREATE DATABASE closed ALLOW_CONNECTIONS false");
    assert_refused(&format!("{}?dbname=closed", server.url()), ErrorKind::Unavailable, "ALLOW_CONNECTIONS").await;

    let pooler = testkit::PgBouncer::start_with(&server, "max_client_conn = 1");
    // The connection that has waited for the pooler's start may still count.
    let mut only = None;
    until("its one client is connected", async || {
        only = tokio_postgres::connect(&pooler.url(), tokio_postgres::NoTls).await.ok();
        only.is_some()
    })
    .await;
    assert_refused(&pooler.url(), ErrorKind::Unavailable, "has reached its connection limit").await;
}

/// A pooler that answers each login with that error.
async fn pooler_that_says(code: &str, text: &str) -> String {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("postgres://app@{}/shop?sslmode=disable", listener.local_addr().unwrap());
    let fields = format!("SFATAL\0C{code}\0M{text}\0\0");
    let answer = [&b"E"[..], &(fields.len() as u32 + 4).to_be_bytes(), fields.as_bytes()].concat();
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            let _ = (client.read(&mut [0; 1024]).await, client.write_all(&answer).await);
        }
    });
    url
}

/// The texts are from the sources of PgBouncer and Supavisor, which have one code for nearly all causes.
#[tokio::test]
async fn the_refusals_of_poolers_are_told_apart_by_their_text() {
    use ErrorKind::{Denied, Unavailable};
    let cached = "server login has been failing, cached error: password authentication failed (server_login_retry)";
    for (code, text, kind, words) in [
        ("XX000", "Max client connections reached", Unavailable, "reached its connection limit"),
        (
            "08P01",
            "client connections exceeded (max_db_client_connections)",
            Unavailable,
            "reached its connection limit",
        ),
        ("08P01", cached, Unavailable, "cannot log in to its server"),
        ("08P01", "pooler is shutting down", Unavailable, "shutting down"),
        ("08P01", "no such user", Denied, "refuses this user"),
        ("08P01", "login rejected", Denied, "auth_hba_file"),
        ("08P01", "SSL required", Denied, "sslmode"),
    ] {
        assert_refused(&pooler_that_says(code, text).await, kind, words).await;
    }
}

#[cfg(feature = "internals")]
#[tokio::test]
async fn an_error_keeps_its_cause_on_its_way_to_the_program() {
    use tenure::internals::{Cause, cause};

    let (server, stranger) = (testkit::TlsPostgres::start(), testkit::Certificates::new());
    let hung = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let url = |options: &str| patient(&server.url("localhost", options));
    for (url, expected) in [
        (format!("postgres://app@{}/app?connect_timeout=1", hung.local_addr().unwrap()), Cause::Silent),
        (url(&format!("sslmode=verify-full&sslrootcert={}", stranger.path("ca.pem"))), Cause::NotTrusted),
        (url("sslrootcert=/no/such/file"), Cause::BadFile),
        (url("user=nobody"), Cause::WrongLogin),
        (url("sslmode=require"), Cause::NeedsMigration),
    ] {
        let client = patient_client(tenure::store::Lazy::new(&url).unwrap());
        let error = within(client.lock("a").retry_every(1, ms(1))).await.unwrap_err();
        assert_eq!(cause(&error), expected, "{error}");
    }
}

#[tokio::test]
async fn jobs_and_campaigns_outlast_a_bad_certificate_or_password_file() {
    let (server, stranger) = (testkit::TlsPostgres::start(), testkit::Certificates::new());
    server.postgres().psql(Postgres::MIGRATION);
    let folder = tempfile::tempdir().unwrap();
    let [authority, password] = ["authority", "password"].map(|name| folder.path().join(name));
    let write_files = || {
        std::fs::copy(server.ca(), &authority).unwrap();
        std::fs::write(&password, server.postgres().password()).unwrap();
    };
    let url = format!(
        "postgres://postgres@127.0.0.1:{}/postgres?sslmode=verify-full&sslrootcert={}&password_file={}",
        server.postgres().port(),
        authority.display(),
        password.display()
    );
    let faults: [(&str, &dyn Fn()); 3] = [
        ("wrong-authority", &|| _ = std::fs::copy(stranger.ca(), &authority).unwrap()),
        ("no-authority", &|| std::fs::remove_file(&authority).unwrap()),
        ("no-password", &|| std::fs::remove_file(&password).unwrap()),
    ];
    for (name, cause_fault) in faults {
        write_files();
        let client = patient_client(store(&url).await);
        within(client.lock(name)).await.unwrap().release().await.unwrap();
        cause_fault();
        until("new connections fail", async || {
            server.postgres().psql(&format!("SELECT pg_terminate_backend(pid) {OURS}"));
            client.store().ping().await.is_err_and(|error| !error.is_transient())
        })
        .await;

        let (has_run, has_led) = (Notify::new(), Notify::new());
        let job = client.job(format!("job-{name}")).every(secs(1));
        let election = client.leader(format!("leader-{name}"));
        let mend = async {
            tokio::time::sleep(secs(2)).await;
            write_files();
            has_run.notified().await;
            has_led.notified().await;
        };
        tokio::select! {
            ended = job.run(|_| announce(&has_run)) => panic!("{name}: the job has ended: {ended:?}"),
            ended = election.run(|_| async { announce(&has_led).await?; std::future::pending::<Result<(), WorkError>>().await }) => {
                panic!("{name}: the campaign has ended: {ended:?}")
            }
            () = within(mend) => {}
        }
    }
}

async fn announce(news: &Notify) -> Result<(), WorkError> {
    news.notify_one();
    Ok(())
}

#[tokio::test]
async fn an_error_names_the_host_that_has_answered() {
    let server = server();
    server.psql("ALTER DATABASE postgres SET default_transaction_read_only = on");
    let down = testkit::free_port();
    let store = store(&server.url().replace('@', &format!("@127.0.0.1:{down},"))).await;
    let error = store.apply(&key("a"), &acquire(1)).await.unwrap_err().to_string();
    assert!(
        error.starts_with(&format!("postgres://127.0.0.1:{}/postgres does not accept writes", server.port())),
        "{error}"
    );
}

#[tokio::test]
async fn an_authority_in_sslcert_is_answered_with_the_right_option() {
    let server = testkit::TlsPostgres::start();
    // Prisma's URLs have this form.
    let url = server.url("localhost", &format!("sslmode=require&sslcert={}", server.ca().display()));
    assert_refused(&url, ErrorKind::Invalid, "sslrootcert=FILE").await;
}

#[tokio::test]
async fn after_a_switchover_listeners_leave_the_old_server_although_it_stays_up() {
    let (old, new) = (server(), server());
    new.psql(&format!("ALTER ROLE CURRENT_USER PASSWORD '{}'", old.password()));
    let name = testkit::Link::to(old.port());
    let url = old.url_through(name.port());
    let listeners =
        |server: &testkit::Postgres| server.psql(&format!("SELECT count(*) {OURS} AND query LIKE 'LISTEN%'"));

    let _opened_before = store(&url).await;
    old.psql("ALTER DATABASE postgres SET default_transaction_read_only = on");
    old.psql(&format!("SELECT pg_terminate_backend(pid) {OURS}"));
    let _opened_meanwhile = store(&url).await;
    until("both listen at the old server", async || listeners(&old) == "2").await;

    name.move_to(new.port());
    until("both listen at the new server", async || listeners(&new) == "2").await;
}
