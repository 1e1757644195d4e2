//! Many holders and waiters on one lock.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tenure::ErrorKind;

use crate::place;

#[path = "../common/full_lock.rs"]
mod full_lock;

#[tokio::test]
#[ignore = "long, weight 16"]
async fn long_a_full_lock_keeps_its_holders() {
    let (_folder, path) = place();
    let one_more = full_lock::keeps_its_holders(&format!("sqlite:{}", path.display()), 1, 10_000).await;
    assert_eq!(one_more, Some(ErrorKind::Overloaded));
}

#[tokio::test]
#[ignore = "optimised: the waiters ask 1,000 times a second"]
async fn long_a_full_lock_keeps_its_waiters() {
    let (_folder, path) = place();
    full_lock::keeps_its_waiters(&format!("sqlite:{}", path.display())).await;
}

/// The stated limit assumes an optimised build. Another one decodes a record of 10,000 entries too slowly to renew them for several
/// clients, so it only gets a small crowd.
#[tokio::test]
#[ignore = "long, weight 16"]
async fn long_a_lock_of_many_clients_keeps_its_holders() {
    // Each client keeps several files open.
    let files = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: files.maximum, ..files }).expect("the limit can be raised");
    let sizes: &[_] =
        if cfg!(debug_assertions) { &[(300, 300)] } else { &[(1_000, 1_000), (10, 10_000), (100, 10_000)] };
    for &(clients, holders) in sizes {
        let (_folder, path) = place();
        let one_more = full_lock::keeps_its_holders(&format!("sqlite:{}", path.display()), clients, holders).await;
        assert_eq!(one_more, (holders > 300).then_some(ErrorKind::Overloaded), "{clients} clients");
    }
}
