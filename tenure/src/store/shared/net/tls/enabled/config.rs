//! Builds a rustls configuration from a store's TLS settings and the files that they name.

use std::fmt::Display;
use std::io;
use std::path::Path;
use std::sync::Arc;

use rustls::client::WebPkiServerVerifier;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, RootCertStore};

use super::verifier::{Trust, Verifier, public_key};
use crate::base::env;
use crate::base::error::{Cause, Error, Result, invalid};
use crate::base::process::LazyPerProcess;
use crate::store::shared::net::read_file;
use crate::store::shared::net::tls::{Tls, Verify};
use crate::store::shared::url::shorten_for_message;

/// The maximum size of a PEM file, in bytes.
const MAX_FILE: usize = 16 << 20;

/// The system's trusted CAs. Reading them takes milliseconds, so it's done once per process.
static SYSTEM_ROOTS: LazyPerProcess<Result<Vec<CertificateDer<'static>>>> = LazyPerProcess::new(read_system_roots);

impl Tls {
    /// Reads the files and builds the rustls configuration.
    pub(super) async fn load_config(&self, provider: Arc<CryptoProvider>) -> Result<ClientConfig> {
        let reads_files = self.verify != Verify::Nothing || self.cert.is_some();
        if !reads_files {
            return self.read_config(&provider);
        }

        let tls = self.clone();
        env::run_blocking_work(move || tls.read_config(&provider)).await
    }

    /// The blocking part of [`load_config`](Self::load_config).
    fn read_config(&self, provider: &Arc<CryptoProvider>) -> Result<ClientConfig> {
        let trust = if self.verify == Verify::Nothing { None } else { Some(self.read_trust(provider)?) };
        let verifier = Verifier {
            trust,
            checks_name: self.verify == Verify::Full,
            accepts_common_name: self.conventions.accepts_common_name && self.ca.is_some(),
            algorithms: provider.signature_verification_algorithms,
        };

        let only_tls13 = [&rustls::version::TLS13];
        let versions = if self.needs_tls13 { &only_tls13 } else { rustls::DEFAULT_VERSIONS };
        let builder = ClientConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(versions)
            .map_err(|error| invalid(format!("the program's crypto provider cannot be used: {error}")))?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier));

        let mut config = match self.read_client_identity(provider)? {
            Some(identity) => builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(identity))),
            None => builder.with_no_client_auth(),
        };
        if let Some(protocol) = self.conventions.alpn {
            config.alpn_protocols = vec![protocol.to_vec()];
        }
        config.enable_sni = self.sends_sni;
        Ok(config)
    }

    /// Reads the trusted CAs and the revocation lists.
    fn read_trust(&self, provider: &Arc<CryptoProvider>) -> Result<Trust> {
        env::debug_assert_may_block();
        let authorities = self.read_authorities()?;
        let root_store = self.root_store(&authorities)?;

        // Only Postgres has an option for revocation lists.
        let crl_option = "sslcrl";
        let revocation_lists = match &self.crl {
            Some(path) => read_pem(crl_option, path, "revocation list")?,
            None => Vec::new(),
        };
        let rustls_verifier = WebPkiServerVerifier::builder_with_provider(Arc::new(root_store), provider.clone())
            .with_crls(revocation_lists)
            .build()
            .map_err(|error| {
                invalid(format!("the revocation list cannot be used: {error}")).with_cause(Cause::BadFile)
            })?;

        // Our `Verifier`'s lenient checks ignore revocation, so disable them if there's a revocation list.
        let roots_for_lenient_checks = if self.crl.is_some() { Vec::new() } else { authorities };
        Ok(Trust { rustls_verifier, roots: roots_for_lenient_checks })
    }

    /// Returns the user's CA certificates, or else the system's.
    fn read_authorities(&self) -> Result<Vec<CertificateDer<'static>>> {
        let [ca_option, ..] = self.conventions.file_options;
        if let Some(path) = &self.ca {
            return read_pem(ca_option, path, "certificate");
        }

        // Anybody can get a certificate for some name from a public CA.
        if self.verify == Verify::Authority {
            return Err(invalid(format!(
                "without hostname verification, any public certificate would be accepted. Specify the server's CA with \
                 {ca_option}=FILE, or verify the name too"
            )));
        }
        SYSTEM_ROOTS.clone()
    }

    /// Fails if there are no usable roots.
    fn root_store(&self, authorities: &[CertificateDer<'static>]) -> Result<RootCertStore> {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(authorities.iter().cloned());
        if self.adds_public_roots() {
            roots.extend(webpki_roots::TLS_SERVER_ROOTS.iter().cloned());
        }

        if roots.is_empty() {
            let [ca_option, ..] = self.conventions.file_options;
            return Err(match &self.ca {
                Some(path) => bad_file_error(ca_option, path, "the file contains no readable certificate"),
                None => invalid(format!(
                    "this machine has no trusted CA certificates. Install ca-certificates, correct SSL_CERT_FILE, or \
                     add {ca_option}=FILE"
                )),
            });
        }
        Ok(roots)
    }

    /// Whether to trust the compiled-in public roots, since a minimal container has none of its own. They're left out
    /// if the user has chosen CAs with an option or an environment variable.
    fn adds_public_roots(&self) -> bool {
        let is_unset = |variable| std::env::var_os(variable).is_none();
        self.ca.is_none() && self.conventions.adds_public_roots && is_unset("SSL_CERT_FILE") && is_unset("SSL_CERT_DIR")
    }

    /// Reads the client certificate and its key, if one is configured.
    fn read_client_identity(&self, provider: &CryptoProvider) -> Result<Option<CertifiedKey>> {
        let [ca_option, cert_option, key_option] = self.conventions.file_options;
        let Some(cert_path) = &self.cert else {
            if self.key.is_some() {
                return Err(invalid(format!("the option {key_option} needs a certificate: add {cert_option}=FILE")));
            }
            return Ok(None);
        };
        let chain: Vec<CertificateDer<'_>> = read_pem(cert_option, cert_path, "certificate")?;

        let key_path = self.key.as_ref().unwrap_or(cert_path);
        let key_der = match read_key(key_option, key_path) {
            Ok(key_der) => key_der,
            Err(error) if self.key.is_some() => return Err(error),
            // The user only gave the certificate file, so blame that option.
            Err(_) => {
                let why = format!(
                    "the file contains no private key. Add {key_option}=FILE. If it contains the server's CA, pass it \
                     as {ca_option}=FILE instead"
                );
                return Err(bad_file_error(cert_option, cert_path, why));
            }
        };
        let key =
            provider.key_provider.load_private_key(key_der).map_err(|why| bad_file_error(key_option, key_path, why))?;

        // rustls has its own check, but that rejects X.509 v1 certificates.
        if let Some(public_half_of_key) = key.public_key()
            && let Ok(key_in_certificate) = public_key(&chain[0])
            && public_half_of_key != key_in_certificate
        {
            let why = format!("this is not the key of the certificate in {cert_option}");
            return Err(bad_file_error(key_option, key_path, why));
        }
        Ok(Some(CertifiedKey::new(chain, key)))
    }
}

/// Reads the CAs in `SSL_CERT_FILE` and `SSL_CERT_DIR`, or else the system's. Anything unreadable is skipped.
fn read_system_roots() -> Result<Vec<CertificateDer<'static>>> {
    let Some(file) = std::env::var_os("SSL_CERT_FILE") else {
        return Ok(rustls_native_certs::load_native_certs().certs);
    };

    // `rustls_native_certs` would read this file without a size limit.
    let pem = match read_file(Path::new(&file), MAX_FILE) {
        Ok(pem) => pem,
        Err(error) if error.kind() == io::ErrorKind::FileTooLarge => {
            let path = shorten_for_message(&file.to_string_lossy());
            return Err(invalid(format!("SSL_CERT_FILE={path}: {error}. Set it to a PEM file of CA certificates")));
        }
        Err(_) => Vec::new(),
    };

    let mut roots: Vec<_> = CertificateDer::pem_reader_iter(pem.as_slice()).flatten().collect();
    for directory in std::env::split_paths(&std::env::var_os("SSL_CERT_DIR").unwrap_or_default()) {
        roots.extend(rustls_native_certs::load_certs_from_paths(None, Some(&directory)).certs);
    }
    // The file and the directories often have the same certificates.
    roots.sort_unstable_by(|a, b| a[..].cmp(&b[..]));
    roots.dedup();
    Ok(roots)
}

/// Reads all the items of one type from a PEM file. Fails if there are none.
fn read_pem<T: PemObject>(option: &str, path: &Path, what: &str) -> Result<Vec<T>> {
    let pem = read_file(path, MAX_FILE).map_err(|error| bad_file_error(option, path, error))?;
    let parsed: Result<Vec<T>, _> = T::pem_slice_iter(&pem).collect();
    match parsed {
        Ok(items) if !items.is_empty() => Ok(items),
        // Hide the parser's error, because it may quote a line of a key.
        _ => Err(bad_file_error(option, path, format!("the file contains no {what}. Expected a PEM file"))),
    }
}

/// The first key in a PEM file. As in libpq, the file may also be in DER.
fn read_key(option: &str, path: &Path) -> Result<PrivateKeyDer<'static>> {
    match read_pem(option, path, "private key without a passphrase") {
        Ok(mut keys) => Ok(keys.swap_remove(0)),
        Err(pem_error) => read_der_key(path).ok_or(pem_error),
    }
}

fn read_der_key(path: &Path) -> Option<PrivateKeyDer<'static>> {
    let bytes = read_file(path, MAX_FILE).ok()?;
    PrivateKeyDer::try_from(bytes).ok()
}

/// The error for an option's file. Never shows PEM text given in place of a path, because it may be a private key.
fn bad_file_error(option: &str, path: &Path, why: impl Display) -> Error {
    let path = path.to_string_lossy();
    if path.contains("-----BEGIN") {
        return invalid(format!("option {option}: expected the path of a file, not its contents"));
    }
    invalid(format!("option {option}={}: {why}", shorten_for_message(&path))).with_cause(Cause::BadFile)
}
