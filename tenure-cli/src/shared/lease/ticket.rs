//! Reads and writes *tickets*, the JSON that lets a later process extend or release a lease. Tickets are secret, so
//! they never appear in arguments or messages.

use std::fs::{File, Permissions};
use std::io::{self, Read, Write, stdout};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::Path;

use serde_json::{Map, Value};
use tenure::{Holder, Ticket};

use crate::shared::exit::{Failure, Result};
use crate::shared::output::json;

const VARIABLE: &str = "TENURE_TICKET";
/// An upper bound on a ticket's size, in bytes.
const MAX_TICKET_BYTES: u64 = 8 * 1024;
const ADVICE: &str =
    "export what `tenure acquire` printed as TENURE_TICKET, including its quotes, or pass --ticket-file PATH";

/// Writes the ticket to `file`, or to stdout if there is none.
///
/// `lease_json` is only set with `--json`. It's always printed, and includes the ticket unless that went to a file.
pub(crate) fn give(ticket: &Ticket, file: Option<&Path>, lease_json: Option<Value>) -> Result<()> {
    if let Some(path) = file {
        write(path, ticket)
            .map_err(|error| Failure::system(&format!("cannot write the ticket to {}", path.display()), error))?;
    }

    let is_in_file = file.is_some();
    let line = match lease_json {
        Some(mut lease_json) => {
            if !is_in_file {
                lease_json["ticket"] = Value::String(ticket.encode());
            }
            json(&lease_json)
        }
        None if is_in_file => return Ok(()),
        None => ticket.encode(),
    };

    // `output::print` ignores a closed pipe, but an undelivered ticket must be an error.
    writeln!(stdout(), "{line}").map_err(|error| Failure::system("cannot write the ticket to stdout", error))
}

fn write(path: &Path, ticket: &Ticket) -> io::Result<()> {
    let mut file = File::options().write(true).create(true).truncate(true).mode(0o600).open(path)?;
    // An existing file may have different permissions. Leave those of devices and pipes alone.
    if file.metadata()?.is_file() {
        file.set_permissions(Permissions::from_mode(0o600))?;
    }
    writeln!(file, "{}", ticket.encode())
}

/// Reads the ticket from `file`, or from the environment if there is none.
pub(crate) fn read(file: Option<&Path>) -> Result<Ticket> {
    let text = match file {
        Some(path) => read_file(path)?,
        None => std::env::var(VARIABLE).unwrap_or_default(),
    };
    let text = text.trim();
    if let Some(ticket) = Ticket::decode(text).ok().or_else(|| with_quotes_restored(text)) {
        return Ok(ticket);
    }

    let source = match file {
        Some(path) => path.display().to_string(),
        None => VARIABLE.to_owned(),
    };
    Err(Failure::usage(format!("{source} has {}: {ADVICE}", describe_invalid(text))))
}

pub(crate) fn from_variable() -> Result<Ticket> {
    read(None)
}

fn read_file(path: &Path) -> Result<String> {
    let name = path.display().to_string();
    // The user passed the ticket itself instead of a path, so don't echo it in the error.
    if name.starts_with('{') {
        return Err(Failure::usage(format!("--ticket-file needs a path: {ADVICE}")));
    }

    let unreadable = |error: io::Error| Failure::usage(format!("cannot read the ticket from {name}: {error}"));
    let file = File::open(path).map_err(unreadable)?;
    io::read_to_string(file.take(MAX_TICKET_BYTES)).map_err(unreadable)
}

/// Describes what's wrong with an invalid ticket, without revealing its contents.
fn describe_invalid(text: &str) -> &'static str {
    // The shell may have kept only one end of the ticket: Bash expands `export T={a,b}` to `T=a T=b`, for example.
    // `version` is the first field and `tombstone` is the last.
    let has_ticket_field = text.contains("version:") || text.contains("tombstone:");
    let has_quotes = text.contains('"');
    if text.is_empty() {
        "no ticket"
    } else if has_ticket_field && !has_quotes {
        "an incomplete ticket whose quotes were removed by a shell"
    } else {
        "no valid ticket"
    }
}

/// Parses a ticket whose quotes were stripped by `eval`, `ssh` or `source`: `{version:1,store:redis,…}`.
fn with_quotes_restored(text: &str) -> Option<Ticket> {
    let mut rest = text.strip_prefix("{version:")?.strip_suffix('}')?;
    let mut fields = Map::new();

    // The name may contain commas and colons, so parse the fields that follow it from the right.
    for field in ["tombstone", "expires", "term_ms", "limit", "permits", "fence", "owner", "id"] {
        let (before, unquoted) = rest.rsplit_once(&format!(",{field}:"))?;
        // The other fields are numbers or booleans, which are valid JSON without quotes.
        let is_text = field == "owner" || field == "id";
        let value = if is_text { Value::from(unquoted) } else { unquoted.parse::<Value>().ok()? };
        fields.insert(field.to_owned(), value);
        rest = before;
    }

    let (version, store_and_name) = rest.split_once(",store:")?;
    let (store, name) = store_and_name.split_once(",name:")?;
    fields.insert("version".to_owned(), version.parse::<Value>().ok()?);
    fields.insert("store".to_owned(), Value::from(store));
    fields.insert("name".to_owned(), Value::from(name));
    serde_json::from_value(Value::Object(fields)).ok()
}

pub(crate) fn is_of(ticket: &Ticket, holder: &Holder) -> bool {
    holder.owner.as_deref() == Some(ticket.owner())
}
