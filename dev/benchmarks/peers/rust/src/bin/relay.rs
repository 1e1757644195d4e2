//! Puts a local server at a distance: `relay PORT MICROSECONDS` prints its own port, and delays each request.
//!
//! The relay shares the processors with the measured programs, so it must be cheap. Replies pass at once, and two
//! threads serve all connections.
#![allow(clippy::disallowed_methods, reason = "a benchmark runs in real time")]

use std::io;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Handle;
use tokio::sync::Mutex;

const BUFFER_SIZE: usize = 64 * 1024;

struct Chunk {
    bytes: Vec<u8>,
    read_at: Instant,
    server: Arc<Mutex<OwnedWriteHalf>>,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> io::Result<()> {
    let server_port = argument(1);
    let delay = Duration::from_micros(argument(2).into());

    let (queue, chunks) = mpsc::channel();
    let runtime = Handle::current();
    std::thread::spawn(move || deliver(chunks, delay, &runtime));

    let listener = TcpListener::bind("127.0.0.1:0").await?;
    println!("{}", listener.local_addr()?.port());
    loop {
        let (client, _) = listener.accept().await?;
        let server = TcpStream::connect(("127.0.0.1", server_port)).await?;
        client.set_nodelay(true)?;
        server.set_nodelay(true)?;

        let (from_client, to_client) = client.into_split();
        let (from_server, to_server) = server.into_split();
        tokio::spawn(queue_requests(from_client, to_server, queue.clone()));
        tokio::spawn(pass_replies(from_server, to_client));
    }
}

async fn queue_requests(mut client: OwnedReadHalf, server: OwnedWriteHalf, queue: mpsc::Sender<Chunk>) {
    let server = Arc::new(Mutex::new(server));
    let mut buffer = vec![0; BUFFER_SIZE];
    while let Ok(length @ 1..) = client.read(&mut buffer).await {
        let chunk = Chunk { bytes: buffer[..length].to_vec(), read_at: Instant::now(), server: server.clone() };
        queue.send(chunk).expect("the delivering thread panicked");
    }
}

async fn pass_replies(server: OwnedReadHalf, mut client: OwnedWriteHalf) -> io::Result<u64> {
    tokio::io::copy_buf(&mut BufReader::with_capacity(BUFFER_SIZE, server), &mut client).await
}

/// Needs a thread of its own, because tokio's timer rounds to milliseconds.
fn deliver(chunks: mpsc::Receiver<Chunk>, delay: Duration, runtime: &Handle) {
    for chunk in chunks {
        std::thread::sleep(delay.saturating_sub(chunk.read_at.elapsed()));
        // If the server has closed the connection, `pass_replies` closes the client's.
        let _ = runtime.block_on(async { chunk.server.lock().await.write_all(&chunk.bytes).await });
    }
}

fn argument(position: usize) -> u16 {
    std::env::args().nth(position).and_then(|word| word.parse().ok()).expect("usage: relay PORT MICROSECONDS")
}
