//! The name of a lock.

use std::fmt;
use std::sync::Arc;

use crate::base::error::{Error, ErrorKind, Result};

/// The name of a lock: any text of 1 to 256 bytes. It is cheap to clone.
#[derive(Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Key(Arc<str>);

impl Key {
    /// The longest name, in bytes.
    pub const MAX: usize = 256;

    /// Checks the name.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] if the name is empty or too long.
    pub fn new(name: impl Into<Arc<str>>) -> Result<Self> {
        let name = name.into();
        match name.len() {
            0 => Err(Error::new(ErrorKind::Invalid, "the lock's name is empty: give it 1 to 256 bytes")),
            1..=Self::MAX => Ok(Self(name)),
            length => {
                let start: String = name.chars().take(24).collect();
                let message = format!("the lock's name \"{start}…\" has {length} bytes: give it at most {}", Self::MAX);
                Err(Error::new(ErrorKind::Invalid, message))
            }
        }
    }

    /// The name.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.0, f)
    }
}
