//! The store on a real kube-apiserver. `cargo xtask ci kubernetes` installs that, and runs these tests.
//!
//! Tier: kubernetes, weight 2.

#![cfg(feature = "kubernetes")]
#![allow(clippy::disallowed_methods, reason = "tests live in real time")]

mod accounts;
mod holders;
mod neighbours;
mod proxies;

use std::time::Duration;

use tenure::{Client, ErrorKind, Result};
use testkit::Kubernetes;

/// Longer than any test takes.
const LONG: Duration = Duration::from_secs(120);

fn server() -> &'static Kubernetes {
    Kubernetes::shared()
}

async fn client(url: &str) -> Client {
    Client::builder(tenure::store::open(url).await.unwrap()).ttl(LONG).op_timeout(LONG / 4).build().unwrap()
}

#[track_caller]
fn assert_fails<T: std::fmt::Debug>(result: Result<T>, kind: ErrorKind, text: &str) {
    let error = result.unwrap_err();
    assert!(error.kind() == kind && error.to_string().contains(text), "{error:?}");
}
