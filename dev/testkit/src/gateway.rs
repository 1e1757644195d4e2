//! Two gateways for API servers: a proxy for HTTP that a test controls, and a load balancer.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;

/// A server on a free loopback port. It accepts connections until it is dropped.
#[derive(Debug)]
pub struct Gateway {
    port: u16,
    is_over: Arc<AtomicBool>,
}

impl Gateway {
    /// Answers one request of plain HTTP on each connection. `answer` gets its whole text, and returns that of the reply.
    pub fn http(answer: impl Fn(&str) -> String + Send + Sync + 'static) -> Self {
        Self::start(move |mut client| {
            let (mut reader, mut request) = (BufReader::new(&client), String::new());
            while reader.read_line(&mut request)? > 2 {}
            let length = request.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
            reader.take(length.unwrap_or(0)).read_to_string(&mut request)?;
            if request.is_empty() { Ok(()) } else { client.write_all(answer(&request).as_bytes()) }
        })
    }

    /// Joins each connection to the port on 127.0.0.1 that `choose` returns.
    pub fn balancer(choose: impl Fn() -> u16 + Send + Sync + 'static) -> Self {
        Self::start(move |client| {
            let server = TcpStream::connect(("127.0.0.1", choose()))?;
            let carry = |mut from: &TcpStream, mut to: &TcpStream| {
                let (_, mut buffer) = (to.set_nodelay(true), [0; 16 * 1024]);
                while from.read(&mut buffer).is_ok_and(|n| n > 0 && to.write_all(&buffer[..n]).is_ok()) {}
                to.shutdown(Shutdown::Both)
            };
            std::thread::scope(|scope| {
                scope.spawn(|| carry(&client, &server));
                carry(&server, &client)
            })
        })
    }

    pub(crate) fn start(serve: impl Fn(TcpStream) -> io::Result<()> + Send + Sync + 'static) -> Self {
        let listener = crate::ports::listen();
        let this = Self { port: listener.local_addr().expect("it is bound").port(), is_over: Arc::default() };
        let (serve, is_over) = (Arc::new(serve), this.is_over.clone());
        std::thread::spawn(move || {
            for client in listener.incoming().flatten().take_while(|_| !is_over.load(SeqCst)) {
                let serve = serve.clone();
                std::thread::spawn(move || serve(client));
            }
        });
        this
    }

    /// The port on 127.0.0.1.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// The reply as from a server whose clock is ahead by so many seconds, or behind.
    pub fn shift_date(reply: &str, seconds: i64) -> String {
        let Some(text) = reply.lines().find_map(|line| line.strip_prefix("Date: ")) else { return reply.to_owned() };
        let (date, by) =
            (httpdate::parse_http_date(text).expect("it is a date"), Duration::from_secs(seconds.unsigned_abs()));
        reply.replace(text, &httpdate::fmt_http_date(if seconds < 0 { date - by } else { date + by }))
    }
}

impl Drop for Gateway {
    fn drop(&mut self) {
        self.is_over.store(true, SeqCst);
        let _ = TcpStream::connect(("127.0.0.1", self.port));
    }
}
