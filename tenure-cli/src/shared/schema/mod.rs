//! Compares the tables of a store with those that it should have, for `doctor` and `migrate`. Each difference is a phrase such as
//! "the table clock is missing".

pub(crate) mod postgres;
pub(crate) mod sqlite;

/// The first differences in one line.
pub(crate) fn text(differences: &[String]) -> String {
    let (first, more) = differences.split_at(differences.len().min(4));
    first.join(", ")
        + &if more.is_empty() { String::new() } else { format!(", and there are {} more differences", more.len()) }
}
