//! The etcd driver.

use std::time::Duration;

use crate::base::env::Executor;
use crate::store::builtin::driver::{Code, Driver};
#[cfg(all(feature = "etcd", feature = "internals"))]
use crate::store::builtin::layout::Layout;
use crate::store::shared::scheme::{Dialect, Family, LoginEnd, Replicas, Target};
use crate::store::shared::{CHECK_THE_FENCE, Load, Note, Properties, Waiting, WallClock};

pub(in crate::store::builtin) const DRIVER: Driver = Driver {
    kind: "etcd",
    urls: &[Family {
        names: &["etcd"],
        tls_names: &["etcds"],
        example: "//host,host,host",
        dialect: Dialect {
            target: Target::Hosts,
            // The URL has no path.
            login_end: LoginEnd::LastBeforeOptions,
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
        // etcd's timestamps come from its clients.
        wall_clock: WallClock::None,
        // The next grant's token is only guaranteed to be 1,000 above the previous one.
        max_passes: Some(999),
        verifies_transactions: false,
        instead_of_commits: CHECK_THE_FENCE,
        max_holders: 1_000,
        max_log: Note::MAX_LARGE,
        keeps_old_writes: true,
        batches_reads: false,
        // Each operation takes several requests and a lot of CPU time on tenure's thread. A conflict triples the number
        // of round trips, and the operation must still finish within the default `op_timeout`.
        load: Load { operations: 64, reads: 32, renewals: 128, answer_within: Duration::from_secs(1), ..Load::USUAL },
        waiting: Waiting::USUAL,
        executor: Executor::OwnThread,
    },
    code: CODE,
};

#[cfg(feature = "etcd")]
const CODE: Result<Code, &str> = Ok(Code {
    open: |url| Box::pin(async move { Ok(std::sync::Arc::new(super::Etcd::connect(url).await?) as _) }),
    check: |url| super::url::parse(url).map(drop),
    #[cfg(feature = "internals")]
    layout: |url| super::url::parse(url).map(|_| Layout::Etcd),
});
#[cfg(not(feature = "etcd"))]
const CODE: Result<Code, &str> = Err("etcd");
