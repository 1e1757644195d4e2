//! Command lines and stored data of released versions.
