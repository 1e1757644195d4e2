//! Everything that differs between Linux, macOS and Windows: clocks, names, files and sockets. `unix.rs` and
//! `windows.rs` define the same items. The only other code that makes its own system calls is the SQLite store, which
//! requires Unix.
//!
//! The clocks are private to `base`, because all other code must read them through `env.rs`.

#![cfg_attr(
    not(all(feature = "redis", feature = "postgres", feature = "calendar")),
    allow(dead_code, reason = "each feature uses a part")
)]

#[cfg(unix)]
mod unix;
#[cfg(windows)]
mod windows;

use std::sync::{PoisonError, RwLock};

#[cfg(unix)]
pub(crate) use self::unix::*;
#[cfg(windows)]
pub(crate) use self::windows::*;

// The store's code is compiled out on Windows, so that this is the only error.
#[cfg(all(windows, feature = "sqlite"))]
compile_error!(
    "tenure's SQLite store does not work on Windows: disable the `sqlite` feature, and use Redis, Postgres or etcd"
);

static CHOSEN_HOST_NAME: RwLock<Option<String>> = RwLock::new(None);

/// Returns the name under which this process appears in locks and jobs.
pub fn host_name() -> String {
    CHOSEN_HOST_NAME.read().unwrap_or_else(PoisonError::into_inner).clone().unwrap_or_else(kernel_host_name)
}

/// Makes [`host_name`] return this name instead of the kernel's.
pub fn set_host_name(name: &str) {
    *CHOSEN_HOST_NAME.write().unwrap_or_else(PoisonError::into_inner) = Some(name.to_owned());
}

/// Returns the current user's name. In a container, there may not be one.
#[cfg(feature = "postgres")]
pub(crate) fn user_name() -> Option<String> {
    whoami::username().ok()
}

/// Enables TCP keepalive, so that the OS detects a dead peer.
///
/// On Linux, the connection is also closed if sent data isn't acknowledged within `ack_timeout` or 10 s, whichever is
/// longer. Errors are ignored, because the connection still works without these settings.
#[cfg(any(feature = "redis", feature = "etcd"))]
#[cfg_attr(not(target_os = "linux"), expect(unused_variables, reason = "only Linux uses `ack_timeout`"))]
pub(crate) fn keep_alive(stream: &tokio::net::TcpStream, ack_timeout: std::time::Duration) {
    use std::time::Duration;

    #[cfg(target_os = "linux")]
    const MIN_ACK_TIMEOUT: Duration = Duration::from_secs(10);
    const IDLE_TIME_BEFORE_PROBES: Duration = Duration::from_secs(10);

    let socket = socket2::SockRef::from(stream);
    #[cfg(target_os = "linux")]
    let _ = socket.set_tcp_user_timeout(Some(ack_timeout.max(MIN_ACK_TIMEOUT)));

    // Without probes, a connection that only receives notifications would not notice a dead server.
    let probes = socket2::TcpKeepalive::new().with_time(IDLE_TIME_BEFORE_PROBES);
    #[cfg(any(target_os = "linux", target_os = "macos", windows))]
    let probes = probes.with_interval(Duration::from_secs(1));
    let _ = socket.set_tcp_keepalive(&probes);
}

/// Returns how many `write` system calls the calling thread has made. Only Linux tells us, from memory, so this doesn't
/// block.
pub(in crate::base) fn writes_of_this_thread() -> Option<u64> {
    if cfg!(not(target_os = "linux")) {
        return None;
    }
    let counters = std::fs::read_to_string("/proc/thread-self/io").ok()?;
    counters.lines().find_map(|line| line.strip_prefix("syscw: "))?.parse().ok()
}
