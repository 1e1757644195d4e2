//! Tells systemd that a service of `Type=notify` has started. Until then, an error makes `systemctl start` fail.

use std::ffi::OsStr;
use std::io;
use std::os::unix::net::{SocketAddr, UnixDatagram};

use crate::shared::output::Output;

/// The variable with systemd's socket.
pub(crate) const VARIABLE: &str = "NOTIFY_SOCKET";

/// Call this when the options and the configuration are valid, and before waiting for the store.
pub(crate) fn report_start(out: Output) {
    let Some(socket) = std::env::var_os(VARIABLE).filter(|socket| !socket.is_empty()) else { return };
    if let Err(error) = send(&socket, "READY=1") {
        let message = format!("cannot report the start to systemd: {error}. Check {VARIABLE}, or use Type=exec");
        out.error(&message, None);
    }
}

fn send(socket: &OsStr, message: &str) -> io::Result<()> {
    UnixDatagram::unbound()?.send_to_addr(message.as_bytes(), &address(socket)?)?;
    Ok(())
}

fn address(socket: &OsStr) -> io::Result<SocketAddr> {
    #[cfg(target_os = "linux")]
    if let Some(name) = socket.as_encoded_bytes().strip_prefix(b"@") {
        use std::os::linux::net::SocketAddrExt;
        return SocketAddr::from_abstract_name(name);
    }
    SocketAddr::from_pathname(socket)
}
