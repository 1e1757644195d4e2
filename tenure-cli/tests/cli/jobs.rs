//! Jobs that run once per period.
