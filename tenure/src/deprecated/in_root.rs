//! Names in the root of the crate.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use super::old;
pub use super::sink::Sink;
pub use super::{blocking, sink};
use crate::store::Store;
use crate::{Client, ClientBuilder, EventKind, Fallback, Fence, Guard, Guards, Lease, Result, Wait};

old! {
    "use `Client`" pub type Locks = Client;
    "use `ClientBuilder`" pub type LocksBuilder = ClientBuilder;
    "use `Wait<Guard>`" pub type Acquiring = Wait<Guard>;
    "use `Wait<Guards>`" pub type AcquiringAll = Wait<Guards>;
    "use `Wait<Lease>`" pub type Leasing = Wait<Lease>;
    "use `Fallback`" pub type Instead = Fallback;
    "use `EventKind`" pub type What = EventKind;

    "use `store::open`" pub async fn open_store(url: &str) -> Result<Arc<dyn Store>> {
        crate::store::open(url).await
    }

    "use the methods of `Guard`"
    #[derive(Clone, Debug, PartialEq, Eq)]
    #[non_exhaustive]
    pub struct HoldInfo {
        pub owner: String,
        pub fence: Fence,
        pub held_for: Duration,
        pub remaining: Duration,
        pub deadline: SystemTime,
    }

    "use the types in `store`" pub mod proto {
        pub use crate::record::{Entry, Inbox, Micros, Op, Outcome, Owner, Record, Reply};

        pub type Claim = crate::record::Permits;
        pub type ClaimId = crate::record::RequestId;
        pub type Grant = crate::record::Notification;
        #[cfg(any(feature = "redis", feature = "internals"))]
        pub type Grave = crate::record::Tombstone;
    }

    "use `tenure::Transaction`, `tenure::Txid` and the crate `tenure-fence`" pub mod transaction {
        pub type BeginTransaction = crate::Wait<Transaction>;
        pub type FenceGate = tenure_fence::FenceGate;
        pub type Transaction = crate::Transaction;
        pub type Txid = crate::Txid;

        pub mod sql {
            pub type FenceTable = tenure_fence::FenceTable;
        }
    }
}
