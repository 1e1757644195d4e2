//! Writes the catalog into `docs/guarantees.md`, and checks that the page is current.

use std::fmt::Write;

use crate::catalog::{Exception, TOPICS, promises};

const BEGIN: &str = "<!-- Generated from tenure/tests/promises/catalog.rs by `TENURE_WRITE_DOCS=1 cargo xtask test -- table_of_guarantees`. -->\n";
const END: &str = "<!-- The generated part ends here. -->\n";

pub(crate) fn check() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/guarantees.md");
    let page = std::fs::read_to_string(path).unwrap();
    let (before, rest) = page.split_once(BEGIN).expect("the page marks the beginning of the table");
    let (_, after) = rest.split_once(END).expect("the page marks the end of the table");
    let current = format!("{before}{BEGIN}\n{}\n{}\n{END}{after}", promise_table(), exception_table());
    if std::env::var_os("TENURE_WRITE_DOCS").is_some() {
        return std::fs::write(path, current).unwrap();
    }
    assert!(page == current, "docs/guarantees.md is out of date. Its first comment says how to write it");
}

fn promise_table() -> String {
    let mut table = "| promise | exceptions |\n| --- | --- |\n".to_owned();
    for (topic, promises) in TOPICS {
        writeln!(table, "| **{topic}** | |").unwrap();
        for promise in *promises {
            let labels: Vec<_> = promise.exceptions.iter().map(|exception| exception.label).collect();
            writeln!(table, "| {} | {} |", promise.text, labels.join(", ")).unwrap();
        }
    }
    table.replace("|  |", "| |")
}

fn exception_table() -> String {
    let (mut table, mut written) = ("| exception | meaning |\n| --- | --- |\n".to_owned(), Vec::<&Exception>::new());
    for exception in promises().flat_map(|promise| promise.exceptions) {
        if !written.contains(exception) {
            writeln!(table, "| {} | {} |", exception.label, exception.text).unwrap();
            written.push(exception);
        }
    }
    table
}
