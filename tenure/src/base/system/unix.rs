//! Linux, macOS and other Unix systems.

use std::fs::Metadata;
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use rustix::time::{ClockId, clock_gettime};

pub(crate) const HAS_UNIX_SOCKETS: bool = true;
/// The file that defines this machine's time zone.
pub(crate) const LOCALTIME: Option<&str> = Some("/etc/localtime");

#[cfg(target_os = "linux")]
const BOOT_CLOCK: ClockId = ClockId::Boottime;
/// Apple's clock_gettime(3) man page says that this clock "will continue to increment while the system is asleep".
/// `Instant` uses `CLOCK_UPTIME_RAW`, which doesn't.
#[cfg(not(target_os = "linux"))]
const BOOT_CLOCK: ClockId = ClockId::Monotonic;

/// Returns the time in microseconds, on a monotonic clock that keeps running during a suspend.
#[inline]
pub(in crate::base) fn now() -> u64 {
    let time = clock_gettime(BOOT_CLOCK);
    time.tv_sec as u64 * 1_000_000 + time.tv_nsec as u64 / 1_000
}

/// Identifies the clock behind [`now`], so that two processes can tell whether they share it. On Linux, the name
/// consists of the boot ID and the time namespace. Elsewhere, it's empty.
#[cfg(feature = "sqlite")]
pub(in crate::base) fn clock_name() -> io::Result<String> {
    if cfg!(not(target_os = "linux")) {
        return Ok(String::new());
    }

    // A time namespace's clock may differ from the host's. Kernels without time namespaces lack this symlink.
    let namespace = std::fs::read_link("/proc/self/ns/time").unwrap_or_default();
    clock_name_in(&namespace)
}

#[cfg(feature = "sqlite")]
fn clock_name_in(namespace: &Path) -> io::Result<String> {
    let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id")?;
    Ok(format!("{} {}", boot.trim(), namespace.display()))
}

/// Returns the initial time namespace's clock, if this process is in another namespace and can read its offset.
#[cfg(feature = "sqlite")]
pub(in crate::base) fn host_clock() -> Option<HostClock> {
    /// The kernel gives the initial namespace a fixed inode number, `PROC_TIME_INIT_INO`.
    const INITIAL_NAMESPACE: &str = "time:[4026531834]";

    let namespace = std::fs::read_link("/proc/self/ns/time").ok()?;
    // `timens_offsets` describes the namespace of the process's future children.
    let namespace_of_children = std::fs::read_link("/proc/self/ns/time_for_children").ok()?;
    if namespace == Path::new(INITIAL_NAMESPACE) || namespace != namespace_of_children {
        return None;
    }

    let offsets = std::fs::read_to_string("/proc/self/timens_offsets").ok()?;
    let mut numbers = offsets.lines().find_map(|line| line.strip_prefix("boottime"))?.split_whitespace();
    let seconds: i64 = numbers.next()?.parse().ok()?;
    let nanos: i64 = numbers.next()?.parse().ok()?;
    let name = clock_name_in(Path::new(INITIAL_NAMESPACE)).ok()?;
    Some(HostClock { name, our_lead: seconds * 1_000_000 + nanos / 1_000 })
}

/// The clock of the initial time namespace, as seen from another one.
#[cfg(feature = "sqlite")]
#[derive(Debug)]
pub(crate) struct HostClock {
    /// What [`clock_name`] returns in that namespace.
    pub(crate) name: String,
    /// How far [`now`] is ahead of that clock, in microseconds.
    pub(crate) our_lead: i64,
}

/// Detects whether the caller is in a forked child of the process that created this value.
#[derive(Clone, Debug, Default)]
pub(in crate::base) struct ForkDetector(forkguard::atfork::Guard);

impl ForkDetector {
    #[inline]
    pub(in crate::base) fn has_forked(&self) -> bool {
        // The guard reports each fork only once, so check a clone.
        self.0.clone().detected_fork()
    }
}

pub(super) fn kernel_host_name() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}

/// Returns `true` if a host name failed to resolve. There's no `io::ErrorKind` for that.
pub(crate) fn is_unknown_host(error: &io::Error) -> bool {
    error.to_string().contains("lookup")
}

/// Returns a pipe's device and inode, or `None` for any other kind of file.
pub(crate) fn pipe_id(path: &Path) -> io::Result<Option<(u64, u64)>> {
    let file = path.metadata()?;
    Ok(file.file_type().is_fifo().then(|| (file.dev(), file.ino())))
}

const GROUP_AND_OTHER_BITS: u32 = 0o077;
const GROUP_MAY_READ: u32 = 0o040;

pub(crate) fn is_private(file: &Metadata) -> bool {
    file.mode() & GROUP_AND_OTHER_BITS == 0
}

/// Like [`is_private`], but for a private key. libpq also allows group read access if root owns the file.
pub(crate) fn has_safe_key_permissions(file: &Metadata) -> bool {
    let is_owned_by_root = file.uid() == 0;
    let rights = file.mode() & GROUP_AND_OTHER_BITS;
    rights == 0 || (is_owned_by_root && rights == GROUP_MAY_READ)
}

/// Where libpq looks for settings that a URL omits.
pub(crate) mod libpq {
    use super::{Path, PathBuf};

    /// How [`home`] is shown in messages, including a trailing separator.
    pub(crate) const HOME: &str = "~/";
    /// The password file, relative to [`home`].
    pub(crate) const PASSWORDS: &str = ".pgpass";
    /// The directory for certificates and keys, relative to [`home`].
    pub(crate) const TLS_FOLDER: &str = ".postgresql";
    /// The directory that contains the system-wide service file.
    pub(crate) const SYSTEM_FOLDER: Option<&str> = Some("/etc/postgresql-common");

    pub(crate) fn home() -> Option<PathBuf> {
        std::env::home_dir()
    }

    /// Returns the server's socket directory. Linux distributions build libpq with `/var/run/postgresql`.
    pub(crate) fn default_host() -> &'static str {
        const DISTRO_SOCKET_DIR: &str = "/var/run/postgresql";
        if Path::new(DISTRO_SOCKET_DIR).is_dir() { DISTRO_SOCKET_DIR } else { "/tmp" }
    }
}
