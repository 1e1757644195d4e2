#![doc = include_str!("../README.md")]
#![cfg_attr(docsrs, feature(doc_cfg))]
#![warn(clippy::fn_params_excessive_bools, clippy::match_bool, clippy::needless_for_each, clippy::option_option)]

mod error;
mod fence;
mod gate;
#[cfg(any(feature = "rusqlite", feature = "tokio-postgres", feature = "sqlx"))]
mod sql;
mod table;

pub use error::{Error, ErrorKind, Result};
pub use fence::Fence;
pub use gate::FenceGate;
pub use table::FenceTable;
