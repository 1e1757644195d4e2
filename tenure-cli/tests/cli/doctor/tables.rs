//! Tables that differ from the expected ones: `doctor` names the difference, and `migrate` repairs it.

use super::doctor;
use crate::support::{Store, text};

const JOB: [&str; 6] = ["run", "--every=365d", "--tz=UTC", "job", "--", "true"];

fn is_found_and_repaired(store: &Store, words: &str) {
    doctor(&store.url).has("error", "tables", words);
    assert_eq!(store.code(&["migrate"]), 0, "{words}");
    assert!(doctor(&store.url).findings.iter().all(|finding| finding["check"] != "tables"), "{words}");
    assert_eq!(store.code(&["run", "-n", "a", "--", "true"]), 0, "{words}");
    assert!(text(&store.output(&["jobs"]).stdout).contains("succeeded"), "{words}");
}

#[test]
#[ignore = "ci"]
fn the_schema_of_postgres_is_compared_and_repaired() {
    let server = testkit::Postgres::start_fast();
    let store = Store::at(testkit::patient(&server.url()));
    assert_eq!([store.code(&["migrate"]), store.code(&JOB)], [0, 0]);
    for (damage, words) in [
        ("ALTER TABLE tenure_lock DROP CONSTRAINT tenure_lock_pkey", "primary key tenure_lock.name"),
        ("ALTER TABLE tenure_request DROP CONSTRAINT tenure_request_pkey", "primary key tenure_request.key"),
        ("ALTER TABLE tenure_note DROP CONSTRAINT tenure_note_pkey", "primary key tenure_note.name"),
        ("DROP TABLE tenure_request CASCADE", "table tenure_request"),
        ("ALTER TABLE tenure_lock SET UNLOGGED", "LOGGED of tenure_lock"),
        ("DROP INDEX tenure_request_queue", "index tenure_request_queue"),
        ("DROP FUNCTION tenure_sweep", "function tenure_sweep"),
    ] {
        server.psql(damage);
        is_found_and_repaired(&store, words);
    }
    server.psql("ALTER TABLE tenure_note DROP value");
    doctor(&store.url).has("error", "tables", "column tenure_note.value");
    assert!(text(&store.output(&["migrate"]).stderr).contains("was not repaired"));
}

#[test]
fn the_tables_of_a_file_are_compared_and_repaired() {
    let store = Store::sqlite();
    let sql = |sql: &str| rusqlite::Connection::open(store.path("locks.db")).unwrap().execute_batch(sql).unwrap();
    assert_eq!([store.code(&JOB), store.code(&["acquire", "--for=1h", "leased"])], [0, 0]);
    for table in ["record", "clock", "note"] {
        sql(&format!(
            "CREATE TABLE copy AS SELECT * FROM {table} UNION ALL SELECT * FROM {table}; DROP TABLE {table}; ALTER TABLE copy RENAME TO {table}"
        ));
        assert_eq!(store.code(&["run", "-n", "a", "--", "true"]) == 0, table != "record");
        is_found_and_repaired(&store, &format!("primary key {table}.name"));
    }
    for (damage, words) in
        [("DROP TABLE clock", "table clock"), ("PRAGMA application_id = 0; PRAGMA user_version = 0", "marks")]
    {
        sql(damage);
        is_found_and_repaired(&store, words);
    }
    assert_eq!(store.counts("leased"), (1, 0));

    sql("PRAGMA application_id = 7; DROP TABLE clock");
    let before = std::fs::read(store.path("locks.db")).unwrap();
    assert_ne!(store.code(&["migrate"]), 0);
    assert!(std::fs::read(store.path("locks.db")).unwrap() == before, "the file of another program was changed");
}
