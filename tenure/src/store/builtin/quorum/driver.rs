//! The quorum and ring drivers. Their URLs list Redis servers, so they share Redis's dialect and Cargo feature.

use crate::base::env::Executor;
use crate::store::builtin::driver::{Code, Driver};
#[cfg(all(feature = "redis", feature = "internals"))]
use crate::store::builtin::layout::Layout;
use crate::store::builtin::redis::driver::DIALECT;
use crate::store::shared::scheme::{Family, Replicas};
use crate::store::shared::{Load, Note, Properties, Waiting, WallClock};

/// A node must reply within `node_timeout`, so queueing at the node or on tenure's thread must not use that up.
const LOAD: Load = Load { operations: 128, renewals: 128, answer_within: super::NODE_TIMEOUT, ..Load::USUAL };

pub(in crate::store::builtin) const REDLOCK: Driver = Driver {
    kind: "redlock",
    urls: &[Family {
        names: &["redlock"],
        tls_names: &["redlocks"],
        example: "//host,host,host",
        dialect: DIALECT,
        replicas: Replicas::ByOption,
    }],
    properties: Properties {
        has_queue: false,
        wall_clock: WallClock::Common,
        max_passes: None,
        verifies_transactions: false,
        instead_of_commits: INSTEAD_OF_COMMITS,
        // A membership change copies all notes to the new nodes, and a custom store only takes small ones.
        max_holders: Properties::new().max_holders,
        max_log: Note::MAX,
        keeps_old_writes: false,
        batches_reads: false,
        load: LOAD,
        waiting: Waiting::USUAL,
        executor: Executor::OwnThread,
    },
    code: CODE,
};

pub(in crate::store::builtin) const RING: Driver = Driver {
    kind: "ring",
    urls: &[Family {
        names: &["ring"],
        tls_names: &["rings"],
        example: "//host,host",
        dialect: DIALECT,
        replicas: Replicas::ByOption,
    }],
    properties: Properties {
        has_queue: false,
        wall_clock: WallClock::PerNode,
        max_passes: None,
        verifies_transactions: false,
        instead_of_commits: INSTEAD_OF_COMMITS,
        // A membership change copies all notes to the new nodes, and a custom store only takes small ones.
        max_holders: Properties::new().max_holders,
        max_log: Note::MAX,
        keeps_old_writes: false,
        batches_reads: false,
        load: LOAD,
        waiting: Waiting::USUAL,
        executor: Executor::OwnThread,
    },
    code: CODE,
};

#[cfg(feature = "redis")]
const CODE: Result<Code, &str> = Ok(Code {
    open: |url| Box::pin(async move { Ok(std::sync::Arc::new(super::Quorum::connect(url).await?) as _) }),
    check,
    #[cfg(feature = "internals")]
    layout,
});
#[cfg(not(feature = "redis"))]
const CODE: Result<Code, &str> = Err("redis");

const INSTEAD_OF_COMMITS: &str =
    "Take the lock in the Redis that has the data, or check the fence in SQL with tenure-fence's `FenceTable`";

#[cfg(feature = "redis")]
fn check(url: &str) -> crate::base::error::Result<()> {
    let (nodes, _longest_ttl) = super::url::quorum_nodes(url)?;
    for node in nodes {
        crate::store::builtin::check_url(&node.url)?;
    }
    Ok(())
}

#[cfg(all(feature = "redis", feature = "internals"))]
fn layout(url: &str) -> crate::base::error::Result<Layout> {
    use crate::store::builtin::layout::Node;
    let (nodes, longest_ttl) = super::url::quorum_nodes(url)?;
    let nodes = nodes.into_iter().map(|node| Node::of(node.name, node.url)).collect::<Result<_, _>>()?;
    let is_ring = crate::store::builtin::find(url)?.0.kind == RING.kind;
    Ok(if is_ring { Layout::Ring(nodes) } else { Layout::Quorum { nodes, longest_ttl } })
}
