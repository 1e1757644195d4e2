//! `tenure ui`.
