//! The ways in which a service tells Postgres where its statements land.

/// A database has these schemas, each with an account, a journal and a participant's tables. `acme` and `globex` are
/// also roles, which the program's user `app` may take.
pub(super) const SCHEMAS: [&str; 3] = ["public", "acme", "globex"];

#[derive(Clone, Copy)]
pub(super) struct SetUp {
    pub(super) name: &'static str,
    /// A superuser runs it first. `{db}` stands for the database.
    pub(super) sql: &'static str,
    pub(super) url_options: &'static str,
    pub(super) pgoptions: &'static str,
    /// Each step of the work begins with these statements.
    pub(super) work: &'static [&'static str],
    pub(super) pooler: Option<Pooler>,
    /// The user who runs `tenure tx recover`.
    pub(super) operator: &'static str,
    pub(super) journal_in: &'static str,
    pub(super) paid_in: &'static str,
    /// The program must refuse to start, with these words.
    pub(super) refusal: Option<&'static str>,
    /// The command must refuse with these words, and succeed for the program's user.
    pub(super) refusal_to_operator: Option<&'static str>,
}

/// A PgBouncer that drops the parameter `options`. In transaction mode, all its clients share one session.
#[derive(Clone, Copy)]
pub(super) struct Pooler {
    pub(super) mode: &'static str,
    pub(super) connect_query: &'static str,
    /// Another client runs it before each program starts.
    pub(super) other_client: &'static str,
}

const PLAIN: SetUp = SetUp {
    name: "the defaults",
    sql: "",
    url_options: "",
    pgoptions: "",
    work: &[],
    pooler: None,
    operator: "app",
    journal_in: "public",
    paid_in: "public",
    refusal: None,
    refusal_to_operator: None,
};
const ACME: SetUp = SetUp { journal_in: "acme", paid_in: "acme", ..PLAIN };
const WORK_IN_ACME: SetUp = SetUp { paid_in: "acme", ..PLAIN };
const AS_ACME: SetUp = SetUp { work: &["SET LOCAL ROLE acme"], ..WORK_IN_ACME };

const fn shared_with(other_client: &'static str) -> Option<Pooler> {
    Some(Pooler { mode: "transaction", connect_query: "SELECT 1", other_client })
}

const fn session_after(connect_query: &'static str) -> Option<Pooler> {
    Some(Pooler { mode: "session", connect_query, other_client: "SELECT 1" })
}

const OWN_SCHEMA: &str = "CREATE SCHEMA app AUTHORIZATION app";
const OPERATORS_SCHEMA: &str = "CREATE SCHEMA postgres; CREATE TABLE postgres.account AS TABLE account";
const ROWS_OF_ACME: &str = "ALTER TABLE account ENABLE ROW LEVEL SECURITY;
    CREATE POLICY own ON account USING (current_setting('app.tenant', true) = 'acme')";

pub(super) const DIRECT: &[SetUp] = &[
    PLAIN,
    SetUp { name: "schema=", url_options: "schema=acme", ..ACME },
    SetUp { name: "search_path=", url_options: "search_path=missing,ACME,public", ..ACME },
    SetUp { name: "currentSchema=", url_options: "currentSchema=acme", ..ACME },
    SetUp { name: "a path in options=", url_options: "options=-c%20search_path%3Dacme", ..ACME },
    SetUp { name: "a role in options=", url_options: "options=-crole%3Dacme", ..ACME },
    SetUp { name: "PGOPTIONS", pgoptions: r"--search-path=acme,\ public", ..ACME },
    SetUp { name: "schema= before PGOPTIONS", url_options: "schema=acme", pgoptions: "-csearch_path=globex", ..ACME },
    SetUp { name: "a database's path", sql: "ALTER DATABASE {db} SET search_path = acme", ..ACME },
    SetUp { name: "a user's path", sql: "ALTER ROLE app IN DATABASE {db} SET search_path = acme", ..ACME },
    SetUp { name: "a user's role", sql: "ALTER ROLE app IN DATABASE {db} SET role = acme", ..ACME },
    SetUp {
        name: "a user's role, and schema=",
        sql: "ALTER ROLE app IN DATABASE {db} SET role = globex",
        url_options: "schema=public",
        ..PLAIN
    },
    SetUp {
        name: "pg_catalog and pg_temp",
        url_options: "search_path=acme,pg_catalog,pg_temp",
        work: &["CREATE TEMPORARY TABLE IF NOT EXISTS scratch () ON COMMIT DROP"],
        ..ACME
    },
];

pub(super) const IN_THE_WORK: &[SetUp] = &[
    SetUp { name: "SET LOCAL search_path", work: &["SET LOCAL search_path = acme"], ..WORK_IN_ACME },
    SetUp { name: "set_config", work: &["SELECT set_config('search_path', 'acme', true)"], ..WORK_IN_ACME },
    SetUp { name: "a plain SET", work: &["SET search_path = acme"], ..WORK_IN_ACME },
    SetUp { name: "SET LOCAL ROLE", ..AS_ACME },
    SetUp { name: "SET LOCAL ROLE, recovered by a superuser", operator: "postgres", ..AS_ACME },
    SetUp { name: "SET LOCAL ROLE, with $user in the URL", url_options: "search_path=%22$user%22,public", ..AS_ACME },
    SetUp { name: "SET LOCAL ROLE, without $user", url_options: "schema=public", paid_in: "public", ..AS_ACME },
    SetUp { name: "SET LOCAL ROLE, by a user with a schema", sql: OWN_SCHEMA, ..AS_ACME },
    SetUp {
        name: "SET LOCAL ROLE, by a user with a schema, recovered by another",
        sql: OWN_SCHEMA,
        operator: "postgres",
        refusal_to_operator: Some("changes the role"),
        ..AS_ACME
    },
    SetUp { name: "recovered by a user with a schema", sql: OPERATORS_SCHEMA, operator: "postgres", ..PLAIN },
    SetUp { name: "row-level security", sql: ROWS_OF_ACME, work: &["SET LOCAL app.tenant = 'acme'"], ..PLAIN },
];

const BESIDE_GLOBEX: SetUp = SetUp { pooler: shared_with("SET search_path = globex"), ..ACME };
const BESIDE_ROLE: SetUp = SetUp { pooler: shared_with("SET ROLE globex"), ..ACME };

pub(super) const POOLED: &[SetUp] = &[
    SetUp {
        name: "another's path, pgbouncer=true",
        url_options: "pgbouncer=true",
        pooler: BESIDE_GLOBEX.pooler,
        ..PLAIN
    },
    SetUp { name: "another's path, schema=", url_options: "schema=acme", ..BESIDE_GLOBEX },
    SetUp { name: "another's path, options=", url_options: "options=-csearch_path%3Dacme", ..BESIDE_GLOBEX },
    SetUp {
        name: "another's path, PGOPTIONS, pgbouncer=true",
        url_options: "pgbouncer=true",
        pgoptions: "-c search_path=acme",
        ..BESIDE_GLOBEX
    },
    SetUp { name: "another's role, schema=, pgbouncer=true", url_options: "schema=acme&pgbouncer=true", ..BESIDE_ROLE },
    SetUp { name: "another's role, a role in options=", url_options: "options=-crole%3Dacme", ..BESIDE_ROLE },
    SetUp {
        name: "another's role, $user in the URL",
        url_options: "search_path=%22$user%22,public",
        refusal: Some("add pgbouncer=true"),
        ..BESIDE_ROLE
    },
    SetUp {
        name: "SET LOCAL ROLE, pgbouncer=true",
        url_options: "pgbouncer=true",
        pooler: BESIDE_ROLE.pooler,
        ..AS_ACME
    },
    SetUp { name: "connect_query's path", pooler: session_after("SET search_path = acme"), ..ACME },
    SetUp { name: "connect_query's role", pooler: session_after("SET ROLE acme"), ..ACME },
    SetUp {
        name: "connect_query's setting",
        sql: ROWS_OF_ACME,
        pooler: session_after("SET app.tenant = acme"),
        ..PLAIN
    },
];
