//! The source of each host that only has to resolve.
