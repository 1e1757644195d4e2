//! No password reaches any output.
