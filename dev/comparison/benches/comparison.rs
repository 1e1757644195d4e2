//! Runs the comparison. It starts itself again as the service of this tree.

#![allow(missing_docs)]

use std::process::ExitCode;

#[allow(dead_code, reason = "with a release, it runs by itself")]
#[path = "../../compat/service.rs"]
mod service;

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    match &args[..] {
        [role, store @ ..] if role == comparison::SERVICE => {
            service::serve(store);
            ExitCode::SUCCESS
        }
        _ => comparison::main(&args),
    }
}
