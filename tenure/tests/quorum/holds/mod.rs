//! A granted lock on several nodes: its times, its fence, its owner and its lease.

mod clocks;
mod fences;
pub(crate) mod leases;
mod overlapping;
mod owners;
