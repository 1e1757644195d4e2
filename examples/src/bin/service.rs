use std::time::Duration;

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::{Router, routing::post};
use tenure::{Client, Fence, WorkError};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;

#[derive(Clone)]
struct Shop {
    client: Client,
    /// Each payment in flight has a receiver, so that the shutdown can wait for it.
    payments: watch::Sender<()>,
}

async fn pay(State(Shop { client, payments }): State<Shop>, Path(order): Path<u64>) -> Result<String, StatusCode> {
    let lock = client.lock(format!("order-{order}")).timeout(Duration::from_secs(2));
    let guard = lock.await.map_err(not_begun)?;

    // axum drops this handler if the caller hangs up. The task owns the guard, and keeps the lock until the work ends.
    let in_flight = payments.subscribe();
    let payment = tokio::spawn(async move {
        let _in_flight = in_flight;
        match guard.protect(charge(&client, order, guard.fence())).await {
            Ok(Ok(receipt)) => Ok(receipt),
            Ok(Err(error)) => Err(failed(error)),
            Err(lost) => Err(failed(lost.into())),
        }
    });
    payment.await.map_err(|panic| failed(panic.into()))?
}

/// The work. It takes a second lock after it has charged the card.
async fn charge(client: &Client, order: u64, fence: Fence) -> Result<String, WorkError> {
    let receipt = format!("order {order} is paid with fence {fence}");
    let _ledger = client.lock("ledger").timeout(Duration::from_secs(5)).await?;
    Ok(receipt)
}

/// The handler did not get its lock, so the work has not begun, and the caller may try again.
fn not_begun(error: tenure::Error) -> StatusCode {
    eprintln!("the work has not begun: {error}");
    if error.is_timeout() {
        StatusCode::CONFLICT
    } else if error.is_transient() {
        StatusCode::SERVICE_UNAVAILABLE
    } else {
        StatusCode::INTERNAL_SERVER_ERROR
    }
}

/// The work has failed, or a loss of the lock has stopped it. Some of it may be done.
fn failed(error: WorkError) -> StatusCode {
    eprintln!("the work has failed: {error}");
    StatusCode::INTERNAL_SERVER_ERROR
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    tracing_subscriber::fmt::init(); // without a subscriber, nobody sees tenure's log
    let client = tenure::open(&std::env::var("TENURE_STORE")?).await?;
    let mut terminate = signal(SignalKind::terminate())?;
    let listener = tokio::net::TcpListener::bind(std::env::var("LISTEN")?).await?;
    println!("listening on {}", listener.local_addr()?);

    let cleaning = client.job("cleanup").every(Duration::from_secs(60)).start(async move |run| {
        println!("cleaning up for {}", run.slot_id());
        Ok::<_, WorkError>(())
    })?;
    let leading = client.leader("mailer").start(async move |term| {
        println!("this process leads");
        term.ending().await;
        Ok::<_, WorkError>(())
    })?;

    let shop = Shop { client: client.clone(), payments: watch::Sender::new(()) };
    let app = Router::new().route("/orders/{order}/pay", post(pay)).with_state(shop.clone());
    let job = cleaning.clone();
    let candidate = leading.clone();
    let shutdown = async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = tokio::signal::ctrl_c() => {}
            // These two complete after a lasting error, which `stop` returns below.
            _ = job.wait() => {}
            _ = candidate.wait() => {}
        }
    };
    axum::serve(listener, app).with_graceful_shutdown(shutdown).await?;
    shop.payments.closed().await;

    let (cleaned, led) = tokio::join!(cleaning.stop(), leading.stop());
    client.close().await;
    Ok(cleaned.and(led)?)
}
