//! Windows.

#![allow(clippy::disallowed_methods, reason = "`env.rs` reads the clocks here")]

use std::fs::Metadata;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::time::Instant;

/// Windows has Unix sockets, but tokio cannot use them.
pub(crate) const HAS_UNIX_SOCKETS: bool = false;
/// Windows has no `/etc/localtime`, and its names for time zones are not those that other machines use.
pub(crate) const LOCALTIME: Option<&str> = None;

/// Microseconds on a clock that never goes back, and goes on during a suspend.
///
/// `Instant` reads `QueryPerformanceCounter`. Microsoft's article "Acquiring high-resolution time stamps" says that
/// this counter includes "the time when the machine was in a sleep state such as standby, hibernate, or connected
/// standby".
pub(in crate::base) fn now() -> u64 {
    /// The clock does not begin at zero, because callers use zero for "long ago".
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

pub(crate) fn host_name() -> String {
    whoami::hostname().unwrap_or_default()
}

/// Whether the error says that a host's name has no address. Such an error has no kind of its own.
pub(crate) fn is_unknown_host(error: &io::Error) -> bool {
    // These are the codes from `WSAHOST_NOT_FOUND` to `WSANO_DATA`.
    matches!(error.raw_os_error(), Some(11_001..=11_004))
}

/// Always `None`. A look at a named pipe would already connect to it, and use up its contents.
pub(crate) fn pipe_id(_: &Path) -> io::Result<Option<(u64, u64)>> {
    Ok(None)
}

/// Always true. Like libpq, we leave it to the folder's access list to protect a file.
pub(crate) fn is_private(_: &Metadata) -> bool {
    true
}

/// The same for a private key.
pub(crate) fn has_safe_key_permissions(_: &Metadata) -> bool {
    true
}

/// Where libpq looks for what a URL leaves out.
pub(crate) mod libpq {
    use super::PathBuf;

    /// The name of [`home`] in messages, with a separator at its end.
    pub(crate) const HOME: &str = r"%APPDATA%\postgresql\";
    /// The file with passwords, in [`home`].
    pub(crate) const PASSWORDS: &str = "pgpass.conf";
    /// Certificates and keys are in [`home`] itself.
    pub(crate) const TLS_FOLDER: &str = "";
    /// The folder with the services of all users depends on where Postgres was installed, so only `PGSYSCONFDIR` can
    /// name it.
    pub(crate) const SYSTEM_FOLDER: Option<&str> = None;

    /// The folder with the user's files.
    pub(crate) fn home() -> Option<PathBuf> {
        let folder = std::env::var_os("APPDATA").filter(|folder| !folder.is_empty())?;
        Some(PathBuf::from(folder).join("postgresql"))
    }

    pub(crate) fn default_host() -> &'static str {
        "localhost"
    }
}
