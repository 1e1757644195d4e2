//! Runs the programs, several of each at once.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::time::Duration;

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

/// All five migrate the empty database at once. Each pays, and leads after the one before it has got SIGTERM.
#[test]
fn the_shop_pays_an_order_once_and_hands_its_lead_over() {
    let server = testkit::Postgres::start_fast();
    server.psql(include_str!("../README.md").split("```sql\n").nth(1).unwrap().split("```").next().unwrap());
    let (sender, lines) = mpsc::channel();
    let start = |_| {
        let mut shop = Command::new(env!("CARGO_BIN_EXE_shop"));
        let mut process = shop
            .env("DATABASE_URL", testkit::patient(&server.url()))
            .stdout(Stdio::piped())
            .spawn()
            .expect("it starts");
        let (output, id, sender) = (BufReader::new(process.stdout.take().unwrap()), process.id(), sender.clone());
        std::thread::spawn(move || output.lines().try_for_each(|line| sender.send((id, line.unwrap()))));
        process
    };
    let processes: Vec<_> = (0..5).map(start).collect();
    let mut paid = 0;
    for _ in 0..10 {
        match lines.recv_timeout(Duration::from_secs(60)).expect("each process prints two lines") {
            (id, line) if line == "elected leader" => terminate(id),
            (_, line) => paid += u32::from(line == "paid by this process: true"),
        }
    }
    assert_eq!(paid, 1);
    assert!(processes.into_iter().all(|mut process| process.wait().unwrap().success()));
}

fn terminate(id: u32) {
    assert!(Command::new("sh").args(["-c", &format!("kill -TERM {id}")]).status().unwrap().success());
}

#[test]
fn the_manual_quotes_the_shop() {
    let (_, section) = include_str!("../../docs/protecting-writes.md").split_once("## Verify a lock").unwrap();
    let snippet = section.split("```").find_map(|part| part.strip_prefix("rust\n")).unwrap();
    assert!(include_str!("../src/bin/shop.rs").contains(snippet));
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
