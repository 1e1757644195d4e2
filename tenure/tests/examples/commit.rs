//! The fenced commit that `docs/protecting-writes.md` shows.

#![allow(clippy::disallowed_methods, reason = "a test on a real server")]

async fn pay(client: &tenure::Client) -> tenure::Result<()> {
    let guard = client.lock("account-42").await?;
    let mut tx = guard.begin_transaction()?;
    tx.expect("state:42", "open").incr("balance:42", -100).rpush("ledger:42", "100 for order 7");
    let txid = tx.id().clone();
    match tx.commit().await {
        Ok(()) => println!("paid"),
        Err(error) if error.is_ambiguous() => println!("outcome unknown: resolve {txid} before you retry"),
        Err(error) => println!("not paid: {error}"),
    }
    Ok(())
}

#[tokio::test]
async fn only_an_open_account_is_charged() {
    let redis = testkit::Redis::start();
    let client = tenure::open(&redis.url()).await.unwrap();

    pay(&client).await.unwrap();
    assert_eq!(redis.command(&["LLEN", "ledger:42"]), ":0\r\n");

    redis.command(&["SET", "state:42", "open"]);
    pay(&client).await.unwrap();
    assert_eq!(redis.command(&["LLEN", "ledger:42"]), ":1\r\n");
}

#[test]
fn the_manual_shows_this_commit() {
    let (_, section) = include_str!("../../../docs/protecting-writes.md").split_once("## Fenced commits").unwrap();
    let snippet = section.split("```").find_map(|part| part.strip_prefix("rust\n")).unwrap();
    assert!(include_str!("commit.rs").contains(snippet));
}
