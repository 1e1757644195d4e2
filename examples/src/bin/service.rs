use std::time::Duration;

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::{Router, routing::post};
use tenure::{Client, ErrorKind, WorkError};
use tokio::signal::unix::{SignalKind, signal};

async fn pay(State(client): State<Client>, Path(order): Path<u64>) -> Result<String, StatusCode> {
    let lock = client.lock(format!("order-{order}")).timeout(Duration::from_secs(2));
    let paid = lock.run(async |guard| Ok(format!("paid with fence {}", guard.fence()))).await;
    paid.map_err(status)
}

fn status(error: WorkError) -> StatusCode {
    eprintln!("the request failed: {error}");
    match error.downcast_ref().map(tenure::Error::kind) {
        Some(ErrorKind::Timeout) => StatusCode::CONFLICT,
        Some(ErrorKind::Unavailable | ErrorKind::NoReply | ErrorKind::Overloaded) => StatusCode::SERVICE_UNAVAILABLE,
        _ => StatusCode::INTERNAL_SERVER_ERROR,
    }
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

    let app = Router::new().route("/orders/{order}/pay", post(pay)).with_state(client.clone());
    let (job, candidate) = (cleaning.clone(), leading.clone());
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

    let (cleaned, led) = tokio::join!(cleaning.stop(), leading.stop());
    client.close().await;
    Ok(cleaned.and(led)?)
}
