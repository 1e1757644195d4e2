//! The TLS settings of all stores. Their files are read for each connection, so certificates may change while the program runs.

use std::fmt::Display;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};

use rustls::client::WebPkiServerVerifier;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{AlertDescription, CertificateError, ClientConfig, RootCertStore};

use super::verifier::{Trust, Verifier, public_key};
use crate::base::env;
use crate::base::error::{Cause, Error, ErrorKind, Result, invalid};
use crate::store::shared::url::{Options, short};

/// What to verify of a server's certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verify {
    Nothing,
    /// That a trusted authority has signed it.
    Authority,
    /// That, and the server's name.
    Full,
}

/// The ways in which the stores differ in TLS. Each store follows its own tools.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Conventions {
    /// The protocol that the client announces in the handshake.
    pub(crate) alpn: Option<&'static [u8]>,
    /// The names of the options for the authorities, the client's certificate, and its key.
    pub(crate) file_options: [&'static str; 3],
    /// With an authority of the user's, the server's name may be the certificate's common name. OpenSSL allows that.
    pub(crate) accepts_common_name: bool,
    /// Besides the system's authorities, the public ones that the feature `redis` compiles in are trusted.
    pub(crate) adds_public_roots: bool,
    /// The advice if the certificate does not have the server's name.
    pub(crate) if_name_is_wrong: &'static str,
}

/// The advice for a store that has the option `server_name`.
pub(crate) const GIVE_SERVER_NAME: &str = "Connect by a name in it, or give that as server_name";

/// How a store uses TLS.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Tls {
    pub(crate) conventions: &'static Conventions,
    pub(crate) verify: Verify,
    /// The trusted authorities. Without it, those of `SSL_CERT_FILE` and `SSL_CERT_DIR`, or of the system.
    pub(crate) ca: Option<PathBuf>,
    /// Lists of revoked certificates.
    pub(crate) crl: Option<PathBuf>,
    /// The client's certificate.
    pub(crate) cert: Option<PathBuf>,
    /// Its key, unless that is in the same file.
    pub(crate) key: Option<PathBuf>,
    /// The name to ask for and to verify, in place of the host's.
    pub(crate) server_name: Option<String>,
    /// Refuses TLS 1.2.
    pub(crate) needs_tls13: bool,
}

/// The largest PEM file, in bytes.
const MAX_FILE: usize = 16 << 20;

/// It takes milliseconds to read them, so a process does it once.
static SYSTEM_ROOTS: LazyLock<Vec<CertificateDer<'static>>> =
    LazyLock::new(|| rustls_native_certs::load_native_certs().certs);

impl Tls {
    /// Full verification, without options.
    pub(crate) fn new(conventions: &'static Conventions) -> Self {
        Self {
            conventions,
            verify: Verify::Full,
            ca: None,
            crl: None,
            cert: None,
            key: None,
            server_name: None,
            needs_tls13: false,
        }
    }

    /// Full verification, with the options `ca`, `cert`, `key` and `server_name` of a URL.
    pub(crate) fn of_url(conventions: &'static Conventions, options: &mut Options<'_>) -> Result<Self> {
        // The process may change its folder.
        let mut path = |name| options.read(name, "the path of a PEM file", |path| std::path::absolute(path).ok());
        let (ca, cert, key) = (path("ca")?, path("cert")?, path("key")?);
        Ok(Self { ca, cert, key, server_name: options.take("server_name")?, ..Self::new(conventions) })
    }

    /// Reads the files. Call it for each connection.
    pub(crate) async fn config(&self) -> Result<ClientConfig> {
        let has_files = self.verify != Verify::Nothing || self.cert.is_some();
        if !has_files {
            return self.read_config();
        }
        let tls = self.clone();
        env::unblock(move || tls.read_config()).await
    }

    fn read_config(&self) -> Result<ClientConfig> {
        // If the program has installed a provider of cryptography, that one is used.
        #[allow(deprecated, reason = "it lacks post-quantum algorithms; a program that wants them installs its own")]
        let ours = || Arc::new(rustls::crypto::ring::default_provider());
        let provider = CryptoProvider::get_default().cloned().unwrap_or_else(ours);
        let verifier = Verifier {
            trust: (self.verify != Verify::Nothing).then(|| self.trust(&provider)).transpose()?,
            checks_name: self.verify == Verify::Full,
            accepts_common_name: self.conventions.accepts_common_name && self.ca.is_some(),
            algorithms: provider.signature_verification_algorithms,
        };
        let only_tls13 = [&rustls::version::TLS13];
        let builder = ClientConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(if self.needs_tls13 { &only_tls13 } else { rustls::DEFAULT_VERSIONS })
            .map_err(|error| invalid(format!("the program's provider of cryptography cannot be used: {error}")))?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier));
        let mut config = match self.identity(&provider)? {
            Some(identity) => builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(identity))),
            None => builder.with_no_client_auth(),
        };
        config.alpn_protocols = self.conventions.alpn.map(<[u8]>::to_vec).into_iter().collect();
        Ok(config)
    }

    /// The name that the certificate of `host` must have.
    pub(crate) fn name(&self, host: &str) -> Result<ServerName<'static>> {
        let name = self.server_name.as_deref().unwrap_or(host);
        ServerName::try_from(name.to_owned())
            .map_err(|_| invalid(format!("{:?} is no valid name for TLS: give a host's name or address", short(name))))
    }

    fn trust(&self, provider: &Arc<CryptoProvider>) -> Result<Trust> {
        env::check_may_block();
        let [ca, ..] = self.conventions.file_options;
        let certificates = match &self.ca {
            Some(path) => read_pem(ca, path, "certificate")?,
            // Anybody can get a certificate for some name from a public authority.
            None if self.verify == Verify::Authority => {
                return Err(invalid(format!(
                    "without a check of the server's name, any public certificate would do. Name the server's authority with \
                     {ca}=FILE, or verify the name too"
                )));
            }
            None => SYSTEM_ROOTS.clone(),
        };
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(certificates.iter().cloned());
        // A small container has no roots of its own.
        #[cfg(feature = "redis")]
        if self.ca.is_none()
            && self.conventions.adds_public_roots
            && ["SSL_CERT_FILE", "SSL_CERT_DIR"].iter().all(|name| std::env::var_os(name).is_none())
        {
            roots.extend(webpki_roots::TLS_SERVER_ROOTS.iter().cloned());
        }
        if roots.is_empty() {
            return Err(match &self.ca {
                Some(path) => wrong_file(ca, path, "the file contains no certificate that can be read"),
                None => invalid(format!(
                    "this machine trusts no authority for TLS. Install ca-certificates, correct SSL_CERT_FILE, or give {ca}=FILE"
                )),
            });
        }
        let lists = self.crl.as_ref().map(|path| read_pem("sslcrl", path, "revocation list")).transpose()?;
        let chains = WebPkiServerVerifier::builder_with_provider(roots.into(), provider.clone())
            .with_crls(lists.unwrap_or_default())
            .build()
            .map_err(|error| invalid(format!("the revocation list cannot be used: {error}")).because(Cause::BadFile))?;
        // Only `chains` knows what is revoked.
        Ok(Trust { chains, roots: if self.crl.is_some() { Vec::new() } else { certificates } })
    }

    fn identity(&self, provider: &CryptoProvider) -> Result<Option<CertifiedKey>> {
        let [ca, cert, key] = self.conventions.file_options;
        let (cert_path, key_path) = match (&self.cert, &self.key) {
            (None, None) => return Ok(None),
            (None, Some(_)) => return Err(invalid(format!("the option {key} needs a certificate: add {cert}=FILE"))),
            (Some(cert), key) => (cert, key.as_ref().unwrap_or(cert)),
        };
        let chain: Vec<CertificateDer<'_>> = read_pem(cert, cert_path, "certificate")?;
        let private = read_key(key, key_path).map_err(|error| match self.key {
            None => wrong_file(cert, cert_path, format!("the file contains no private key. Add {key}=FILE. If it has the server's authority, give it as {ca}=FILE instead")),
            Some(_) => error,
        })?;
        let private = provider.key_provider.load_private_key(private).map_err(|why| wrong_file(key, key_path, why))?;
        // The same check in rustls refuses a certificate of X.509 version 1.
        if private.public_key().zip(public_key(&chain[0]).ok()).is_some_and(|(ours, certified)| ours != certified) {
            return Err(wrong_file(key, key_path, format!("this is not the key of the certificate in {cert}")));
        }
        Ok(Some(CertifiedKey::new(chain, private)))
    }

    /// Explains an error whose cause is TLS, if another attempt would not help. With TLS 1.3, a server refuses the client's
    /// certificate only after the handshake: pass the error of the first reply too.
    pub(crate) fn explain(&self, server: &str, error: &(dyn std::error::Error + 'static)) -> Option<Error> {
        use AlertDescription as Alert;
        use CertificateError as Why;
        let [ca, cert, key] = self.conventions.file_options;
        let failure = std::iter::successors(Some(error), |error| match error.downcast_ref::<io::Error>() {
            Some(error) => error.get_ref().map(|inner| inner as _),
            None => error.source(),
        })
        .find_map(|error| error.downcast_ref::<rustls::Error>())?;
        let (kind, what) = match failure {
            rustls::Error::InvalidCertificate(why) => {
                let advice = match why {
                    Why::NotValidForName | Why::NotValidForNameContext { .. } => {
                        self.conventions.if_name_is_wrong.to_owned()
                    }
                    Why::Expired | Why::ExpiredContext { .. } | Why::NotValidYet | Why::NotValidYetContext { .. } => {
                        "Renew it, or correct this machine's clock".to_owned()
                    }
                    Why::Revoked => "Give the server a new one".to_owned(),
                    _ => format!("Name its authority with {ca}=FILE"),
                };
                (
                    ErrorKind::Unsupported,
                    format!("is not trusted, because its certificate is not valid ({why}). {advice}"),
                )
            }
            rustls::Error::AlertReceived(Alert::CertificateRequired | Alert::BadCertificate) if self.cert.is_none() => {
                (ErrorKind::Denied, format!("wants a client certificate. Add {cert}=FILE&{key}=FILE"))
            }
            rustls::Error::AlertReceived(Alert::HandshakeFailure) => {
                let which = if self.cert.is_none() { "a" } else { "another" };
                let wants = format!("it wants {which} client certificate ({cert}=FILE&{key}=FILE)");
                let lacks =
                    "it has only old ciphers, or a key on the curve P-521. Give it a key of RSA, P-256 or P-384";
                (ErrorKind::Denied, format!("refused TLS: {wants}. Or {lacks}"))
            }
            rustls::Error::AlertReceived(
                alert @ (Alert::CertificateRequired
                | Alert::BadCertificate
                | Alert::UnknownCA
                | Alert::DecryptError
                | Alert::CertificateExpired
                | Alert::CertificateRevoked
                | Alert::CertificateUnknown
                | Alert::UnsupportedCertificate),
            ) => (
                ErrorKind::Denied,
                format!(
                    "refused the client certificate ({alert:?}). Give {cert} a valid one from an authority that it trusts"
                ),
            ),
            rustls::Error::InvalidMessage(_) => {
                let message = format!("{server} does not answer with TLS. Correct the port, or connect without TLS");
                return Some(Error::with_source(ErrorKind::Unsupported, message, failure.clone()));
            }
            _ => return None,
        };
        Some(Error::with_source(kind, format!("{server} {what}"), failure.clone()).because(Cause::NotTrusted))
    }
}

/// All items of one type in a PEM file: at least one.
fn read_pem<T: PemObject>(option: &str, path: &Path, what: &str) -> Result<Vec<T>> {
    let pem = super::read_file(path, MAX_FILE).map_err(|error| wrong_file(option, path, error))?;
    // The parser's own error may quote a line of a key.
    let items = T::pem_slice_iter(&pem).collect::<Result<Vec<T>, _>>().ok().filter(|items| !items.is_empty());
    items.ok_or_else(|| wrong_file(option, path, format!("the file contains no {what}. Expected a PEM file")))
}

/// The first key in a PEM file. As in libpq, the file may also be in DER.
fn read_key(option: &str, path: &Path) -> Result<PrivateKeyDer<'static>> {
    let der = || PrivateKeyDer::try_from(super::read_file(path, MAX_FILE).ok()?).ok();
    let keys = read_pem(option, path, "private key without a passphrase");
    keys.map(|mut keys| keys.swap_remove(0)).or_else(|error| der().ok_or(error))
}

fn wrong_file(option: &str, path: &Path, why: impl Display) -> Error {
    let path = path.to_string_lossy();
    if path.contains("-----BEGIN") {
        return invalid(format!("option {option}: give the path of a file, and not its contents"));
    }
    invalid(format!("option {option}={}: {why}", short(&path))).because(Cause::BadFile)
}
