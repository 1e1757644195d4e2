//! What the stores on a network share: connecting, TLS, passwords, and listening for notifications.

#![cfg_attr(
    not(all(feature = "redis", feature = "postgres", feature = "etcd")),
    allow(dead_code, reason = "each store uses a part")
)]

use std::io::{self, Read};
use std::path::Path;

pub(crate) mod dial;
pub(crate) mod listener;
pub(crate) mod password;
pub(crate) mod tls;
mod verifier;

/// Reads a file that a URL names. It may be the wrong one, and of any size.
pub(crate) fn read_file(path: &Path, max: usize) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    std::fs::File::open(path)?.take(max as u64 + 1).read_to_end(&mut bytes)?;
    if bytes.len() > max {
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, format!("the file has more than {max} bytes")));
    }
    Ok(bytes)
}
