//! Time limits that do not run out when the machine stalls for some seconds.

use std::sync::{Arc, Once};

/// The URL of a store, with a minute for each connection and reply. Use it in tests that are not about these limits.
pub fn patient(url: &str) -> String {
    let options = match url.split([':', '-']).next() {
        Some("redis" | "rediss" | "redlock" | "ring") => "connect_timeout=60s&response_timeout=60s",
        Some("postgres") => "connect_timeout=60&tcp_user_timeout=60",
        Some("etcd") => "connect_timeout=60s",
        Some("sqlite") => "busy_timeout=60s",
        _ => return url.to_owned(),
    };
    format!("{url}{}{options}", if url.contains('?') { '&' } else { '?' })
}

/// After so many milliseconds of silence, a group takes a member for dead, as long as no test has broken a member.
/// The number is not round, so that it differs from any limit that a test sets. Such a limit stays.
pub(crate) const WHILE_WHOLE: &str = "9999";
/// The same limit after a test has broken a member.
pub(crate) const ONCE_BROKEN: &str = "1000";

/// Shortens the limit of a Sentinel group or a cluster, just before a test breaks the first member. So a stall causes no
/// failover, and a test that wants one does not wait long. The members of a group share this value.
#[derive(Clone, Debug)]
pub(crate) struct Patience {
    ended: Arc<Once>,
    ports: Vec<u16>,
    shorten: fn(u16),
}

impl Patience {
    /// `shorten` changes the limit of the server at one of the ports.
    pub(crate) fn new(ports: Vec<u16>, shorten: fn(u16)) -> Self {
        Self { ended: Arc::new(Once::new()), ports, shorten }
    }

    pub(crate) fn end(&self) {
        self.ended.call_once(|| self.ports.iter().copied().for_each(self.shorten));
    }
}
