//! Row-level security either leaves a user all rows, or makes its operations fail.

use tenure::store::{Note, Store};

use super::*;

const TABLES: [&str; 3] = ["tenure_lock", "tenure_request", "tenure_note"];

/// What works for the user `app`.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Works {
    All,
    Reads,
    Nothing,
}

/// SQL for each table `%`, whose row security is on. The user `app` inherits from `team`, and has all four rights.
const SET_UPS: [(&str, Works); 16] = [
    ("", Works::Nothing),
    ("ALTER TABLE % OWNER TO team", Works::All),
    ("ALTER TABLE % OWNER TO app, FORCE ROW LEVEL SECURITY", Works::Nothing),
    ("ALTER ROLE app BYPASSRLS", Works::All),
    ("CREATE POLICY one ON % TO app USING (true)", Works::All),
    ("CREATE POLICY one ON % TO team USING (name <> 'other')", Works::All),
    ("CREATE POLICY one ON % USING (true)", Works::All),
    ("CREATE POLICY one ON % TO pg_monitor USING (true)", Works::Nothing),
    (
        "CREATE POLICY one ON % TO team USING (true); ALTER ROLE app NOINHERIT; REVOKE team FROM app; GRANT team TO app",
        Works::Nothing,
    ),
    ("CREATE POLICY one ON % AS RESTRICTIVE USING (true)", Works::Nothing),
    ("CREATE POLICY one ON % FOR INSERT WITH CHECK (true)", Works::Nothing),
    ("CREATE POLICY one ON % WITH CHECK (true)", Works::Nothing),
    ("CREATE POLICY one ON % USING (false)", Works::Nothing),
    ("CREATE POLICY one ON % USING (true); CREATE POLICY two ON % AS RESTRICTIVE USING (false)", Works::Nothing),
    ("CREATE POLICY one ON % USING (true); CREATE POLICY two ON % AS RESTRICTIVE USING (name <> 'other')", Works::All),
    (
        "CREATE POLICY one ON % FOR SELECT USING (true); CREATE POLICY two ON % FOR INSERT WITH CHECK (true)",
        Works::Reads,
    ),
];

fn for_each_table(sql: &str) -> String {
    TABLES.map(|table| sql.replace('%', table) + ";").concat()
}

/// A server with a held lock and a note that are both named `a`, and the URL of the user `app`.
async fn server_with_rows() -> (testkit::Postgres, String) {
    let server = server();
    let url = add_user(&server, "app", "SELECT");
    server.psql("CREATE ROLE team ROLE app; GRANT ALL ON ALL TABLES IN SCHEMA public TO app");
    let owner = store(&server.url()).await;
    done(&owner, "a", Op::Acquire(Acquire { ttl: secs(3_600), ..request(1) })).await;
    owner.note_store().unwrap().raise(&key("a"), &Note::new(1, "").unwrap()).await.unwrap();
    (server, url)
}

/// `None` if row-level security is named as the cause of a denial.
fn unless_hidden<T>(result: tenure::Result<T>) -> Option<T> {
    if let Err(error) = &result {
        assert!(error.kind() == ErrorKind::Denied && error.to_string().contains("row-level security"), "{error}");
    }
    result.ok()
}

/// Each read and write either fails, or finds the rows.
async fn what_works(store: &Postgres) -> (Works, Works) {
    let notes = store.note_store().unwrap();
    let on_locks = [
        unless_hidden(store.scan().await).map(|names| names == [key("a")]),
        unless_hidden(store.read(&key("a")).await).map(|snapshot| snapshot.record.holders.len() == 1),
        unless_hidden(store.apply(&key("a"), &renew(1)).await).map(|reply| is_held(reply.outcome)),
    ];
    let on_notes = [
        unless_hidden(notes.list().await).map(|names| names == [key("a")]),
        unless_hidden(notes.get(&key("a")).await).map(|note| note.is_some()),
        unless_hidden(notes.remove(&key("absent")).await).map(|()| true),
    ];
    let raised = unless_hidden(notes.raise(&key("a"), &Note::new(1, "").unwrap()).await);
    assert_eq!(raised.is_some(), on_notes[2].is_some());

    let judge = |results: [Option<bool>; 3]| match results {
        [Some(true), Some(true), Some(true)] => Works::All,
        [Some(true), Some(true), None] => Works::Reads,
        [None, None, None] => Works::Nothing,
        other => panic!("{other:?}"),
    };
    (judge(on_locks), judge(on_notes))
}

#[tokio::test]
async fn hidden_rows_are_an_error_and_visible_ones_are_not() {
    let (server, url) = server_with_rows().await;
    let reset = "ALTER TABLE % OWNER TO CURRENT_USER, ENABLE ROW LEVEL SECURITY, NO FORCE ROW LEVEL SECURITY;
        DROP POLICY IF EXISTS one ON %; DROP POLICY IF EXISTS two ON %; GRANT ALL ON % TO app;
        ALTER ROLE app NOBYPASSRLS INHERIT; REVOKE team FROM app; GRANT team TO app";
    for (sql, works) in SET_UPS {
        server.psql(&(for_each_table(reset) + &for_each_table(sql)));
        assert_eq!(within(what_works(&store(&url).await)).await, (works, works), "{sql}");
    }
}

#[tokio::test]
async fn each_table_counts_for_those_who_use_it_also_over_a_borrowed_connection() {
    let (server, url) = server_with_rows().await;
    let connection = Arc::new(database(&server).await);
    connection.batch_execute("SET ROLE app").await.unwrap();
    for table in TABLES {
        server.psql(&for_each_table("ALTER TABLE % DISABLE ROW LEVEL SECURITY"));
        server.psql(&format!("ALTER TABLE {table} ENABLE ROW LEVEL SECURITY"));
        let works = if table == "tenure_note" { (Works::All, Works::Nothing) } else { (Works::Nothing, Works::All) };
        let borrowed = within(Postgres::over(connection.clone()).open()).await.unwrap();
        assert_eq!(within(what_works(&borrowed)).await, works, "{table}");
    }

    // The user who migrates needs no rows.
    server.psql(&for_each_table("ALTER TABLE % ENABLE ROW LEVEL SECURITY"));
    within(Postgres::migrate(&patient(&url))).await.unwrap();
}

#[tokio::test]
async fn clients_that_only_list_notice_a_change_of_the_policies() {
    let (server, url) = server_with_rows().await;
    let of_locks = store(&url).await;
    let of_notes = store(&url).await;
    server.psql(&for_each_table("ALTER TABLE % ENABLE ROW LEVEL SECURITY"));
    until("both fail", async || {
        let locks = unless_hidden(of_locks.scan().await);
        let notes = unless_hidden(of_notes.note_store().unwrap().list().await);
        locks.is_none() && notes.is_none()
    })
    .await;

    server.psql(&for_each_table("CREATE POLICY one ON % USING (true)"));
    until("the lock is back", async || unless_hidden(of_locks.scan().await) == Some(vec![key("a")])).await;
}
