//! Notes, each in a key without a lease. Its value is the version as 32 hex digits, a space, and the note's value.

use async_trait::async_trait;
use etcd_client::{Compare, CompareOp, Txn, TxnOp, TxnResponse};

use super::Etcd;
use super::locks::stored::{found, unreadable};
use crate::base::error::{ErrorKind, Result};
use crate::base::key::Key;
use crate::store::shared::{Note, NoteStore};

#[async_trait]
impl NoteStore for Etcd {
    async fn get(&self, key: &Key) -> Result<Option<Note>> {
        stored(&self.connection().read(vec![TxnOp::get(path(self, key), None)]).await?)
    }

    async fn raise(&self, key: &Key, note: &Note) -> Result<Note> {
        // This also refuses to replace something that is no note.
        if let Some(stored) = self.get(key).await?.filter(|stored| stored.version >= note.version) {
            return Ok(stored);
        }
        let (path, version) = (path(self, key), format!("{:032x}", note.version));
        // A value with the same version is longer, and so greater too. Without a key, the comparison fails.
        let raise = Txn::new()
            .when([Compare::value(&*path, CompareOp::Greater, &*version)])
            .and_then([TxnOp::get(&*path, None)])
            .or_else([TxnOp::put(&*path, [version.as_bytes(), b" ", &note.value].concat(), None)]);
        Ok(stored(&self.connection().write(raise).await?)?.unwrap_or_else(|| note.clone()))
    }

    async fn list(&self) -> Result<Vec<Key>> {
        self.connection().list("note", |name| Key::new(name).ok()).await
    }

    async fn remove(&self, key: &Key) -> Result<()> {
        self.connection().write(Txn::new().and_then([TxnOp::delete(path(self, key), None)])).await.map(drop)
    }
}

fn path(store: &Etcd, key: &Key) -> String {
    format!("{}/note/{key}", store.0.connection.prefix)
}

fn stored(reply: &TxnResponse) -> Result<Option<Note>> {
    let parse = |bytes: &[u8]| {
        let (version, value) = bytes.split_at_checked(32)?;
        let version = u128::from_str_radix(str::from_utf8(version).ok()?, 16).ok()?;
        Note::new(version, value.strip_prefix(b" ")?.to_vec()).ok()
    };
    let key = found(reply).next().and_then(|mut found| found.keys.pop());
    key.map(|key| parse(key.value()).ok_or_else(|| unreadable(ErrorKind::Corrupt, &key))).transpose()
}
