//! The step `hosts`: adds tenure to the programs in `dev/hosts`, which have their own features of our
//! dependencies. Like a user's program, they do not have our lock file.

use std::process::Command;

use crate::run::{cargo, run, run_some_tests, target_folder};
use crate::{Outcome, kubernetes, servers};

/// The features of the host `tls`, each of which is tested alone.
const TLS_FEATURES: [&str; 4] = ["", "tls", "tls-aws-lc-rs", "tls-ring"];

pub(crate) fn main() -> Outcome {
    run(&mut resolve("sqlite-sqlx"))?;
    run(&mut resolve("tls"))?;

    // No other build has the older of the two rusqlite versions that the stores accept.
    let mut older_rusqlite = cargo("check --manifest-path dev/hosts/sqlite-sqlx/Cargo.toml");
    run(older_rusqlite.arg("--target-dir").arg(target_folder().join("hosts")))?;

    servers::ensure(true)?;
    let kubernetes = kubernetes::programs()?;
    for feature in TLS_FEATURES {
        let mut tls = cargo(&format!("test --manifest-path dev/hosts/tls/Cargo.toml --features={feature}"));
        tls.arg("--target-dir").arg(target_folder().join("hosts"));
        run_some_tests(tls.env("KUBERNETES_BIN", &kubernetes))?;
    }
    Ok(String::new())
}

/// Takes the newest versions, even if an earlier run has left a lock file.
fn resolve(host: &str) -> Command {
    cargo(&format!("generate-lockfile --quiet --manifest-path dev/hosts/{host}/Cargo.toml"))
}
