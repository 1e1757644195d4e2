//! The names of earlier versions. Nothing else uses this module.

pub(crate) mod in_root {}

pub(crate) mod in_store {}
