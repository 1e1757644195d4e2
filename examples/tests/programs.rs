//! Runs the programs, several of each at once.

use std::process::{Command, Stdio};

/// Runs a program five times at once. Returns all lines that they print, sorted.
fn run(program: &str, url: (&str, String)) -> Vec<String> {
    let start = || Command::new(program).env(url.0, &url.1).stdout(Stdio::piped()).spawn().expect("it starts");
    let processes: Vec<_> = (0..5).map(|_| start()).collect();
    let outputs = processes.into_iter().map(|process| process.wait_with_output().expect("it ends"));
    let text: String = outputs
        .map(|output| {
            assert!(output.status.success(), "{output:?}");
            String::from_utf8(output.stdout).expect("it is text")
        })
        .collect();
    let mut lines: Vec<_> = text.lines().map(str::to_owned).collect();
    lines.sort();
    lines
}

#[test]
fn an_invoice_is_paid_once() {
    let server = testkit::Postgres::start_fast();
    server.psql(tenure::store::Postgres::MIGRATION);
    server.psql("CREATE TABLE invoice (id int, paid bool NOT NULL); INSERT INTO invoice VALUES (42, false)");
    let lines = run(env!("CARGO_BIN_EXE_payment"), ("DATABASE_URL", server.url()));
    assert_eq!(lines.iter().filter(|line| *line == "paid 1 invoices").count(), 1, "{lines:?}");
}

#[test]
fn each_report_is_written_once() {
    let server = testkit::Redis::start();
    let lines = run(env!("CARGO_BIN_EXE_workers"), ("REDIS_URL", server.url()));
    assert_eq!(lines, ["wrote the report returns", "wrote the report sales", "wrote the report stock"]);
}

#[test]
fn the_prices_are_computed_once() {
    let server = testkit::Redis::start();
    let lines = run(env!("CARGO_BIN_EXE_cache"), ("REDIS_URL", server.url()));
    assert_eq!(lines.iter().filter(|line| *line == "computing the prices").count(), 1, "{lines:?}");
    assert_eq!(lines.iter().filter(|line| *line == "tea 3, coffee 4").count(), 5, "{lines:?}");
}
