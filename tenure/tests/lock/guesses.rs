//! The first guesses of a new user that have to work. `cargo xtask ci examples` checks the compiler's hints for other ones.

use tenure::{ErrorKind, WorkError};

use crate::common::ms;

#[tokio::test(start_paused = true)]
async fn several_locks_can_be_given_by_their_names() -> tenure::Result<()> {
    let client = tenure::open("memory://").await?;
    let guards = client.lock_names(["b", "a"]).await?;
    assert_eq!([guards[0].name(), guards[1].name()], ["b", "a"]);
    let names = ["c", "a"].map(String::from);
    assert!(client.lock_names(&names).timeout(ms(100)).await.unwrap_err().is_timeout());
    assert_eq!(client.lock_names([""]).await.unwrap_err().kind(), ErrorKind::Invalid);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_started_candidate_says_whether_it_leads() -> tenure::Result<()> {
    let election = tenure::open("memory:").await?.leader("a");
    let start = || {
        election.start(async move |term| {
            term.ending().await;
            Ok::<_, WorkError>(())
        })
    };
    let (first, second) = (start()?, start()?);
    tokio::time::sleep(ms(100)).await;
    assert_eq!((first.is_leader(), second.is_leader()), (true, false));
    first.stop().await?;
    tokio::time::sleep(ms(100)).await;
    assert_eq!((first.is_leader(), second.is_leader()), (false, true));
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_client_tries_a_lock_by_its_name() -> tenure::Result<()> {
    let client = tenure::open("memory:").await?;
    let guard = client.try_lock("a").await?.expect("it is free");
    assert!(client.try_lock(guard.name().to_owned()).await?.is_none());
    assert_eq!(client.try_lock("").await.unwrap_err().kind(), ErrorKind::Invalid);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_lock_can_be_inspected_without_building_it() -> tenure::Result<()> {
    let client = tenure::open("memory:").await?;
    assert!(!client.lock("a").is_locked().await?);

    let _guard = client.lock("a").await?;
    assert!(client.lock("a").is_locked().await?);
    assert_eq!(client.lock("a").info().await?.holders.len(), 1);
    assert_eq!(client.lock("").is_locked().await.unwrap_err().kind(), ErrorKind::Invalid);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_guard_says_whether_it_is_lost() -> tenure::Result<()> {
    let client = tenure::open("memory:").await?;
    let guard = client.lock("a").await?;
    assert!(!guard.is_lost());
    client.break_lock("a").await?;
    assert!(guard.is_lost());
    Ok(())
}
