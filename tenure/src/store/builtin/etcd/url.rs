//! `etcd:` and `etcds:` URLs.

use std::time::Duration;

use crate::base::error::{Result, invalid};
use crate::store::builtin::parse_url;
use crate::store::shared::Password;
use crate::store::shared::net::tls::{Conventions, GIVE_SERVER_NAME, Tls, Verify};
use crate::store::shared::url::Address;

const TLS: &Conventions = &Conventions {
    alpn: Some(b"h2"),
    file_options: ["ca", "cert", "key"],
    // The tools of etcd refuse it, as all programs in Go do.
    accepts_common_name: false,
    adds_public_roots: false,
    if_name_is_wrong: GIVE_SERVER_NAME,
};

/// A parsed and checked URL.
#[derive(Clone, Debug)]
pub(crate) struct Config {
    pub(super) members: Vec<Address>,
    pub(super) user: Option<String>,
    pub(super) password: Option<Password>,
    pub(super) tls: Option<Tls>,
    pub(super) prefix: String,
    pub(super) connect_timeout: Duration,
}

pub(crate) fn parse(text: &str) -> Result<Config> {
    let mut url = parse_url(text)?;
    if url.scheme.family.name() != "etcd" || !matches!(url.path, "" | "/") {
        return Err(invalid(
            "invalid etcd URL: expected etcd://user:password@host:port,host:port?prefix=tenure, or etcds:// for TLS",
        ));
    }
    let (members, user) = (url.addresses(2379)?, url.user()?);
    let written = url.password()?.filter(|password| user.is_some() || !password.is_empty());
    let options = &mut url.options;
    let prefix = options.read("prefix", "a word such as tenure", |text| (!text.is_empty()).then(|| text.to_owned()))?;
    let connect_timeout = options.duration("connect_timeout", (Duration::from_millis(1), Duration::from_secs(3600)))?;
    let (password, tls) = (Password::of_url(written, options)?, Tls::of_url(TLS, options)?);
    options.finish()?;
    if !url.scheme.is_tls && tls != Tls::new(TLS) {
        return Err(invalid("the options ca, cert, key and server_name need TLS: use etcds://"));
    }
    let verify = if url.is_insecure { Verify::Nothing } else { Verify::Full };
    Ok(Config {
        members,
        user,
        password,
        tls: url.scheme.is_tls.then_some(Tls { verify, ..tls }),
        prefix: prefix.unwrap_or_else(|| "tenure".to_owned()),
        connect_timeout: connect_timeout.unwrap_or(Duration::from_secs(5)),
    })
}
