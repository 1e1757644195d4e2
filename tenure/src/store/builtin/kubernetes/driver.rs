//! The Kubernetes driver.

use std::time::Duration;

use crate::base::env::Executor;
use crate::store::builtin::driver::{Code, Driver};
#[cfg(all(feature = "kubernetes", feature = "internals"))]
use crate::store::builtin::layout::Layout;
use crate::store::shared::scheme::{Dialect, Family, LoginEnd, Replicas, Target};
use crate::store::shared::{CHECK_THE_FENCE, Load, Properties, Waiting, WallClock};

pub(in crate::store::builtin) const DRIVER: Driver = Driver {
    kind: "kubernetes",
    urls: &[Family {
        names: &["kubernetes"],
        tls_names: &[],
        example: "//namespace",
        dialect: Dialect {
            target: Target::Hosts,
            // The URL takes no credentials, but someone might put a token there.
            login_end: LoginEnd::LastBeforeOptions,
            user_may_be_password: true,
            allows_at_in_path: false,
            reserves_hash: false,
            refuses_space_at_end: true,
            ignores_library: false,
        },
        replicas: Replicas::None,
    }],
    properties: Properties {
        has_queue: true,
        wall_clock: WallClock::Common,
        // The next API server's clock may be behind, so its tokens might not exceed those issued locally.
        max_passes: Some(0),
        verifies_transactions: false,
        instead_of_commits: CHECK_THE_FENCE,
        // Listing the jobs downloads every note in full.
        max_holders: 100,
        max_log: 4 * 1024,
        keeps_old_writes: true,
        batches_reads: false,
        // Each request occupies a connection, and the whole cluster shares the API server.
        load: Load { operations: 8, reads: 8, renewals: 16, ..Load::USUAL },
        // Any write by a waiter can force the holder's renewal to start over, so waiters rarely write.
        waiting: Waiting {
            poll: (Duration::from_millis(50), Duration::from_secs(1)),
            queue_ttl: Duration::from_secs(15),
        },
        executor: Executor::OwnThread,
    },
    code: CODE,
};

#[cfg(feature = "kubernetes")]
const CODE: Result<Code, &str> = Ok(Code {
    open: |url| Box::pin(async move { Ok(std::sync::Arc::new(super::Kubernetes::connect(url).await?) as _) }),
    check: |url| super::url::parse(url).map(drop),
    #[cfg(feature = "internals")]
    layout: |url| super::url::parse(url).map(|_| Layout::Kubernetes),
});
#[cfg(not(feature = "kubernetes"))]
const CODE: Result<Code, &str> = Err("kubernetes");
