//! Explains TLS failures and how to fix them.

use std::io;

use rustls::{AlertDescription, CertificateError};

use crate::base::error::{Cause, Error, ErrorKind};
use crate::store::shared::net::tls::Tls;

impl Tls {
    /// Turns a TLS failure into an actionable error. Returns `None` if `error` isn't about TLS, or a retry may help.
    ///
    /// Call this for errors on a connection's first reply too, because with TLS 1.3 a server only rejects the client
    /// certificate after the handshake.
    pub(crate) fn explain(&self, server: &str, error: &(dyn std::error::Error + 'static)) -> Option<Error> {
        // The handshake reports an invalid server name using our own error type.
        if let Some(ours) = find::<Error>(error) {
            return Some(ours.clone());
        }

        let failure = find::<rustls::Error>(error)?;
        let error_with = |kind, message: String| Error::with_source(kind, message, failure.clone());
        match failure {
            rustls::Error::InvalidCertificate(why) => {
                let advice = self.advice_for_server_certificate(why);
                let message =
                    format!("{server} is not trusted, because its certificate is not valid ({why}). {advice}");
                Some(error_with(ErrorKind::Unsupported, message).with_cause(Cause::NotTrusted))
            }
            rustls::Error::AlertReceived(alert) => {
                let refusal = self.explain_alert(*alert)?;
                Some(error_with(ErrorKind::Denied, format!("{server} {refusal}")).with_cause(Cause::NotTrusted))
            }
            rustls::Error::InvalidMessage(_) => {
                let message = format!("{server} does not answer with TLS. Correct the port, or connect without TLS");
                Some(error_with(ErrorKind::Unsupported, message))
            }
            _ => None,
        }
    }

    fn advice_for_server_certificate(&self, why: &CertificateError) -> String {
        use CertificateError as Why;
        let [ca_option, ..] = self.conventions.file_options;
        match why {
            Why::NotValidForName | Why::NotValidForNameContext { .. } => self.conventions.if_name_is_wrong.to_owned(),
            Why::Expired | Why::ExpiredContext { .. } | Why::NotValidYet | Why::NotValidYetContext { .. } => {
                "Renew it, or correct this machine's clock".to_owned()
            }
            Why::Revoked => "Install a new one on the server".to_owned(),
            _ => format!("Specify its CA with {ca_option}=FILE"),
        }
    }

    /// Explains the TLS alert that the server rejected us with, as the rest of a sentence that starts with the server's
    /// name. Returns `None` if the alert isn't about certificates or the handshake.
    fn explain_alert(&self, alert: AlertDescription) -> Option<String> {
        use AlertDescription as Alert;
        let [_, cert_option, key_option] = self.conventions.file_options;
        let options = format!("{cert_option}=FILE&{key_option}=FILE");
        match alert {
            // Servers report a missing certificate with either of these alerts.
            Alert::CertificateRequired | Alert::BadCertificate if self.cert.is_none() => {
                Some(format!("requires a client certificate. Add {options}"))
            }
            Alert::HandshakeFailure => {
                // This alert doesn't say what went wrong, so list the usual causes.
                let which = if self.cert.is_none() { "a" } else { "another" };
                Some(format!(
                    "refused TLS: it requires {which} client certificate ({options}), supports only old ciphers, or \
                     has a P-521 or RSA-PSS key. Its key must be RSA, Ed25519, P-256 or P-384"
                ))
            }
            Alert::CertificateRequired
            | Alert::BadCertificate
            | Alert::UnknownCA
            | Alert::DecryptError
            | Alert::CertificateExpired
            | Alert::CertificateRevoked
            | Alert::CertificateUnknown
            | Alert::UnsupportedCertificate => Some(format!(
                "refused the client certificate ({alert:?}). Set {cert_option} to a valid one from a CA that it trusts"
            )),
            _ => None,
        }
    }
}

/// Whether a handshake failed because the server needs an algorithm or a feature that rustls lacks.
pub(crate) fn lacks_algorithm(error: &(dyn std::error::Error + 'static)) -> bool {
    use CertificateError as Why;
    use rustls::InvalidMessage::{CertificatePayloadTooLarge, HandshakePayloadTooLarge};
    matches!(
        find::<rustls::Error>(error),
        Some(
            rustls::Error::AlertReceived(AlertDescription::HandshakeFailure | AlertDescription::InsufficientSecurity)
                | rustls::Error::PeerIncompatible(_)
                | rustls::Error::PeerMisbehaved(_)
                | rustls::Error::InvalidMessage(CertificatePayloadTooLarge | HandshakePayloadTooLarge)
                | rustls::Error::InvalidCertificate(
                    // rustls reports an RSA key of an unsupported size as a bad signature.
                    Why::BadSignature
                        | Why::UnsupportedSignatureAlgorithmContext { .. }
                        | Why::UnsupportedSignatureAlgorithmForPublicKeyContext { .. }
                )
        )
    )
}

/// Copies the TLS failure in `error`, if it has one, for a later [`Tls::explain`].
pub(crate) fn copy_failure(error: &io::Error) -> Option<io::Error> {
    find::<rustls::Error>(error).cloned().map(io::Error::other)
}

/// Finds an error of type `E` among `error` and its sources.
fn find<'a, E: std::error::Error + 'static>(mut error: &'a (dyn std::error::Error + 'static)) -> Option<&'a E> {
    loop {
        if let Some(found) = error.downcast_ref::<E>() {
            return Some(found);
        }
        error = match error.downcast_ref::<io::Error>() {
            // An I/O error's `source` skips the error that it wraps.
            Some(io_error) => io_error.get_ref()?,
            None => error.source()?,
        };
    }
}
