//! The parts of the testkit that let tests run side by side on a busy machine.
//!
//! Tier: ci.

mod child;
mod patience;
mod ports;
