//! The events and spans of transactions and sagas.

#![allow(missing_docs, reason = "a test")]

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use tenure::internals::Env;
use tenure::{Error, ErrorKind, EventKind, Fence, Result};
use tenure_transactions::coordinator::{Coordinator, TransactionOutcome};
use tenure_transactions::journal::{Entry, Journal, Keep, MemoryJournal, Written};
use tenure_transactions::participant::{Ack, Branch, Participant, Share, Vote};
use tenure_transactions::saga::{Failure, Saga};
use tracing::Subscriber;
use tracing::field::{Field, Visit};
use tracing::span::{Attributes, Id, Record};
use tracing::subscriber::{set_default, set_global_default};
use tracing_subscriber::filter::filter_fn;
use tracing_subscriber::layer::{Context, Layer, SubscriberExt};

/// A participant that always prepares.
#[derive(Debug)]
struct Willing;

#[async_trait]
impl Participant for Willing {
    fn name(&self) -> &str {
        "willing"
    }

    fn location(&self) -> String {
        "here".to_owned()
    }

    async fn learn_fence(&self, _: &str, _: Fence) -> Result<()> {
        Ok(())
    }

    async fn prepare(&self, _: &Branch, _: &[u8]) -> Result<Vote> {
        Ok(Vote::Prepared)
    }

    async fn commit(&self, _: &Branch) -> Result<Ack> {
        Ok(Ack::Done)
    }

    async fn rollback(&self, _: &Branch) -> Result<Ack> {
        Ok(Ack::Done)
    }

    async fn forget(&self, _: &Branch) -> Result<()> {
        Ok(())
    }

    async fn list(&self, _: Option<&str>) -> Result<Vec<Share>> {
        Ok(Vec::new())
    }
}

/// Loses the reply to the decision. Meanwhile the transaction finishes, and its record is deleted.
#[derive(Debug)]
struct Losing(MemoryJournal);

#[async_trait]
impl Journal for Losing {
    async fn load(&self, id: &str) -> Result<Option<Entry>> {
        self.0.load(id).await
    }

    async fn write(&self, id: &str, expected: Option<u64>, value: &[u8], keep: Keep) -> Result<Written> {
        let written = self.0.write(id, expected, value, keep).await?;
        match (expected, &written) {
            (Some(_), Written::Done(version)) => {
                assert!(self.0.forget(id, *version).await?, "the record exists");
                Err(Error::new(ErrorKind::NoReply, "the reply was lost"))
            }
            _ => Ok(written),
        }
    }

    async fn forget(&self, id: &str, expected: u64) -> Result<bool> {
        self.0.forget(id, expected).await
    }

    async fn list(&self) -> Result<Vec<Entry>> {
        self.0.list().await
    }

    async fn unsettled(&self) -> Result<Vec<Entry>> {
        self.0.unsettled().await
    }

    async fn require_durable(&self) -> Result<()> {
        Ok(())
    }

    fn location(&self) -> String {
        self.0.location()
    }
}

#[tokio::test(start_paused = true)]
async fn a_decision_without_a_reply_or_a_record_is_reported_as_unknown() {
    let env = Env::simulated(7);
    let journal = Losing(MemoryJournal::with_env(env.clone()));
    let coordinator = Coordinator::new(Arc::new(journal)).await.unwrap().env(env).participant(Willing).unwrap();
    let client = tenure::open("memory:").await.unwrap();
    let (guard, mut events) = (client.lock("l").build().unwrap().lock().await.unwrap(), client.events());
    let outcome = coordinator.begin(&guard).work("willing", "work").commit().await.unwrap();
    assert!(matches!(outcome, TransactionOutcome::Unknown { .. }), "{outcome:?}");
    let event = events.recv().await.unwrap().kind;
    assert!(
        matches!(&event, EventKind::Transaction { id, state: "unknown", .. } if *id == outcome.id().to_string()),
        "{event:?}"
    );
}

/// The fields of each span, by name.
#[derive(Clone, Default)]
struct Spans(Arc<Mutex<Vec<Span>>>);

type Span = (&'static str, BTreeMap<&'static str, String>);

struct Fields<'a>(&'a mut BTreeMap<&'static str, String>);

impl Visit for Fields<'_> {
    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        self.0.insert(field.name(), format!("{value:?}").trim_matches('"').to_owned());
    }
}

impl<S: Subscriber> Layer<S> for Spans {
    fn on_new_span(&self, span: &Attributes<'_>, _: &Id, _: Context<'_, S>) {
        let mut fields = BTreeMap::new();
        span.record(&mut Fields(&mut fields));
        self.0.lock().unwrap().push((span.metadata().name(), fields));
    }

    /// In this test, only the latest span gets new fields.
    fn on_record(&self, _: &Id, values: &Record<'_>, _: Context<'_, S>) {
        if let Some((_, fields)) = self.0.lock().unwrap().iter_mut().rfind(|(name, _)| name.starts_with("tenure.")) {
            values.record(&mut Fields(fields));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn each_transaction_and_saga_has_a_span_with_its_outcome() {
    let spans = Spans::default();
    let only_ours = filter_fn(|metadata| matches!(metadata.name(), "tenure.saga" | "tenure.transaction"));
    // Without a subscriber, the other test's thread would turn the spans off for all.
    let _ = set_global_default(tracing_subscriber::registry());
    let _open = set_default(tracing_subscriber::registry().with(spans.clone().with_filter(only_ours)));
    let client = tenure::open("memory:").await.unwrap();
    let guard = client.lock("a").build().unwrap().lock().await.unwrap();
    let fails = |_| async { Err::<(), _>(Failure::fatal("no")) };
    let saga = Saga::builder("order").step("pay", fails, fails).build((), Arc::new(MemoryJournal::new())).unwrap();
    let _ = saga.run("42", &"a lamp", &guard).await.unwrap();
    let coordinator = Coordinator::new(Arc::new(MemoryJournal::new())).await.unwrap().participant(Willing).unwrap();
    let tx = coordinator.begin(&guard).work("willing", "");
    let id = tx.id().to_string();
    assert!(tx.commit().await.unwrap().is_committed());

    let fence = guard.fence().get().to_string();
    let expected = |name, more: &[(&'static str, &str)]| {
        let common = [("tenure.lock.name", "a"), ("tenure.lock.fence", &*fence), ("otel.kind", "internal")];
        (name, common.iter().chain(more).map(|(name, value)| (*name, (*value).to_owned())).collect::<BTreeMap<_, _>>())
    };
    let stuck = [
        ("tenure.saga.name", "order"),
        ("tenure.saga.id", "42"),
        ("tenure.tx.outcome", "stuck"),
        ("error.type", "stuck"),
        ("otel.status_code", "ERROR"),
    ];
    let committed = [("tenure.tx.id", &*id), ("tenure.tx.participants", "1"), ("tenure.tx.outcome", "committed")];
    let expected = [expected("tenure.saga", &stuck), expected("tenure.transaction", &committed)];
    assert_eq!(*spans.0.lock().unwrap(), expected);
}
