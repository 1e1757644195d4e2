//! Code shared by several subcommands. Nothing here depends on a subcommand.
//!
//! | file | purpose |
//! | --- | --- |
//! | `store/` | selects and opens the store |
//! | `locking/` | waits for a lock, and reports progress |
//! | `process/`, `supervisor/` | start a command, and supervise it while its lock is held |
//! | `attempt.rs`, `hook.rs` | announce a job's attempt, and run `--on-failure` |
//! | `lease/` | a lease's ticket and duration |
//! | `schema/` | compares a store's tables with the expected schema |
//! | `view/` | formats locks, jobs and machines as text or JSON |
//! | `reader.rs`, `http.rs` | poll a whole store, and serve the result over HTTP |
//! | `pattern.rs`, `confirm.rs` | select names with `--match`, and ask before a destructive change |
//! | `exit.rs`, `output.rs`, `help.rs`, `lock_names.rs` | exit codes, output, help text, and lock names for shell completion |
//! | `clock.rs`, `duration.rs`, `identity.rs`, `home.rs` | time, duration parsing and formatting, who is running the CLI, and who owns HOME |

pub(crate) mod attempt;
pub(crate) mod clock;
pub(crate) mod confirm;
pub(crate) mod duration;
pub(crate) mod exit;
pub(crate) mod help;
pub(crate) mod home;
pub(crate) mod hook;
pub(crate) mod http;
pub(crate) mod identity;
pub(crate) mod job_options;
pub(crate) mod lease;
pub(crate) mod lock_names;
pub(crate) mod locking;
pub(crate) mod open_incident;
pub(crate) mod output;
pub(crate) mod pattern;
pub(crate) mod process;
pub(crate) mod reader;
pub(crate) mod schema;
pub(crate) mod store;
pub(crate) mod supervisor;
pub(crate) mod view;
