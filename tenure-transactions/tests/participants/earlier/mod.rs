//! Journals and participants' data of commit 2261b23 open whole, and what it left unfinished is finished.
//!
//! `write.rs`, built with that commit, wrote the data. `postgres.sql` and `sqlite.sql` are dumps, and `redis.json` has the
//! commands that restore the keys. The expiry of finished records was put off, so that they are still there.

use tenure_transactions::coordinator::{Coordinator, Decision};
use tenure_transactions::journal::open_journal;
use tenure_transactions::participant::{HeuristicAction, PostgresParticipant, RedisParticipant};
use tenure_transactions::saga::{Call, Failure, Saga, SagaState};

/// Each transaction, with its decision and whether it was done.
const TRANSACTIONS: [(&str, Option<Decision>, bool); 6] = [
    ("preparing", None, false),
    ("committed", Some(Decision::Commit), false),
    ("aborted", Some(Decision::RollBack), false),
    ("done-committed", Some(Decision::Commit), true),
    ("done-aborted", Some(Decision::RollBack), true),
    ("heuristic", Some(Decision::Commit), true),
];

async fn needs_the_payment(call: Call<()>) -> Result<(), Failure> {
    assert_eq!((call.input::<String>()?.as_str(), call.output::<u32>("pay")?), ("lamp", 7));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transactions_and_sagas_of_the_first_release_are_finished() {
    let (redis, postgres, folder) =
        (testkit::Redis::start_durable(), testkit::Postgres::start(), tempfile::tempdir().unwrap());
    for command in serde_json::from_str::<Vec<Vec<String>>>(include_str!("redis.json")).unwrap() {
        redis.command(&command.iter().map(String::as_str).collect::<Vec<_>>());
    }
    postgres.psql(include_str!("postgres.sql"));
    let file = folder.path().join("journal.db");
    rusqlite::Connection::open(&file).unwrap().execute_batch(include_str!("sqlite.sql")).unwrap();
    let client = tenure::Client::new(tenure::store::Memory::new());

    for (kind, url) in
        [("sqlite", format!("sqlite:{}", file.display())), ("redis", redis.url()), ("postgres", postgres.url())]
    {
        let journal = open_journal(&testkit::patient(&url)).await.unwrap();
        let mut coordinator = Coordinator::new(journal.clone()).await.unwrap();
        coordinator = coordinator
            .participant(RedisParticipant::connect("points", &testkit::patient(&redis.url())).await.unwrap())
            .unwrap();
        coordinator = coordinator
            .participant(PostgresParticipant::connect("orders", &testkit::patient(&postgres.url())).await.unwrap())
            .unwrap();
        let records = coordinator.list().await.unwrap();
        assert_eq!(records.len(), TRANSACTIONS.len(), "{kind}");
        for (name, location) in &records[0].participants {
            coordinator = coordinator.moved(name, location);
        }
        for (record, (case, decision, done)) in records.iter().zip(TRANSACTIONS) {
            let (lock, is_committed) = (format!("{kind}/{case}"), decision == Some(Decision::Commit));
            assert_eq!((&record.branch.lock, record.decision, record.done), (&lock, decision, done));
            assert_eq!(record.reason.is_some(), case.ends_with("aborted"));
            assert_eq!(record.heuristics.get("orders"), (case == "heuristic").then_some(&HeuristicAction::Lose));
            let recovered = coordinator.recover(&client.lock(&*lock).await.unwrap()).await.unwrap();
            assert!(recovered.is_complete() && recovered.outcomes.len() == usize::from(!done), "{lock}: {recovered:?}");
            let count = u8::from(is_committed);
            assert_eq!(postgres.psql(&format!("SELECT count(*) FROM orders WHERE name = '{lock}'")), count.to_string());
            assert!(redis.command(&["INCRBY", &lock, "0"]).starts_with(&format!(":{count}")), "{lock}");
        }

        let paid_twice = |_| async { Err::<u32, _>(Failure::fatal("it was paid before")) };
        let saga = Saga::builder("order").step("pay", paid_twice, needs_the_payment);
        let saga = saga.step("send", needs_the_payment, needs_the_payment).build((), journal).unwrap();
        let guard = client.lock("sagas").await.unwrap();
        for id in ["running", "completed", "compensating", "compensated", "stuck"] {
            assert_eq!(saga.status(id).await.unwrap().unwrap().state.to_string(), id);
            let status = saga.retry(id, &guard).await.unwrap();
            let expected = match id {
                "running" | "completed" => (SagaState::Completed, None),
                _ => (SagaState::Compensated, Some("send failed: sold out")),
            };
            assert_eq!((status.state, status.cause.as_deref()), expected, "{kind}: {status}");
        }
        guard.release().await.unwrap();
    }
}
