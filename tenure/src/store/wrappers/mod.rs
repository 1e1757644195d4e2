//! Stores around any other store: `breaker/` fails at once while the store is down, and `lazy.rs` opens the store when
//! it is first needed. They use only `shared/`.

mod breaker;
mod lazy;

pub use breaker::{Breaker, BreakerBuilder, BreakerState};
pub use lazy::Lazy;
