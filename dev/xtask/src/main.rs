//! `cargo xtask`: tests, checks and benchmarks of this workspace.
//!
//! | file | command |
//! | --- | --- |
//! | `test/` | `test`; `servers.rs` and `install.sh` install the servers that it needs |
//! | `ci.rs` | `ci` and `release`, with steps in `lint.rs`, `tree.rs` (with `links.rs`), `subcommands.rs`, `systems.rs`, `hosts.rs` and `kubernetes.rs`; `passed.rs` remembers those of a release |
//! | `layers.rs` | `layers`; `imports.rs` reads the imports |
//! | `simulate.rs`, `chaos.rs`, `compat/`, `tx_soak.rs`, `bench.rs` | the command of that name |
//! | `bugs.rs` | `simulate --bugs`, `chaos --bugs` |
//! | `peers.rs` | `bench --peers`, `interop` |
//! | `python.rs` | the Python package's part of `test`, `ci` and `release`; `venv.rs` has its environment |
//! | `versions.rs` | `servers` |
//! | `package.rs`, `publish.rs` | `package`, `publish`; `notices.rs` gathers the licenses |
//!
//! `run.rs` runs other programs, `workspace.rs` knows the crates and `targets.rs` their test programs, `releases.rs` lists the releases,
//! and `toolchain.rs` finds other compilers.

#![allow(clippy::disallowed_methods, reason = "this program runs in real time")]

mod bench;
mod bugs;
mod chaos;
mod ci;
mod compat;
mod hosts;
mod imports;
#[cfg(all(test, target_os = "linux"))]
mod install_tests;
mod kubernetes;
mod layers;
mod links;
mod lint;
mod notices;
mod package;
mod passed;
mod peers;
mod publish;
mod python;
mod releases;
mod run;
mod servers;
mod simulate;
mod subcommands;
mod systems;
mod targets;
mod test;
mod toolchain;
mod tree;
mod tx_soak;
mod venv;
mod versions;
mod workspace;

use std::process::ExitCode;

const HELP: &str = "\
cargo xtask: tests, checks and benchmarks of tenure

  cargo xtask test [--no-install] [--list] [--tier quick|ci|kubernetes|long]… [-- FILTER…]
      Runs the quick tests. With FILTERs it runs the tests of the tiers quick and ci whose name contains one. --list names
      the tests with their tiers, and installs nothing. The FILTER python:: or python::NAME selects Python's tests. Options after `--`, such as --nocapture, hand all test programs to `cargo test`,
      where a test that is marked as ignored needs --include-ignored. Installs the servers that the tiers need as Debian packages (as root,
      or with sudo) without starting their services; with --no-install it only says what is missing. `cargo test` needs no server.
  cargo xtask ci [STEP…] [--skip STEP…]
      Runs all checks that a change must pass, or the named steps, which may also be those of a release. A change has:
      tree layers fmt python deny advisories test build clippy slow kubernetes page doctests.
      Some steps, also of a release:
        test, slow     the tiers quick and ci
        loom           the loom models: the code with every order of threads
        kubernetes     the store and the command on a kube-apiserver that micromamba installs, or that of KUBERNETES_BIN=/path
        kubeconfig     the same for the command's feature of that name
        page           the web page in Chromium, with eslint and tsc; SCREENSHOTS=/path saves pictures
        long           the promises on every store with a minority down, after a rolling restart and in a change of members;
                       the largest crowds
        optimised      the crowds on SQLite at their stated limits, which assume an optimised build
        features       clippy for each feature alone
        systems        clippy for Windows and macOS
        hosts          the programs of dev/hosts, which add tenure to their own tokio, sqlx or rustls, without our lock file
        pip, wheels    the Python package from its folder and a git URL; its wheels, with all of its tests
        wine           the tests of dev/wine, built for Windows and run under Wine
  cargo xtask release [--skip STEP…]
      Also runs loom docs examples orm kubeconfig long optimised features systems msrv hosts fuzz crates servers compat semver
      interop wine simulate bugs job-bugs chaos-bugs deb package pip wheels, and ends with one table.
      A step that cannot run on this machine fails, unless it is skipped. Another run on the same commit leaves out the
      checks that have passed, except advisories; delete target/passed to repeat them. Without a git host, ADVISORY_DB=/folder
      names a clone of RustSec's advisory-db.
  cargo xtask compat [api] [fixtures] [fleet] [--record] [network [OPTION…]]
      Checks that an upgrade breaks nothing, or some parts of that. api: the latest release's examples and manual compile.
      fixtures: the data of all releases opens, and the latest one's flags, JSON and exit codes still work. fleet: that release
      and this tree share locks, jobs and transactions. It builds the release from the git history. With --record, the
      release writes its folder in dev/compat/fixtures.
  cargo xtask compat network [--cases drawn|chosen] [--store S,S…] [--faults F[,F]] [--op-timeout SECONDS] [--seed N]
      Puts this tree and the latest release through the same bad network, and fails if this tree is clearly worse. It takes
      half an hour, also as a part of a plain `compat`, and nothing else should run meanwhile. The stores are redis, quorum,
      postgres, pgbouncer and etcd. --faults takes one fault, or two that come in a row: slow answers, a stall of all answers,
      silent or cut connections, new ones that hang, a pause of writes, a freeze of the client, and on etcd a repeat of
      requests. Write the words slow, stall, silent, cut, hang, pause, freeze and repeat. The seed (1) draws the pairs and
      the endings. The chosen cases add a long op_timeout, failovers and a proxy. The stores sentinel, cluster, address and
      two-hosts have the faults kill, depose and switch. The store proxy has error-before and error-after. The store
      breaker is Redis behind a circuit breaker with a fallback, and has the fault stall.
  cargo xtask layers [CRATE…]
      Finds imports against the layers of `tenure`, and circles of imports. In other crates, only circles.
  cargo xtask simulate [--seeds N] [--seed S] [--bugs [NAME…]] [--job-bugs [NAME…]]
      Runs the client in a simulated network, for N seeds from S on (20000 from 0). For a seed that breaks a guarantee it
      prints the history, and the command to repeat it. With --bugs it plants known bugs, one after the other, in a
      copy of the sources, and checks that the simulation finds each. --job-bugs does that for the daemons' random test.
  cargo xtask chaos [--topology T]… [--nemesis N]… [--seconds S | --minutes M] [--seed X] [--json] [--keep] [--list]
      Breaks real servers for S seconds (10) while clients use them, and checks what the clients saw. Without names it
      runs every fault on every topology that has it; --list shows them. --keep keeps the recorded histories.
      --minutes shares that time among the faults of each topology.
  cargo xtask chaos --bugs [NAME…]
      Plants the bugs of tenure/tests/chaos/bugs, one after the other. The runs must find each.
  cargo xtask tx-soak [--on redis|postgres|both|saga|tenants] [--transfers N] [--processes P] [--kills K]
      Transfers money between accounts N times (100000) by P processes (16), of which K are killed (200), and then checks
      every account.
  cargo xtask package
      Builds the command as a static binary, and a Debian package with it, its manual pages and its completions. Installs
      the package into a folder, and runs the command there. Both are then in target/dist.
  cargo xtask publish [CRATE…]
      Uploads the four crates to crates.io, or the named ones. CONTRIBUTING.md has the steps before and after that.
  cargo xtask servers
      Runs the conformance tests on the oldest and the newest Redis, Valkey and Postgres that conda-forge has, and on
      a current etcd, which Go builds.
  cargo xtask interop [NAME…]
      Checks that tenure and other lock libraries exclude each other on one key: redsync, redislock, redlock, redis-py and
      rslock. It needs Go, Node and Python, as the comparison below does.
  cargo xtask bench [NAME…]
      Runs the benchmarks and prints their results as one table.
  cargo xtask bench --peers [NAME,NAME…] [--scenarios NAME,NAME…] [--rounds N] [--seconds S]
      Compares tenure with other lock libraries, N times (5), and writes the results to docs/benchmarks.md. This takes about
      40 minutes; names, scenarios, rounds and shorter runs limit it. With --rounds 0 it only writes the page again.

Examples:
  cargo xtask test -- fence                                      the tests with `fence` in their name
  TENURE_CASES=300 cargo xtask test -- workload                  300 random rounds on each real store
  cargo xtask test --tier long -- twenty_machines                a job on 20 processes with different clocks, for 60 slots
  cargo xtask ci clippy docs                                     two steps of the checks
  cargo xtask simulate --seeds 1 --seed 7                        one seed
  cargo xtask chaos --topology quorum3 --nemesis kill-empty      nodes that lose their data, for ten seconds
";

/// The last line that a command prints, on stdout or as its error.
type Outcome = Result<String, String>;

/// Marks the remark of a step that lacks a tool on this machine.
const NOT_RUN: &str = "NOT checked";

fn main() -> ExitCode {
    std::env::set_current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../.."))
        .expect("the workspace is where it was built");
    let args: Vec<String> = std::env::args().skip(1).collect();
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    let outcome = match args.as_slice() {
        [.., "-h" | "--help"] | ["help", ..] => Ok(HELP.trim_end().to_owned()),
        ["test", rest @ ..] => test::main(rest),
        ["ci", steps @ ..] => ci::main(steps),
        ["release", rest @ ..] => ci::release(rest),
        ["compat", parts @ ..] => compat::main(parts),
        ["layers", crates @ ..] => layers::main(crates),
        ["simulate", rest @ ..] => simulate::main(rest),
        ["chaos", rest @ ..] => chaos::main(rest),
        ["tx-soak", rest @ ..] => tx_soak::main(rest),
        ["bench", args @ ..] if args.contains(&"--peers") => peers::main("drive.py", args),
        ["servers"] => versions::main(),
        ["publish", crates @ ..] => publish::main(crates),
        ["package"] => package::main(),
        ["interop", names @ ..] => peers::main("interop.py", names),
        ["bench", names @ ..] => bench::main(names),
        [name @ ("servers" | "package"), ..] => Err(format!("`cargo xtask {name}` takes no arguments")),
        [] => Err(HELP.trim_end().to_owned()),
        [other, ..] => Err(format!(
            "there is no `cargo xtask {other}`; there are test, ci, release, compat, layers, simulate, chaos, tx-soak, package, publish, servers, interop and bench: see --help"
        )),
    };
    match outcome {
        Ok(line) => {
            println!("{line}");
            ExitCode::SUCCESS
        }
        Err(line) => {
            eprintln!("{line}");
            ExitCode::FAILURE
        }
    }
}
