//! Code that runs on tenure's thread neither writes to the log nor reads files there, because both may block.

use std::fs;
use std::path::Path;

/// The layers that run on that thread.
const LAYERS: [&str; 5] = ["record", "telemetry", "store", "hold", "acquire"];
/// SQLite and `on_event` have threads of their own. The other files call `env::debug_assert_may_block`, which fails a test at run time.
const ELSEWHERE: [&str; 4] = ["builtin/sqlite", "net/mod.rs", "net/tls.rs", "postgres/url/parameters.rs"];
const BLOCKING: [&str; 9] =
    ["info!(", "warn!(", "error!(", "event!(", "println!(", "fs::", "File::", ".metadata()", "to_socket_addrs"];

fn faults(path: &Path) -> Vec<String> {
    if ELSEWHERE.iter().any(|end| path.ends_with(end)) {
        return Vec::new();
    }
    if let Ok(entries) = fs::read_dir(path) {
        return entries.flat_map(|entry| faults(&entry.unwrap().path())).collect();
    }
    let text = fs::read_to_string(path).unwrap();
    let lines = text.lines().take_while(|line| *line != "mod tests {");
    let code: String = lines.map(str::trim).filter(|line| !line.starts_with("//")).collect();
    let is_moved = |statement: &str| {
        ["env::log(", "run_blocking_work(", "look_up(", "on_event callback"].iter().any(|to| statement.contains(to))
    };
    let blocks = |statement: &&str| BLOCKING.iter().any(|call| statement.contains(call)) && !is_moved(statement);
    code.split(';').filter(blocks).map(|statement| format!("{}: {statement}", path.display())).collect()
}

#[test]
fn calls_that_may_block_go_through_env_log_or_env_run_blocking_work() {
    let sources = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    assert_eq!(LAYERS.map(|layer| faults(&sources.join(layer))).concat(), [""; 0]);
    assert!(!faults(&sources.join("job")).is_empty(), "jobs log in the program's runtime, and the search finds that");
}
