//! `tenure._native`, which the Python package in `python/tenure` wraps.
//!
//! Three rules shape this crate:
//!
//! * **No Rust thread enters the interpreter.** The waiting Python thread polls each `operation`. tenure's thread only
//!   unparks it, writes to a `mailbox`, or queues `notices` for a Python thread to fetch.
//! * **No bytecode runs between a grant and its `with` block**, or between the end of the block and the release. A signal
//!   handler could raise there, and the lock would be renewed for ever. That's why `block` and `hold` are native.
//! * **A forked child never locks or drops what it has inherited**, because it has none of the parent's threads.

// A test program would need libpython.
#![cfg(not(test))]

mod arguments;
mod block;
mod client;
mod election;
mod errors;
mod hold;
mod lease;
mod mailbox;
mod notices;
mod open_holds;
mod operation;
mod rate_limit;
mod request;
mod verification;

#[pyo3::pymodule]
mod _native {
    use pyo3::prelude::*;

    #[pymodule_export]
    use crate::{
        block::Block,
        client::Client,
        election::{Campaign, Election},
        hold::Hold,
        lease::Lease,
        mailbox::Mailbox,
        notices::{claim_listener, next_log_line, next_loss, post_warning},
        open_holds::open_guards,
        operation::Operation,
        rate_limit::RateLimit,
        request::Request,
        verification::Verification,
    };

    #[pymodule_init]
    fn init(module: &Bound<'_, PyModule>) -> PyResult<()> {
        crate::notices::forward_logs();
        module.add("VERSION", env!("CARGO_PKG_VERSION"))?;
        module.add("current_actor", crate::block::current_actor_variable(module.py())?)
    }
}
