//! Notes. Each is a Lease without a holder, because a ConfigMap would need the right to change the program's configuration.

use async_trait::async_trait;

use super::Kubernetes;
use super::api::Decision;
use super::lease::{Kind, Lease};
use crate::base::error::Result;
use crate::base::key::Key;
use crate::store::shared::{Note, NoteStore};

#[async_trait]
impl NoteStore for Kubernetes {
    async fn get(&self, key: &Key) -> Result<Option<Note>> {
        self.lease(Kind::Note, key).await?.data(decode)
    }

    async fn raise(&self, key: &Key, note: &Note) -> Result<Note> {
        let (name, key, note) = (Kind::Note.name(key), key.clone(), note.clone());
        let raise = move |lease: &mut Lease| {
            if let Some(stored) = lease.data(decode)?.filter(|stored| stored.version >= note.version) {
                return Ok(Decision::Keep(stored));
            }
            lease.set_data(Kind::Note, &key, &[&note.version.to_be_bytes(), &note.value[..]].concat());
            Ok(Decision::Write(note.clone()))
        };
        self.run(|inner| async move { inner.api.change(&name, false, raise).await }).await
    }

    async fn list(&self) -> Result<Vec<Key>> {
        self.names(Kind::Note, |_| true).await
    }

    async fn remove(&self, key: &Key) -> Result<()> {
        let name = Kind::Note.name(key);
        self.run(|inner| async move { inner.api.remove(Kind::Note, &name).await }).await
    }
}

fn decode(bytes: &[u8]) -> Option<Note> {
    let (version, value) = bytes.split_first_chunk()?;
    Note::new(u128::from_be_bytes(*version), value.to_vec()).ok()
}
