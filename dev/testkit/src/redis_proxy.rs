//! A proxy that reads Redis commands and can answer them with an error of its own, as hosted services do.

use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::sync::{Arc, Mutex};

use crate::{Gateway, fake, resp};

/// What a [`RedisProxy`] does with one command. An error's text has no leading `-`.
#[derive(Clone, Copy, Debug)]
pub enum Handling {
    /// The client gets the server's reply.
    Forward,
    /// The client gets this error, and the server never sees the command.
    FailBefore(&'static str),
    /// The server runs the command, and the client gets this error instead of its reply.
    FailAfter(&'static str),
    /// The client gets the server's text reply without the lines that start with this prefix.
    DropLines(&'static str),
    /// The client gets this text, and the server never sees the command.
    Answer(&'static str),
    /// The server runs the command's script with this Lua code in front of it. Give this for every command, so that
    /// loading a script and calling it agree.
    Prelude(&'static str),
}

impl Handling {
    /// Imitates a 32-bit server, whose `%d` saturates.
    pub const AS_32_BIT: Self = Self::Prelude(
        "local format = string.format
         local string = setmetatable({format = function(form, number, ...)
           if form == '%d' and number + 0 >= 2 ^ 31 then number = -2 ^ 31 end
           return format(form, number, ...)
         end}, {__index = string})",
    );
}

type Rule = Box<dyn FnMut(&[String]) -> Handling + Send>;

/// A proxy on a free loopback port. It only speaks RESP2, so its clients get no notifications.
pub struct RedisProxy {
    gateway: Gateway,
    rule: Arc<Mutex<Rule>>,
}

impl RedisProxy {
    /// Forwards all commands to that port on 127.0.0.1.
    pub fn to(server: u16) -> Self {
        Self::by_first_key(vec![server], |_| 0)
    }

    /// Hides that the servers on these ports are shards. It sends each command to the server with the index
    /// `shard_of(first_key)`, and refuses no script for its other keys. `SCRIPT` goes to all servers, and another command
    /// without a key to the first.
    pub fn by_first_key(servers: Vec<u16>, shard_of: fn(&str) -> usize) -> Self {
        let rule: Arc<Mutex<Rule>> = Arc::new(Mutex::new(Box::new(|_| Handling::Forward)));
        let shared_rule = rule.clone();
        Self { gateway: Gateway::start(move |client| serve(client, &servers, shard_of, &shared_rule)), rule }
    }

    /// From now on, `rule` gets the words of each command, and decides about it.
    pub fn handle(&self, rule: impl FnMut(&[String]) -> Handling + Send + 'static) {
        *self.rule.lock().expect("no poison") = Box::new(rule);
    }

    /// Forwards all commands again.
    pub fn heal(&self) {
        self.handle(|_| Handling::Forward);
    }

    /// The port on 127.0.0.1.
    pub fn port(&self) -> u16 {
        self.gateway.port()
    }

    /// `redis://127.0.0.1:port`.
    pub fn url(&self) -> String {
        format!("redis://127.0.0.1:{}", self.port())
    }
}

impl std::fmt::Debug for RedisProxy {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RedisProxy").field("port", &self.port()).finish_non_exhaustive()
    }
}

fn serve(client: TcpStream, ports: &[u16], shard_of: fn(&str) -> usize, rule: &Mutex<Rule>) -> io::Result<()> {
    let mut client = Peer::new(client)?;
    let connect = |port: &u16| Peer::new(TcpStream::connect(("127.0.0.1", *port))?);
    let mut servers = ports.iter().map(connect).collect::<io::Result<Vec<Peer>>>()?;
    loop {
        let command = client.next_value()?;
        let words = fake::request(&mut &command[..]).ok_or(io::ErrorKind::InvalidData)?;
        let handling = if words[0] == "HELLO" {
            Handling::FailBefore("ERR unknown command 'HELLO'")
        } else {
            rule.lock().expect("no poison")(&words)
        };

        let shard = first_key(&words).map_or(0, |key| shard_of(key));
        if words[0] == "SCRIPT" {
            for other in &mut servers[1..] {
                other.ask(&command)?;
            }
        }
        let server = &mut servers[shard];
        let reply = match handling {
            Handling::Forward => server.ask(&command)?,
            Handling::FailBefore(error) => format!("-{error}\r\n").into_bytes(),
            Handling::FailAfter(error) => {
                server.ask(&command)?;
                format!("-{error}\r\n").into_bytes()
            }
            Handling::DropLines(prefix) => without_lines(&server.ask(&command)?, prefix),
            Handling::Answer(text) => bulk(text),
            Handling::Prelude(prelude) => server.ask_with_prelude(&command, &words, prelude)?,
        };
        client.stream.write_all(&reply)?;
    }
}

fn without_lines(bulk_reply: &[u8], prefix: &str) -> Vec<u8> {
    let reply = String::from_utf8_lossy(bulk_reply);
    let text: Vec<&str> = reply.lines().skip(1).filter(|line| !line.starts_with(prefix)).collect();
    bulk(&text.join("\r\n"))
}

fn bulk(text: &str) -> Vec<u8> {
    format!("${}\r\n{text}\r\n", text.len()).into_bytes()
}

/// Replaces the first word of a command that equals `old`, and leaves binary arguments intact.
fn replace_word(command: &[u8], old: &str, new: &str) -> Vec<u8> {
    let old = bulk(old);
    let at = command.windows(old.len()).position(|window| window == old).expect("the command has that word");
    [&command[..at], &bulk(new), &command[at + old.len()..]].concat()
}

fn first_key(words: &[String]) -> Option<&String> {
    match words[0].as_str() {
        "EVAL" | "EVALSHA" => words.get(3),
        "GET" | "SET" | "DEL" | "PTTL" => words.get(1),
        _ => None,
    }
}

struct Peer {
    stream: TcpStream,
    received: Vec<u8>,
}

impl Peer {
    fn new(stream: TcpStream) -> io::Result<Self> {
        stream.set_nodelay(true)?;
        Ok(Self { stream, received: Vec::new() })
    }

    fn ask(&mut self, command: &[u8]) -> io::Result<Vec<u8>> {
        self.stream.write_all(command)?;
        self.next_value()
    }

    /// Runs each script with the prelude. A call by digest is refused, so that the client sends the script's text.
    fn ask_with_prelude(&mut self, command: &[u8], words: &[String], prelude: &str) -> io::Result<Vec<u8>> {
        match words[0].as_str() {
            "SCRIPT" => Ok(b"-ERR unknown command 'SCRIPT'\r\n".to_vec()),
            "EVALSHA" => Ok(b"-NOSCRIPT No matching script\r\n".to_vec()),
            "EVAL" => {
                let script = &words[1];
                let shebang_length = if script.starts_with("#!") { script.find('\n').unwrap_or(0) + 1 } else { 0 };
                let (shebang, body) = script.split_at(shebang_length);
                self.ask(&replace_word(command, script, &format!("{shebang}{prelude}\n{body}")))
            }
            _ => self.ask(command),
        }
    }

    fn next_value(&mut self) -> io::Result<Vec<u8>> {
        let mut buffer = [0; 16 * 1024];
        loop {
            if let Some(length) = resp::value_length(&self.received) {
                return Ok(self.received.drain(..length).collect());
            }
            match self.stream.read(&mut buffer)? {
                0 => return Err(io::ErrorKind::UnexpectedEof.into()),
                count => self.received.extend(&buffer[..count]),
            }
        }
    }
}
