//! TLS with rustls: the crypto provider and the handshake. `config.rs` reads the certificates, `verifier.rs` checks the
//! server's, and `errors.rs` explains failures.

use std::io;
use std::sync::Arc;

use rustls::ClientConfig;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsConnector;
use x509_cert::der::Decode;

use super::{ServerCertificate, Tls, unavailable_error};
use crate::base::error::{Result, invalid};
use crate::store::shared::url::shorten_for_message;

mod config;
mod errors;
mod verifier;

pub(crate) use errors::{copy_failure, lacks_algorithm};

pub(super) const WHY_UNAVAILABLE: &str = "rustls has no crypto provider. Enable the `tls-ring` or `tls-aws-lc-rs` \
    feature of the `tenure` crate, or call `CryptoProvider::install_default` before you open the store";

/// The providers that our features enable. The first one is used.
static BUILT_IN_PROVIDERS: &[fn() -> CryptoProvider] = &[
    #[cfg(feature = "tls-ring")]
    #[allow(deprecated, reason = "it lacks post-quantum algorithms; a program that wants them uses aws-lc-rs")]
    rustls::crypto::ring::default_provider,
    #[cfg(feature = "tls-aws-lc-rs")]
    rustls::crypto::aws_lc_rs::default_provider,
];

pub(crate) type Encrypted<S> = tokio_rustls::client::TlsStream<S>;

/// A store's TLS settings, with the contents of their files.
#[derive(Clone)]
pub(crate) struct Connector {
    config: Arc<ClientConfig>,
    server_name: Option<String>,
}

impl Connector {
    /// Reads the files. Call this for every connection.
    pub(crate) async fn load(tls: &Tls) -> Result<Self> {
        let provider = crypto_provider().ok_or_else(|| unavailable_error("the connection requires TLS"))?;
        let config = tls.load_config(provider).await?;
        Ok(Self { config: Arc::new(config), server_name: tls.server_name.clone() })
    }

    /// Starts TLS on a connection to `host`. Pass its error to [`Tls::explain`].
    pub(crate) async fn handshake<S>(self, host: &str, stream: S) -> io::Result<Encrypted<S>>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let name = self.server_name.as_deref().unwrap_or(host);
        let Ok(name_in_certificate) = ServerName::try_from(name.to_owned()) else {
            let name = shorten_for_message(name);
            let error =
                invalid(format!("{name:?} is not a valid TLS server name: expected a hostname or an IP address"));
            return Err(io::Error::new(io::ErrorKind::InvalidInput, error));
        };
        TlsConnector::from(self.config).connect(name_in_certificate, stream).await
    }
}

/// Whether this program can use TLS. Becomes `true` once it installs a provider.
pub(crate) fn is_available() -> bool {
    !BUILT_IN_PROVIDERS.is_empty() || CryptoProvider::get_default().is_some()
}

/// Returns the application's provider, or else ours. Installing ours would make its own `install_default` fail.
fn crypto_provider() -> Option<Arc<CryptoProvider>> {
    match CryptoProvider::get_default() {
        Some(installed) => Some(installed.clone()),
        None => BUILT_IN_PROVIDERS.first().map(|provider| Arc::new(provider())),
    }
}

/// `None` if the certificate can't be parsed.
pub(crate) fn server_certificate<S>(stream: &Encrypted<S>) -> Option<ServerCertificate<'_>> {
    let (_socket, connection) = stream.get_ref();
    let der = connection.peer_certificates()?.first()?;
    let signature_algorithm = verifier::Certificate::from_der(der).ok()?.signature_algorithm().oid.to_string();
    Some(ServerCertificate { der, signature_algorithm })
}
