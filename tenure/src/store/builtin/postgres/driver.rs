//! The Postgres driver. URLs are parsed as in libpq.

use crate::base::env::Executor;
use crate::store::builtin::driver::{Code, Driver};
#[cfg(all(feature = "postgres", feature = "internals"))]
use crate::store::builtin::layout::Layout;
use crate::store::shared::scheme::{Dialect, Family, LoginEnd, Replicas, Target};
use crate::store::shared::{Load, Note, Properties, Waiting, WallClock};

pub(in crate::store::builtin) const DRIVER: Driver = Driver {
    kind: "postgres",
    urls: &[Family {
        names: &["postgres", "postgresql"],
        tls_names: &[],
        example: "//host/database",
        dialect: Dialect {
            target: Target::Hosts,
            login_end: LoginEnd::FirstBeforePath,
            user_may_be_password: false,
            allows_at_in_path: true,
            reserves_hash: false,
            refuses_space_at_end: false,
            // SQLAlchemy writes `postgresql+psycopg`.
            ignores_library: true,
        },
        replicas: Replicas::None,
    }],
    properties: Properties {
        has_queue: true,
        wall_clock: WallClock::Common,
        max_passes: None,
        verifies_transactions: true,
        instead_of_commits: "Begin a database transaction, and call `guard.verify` in it",
        max_holders: Properties::new().max_holders,
        max_log: Note::MAX_LARGE,
        keeps_old_writes: false,
        batches_reads: true,
        load: Load::USUAL,
        waiting: Waiting::USUAL,
        executor: Executor::OwnThread,
    },
    code: CODE,
};

#[cfg(feature = "postgres")]
const CODE: Result<Code, &str> = Ok(Code {
    open: |url| Box::pin(async move { Ok(std::sync::Arc::new(super::Postgres::connect(url).await?) as _) }),
    check: |url| super::url::Options::parse(url).map(drop),
    #[cfg(feature = "internals")]
    layout: |url| Ok(Layout::Postgres(super::url::Options::parse(url)?.location)),
});
#[cfg(not(feature = "postgres"))]
const CODE: Result<Code, &str> = Err("postgres");
