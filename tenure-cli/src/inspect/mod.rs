//! `tenure ls`, `show`, `watch` and `break`.

mod lock;
mod watch;

use std::io::{IsTerminal, Write, stderr, stdin};
use std::pin::pin;

use futures_util::TryStreamExt;
use tenure::Client;
use tenure::store::Memory;

use self::lock::{HolderJson, LockJson, details, list_of_rows, row};
pub(crate) use self::lock::{by, kind_text, timestamp, who};
pub(crate) use self::watch::watch;
use crate::exit::{DECLINED, Failure, Result, STORE};
use crate::identity;
use crate::output::{Output, json, print, printable};
use crate::store::Choice;

/// Keeps only the text of each lock, to save memory. It prints at the end, so that an error leaves no partial list.
pub(crate) async fn ls(store: &Choice, out: Output) -> Result<u8> {
    let store_name = store.name();
    out.say(&format!("using {store_name}"));
    let client = open(store, out).await?;
    let mut locks = pin!(client.list_matching(|_| true));
    if out.json {
        let mut array = String::from("[");
        while let Some(lock) = locks.try_next().await? {
            array += if array.len() > 1 { "," } else { "" };
            array += &json(&LockJson::new(&lock, store_name.clone()));
        }
        return print(&(array + "]")).map(|()| 0);
    }
    let rows: Vec<_> = locks.map_ok(|lock| row(&lock)).try_collect().await?;
    if rows.is_empty() {
        out.say("no lock is held or waited for");
    } else {
        print(&list_of_rows(&rows, client.store().capabilities().stale_reads))?;
    }
    Ok(0)
}

pub(crate) async fn show(store: &Choice, name: &str, out: Output) -> Result<u8> {
    out.say(&format!("using {}", store.name()));
    let lock = open(store, out).await?.info(name).await?;
    out.print(&LockJson::new(&lock, store.name()), &details(&lock))?;
    Ok(0)
}

pub(crate) async fn break_lock(store: &Choice, name: &str, yes: bool, out: Output) -> Result<u8> {
    out.say(&format!("using {}", store.name()));
    let client = open(store, out).await?;
    let held_by = holders(&client, name).await?;
    if !yes && !held_by.is_empty() {
        if !stdin().is_terminal() {
            return Err(Failure::usage("cannot ask for confirmation without a terminal: give --yes to break the lock"));
        }
        let question = printable(&format!("Break the lock {name}, held{}?", by(&held_by)));
        let _ = write!(stderr(), "{question} [y/N] ");
        let mut answer = String::new();
        let read = stdin().read_line(&mut answer);
        if read.is_err() || !matches!(answer.trim().to_ascii_lowercase().as_str(), "y" | "yes") {
            out.say(&format!("{name} was not broken"));
            return Ok(DECLINED);
        }
    }
    // The holder is told the purpose of the client that breaks its lock.
    let client = Client::builder(client.store().clone()).purpose(identity::user()).build()?;
    let broken = client.break_lock(name).await?;
    if broken.is_empty() && !held_by.is_empty() && holders(&client, name).await? == held_by {
        let by = by(&held_by);
        let message = match tenure::internals::verifies_transactions(&**client.store()) {
            // A verified transaction, whose description says how to end it.
            true => format!("{name} is still held{by}"),
            false => format!("{name} is still held{by}, which uses another library: delete the lock's key in Redis"),
        };
        return Err(Failure::new(STORE, message));
    }
    if out.json {
        print(&json(&broken.iter().map(HolderJson::from).collect::<Vec<_>>()))?;
    }
    out.say(&match broken.as_slice() {
        [] => format!("nobody holds {name}"),
        _ => format!("broke {name}, held{}", by(&broken.iter().map(who).collect::<Vec<_>>())),
    });
    Ok(0)
}

/// The holders of a lock, for messages.
pub(crate) async fn holders(client: &Client, name: &str) -> tenure::Result<Vec<String>> {
    Ok(client.info(name).await?.holders.iter().map(who).collect())
}

/// Opens the store to read it. A file that does not exist yet is as good as an empty one.
pub(crate) async fn open(store: &Choice, out: Output) -> Result<Client> {
    let client = store.open_existing().await?;
    Ok(client.unwrap_or_else(|| {
        out.say(&format!("{} does not exist yet", store.name().store));
        Client::new(Memory::new())
    }))
}
