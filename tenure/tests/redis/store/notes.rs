//! What only Redis has to show of notes. The conformance tests have the rest.

use tenure::ErrorKind;
use tenure::store::{Note, NoteStore, Store};

use crate::*;

#[tokio::test]
async fn notes_need_only_the_rights_of_locks_and_compare_all_128_bits() {
    let server = testkit::Redis::start();
    server.command(&[&["ACL", "SETUSER", "locks", "on", ">pw"], &super::connecting::documented_rights()[..]].concat());
    let (store, name) = (connect(&server.url().replace("//", "//locks:pw@")).await, key("}{"));
    let note = |step: u128| Note::new((1 << 127) + step, vec![0xff, step as u8]).unwrap();
    for (step, stored) in [(9, 9), (10, 10), (9, 10), (16, 16)] {
        assert_eq!(store.raise(&name, &note(step)).await.unwrap(), note(stored));
    }
    assert_eq!(store.get(&name).await.unwrap(), Some(note(16)));
    assert_eq!((store.list().await.unwrap(), store.scan().await.unwrap()), (vec![name.clone()], vec![]));
    store.remove(&name).await.unwrap();
    assert_eq!(store.get(&name).await.unwrap(), None);

    server.command(&["SET", "tenure:note:{a}", "1"]);
    assert_eq!(store.raise(&key("a"), &note(1)).await.unwrap_err().kind(), ErrorKind::Foreign);
    assert_eq!(server.command(&["GET", "tenure:note:{a}"]), "$1\r\n1\r\n");
}
