use std::time::Duration;

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::{Router, routing::post};
use tenure::{Client, WorkError};
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::task::TaskTracker;

#[derive(Clone)]
struct Shop {
    client: Client,
    tasks: TaskTracker,
}

async fn pay(State(Shop { client, tasks }): State<Shop>, Path(order): Path<u64>) -> Result<String, StatusCode> {
    println!("a request for order {order}");
    let guard = client.lock(format!("order-{order}")).timeout(Duration::from_secs(2)).await.map_err(not_begun)?;

    // axum drops this handler if the caller disconnects, so a separate task holds the lock until the work is done.
    let payment = tasks.spawn(guard.run(async move |guard| {
        let paid = pay_unless_paid(order).await;
        // The lock may be handed to the next request without a round trip, so ask the store whether we still hold it.
        // Ignore the error: `run` reports a lost lock, and an outage must not fail an order that has been paid.
        let _ = guard.refresh().await;
        paid
    }));
    payment.await.map_err(failed)?.map_err(failed)
}

/// Your work. The file stands in for a row in your database.
async fn pay_unless_paid(order: u64) -> Result<String, WorkError> {
    let receipt = format!("receipt-{order}.txt");
    if !tokio::fs::try_exists(&receipt).await? {
        // Every retry must send the same key, so it can't contain the fencing token or anything random.
        charge(order, &format!("pay-order-{order}")).await?;
        tokio::fs::write(&receipt, "paid").await?;
    }
    Ok(format!("order {order} is paid"))
}

/// The file stands in for a call to a payment provider.
async fn charge(order: u64, idempotency_key: &str) -> std::io::Result<()> {
    println!("charging order {order}");
    tokio::fs::write(format!("charge-{order}.txt"), format!("Idempotency-Key: {idempotency_key}\n")).await
}

/// The handler didn't get the lock, so the work never started and the caller can safely retry.
fn not_begun(error: tenure::Error) -> StatusCode {
    eprintln!("not started: {error}");
    if error.is_timeout() {
        StatusCode::CONFLICT
    } else if error.is_transient() {
        StatusCode::SERVICE_UNAVAILABLE
    } else {
        StatusCode::INTERNAL_SERVER_ERROR
    }
}

/// The work failed or panicked, or the lock was lost. Some or all of the work may have been done.
fn failed(error: impl std::fmt::Display) -> StatusCode {
    eprintln!("the work has failed: {error}");
    StatusCode::INTERNAL_SERVER_ERROR
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    tracing_subscriber::fmt::init(); // without a subscriber, tenure's logs go nowhere
    let client = tenure::open(&std::env::var("TENURE_STORE")?).await?;
    let mut terminate = signal(SignalKind::terminate())?;
    let listener = tokio::net::TcpListener::bind(std::env::var("LISTEN")?).await?;
    println!("listening on {}", listener.local_addr()?);

    let cleaning = client.job("cleanup").every(Duration::from_secs(60)).start(async move |run| {
        println!("cleaning up for {}", run.slot_id());
        Ok::<_, WorkError>(())
    })?;
    let leading = client.leader("mailer").start(async move |term| {
        println!("elected leader");
        term.ending().await;
        Ok::<_, WorkError>(())
    })?;

    let tasks = TaskTracker::new();
    let shop = Shop { client: client.clone(), tasks: tasks.clone() };
    let app = Router::new().route("/orders/{order}/pay", post(pay)).with_state(shop);
    let job = cleaning.clone();
    let candidate = leading.clone();
    let shutdown = async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = tokio::signal::ctrl_c() => {}
            // These two complete after a permanent error, which `stop` returns below.
            _ = job.wait() => {}
            _ = candidate.wait() => {}
        }
    };
    axum::serve(listener, app).with_graceful_shutdown(shutdown).await?;
    tasks.close();
    tasks.wait().await;

    let (cleaned, led) = tokio::join!(cleaning.stop(), leading.stop());
    client.close().await;
    Ok(cleaned.and(led)?)
}
