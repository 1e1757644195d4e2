//! Verifies a server's certificate.
//!
//! rustls follows the rules of the public web. Private servers often have certificates that only OpenSSL accepts: one that is its own
//! authority, one of X.509 version 1, or one with the host only in its common name. This file adds these three cases.

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{WebPkiServerVerifier, verify_server_name};
use rustls::crypto::{
    WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature, verify_tls13_signature_with_raw_key,
};
use rustls::pki_types::{
    CertificateDer, ServerName, SignatureVerificationAlgorithm, SubjectPublicKeyInfoDer, UnixTime,
};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, DigitallySignedStruct, Error, SignatureScheme};
use x509_cert::der::oid::db::rfc4519::COMMON_NAME;
use x509_cert::der::{Decode, Encode, EncodeValue};
use x509_cert::ext::pkix::{BasicConstraints, NameConstraints, SubjectAltName};
use x509_cert::spki::AlgorithmIdentifierOwned;
use x509_cert::{Certificate, TbsCertificate, Version};

#[derive(Debug)]
pub(super) struct Verifier {
    /// `None` accepts any certificate.
    pub(super) trust: Option<Trust>,
    pub(super) checks_name: bool,
    pub(super) accepts_common_name: bool,
    pub(super) algorithms: WebPkiSupportedAlgorithms,
}

#[derive(Debug)]
pub(super) struct Trust {
    pub(super) chains: Arc<WebPkiServerVerifier>,
    pub(super) roots: Vec<CertificateDer<'static>>,
}

impl Verifier {
    /// Whether the certificate is a root itself, or is of version 1 and signed by a root.
    fn is_trusted_directly(&self, trust: &Trust, der: &CertificateDer<'_>, now: UnixTime) -> Result<bool, Error> {
        let Ok(Certificate { tbs_certificate: leaf, signature_algorithm, signature }) = Certificate::from_der(der)
        else {
            return Ok(false);
        };
        let signed = leaf.to_der().map_err(|_| CertificateError::BadEncoding)?;
        let has_signed = |root: TbsCertificate| {
            let mut algorithms =
                self.algorithms.all.iter().filter(|it| is(&signature_algorithm, &it.signature_alg_id()));
            root.subject == leaf.issuer
                && (root.version == Version::V1
                    || matches!(root.get(), Ok(Some((_, BasicConstraints { ca: true, .. })))))
                && !limits_names(&root)
                && check_time(&root, now).is_ok()
                && algorithms.any(|algorithm| verifies(*algorithm, &root, &signed, signature.raw_bytes()))
        };
        let is_trusted = (leaf.subject == leaf.issuer && trust.roots.iter().any(|root| root == der))
            || (leaf.version == Version::V1 && trust.roots.iter().flat_map(parse).any(has_signed));
        if is_trusted {
            check_time(&leaf, now)?;
        }
        Ok(is_trusted)
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        use CertificateError::{NotValidForName, NotValidForNameContext};
        let Some(trust) = &self.trust else { return Ok(ServerCertVerified::assertion()) };
        let named = match trust.chains.verify_server_cert(certificate, chain, name, ocsp, now) {
            Ok(verified) => return Ok(verified),
            // The name is verified last, so everything else is valid.
            Err(error @ Error::InvalidCertificate(NotValidForName | NotValidForNameContext { .. })) => Err(error),
            Err(_) if self.is_trusted_directly(trust, certificate, now)? => ParsedCertificate::try_from(certificate)
                .map_or(Err(NotValidForName.into()), |parsed| verify_server_name(&parsed, name)),
            Err(error) => return Err(error),
        };
        // Nobody has compared a common name with the names to which an authority is limited.
        let is_unlimited = |der: &CertificateDer<'_>| parse(der).is_ok_and(|authority| !limits_names(&authority));
        let has_name = self.accepts_common_name
            && parse(certificate).is_ok_and(|leaf| has_common_name(&leaf, name))
            && !trust.roots.is_empty()
            && chain.iter().chain(&trust.roots).all(is_unlimited);
        if self.checks_name && !has_name {
            named?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        if ParsedCertificate::try_from(certificate).is_ok() {
            return verify_tls12_signature(message, certificate, signature, &self.algorithms);
        }
        let signer = parse(certificate)?;
        let of_scheme = self.algorithms.mapping.iter().filter(|(scheme, _)| *scheme == signature.scheme);
        match of_scheme.flat_map(|(_, all)| *all).any(|one| verifies(*one, &signer, message, signature.signature())) {
            true => Ok(HandshakeSignatureValid::assertion()),
            false => Err(CertificateError::BadSignature.into()),
        }
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        if ParsedCertificate::try_from(certificate).is_ok() {
            return verify_tls13_signature(message, certificate, signature, &self.algorithms);
        }
        verify_tls13_signature_with_raw_key(message, &public_key(certificate)?, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

fn parse(der: &CertificateDer<'_>) -> Result<TbsCertificate, CertificateError> {
    Ok(Certificate::from_der(der).map_err(|_| CertificateError::BadEncoding)?.tbs_certificate)
}

/// The key in a certificate of any version.
pub(super) fn public_key(der: &CertificateDer<'_>) -> Result<SubjectPublicKeyInfoDer<'static>, CertificateError> {
    Ok(parse(der)?.subject_public_key_info.to_der().map_err(|_| CertificateError::BadEncoding)?.into())
}

fn verifies(
    algorithm: &dyn SignatureVerificationAlgorithm,
    by: &TbsCertificate,
    text: &[u8],
    signature: &[u8],
) -> bool {
    let key = &by.subject_public_key_info;
    is(&key.algorithm, &algorithm.public_key_alg_id())
        && algorithm.verify_signature(key.subject_public_key.raw_bytes(), text, signature).is_ok()
}

/// Whether a certificate names the algorithm that rustls knows by `id`.
fn is(algorithm: &AlgorithmIdentifierOwned, id: &[u8]) -> bool {
    let mut buffer = [0; 128];
    let mut writer = x509_cert::der::SliceWriter::new(&mut buffer);
    algorithm.encode_value(&mut writer).is_ok() && writer.finish().is_ok_and(|encoded| encoded == id)
}

fn check_time(certificate: &TbsCertificate, now: UnixTime) -> Result<(), CertificateError> {
    match now.as_secs() {
        now if now < certificate.validity.not_before.to_unix_duration().as_secs() => Err(CertificateError::NotValidYet),
        now if now > certificate.validity.not_after.to_unix_duration().as_secs() => Err(CertificateError::Expired),
        _ => Ok(()),
    }
}

fn limits_names(authority: &TbsCertificate) -> bool {
    !matches!(authority.get::<NameConstraints>(), Ok(None))
}

/// The common name counts only in a certificate without other names. A `*` stands for the first label of a host's name.
fn has_common_name(certificate: &TbsCertificate, name: &ServerName<'_>) -> bool {
    let common = certificate.subject.0.iter().flat_map(|part| part.0.iter()).find(|part| part.oid == COMMON_NAME);
    let (Some(common), Ok(None)) = (common, certificate.get::<SubjectAltName>()) else { return false };
    let (common, host) = (common.value.value(), name.to_str());
    match (common.strip_prefix(b"*."), host.split_once('.'), name) {
        (Some(domain), Some((_, rest)), ServerName::DnsName(_)) => domain.eq_ignore_ascii_case(rest.as_bytes()),
        _ => common.eq_ignore_ascii_case(host.as_bytes()),
    }
}
