//! The command still has the flags, exit codes, JSON fields, variables and metrics of the latest release.
//!
//! `dev/compat/fixtures/COMMIT/command.txt` has one fact in each line. `cargo xtask compat --record` asks the latest release for them.
//!
//! Tier: ci.

#[cfg(feature = "etcd")]
#[allow(dead_code, reason = "it also runs by itself")]
#[path = "../../../dev/compat/auto_traits.rs"]
mod auto_traits;

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Command, Stdio};

use serde_json::Value;

use crate::releases::{LATEST, commit};
use crate::support::{Running, Store, code, eventually, text};

/// They run in this order, while one process holds `held` and another waits for it. The last one ends both.
const CALLS: &[&str] = &[
    "ls",
    "show held",
    "show free",
    "run -v free -- true",
    "run free -- false",
    "run free -- /",
    "run free -- no-such-program",
    "run -n held -- true",
    "run -n -E 9 held -- true",
    "run -n --slots 2 held -- true",
    "run -q --max-hold 1s free -- sleep 60",
    "run --ttl never free -- true",
    "run -v --every 366d yearly -- true",
    "run -v --every 366d yearly -- true",
    "jobs",
    "jobs history yearly",
    "jobs forget yearly",
    "acquire --for 1m leased",
    "acquire -n --for 1m held",
    "extend",
    "release",
    "try -v free",
    "try held",
    "doctor",
    "quorum status",
    "tx migration --dialect postgres",
    "--store nothing: ls",
    "--store redis+unix:///no/such/socket ls",
    "break held",
    "break -y held",
];

/// What this tree has removed on purpose. Each needs an upgrade step in the changelog. Empty this list after a release.
const REMOVED: &[&str] = &[];

fn fixture(name: &str) -> String {
    format!("{}/../dev/compat/fixtures/{}/{name}", env!("CARGO_MANIFEST_DIR"), commit(LATEST))
}

#[test]
fn the_command_does_what_scripts_for_the_latest_release_expect() {
    let (today, store) = (behaviour(Path::new(env!("CARGO_BIN_EXE_tenure"))), Store::sqlite());
    // The help does not show hidden flags. The parser names the first word that it does not know.
    let is_accepted = |words: &str| {
        let error = text(&store.tenure(&[]).args(words.split(' ')).arg("--no-such-flag").output().unwrap().stderr);
        error.contains("'--no-such-flag'") || error.contains("a value is required")
    };
    assert!(!is_accepted("run --another-flag") && !is_accepted("another-subcommand"));
    let fixture = std::fs::read_to_string(fixture("command.txt")).unwrap();
    let mut facts: Vec<&str> = fixture.lines().collect();
    assert!(facts.len() > 200, "the fixture is incomplete");
    facts.retain(|fact| !fact.strip_prefix("flag: ").map_or_else(|| today.contains(*fact), is_accepted));
    assert_eq!(facts, REMOVED);
}

#[test]
#[cfg(feature = "etcd")]
fn no_public_handle_or_future_has_lost_an_auto_trait() {
    let today = auto_traits::facts();
    let fixture = std::fs::read_to_string(fixture("auto_traits.txt")).unwrap();
    assert!(fixture.lines().count() > 300, "the fixture is incomplete");
    let mut lost: Vec<_> = fixture.lines().filter(|fact| !today.iter().any(|ours| ours == fact)).collect();
    // These two contain a channel of tokio, which is not unwind safe with the feature `parking_lot` of our tests.
    lost.retain(|fact| !(fact.ends_with("UnwindSafe") && (fact.contains("<Events>") || fact.contains("<Started>"))));
    assert!(lost.is_empty(), "{LATEST} had {lost:#?}");
}

#[test]
#[ignore = "record: `cargo xtask compat --record` runs it"]
fn record_fixtures() {
    let folder = std::env::var_os("TENURE_RELEASES").expect("`cargo xtask compat` builds the latest release");
    let program = Path::new(&folder).join(commit(LATEST)).join("bin/tenure");
    let mut facts = behaviour(&program);
    flags(&program, "", &mut facts);
    std::fs::write(fixture("command.txt"), facts.into_iter().map(|fact| fact + "\n").collect::<String>()).unwrap();
    let auto_traits = Command::new(program.with_file_name("auto_traits")).output().unwrap();
    std::fs::write(fixture("auto_traits.txt"), auto_traits.stdout).unwrap();
}

/// Reads the flags of a subcommand, and of those below it, from the help.
fn flags(program: &Path, subcommand: &str, facts: &mut BTreeSet<String>) {
    let help = text(&Command::new(program).args(subcommand.split_whitespace()).arg("--help").output().unwrap().stdout);
    let mut section = "";
    for line in help.lines().filter(|line| !line.is_empty() && !line.starts_with("       ")) {
        // A flag may be followed by a comma, or by an optional value as in `--flag[=<value>]`.
        let mut words = line.split_whitespace().filter_map(|word| word.split([',', '[']).next());
        if !line.starts_with(' ') {
            section = line;
        } else if section == "Examples:" {
            return;
        } else if section == "Commands:" && !line.starts_with("  help") {
            flags(program, &format!("{subcommand}{} ", words.next().unwrap()), facts);
        } else if !line.contains(", --help") && !line.contains(", --version") {
            facts
                .extend(words.take_while(|word| word.starts_with('-')).map(|flag| format!("flag: {subcommand}{flag}")));
        }
    }
}

fn behaviour(program: &Path) -> BTreeSet<String> {
    // With these settings, `doctor` finds a fault on every version of Redis.
    let server = testkit::Redis::start_with(&["--maxmemory", "100mb", "--maxmemory-policy", "allkeys-lru"]);
    let mut facts = BTreeSet::new();
    let command = |call: &str| {
        let mut command = Command::new(program);
        command.arg("--json").args(call.split(' ')).env("TENURE_STORE", server.url()).env("TENURE_EVICTION", "allow");
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        command
    };
    let stdout = |call: &str| text(&command(call).output().unwrap().stdout);
    let holder = Running::start(&mut command("run --ttl 1m --purpose holding held -- sleep 600"));
    eventually("it holds", || stdout("show held").contains("holding"));
    let mut waiter = Running::start(&mut command("run -v --purpose queueing held -- true"));
    let mut events = BufReader::new(waiter.child().stderr.take().unwrap()).lines().map(Result::unwrap);
    json("waiter", &events.find(|line| line.contains("\"waiting\"")).unwrap(), &mut facts);
    let mut watch = Running::start(&mut command("watch held"));
    for change in BufReader::new(watch.child().stdout.take().unwrap()).lines().take(2) {
        json("watch", &change.unwrap(), &mut facts);
    }

    let names = |text: String, prefix: &str| -> Vec<String> {
        let lines = text.lines().filter(|line| line.starts_with(prefix));
        lines.map(|line| format!("name: {}", line.split([' ', '=']).next().unwrap())).collect()
    };
    facts.extend(names(
        text(&command("run free -- env").env_remove("TENURE_RELEASES").output().unwrap().stdout),
        "TENURE_",
    ));
    let address = format!("127.0.0.1:{}", testkit::free_port());
    let _exporter = Running::start(&mut command(&format!("exporter --listen {address}")));
    facts.extend(names(scrape(&address), "tenure_"));

    let calls = CALLS.iter().map(|call| (*call, command(call).output().unwrap()));
    for (call, output) in calls.chain(std::iter::once_with(|| ("broken holder", holder.output()))) {
        if !text(&output.stderr).contains("unrecognized subcommand") {
            facts.insert(format!("{call}: exit {}", code(output.status)));
            json(&format!("{call}: stdout"), &text(&output.stdout), &mut facts);
            json(&format!("{call}: stderr"), &text(&output.stderr), &mut facts);
        }
    }
    facts
}

fn scrape(address: &str) -> String {
    eventually("the exporter listens", || TcpStream::connect(address).is_ok());
    let (mut stream, mut page) = (TcpStream::connect(address).unwrap(), String::new());
    write!(stream, "GET /metrics HTTP/1.0\r\nHost: {address}\r\n\r\n").unwrap();
    stream.read_to_string(&mut page).unwrap();
    page
}

fn json(source: &str, output: &str, facts: &mut BTreeSet<String>) {
    for value in serde_json::Deserializer::from_str(output).into_iter::<Value>().map_while(Result::ok) {
        fields(format!("{source} {}", value["event"].as_str().unwrap_or_default()), &value, facts);
    }
}

/// The path and the type of each field.
fn fields(path: String, value: &Value, facts: &mut BTreeSet<String>) {
    let kind = match value {
        Value::Object(object) => {
            return object.iter().for_each(|(name, one)| fields(format!("{path}.{name}"), one, facts));
        }
        Value::Array(items) => {
            items.iter().for_each(|item| fields(format!("{path}[]"), item, facts));
            "list"
        }
        Value::String(_) => "text",
        Value::Number(_) => "number",
        Value::Bool(_) => "boolean",
        Value::Null => "null",
    };
    facts.insert(format!("{path} {kind}"));
}
