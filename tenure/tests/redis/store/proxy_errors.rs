//! A proxy answers with errors of its own. Only a known refusal proves that nothing was written.

use std::sync::Arc;

use tenure::store::{Note, NoteStore, Store};
use tenure::{Client, ErrorKind};
use testkit::Handling::{self, FailAfter, FailBefore, Forward};
use testkit::{Fake, RedisProxy};

use crate::*;

const FAILURE: &str = "upstream failure";

fn behind_proxy() -> (testkit::Redis, RedisProxy) {
    let server = testkit::Redis::start();
    let proxy = RedisProxy::to(server.port());
    (server, proxy)
}

fn fail_once(proxy: &RedisProxy, command: &'static str, handling: Handling) {
    let mut handling = Some(handling);
    proxy.handle(move |words| handling.take_if(|_| words[0] == command).unwrap_or(Forward));
}

#[tokio::test]
async fn an_unknown_error_leaves_a_write_undecided_and_a_read_worth_repeating() {
    let (_server, proxy) = behind_proxy();
    let note = Note::new(1, b"a".to_vec()).unwrap();
    for text in [FAILURE, "ERR redis temporary failure", "ERR attempt to reach the shard timed out", "TIMEOUT"] {
        proxy.heal();
        let by_url = connect(&proxy.url()).await;
        let over_connection = Redis::over(own_connection(&proxy.url()).await).open().await.unwrap();
        proxy.handle(move |_| FailAfter(text));
        for store in [by_url, over_connection] {
            let name = key("a");
            let writes = [
                store.apply(&name, &acquire(1)).await.unwrap_err(),
                store.apply(&name, &renew(1)).await.unwrap_err(),
                store.apply(&name, &release(1)).await.unwrap_err(),
                store.apply_many(&[(key("a"), renew(1)), (key("b"), release(1))]).await.remove(1).unwrap_err(),
                store.raise(&name, &note).await.unwrap_err(),
                store.remove(&name).await.unwrap_err(),
            ];
            for error in writes {
                assert!(error.is_ambiguous() && error.to_string().contains(text), "{error:?}");
            }
            let reads = [
                store.read(&name).await.unwrap_err(),
                store.scan().await.unwrap_err(),
                store.get(&name).await.unwrap_err(),
                store.list().await.unwrap_err(),
            ];
            for error in reads {
                assert!(error.kind() == ErrorKind::Unavailable && error.to_string().contains(text), "{error:?}");
            }
        }
    }
}

#[tokio::test]
async fn a_commit_is_written_once_and_says_so() {
    let (server, proxy) = behind_proxy();
    let guard = open(&proxy.url()).await.lock("a").await.unwrap();
    for (handling, balance) in [(FailAfter(FAILURE), "1"), (FailBefore(FAILURE), "2")] {
        let mut transaction = guard.begin_transaction().unwrap();
        transaction.incr("balance", 1);
        fail_once(&proxy, "EVALSHA", handling);
        transaction.commit().await.unwrap();
        assert_eq!(server.command(&["GET", "balance"]).lines().last(), Some(balance));
    }
}

#[tokio::test]
async fn a_commit_that_only_gets_errors_quotes_them_and_can_be_resolved() {
    let (_server, proxy) = behind_proxy();
    let store = connect(&proxy.url()).await;
    let client = Client::builder(Arc::new(store.clone())).ttl(secs(600)).build().unwrap();
    let guard = client.lock("a").await.unwrap();
    let mut transaction = guard.begin_transaction().unwrap();
    transaction.incr("balance", 1);
    let id = transaction.id().clone();

    proxy.handle(|_| FailAfter(FAILURE));
    let error = transaction.commit().await.unwrap_err();
    assert!(error.is_ambiguous() && error.to_string().contains(FAILURE), "{error:?}");
    proxy.heal();
    assert!(patient_client(store).resolve(&id).await.unwrap());
}

#[tokio::test]
async fn a_lock_that_set_may_have_taken_is_released() {
    let (server, proxy) = behind_proxy();
    let client = open(&proxy.url()).await;
    proxy.handle(|words| if words[0] == "SET" { FailAfter(FAILURE) } else { FailBefore("LOADING the data") });
    assert_eq!(client.lock("a").try_lock().await.unwrap_err().kind(), ErrorKind::NoReply);
    proxy.heal();
    assert!(within(open(&server.url()).await.lock("a")).await.unwrap().is_held());
}

#[tokio::test]
async fn a_wait_and_a_release_outlast_the_errors() {
    let (server, proxy) = behind_proxy();
    let client = open(&proxy.url()).await;
    let mut failures = 0..3;
    // The script can also take the lock if `SET` never works.
    proxy.handle(move |words| match &*words[0] {
        "SET" => FailBefore(FAILURE),
        "EVALSHA" if failures.next().is_some() => FailAfter(FAILURE),
        _ => Forward,
    });
    let guard = within(client.lock("a")).await.unwrap();

    fail_once(&proxy, "EVALSHA", FailBefore(FAILURE));
    drop(guard);
    assert!(within(open(&server.url()).await.lock("a")).await.unwrap().is_held());
}

#[tokio::test]
async fn known_refusals_end_a_wait_at_once() {
    let (_server, proxy) = behind_proxy();
    let client = open(&proxy.url()).await;
    for (text, kind) in [
        ("ERR unknown command 'EVALSHA', with args beginning with: 'transcript'", ErrorKind::Unsupported),
        ("unsupported command 'evalsha'", ErrorKind::Unsupported),
        ("ERR command is not allowed", ErrorKind::Unsupported),
        ("ERR command eval not support for your account", ErrorKind::Unsupported),
        ("ERR syntax error", ErrorKind::Unsupported),
        ("ERR CROSSSLOT Keys in request don't hash to the same slot", ErrorKind::Unsupported),
        ("NOPERM this user has no permissions to run the 'evalsha' command", ErrorKind::Denied),
    ] {
        proxy.handle(move |_| FailBefore(text));
        assert_eq!(within(client.lock("a")).await.unwrap_err().kind(), kind, "{text}");
    }
}

#[tokio::test]
async fn a_listing_of_plain_names_does_not_skip_a_lock_that_it_could_not_read() {
    let (_server, proxy) = behind_proxy();
    let store = connect(&format!("{}?names=plain", proxy.url())).await;
    hold(&store, "a", 1).await;
    fail_once(&proxy, "GETRANGE", FailBefore(FAILURE));
    assert_eq!(store.scan().await.unwrap_err().kind(), ErrorKind::Unavailable);
}

/// The script would find no lock after the delete, and the release would report a loss.
#[tokio::test]
async fn a_conditional_delete_with_an_unknown_error_is_undecided() {
    let server = Fake::start(|words| match &*words[0] {
        "HELLO" => Fake::hello("8.4.0"),
        "XADD" => "$15\r\n1700000000000-0\r\n".into(),
        "DELEX" => format!("-{FAILURE}\r\n"),
        "EVALSHA" if words.iter().any(|word| word == "release") => "*2\r\n$4\r\nnone\r\n:1\r\n".into(),
        "EVALSHA" => ":1\r\n".into(),
        _ => "+OK\r\n".into(),
    });
    let store = connect(&server.url()).await;
    hold(&store, "a", 1).await;
    assert!(store.apply(&key("a"), &release(1)).await.unwrap_err().is_ambiguous());
}
