//! Escaping for log output. Names may come from users or from the store, and must not be able to forge log lines.

use std::fmt::{self, Display, Write};

/// Displays a value with its control characters escaped, as in `\t` and `\u{1b}`.
#[derive(Debug)]
pub struct OneLine<T>(pub T);

impl<T: Display> Display for OneLine<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for character in self.0.to_string().chars() {
            if character.is_control() {
                write!(f, "{}", character.escape_debug())?;
            } else {
                f.write_char(character)?;
            }
        }
        Ok(())
    }
}
