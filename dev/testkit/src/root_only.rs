//! Imitates etcd 3.5.28 and 3.6.9, where only root may list the members and the alarms.
//!
//! A proxy turns these calls into one that every version keeps for root, so the refusal is that of a real server.

use std::io::{Read, Result, Write};
use std::net::{Shutdown, TcpStream};
use std::thread::spawn;

/// `/etcdserverpb.Maintenance/Alarm` and `/etcdserverpb.Cluster/MemberList` in HPACK: the length, and the Huffman code.
const CALLS: [&[u8]; 2] = [
    b"\x96\x60\xa9\x24\x88\x2d\x9d\xcb\x65\x71\xaf\xa0\x66\xa9\x25\xa8\x75\x10\xac\x43\x40\xec\xa7",
    b"\x97\x60\xa9\x24\x88\x2d\x9d\xcb\x65\x71\xaf\x7a\x8b\x50\x92\xd8\xc6\x82\xd3\x19\x6c\xce\x64\x27",
];
/// The length, and the plain text.
const INSTEAD: &[u8] = b"\x1e/etcdserverpb.Maintenance/Hash";

/// Starts a proxy to that port, and returns its own.
pub(crate) fn start(server: u16) -> u16 {
    let listener = crate::ports::listen();
    let port = listener.local_addr().expect("a bound socket has an address").port();
    spawn(move || {
        for client in listener.incoming().map_while(Result::ok) {
            let Ok(server) = TcpStream::connect(("127.0.0.1", server)) else { return };
            spawn(move || {
                std::thread::scope(|scope| {
                    scope.spawn(|| std::io::copy(&mut &server, &mut &client));
                    let _ = rewrite(&client, &server);
                    let _ = server.shutdown(Shutdown::Both);
                });
            });
        }
    });
    port
}

/// Passes on the preface of HTTP/2, and then each frame.
fn rewrite(mut client: &TcpStream, mut server: &TcpStream) -> Result<()> {
    std::io::copy(&mut client.take(24), &mut server)?;
    loop {
        let mut head = [0; 9];
        client.read_exact(&mut head)?;
        let mut body = vec![0; u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize];
        client.read_exact(&mut body)?;
        for call in CALLS {
            if let Some(at) = body.windows(call.len()).position(|bytes| bytes == call) {
                body = [&body[..at], INSTEAD, &body[at + call.len()..]].concat();
            }
        }
        server.write_all(&[&(body.len() as u32).to_be_bytes()[1..], &head[3..], &body].concat())?;
    }
}
