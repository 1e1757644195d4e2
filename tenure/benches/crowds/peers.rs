//! The other locks in the same crowds.

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use tokio::task::JoinSet;
use tokio_postgres::{AsyncMessage, NoTls};

use crate::chart::Line;
use crate::redisson::Redisson;
use crate::servers::Servers;

#[derive(Clone, Copy)]
enum Peer<'a> {
    Fair(&'a Redisson),
    Advisory,
    Notify,
    Etcd,
}

/// The server's cost of a hand-over with the locks that its users have without tenure.
pub(crate) async fn waiters(servers: &Servers, redisson: Option<&Redisson>) -> Vec<Line> {
    let peers = match (servers.store, redisson) {
        (_, Some(redisson)) => vec![("Redisson's fair lock", Peer::Fair(redisson))],
        ("postgres", _) => vec![("Postgres advisory lock", Peer::Advisory), ("Postgres NOTIFY alone", Peer::Notify)],
        ("etcd", _) => vec![("etcd's own mutex", Peer::Etcd)],
        _ => Vec::new(),
    };
    let mut lines = Vec::new();
    for (name, peer) in peers {
        let mut line = Line { name: name.to_owned(), points: Vec::new() };
        for &n in servers.crowds() {
            line.points.push((n, hand_over(servers, peer, n).await));
        }
        println!("{name}: {line}");
        lines.push(line);
    }
    lines
}

async fn hand_over(servers: &Servers, peer: Peer<'_>, crowd: usize) -> f64 {
    let (done, mut tasks) = (Arc::<AtomicU64>::default(), JoinSet::new());
    for n in 0..crowd {
        let (url, done) = (&servers.url, done.clone());
        match peer {
            Peer::Fair(redisson) => return redisson.run("fair", crowd),
            Peer::Advisory => tasks.spawn(advisory(session(url).await, done)),
            Peer::Notify => tasks.spawn(notify(url, n, (n + 1) % crowd, done).await),
            Peer::Etcd => tasks.spawn(etcd(servers.port.expect("it is one server"), crowd, done)),
        };
    }
    if let Peer::Notify = peer {
        session(&servers.url).await.batch_execute("NOTIFY next0").await.expect("it is up");
    }
    servers.cost_of_each(&done).await
}

async fn session(url: &str) -> tokio_postgres::Client {
    let (session, connection) = tokio_postgres::connect(url, NoTls).await.expect("it is up");
    tokio::spawn(connection);
    session
}

async fn advisory(session: tokio_postgres::Client, done: Arc<AtomicU64>) {
    loop {
        session.batch_execute("SELECT pg_advisory_lock(1)").await.expect("it is granted");
        session.batch_execute("SELECT pg_advisory_unlock(1)").await.expect("it is held");
        done.fetch_add(1, Relaxed);
    }
}

/// A session that notifies the next one when it is notified. It listens when this returns.
async fn notify(url: &str, own: usize, next: usize, done: Arc<AtomicU64>) -> impl Future<Output = ()> + use<> {
    let (session, mut connection) = tokio_postgres::connect(url, NoTls).await.expect("it is up");
    let (notified, mut notifications) = tokio::sync::mpsc::unbounded_channel();
    tokio::spawn(async move {
        while let Some(Ok(message)) = poll_fn(|context| connection.poll_message(context)).await {
            if let AsyncMessage::Notification(_) = message {
                let _ = notified.send(());
            }
        }
    });
    session.batch_execute(&format!("LISTEN next{own}")).await.expect("it is up");
    async move {
        while notifications.recv().await.is_some() {
            session.batch_execute(&format!("NOTIFY next{next}")).await.expect("it is up");
            done.fetch_add(1, Relaxed);
        }
    }
}

async fn etcd(port: u16, crowd: usize, done: Arc<AtomicU64>) {
    let mut client = etcd_client::Client::connect([format!("127.0.0.1:{port}")], None).await.expect("it is up");
    let lease = client.lease_grant(30, None).await.expect("it is up").id();
    loop {
        let options = etcd_client::LockOptions::new().with_lease(lease);
        let held = client.lock(format!("own {crowd}"), Some(options)).await.expect("it is granted");
        client.unlock(held.key()).await.expect("it is held");
        done.fetch_add(1, Relaxed);
    }
}
