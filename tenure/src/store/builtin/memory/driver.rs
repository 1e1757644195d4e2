//! The `memory:` driver.

use crate::base::env::Executor;
use crate::base::error::{Result, invalid};
use crate::store::builtin::driver::{Code, Driver};
#[cfg(feature = "internals")]
use crate::store::builtin::layout::Layout;
use crate::store::shared::scheme::{Dialect, Family, LoginEnd, Replicas, Target};
use crate::store::shared::{CHECK_THE_FENCE, Load, Note, Properties, Waiting, WallClock};

pub(in crate::store::builtin) const DRIVER: Driver = Driver {
    kind: "memory",
    urls: &[Family {
        names: &["memory"],
        tls_names: &[],
        example: " (for this process only)",
        dialect: Dialect {
            target: Target::Hosts,
            login_end: LoginEnd::LastBeforeBoth,
            user_may_be_password: true,
            allows_at_in_path: false,
            reserves_hash: true,
            refuses_space_at_end: false,
            ignores_library: false,
        },
        replicas: Replicas::None,
    }],
    properties: Properties {
        has_queue: true,
        // The store ignores changes to the wall clock.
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
        executor: Executor::Caller,
    },
    code: Ok(Code {
        open: |url| Box::pin(async move { check(url).map(|()| std::sync::Arc::new(super::Memory::new()) as _) }),
        check,
        #[cfg(feature = "internals")]
        layout: |url| check(url).map(|()| Layout::Memory),
    }),
};

fn check(url: &str) -> Result<()> {
    if matches!(url, "memory:" | "memory://") {
        Ok(())
    } else {
        Err(invalid("the memory store has no options. Use `memory:`"))
    }
}
