//! Windows.

#![allow(clippy::disallowed_methods, reason = "`env.rs` reads the clocks here")]

use std::fs::Metadata;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::time::Instant;

/// Windows has Unix sockets, but tokio cannot use them.
pub(crate) const HAS_UNIX_SOCKETS: bool = false;
/// Windows has no `/etc/localtime`, and its time zone names differ from those on other systems.
pub(crate) const LOCALTIME: Option<&str> = None;

/// Returns the time in microseconds, on a monotonic clock that keeps running during a suspend.
///
/// `Instant` reads `QueryPerformanceCounter`. Microsoft's article "Acquiring high-resolution time stamps" says that
/// this counter includes "the time when the machine was in a sleep state such as standby, hibernate, or connected
/// standby".
pub(in crate::base) fn now() -> u64 {
    /// An offset that keeps the clock from starting at zero, which callers use to mean "long ago".
    const DAY: u64 = 86_400_000_000;
    static START: LazyLock<Instant> = LazyLock::new(Instant::now);
    DAY + START.elapsed().as_micros() as u64
}

/// Windows has no `fork`.
#[derive(Clone, Debug, Default)]
pub(in crate::base) struct ForkDetector;

impl ForkDetector {
    pub(in crate::base) fn has_forked(&self) -> bool {
        false
    }
}

pub(super) fn kernel_host_name() -> String {
    whoami::hostname().unwrap_or_default()
}

/// Returns `true` if a host name failed to resolve. There's no `io::ErrorKind` for that.
pub(crate) fn is_unknown_host(error: &io::Error) -> bool {
    // `WSAHOST_NOT_FOUND` through `WSANO_DATA`.
    matches!(error.raw_os_error(), Some(11_001..=11_004))
}

/// Always returns `None`, because merely inspecting a named pipe would connect to it and consume its contents.
pub(crate) fn pipe_id(_: &Path) -> io::Result<Option<(u64, u64)>> {
    Ok(None)
}

/// Like libpq, we rely on the directory's ACL to protect the file.
pub(crate) fn is_private(_: &Metadata) -> bool {
    true
}

pub(crate) fn has_safe_key_permissions(_: &Metadata) -> bool {
    true
}

/// Where libpq looks for settings that a URL omits.
pub(crate) mod libpq {
    use super::PathBuf;

    /// How [`home`] is shown in messages, including a trailing separator.
    pub(crate) const HOME: &str = r"%APPDATA%\postgresql\";
    /// The password file, relative to [`home`].
    pub(crate) const PASSWORDS: &str = "pgpass.conf";
    /// Certificates and keys are in [`home`] itself.
    pub(crate) const TLS_FOLDER: &str = "";
    /// The system-wide service file's location depends on the Postgres installation, so it needs `PGSYSCONFDIR`.
    pub(crate) const SYSTEM_FOLDER: Option<&str> = None;

    pub(crate) fn home() -> Option<PathBuf> {
        let folder = std::env::var_os("APPDATA").filter(|folder| !folder.is_empty())?;
        Some(PathBuf::from(folder).join("postgresql"))
    }

    pub(crate) fn default_host() -> &'static str {
        "localhost"
    }
}
