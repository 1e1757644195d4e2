//! The command on Kubernetes. `cargo xtask ci kubernetes` runs the tests that need an API server. They are not in `tests/cli`,
//! because the step `kubeconfig` compiles them a second time, with kube.
//!
//! Tier: ci, weight 2.

#![allow(clippy::disallowed_methods, reason = "tests run in real time")]

mod doctor;
#[cfg(feature = "kubeconfig")]
mod kubeconfig;
mod subcommands;
#[path = "../cli/support/mod.rs"]
mod support;

use std::process::{Command, Stdio};
use std::sync::LazyLock;

use testkit::Kubernetes;

use self::support::{Store, code, text};

static SERVER: LazyLock<Kubernetes> = LazyLock::new(Kubernetes::start);

/// `tenure` in the test's folder, which is also its home. It has none of this machine's variables, so it finds no other cluster.
fn tenure(store: &Store, line: &str) -> Command {
    let mut command = store.line(line);
    command.env_clear().env("PATH", "/usr/bin:/bin").env("HOME", store.dir.path()).env("TENURE_STORE", &store.url);
    command.stdin(Stdio::null());
    command
}

/// All output of a command, which must end with that code.
#[track_caller]
fn ends_with(expected: i32, command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert_eq!(code(output.status), expected, "{output:?}");
    text(&output.stdout) + &text(&output.stderr)
}

#[track_caller]
fn has(text: &str, parts: &[&str]) {
    assert!(parts.iter().all(|part| text.contains(part)), "{parts:?} in {text}");
}

/// A file in the test's folder; empty if it does not exist.
fn read(store: &Store, name: &str) -> String {
    std::fs::read_to_string(store.path(name)).unwrap_or_default()
}
