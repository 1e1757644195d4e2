//! The SQLite driver.

use crate::base::env::Executor;
use crate::store::builtin::driver::{Code, Driver};
#[cfg(all(feature = "sqlite", feature = "internals", unix))]
use crate::store::builtin::layout::Layout;
use crate::store::shared::scheme::{Dialect, Family, LoginEnd, Replicas, Target};
use crate::store::shared::{CHECK_THE_FENCE, Load, Note, Properties, Waiting, WallClock};

pub(in crate::store::builtin) const DRIVER: Driver = Driver {
    kind: "sqlite",
    urls: &[Family {
        names: &["sqlite"],
        tls_names: &[],
        example: "path",
        dialect: Dialect {
            target: Target::File,
            login_end: LoginEnd::LastBeforeBoth,
            user_may_be_password: false,
            allows_at_in_path: true,
            reserves_hash: false,
            refuses_space_at_end: true,
            ignores_library: false,
        },
        replicas: Replicas::None,
    }],
    properties: Properties {
        has_queue: true,
        // The file's clock ignores changes to the wall clock.
        wall_clock: WallClock::None,
        max_passes: None,
        verifies_transactions: false,
        instead_of_commits: CHECK_THE_FENCE,
        max_holders: Properties::new().max_holders,
        max_log: Note::MAX_LARGE,
        keeps_old_writes: false,
        batches_reads: false,
        load: Load::USUAL,
        waiting: Waiting::USUAL,
        executor: Executor::OwnThread,
    },
    code: CODE,
};

#[cfg(all(feature = "sqlite", unix))]
const CODE: Result<Code, &str> = Ok(Code {
    open: |url| Box::pin(async move { Ok(std::sync::Arc::new(super::Sqlite::connect(url).await?) as _) }),
    check: |url| super::Options::parse(url).map(drop),
    #[cfg(feature = "internals")]
    layout: |url| Ok(Layout::File(super::Options::parse(url)?.path)),
});
#[cfg(not(all(feature = "sqlite", unix)))]
const CODE: Result<Code, &str> = Err("sqlite");
