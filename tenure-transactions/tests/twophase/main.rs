//! Two-phase transactions between a real Redis and a real Postgres, while processes and messages fail.
//!
//! * `arena.rs` has the servers, and a bank with accounts on both of them.
//! * `point.rs` names all steps of a transaction, and has hooks before and after each.
//! * `crash.rs` kills a process at each point. Then two others recover at the same time.
//! * `late.rs` delays each message until after recovery, and breaks the lock at each point.
//! * `soak/` makes many transfers in many processes that are killed at random. `cargo xtask tx-soak` makes even more.
//!
//! Tier: ci.

#![allow(missing_docs, unreachable_pub, reason = "a test")]
#![allow(clippy::disallowed_methods, reason = "tests live in real time")]

use std::process::ExitCode;

use libtest_mimic::{Arguments, Trial};

use arena::On;

mod arena;
mod crash;
mod late;
mod point;
mod soak;

fn main() -> ExitCode {
    if let Some((role, args)) = testkit::child::role() {
        match &*role {
            "worker" => crash::worker(&args[0]),
            _ => soak::teller(&args[0]),
        }
        return ExitCode::SUCCESS;
    }
    let args: Vec<String> = std::env::args().skip(1).collect();
    let words: Vec<&str> = args.iter().map(String::as_str).collect();
    match words.as_slice() {
        ["soak", on, transfers, processes, kills] => {
            let number = |text: &str| text.parse::<u32>().expect("three numbers: transfers, processes, kills");
            let (_, on) =
                BANKS.into_iter().find(|(name, _)| name == on).expect("redis, postgres, both, saga or tenants");
            let (processes, kills) = (number(processes), number(kills));
            let size = soak::Size { transfers: number(transfers).into(), accounts: 100, processes, kills };
            println!("{}", soak::run(&arena::SERVERS, on, size));
            ExitCode::SUCCESS
        }
        _ => tests(),
    }
}

const BANKS: [(&str, On); 5] = [
    ("redis", On::Redis),
    ("postgres", On::Postgres),
    ("both", On::Both),
    ("saga", On::Saga),
    ("tenants", On::Tenants),
];

/// With so few accounts, processes often compete for the same ones.
const SMALL: soak::Size = soak::Size { transfers: 300, accounts: 12, processes: 6, kills: 6 };

fn tests() -> ExitCode {
    let trial = |name: String, run: fn(&str), point: &'static str| {
        Trial::test(name, move || {
            run(point);
            Ok(())
        })
    };
    let crashes = point::ALL.iter().map(|point| trial(format!("crash::{point}"), crash::at, point));
    let late = point::CALLS.iter().map(|call| trial(format!("late::{call}"), late::a_message, call));
    let lost = point::ALL.iter().map(|point| trial(format!("lost::{point}"), late::the_lock, point));
    let bank = |(name, on): (&str, On)| {
        Trial::test(format!("bank::{name}"), move || {
            // Checking each outcome is slow, and finds a fault sooner.
            let size =
                if on == On::Tenants { soak::Size { transfers: 120, processes: 3, kills: 3, ..SMALL } } else { SMALL };
            println!("{}", soak::run(&arena::SERVERS, on, size));
            Ok(())
        })
        // Another weight gets another process, with its own journal. A bank ends by rolling back all that is running there.
        .with_kind("ci, weight 2")
    };
    let trials = BANKS.into_iter().map(bank).chain(crashes).chain(late).chain(lost).collect();
    let mut arguments = Arguments::from_args();
    // The tests mostly wait.
    arguments.test_threads = arguments.test_threads.or(Some(4));
    libtest_mimic::run(&arguments, trials).exit_code()
}
