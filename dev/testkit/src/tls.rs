//! Servers that speak TLS, each under an authority of its own.

use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use tempfile::TempDir;

use crate::missing::missing;
use crate::postgres::give;
use crate::{Postgres, Redis, free_port};

/// An authority, a certificate by it for `localhost` and 127.0.0.1, and one for a client named `postgres`.
#[derive(Debug)]
pub struct Certificates(TempDir);

impl Certificates {
    /// Makes them.
    #[expect(clippy::new_without_default, reason = "each is another one")]
    pub fn new() -> Self {
        let dir = tempfile::Builder::new().prefix("tenure-tls-").tempdir().expect("a temporary folder can be made");
        let mut params = CertificateParams::new(vec![]).expect("there is no name to be wrong");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        // With one name for both, a server's certificate would look like one that is its own authority.
        params.distinguished_name.push(DnType::CommonName, "tenure test authority");
        let key = || KeyPair::generate().expect("a key can be made");
        let authority = CertifiedIssuer::self_signed(params, key()).expect("an authority can sign itself");
        let names = vec!["localhost".into(), "127.0.0.1".into()];
        let (server, server_key) = (CertificateParams::new(names).expect("both are names"), key());
        let server = server.signed_by(&server_key, &authority).expect("an authority can sign");
        let file = |name: &str, text: String| {
            std::fs::write(dir.path().join(name), text).expect("a temporary file can be written");
        };
        file("ca.pem", authority.pem());
        file("server.pem", server.pem());
        file("server.key", server_key.serialize_pem());
        let (mut client, client_key) = (CertificateParams::default(), key());
        client.distinguished_name.push(DnType::CommonName, "postgres");
        file("client.pem", client.signed_by(&client_key, &authority).expect("an authority can sign").pem());
        file("client.key", client_key.serialize_pem());
        file("ca.key", authority.key().serialize_pem());
        let certificates = Self(dir);
        // Postgres and its clients refuse a key that others can read.
        for name in ["server.key", "client.key"] {
            std::fs::set_permissions(certificates.path(name), PermissionsExt::from_mode(0o600))
                .expect("it is our file");
        }
        certificates
    }

    /// The server's certificate is its own authority, and has `localhost` only as its common name. It needs `openssl`.
    pub fn self_signed() -> Self {
        let certificates = Self::new();
        certificates.openssl("req -new -x509 -key server.key -subj /CN=localhost -out server.pem");
        std::fs::copy(certificates.path("server.pem"), certificates.ca()).expect("a file can be copied");
        certificates
    }

    /// The server's certificate is self-signed, with a new key for these options of `openssl req`.
    pub fn with_server_key(options: &str) -> Self {
        let certificates = Self::new();
        certificates
            .openssl(&format!("req -x509 -nodes {options} -keyout server.key -subj /CN=localhost -out server.pem"));
        certificates
    }

    /// Server and client have certificates without extensions, for which OpenSSL before 3.2 uses X.509 version 1.
    pub fn version_1() -> Self {
        let certificates = Self::new();
        for (who, name) in [("server", "localhost"), ("client", "postgres")] {
            certificates.openssl(&format!("req -new -key {who}.key -subj /CN={name} -out request"));
            certificates
                .openssl(&format!("x509 -req -in request -CA ca.pem -CAkey ca.key -set_serial 7 -out {who}.pem"));
        }
        certificates
    }

    /// Runs `openssl` in the folder of the files.
    pub fn openssl(&self, args: &str) {
        let output = std::process::Command::new("openssl").args(args.split(' ')).current_dir(&self.0).output();
        let output = output.unwrap_or_else(|error| missing("openssl", "openssl", error));
        assert!(output.status.success(), "openssl {args}: {}", String::from_utf8_lossy(&output.stderr));
    }

    /// The path of `ca.pem`, `server.pem`, `server.key`, `client.pem` or `client.key`.
    pub fn path(&self, name: &str) -> String {
        self.0.path().join(name).to_str().expect("its path is UTF-8").to_owned()
    }

    /// The authority's certificate.
    pub fn ca(&self) -> PathBuf {
        self.0.path().join("ca.pem")
    }

    /// The settings of a server that uses TLS on that port.
    pub(crate) fn settings(&self, port: u16) -> Vec<(&'static str, String)> {
        let path = |name: &str| self.path(name);
        vec![
            ("tls-port", port.to_string()),
            ("tls-cert-file", path("server.pem")),
            ("tls-key-file", path("server.key")),
            ("tls-ca-cert-file", path("ca.pem")),
            ("tls-auth-clients", "no".into()),
        ]
    }

    /// The same as options on a command line.
    pub(crate) fn options(&self, port: u16) -> Vec<String> {
        self.settings(port).into_iter().flat_map(|(name, value)| [format!("--{name}"), value]).collect()
    }
}

/// A server as [`Redis`], with a second port that speaks TLS for `localhost` and 127.0.0.1.
#[derive(Debug)]
pub struct TlsRedis {
    redis: Redis,
    port: u16,
    certificates: Certificates,
}

impl TlsRedis {
    /// Makes an authority and a certificate, and starts the server.
    pub fn start() -> Self {
        Self::start_with(Certificates::new(), &[])
    }

    /// The files of the server and of a client.
    pub fn certificates(&self) -> &Certificates {
        &self.certificates
    }

    /// Starts the server with further options, such as `--tls-auth-clients yes`.
    pub fn start_with(certificates: Certificates, more: &[&str]) -> Self {
        let port = free_port();
        let mut options = certificates.options(port);
        options.extend(more.iter().map(ToString::to_string));
        let redis = Redis::start_with(&options.iter().map(String::as_str).collect::<Vec<_>>());
        Self { redis, port, certificates }
    }

    /// `rediss://localhost:port`, which trusts nobody in particular.
    pub fn url(&self) -> String {
        format!("rediss://localhost:{}", self.port)
    }

    /// The authority's certificate.
    pub fn ca(&self) -> PathBuf {
        self.certificates.ca()
    }

    /// The server itself, which also has a port without TLS.
    pub fn redis(&self) -> &Redis {
        &self.redis
    }

    /// The same, for a test that restarts it.
    pub fn redis_mut(&mut self) -> &mut Redis {
        &mut self.redis
    }
}

/// A server as [`Postgres`] that lets nobody in without TLS. Its certificate is for `localhost` and 127.0.0.1.
#[derive(Debug)]
pub struct TlsPostgres {
    postgres: Postgres,
    certificates: Certificates,
}

impl TlsPostgres {
    /// Makes an authority and a certificate, and starts the server.
    pub fn start() -> Self {
        Self::start_with(Certificates::new(), "hostssl all all 127.0.0.1/32 scram-sha-256\n", &[])
    }

    /// The files of the server and of a client.
    pub fn certificates(&self) -> &Certificates {
        &self.certificates
    }

    /// Starts the server with that text as its `pg_hba.conf`, and with further settings.
    pub fn start_with(certificates: Certificates, hba: &str, more: &[&str]) -> Self {
        let path = |name: &str| certificates.0.path().join(name);
        std::fs::write(path("hba"), hba).expect("a file can be written");
        for name in ["", "server.pem", "server.key", "ca.pem", "hba"] {
            give(&path(name));
        }
        let setting = |name: &str, file: &str| format!("{name}={}", path(file).display());
        let files = [
            ("ssl_cert_file", "server.pem"),
            ("ssl_key_file", "server.key"),
            ("ssl_ca_file", "ca.pem"),
            ("hba_file", "hba"),
        ];
        let settings: Vec<String> = files.iter().map(|(name, file)| setting(name, file)).collect();
        let mut settings: Vec<&str> = settings.iter().map(String::as_str).collect();
        settings.push("ssl=on");
        settings.extend(more);
        let postgres = Postgres::start_with(&settings);
        Self { postgres, certificates }
    }

    /// `postgres://postgres:password@host:port/postgres?hostaddr=127.0.0.1&options`: the server by any name.
    pub fn url(&self, host: &str, options: &str) -> String {
        let url = self.postgres.url().replace("@127.0.0.1:", &format!("@{host}:"));
        format!("{url}?hostaddr=127.0.0.1&{options}")
    }

    /// The authority's certificate.
    pub fn ca(&self) -> PathBuf {
        self.certificates.ca()
    }

    /// The server itself.
    pub fn postgres(&self) -> &Postgres {
        &self.postgres
    }
}
