//! Notes. Each is a string without an expiry: `n:`, the version in 32 hex digits, a space, and the value.

use async_trait::async_trait;
use futures_util::future::try_join_all;
use redis::{Cmd, Value};

use super::connection::transport::Transport;
use super::scripts::NOTE;
use super::{Redis, errors};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::key::Key;
use crate::store::shared::{Note, NoteStore};

#[async_trait]
impl NoteStore for Redis {
    async fn get(&self, key: &Key) -> Result<Option<Note>> {
        let place = self.0.keys.notes().encode(key);
        // It goes the way of a write, which only a master answers.
        let answers = self.0.servers.run(&place, &NOTE, &[redis::cmd("GET").arg(&place).take()], None).await;
        match answers.map_err(errors::of_reading)?.pop().unwrap_or_default() {
            Value::Nil => Ok(None),
            value => decode(self, &place, value).map(Some),
        }
    }

    async fn raise(&self, key: &Key, note: &Note) -> Result<Note> {
        let place = self.0.keys.notes().encode(key);
        let value = [format!("n:{:032x} ", note.version).as_bytes(), &note.value].concat();
        let mut command = redis::cmd("EVALSHA");
        command.arg(&NOTE.sha).arg(1).arg(&place).arg(value).arg(u8::from(self.0.replicas.is_some()));
        decode(self, &place, write(self, &place, command).await?)
    }

    async fn list(&self) -> Result<Vec<Key>> {
        let (notes, masters) = (self.0.keys.notes(), self.0.servers.masters());
        let pattern = notes.pattern().unwrap_or_default();
        let found = try_join_all(masters.iter().map(|master| master.scan("listing the notes", &pattern))).await;
        Ok(notes.locks(found.inspect_err(|_| self.0.servers.refresh())?.into_iter().flatten().collect()))
    }

    async fn remove(&self, key: &Key) -> Result<()> {
        let place = self.0.keys.notes().encode(key);
        write(self, &place, redis::cmd("DEL").arg(&place).take()).await.map(drop)
    }
}

async fn write(store: &Redis, place: &str, command: Cmd) -> Result<Value> {
    let (mut answers, acknowledged) = store.run(place, &NOTE, &[command]).await?;
    let answer = check(store, place, answers.pop().unwrap_or_default())?;
    acknowledged.and(Ok(answer))
}

fn check(store: &Redis, place: &str, value: Value) -> Result<Value> {
    errors::check(&store.0.server, || format!("note {place:?}"), value)
}

fn decode(store: &Redis, place: &str, value: Value) -> Result<Note> {
    let text: Vec<u8> = redis::from_redis_value(check(store, place, value)?).unwrap_or_default();
    let note = || {
        let (version, value) = text.strip_prefix(b"n:")?.split_at_checked(32)?;
        let version = u128::from_str_radix(std::str::from_utf8(version).ok()?, 16).ok()?;
        Note::new(version, value.strip_prefix(b" ")?.to_vec()).ok()
    };
    note().ok_or_else(|| {
        let kind = if text.starts_with(b"n:") { ErrorKind::Corrupt } else { ErrorKind::Foreign };
        let server = &store.0.server;
        Error::new(
            kind,
            format!(
                "Redis at {server} has a value under {place:?} that is not a note. Use another name, or delete the key"
            ),
        )
    })
}
