//! Stands in for `enabled/` in a build without the `tls` feature. No [`Connector`] can exist, so no handshake can run.

use std::io;

use super::{ServerCertificate, Tls, unavailable_error};
use crate::base::error::{Error, Result};

pub(super) const WHY_UNAVAILABLE: &str =
    "this program was built without it. Enable the `tls-ring` or `tls-aws-lc-rs` feature of the `tenure` crate";

/// Only used in signatures. No such stream is ever created.
pub(crate) type Encrypted<S> = S;

#[derive(Clone)]
pub(crate) enum Connector {}

impl Connector {
    pub(crate) async fn load(_tls: &Tls) -> Result<Self> {
        Err(unavailable_error("the connection requires TLS"))
    }

    pub(crate) async fn handshake<S>(self, _host: &str, _stream: S) -> io::Result<Encrypted<S>> {
        match self {}
    }
}

impl Tls {
    pub(crate) fn explain(&self, _server: &str, _error: &(dyn std::error::Error + 'static)) -> Option<Error> {
        None
    }
}

pub(crate) fn is_available() -> bool {
    false
}

pub(crate) fn server_certificate<S>(_stream: &Encrypted<S>) -> Option<ServerCertificate<'_>> {
    None
}

pub(crate) fn lacks_algorithm(_error: &(dyn std::error::Error + 'static)) -> bool {
    false
}

pub(crate) fn copy_failure(_error: &io::Error) -> Option<io::Error> {
    None
}
