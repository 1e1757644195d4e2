//! All that differs between Linux, macOS and Windows: clocks, names, files and sockets. `unix.rs` and `windows.rs` have the same
//! items. Only the SQLite store, which needs Unix, has system calls of its own.
//!
//! The clocks are private to `base`, because other code must read them through `env.rs`.

#![cfg_attr(
    not(all(feature = "redis", feature = "postgres", feature = "calendar")),
    allow(dead_code, reason = "each feature uses a part")
)]

#[cfg(unix)]
mod unix;
#[cfg(windows)]
mod windows;

#[cfg(unix)]
pub(crate) use self::unix::*;
#[cfg(windows)]
pub(crate) use self::windows::*;

// The store's code is left out on Windows, so that this is the only error.
#[cfg(all(windows, feature = "sqlite"))]
compile_error!(
    "tenure's SQLite store does not work on Windows: turn off the feature `sqlite`, and use Redis, Postgres or etcd"
);

/// The name of this process's user. In a container, it may have none.
#[cfg(feature = "postgres")]
pub(crate) fn user_name() -> Option<String> {
    whoami::username().ok()
}

/// Turns on TCP keepalive, so that the system finds out if the other end of a connection is gone.
///
/// On Linux, the system also ends the connection if sent data is not acknowledged within `limit`, but it waits for at least 10 s.
/// Errors are ignored, because the connection also works without these settings.
#[cfg(any(feature = "redis", feature = "etcd"))]
pub(crate) fn keep_alive(
    stream: &tokio::net::TcpStream,
    #[cfg_attr(not(target_os = "linux"), expect(unused_variables))] limit: std::time::Duration,
) {
    use std::time::Duration;

    let socket = socket2::SockRef::from(stream);
    #[cfg(target_os = "linux")]
    let _ = socket.set_tcp_user_timeout(Some(limit.max(Duration::from_secs(10))));
    // The system sends probes after 10 s without traffic. Otherwise a connection that only receives notifications would not notice a
    // dead server.
    let probes = socket2::TcpKeepalive::new().with_time(Duration::from_secs(10));
    // Where the system allows it, an unanswered probe is repeated each second.
    #[cfg(any(target_os = "linux", target_os = "macos", windows))]
    let probes = probes.with_interval(Duration::from_secs(1));
    let _ = socket.set_tcp_keepalive(&probes);
}
