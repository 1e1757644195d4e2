//! The environment of a command under a lock, and how a nested `tenure` uses it.

use std::path::Path;
use std::process::{Command, Output, Stdio};

use crate::support::{Store, code, text};
use serde_json::Value;

const TENURE: &str = env!("CARGO_BIN_EXE_tenure");

/// `tenure` as cron starts it: with a home, and no other variable.
fn from_cron(home: &Path, args: &[&str]) -> Output {
    let mut command = Command::new(TENURE);
    command.args(args).env_clear().env("HOME", home).stdin(Stdio::null()).output().expect("tenure starts")
}

#[test]
fn a_command_from_cron_uses_the_configured_store_as_a_shell_does() {
    let store = Store::sqlite();
    let home = store.dir.path();
    let _holder = store.hold(&["nightly"]);
    std::fs::create_dir_all(home.join(".config/tenure")).unwrap();
    let config = home.join(".config/tenure/config.toml");
    let url = format!("sqlite:{}", store.path("locks.db").display());
    std::fs::write(&config, format!("store = '{url}'\n")).unwrap();

    let output = from_cron(home, &["run", "-n", "nightly", "--", "true"]);
    assert_eq!(code(output.status), 75, "the shell's run holds it: {output:?}");
    let named = format!("{url} (from {})", config.display());
    for args in [&["ls"][..], &["show", "nightly"], &["run", "-v", "y", "--", "true"], &["doctor"]] {
        let output = from_cron(home, args);
        assert!((text(&output.stdout) + &text(&output.stderr)).contains(&named), "{args:?}: {output:?}");
    }
    let shown: Value = serde_json::from_slice(&from_cron(home, &["show", "nightly", "--json"]).stdout).unwrap();
    assert_eq!((&shown["store"], &shown["store_from"]), (&url.into(), &config.to_str().unwrap().into()));

    std::fs::write(&config, "stoer = 'redis://db1'\n").unwrap();
    let output = from_cron(home, &["run", "nightly", "--", "echo", "ran"]);
    assert_eq!((code(output.status), text(&output.stdout).as_str()), (64, ""), "no other store instead");
    assert!(text(&output.stderr).contains("unknown field `stoer`"), "{output:?}");
}

#[test]
fn the_command_finds_the_store_that_it_runs_under() {
    let store = Store::sqlite();
    let script = format!("cd / && '{TENURE}' show x --json");
    let mut command = store.tenure(&["--store", "sqlite:other.db", "run", "x", "--", "sh", "-c", &script]);
    let output = command.current_dir(store.dir.path()).output().unwrap();
    let info: Value = serde_json::from_slice(&output.stdout).unwrap_or_else(|error| panic!("{error}: {output:?}"));
    assert_eq!(info["holders"].as_array().map(Vec::len), Some(1), "{info}");
    assert!(store.path("other.db").exists() && !store.path("locks.db").exists());
}

#[test]
fn a_password_from_the_command_line_stays_out_of_the_environment() {
    let store = Store::sqlite();
    let redis = testkit::Redis::start_with(&["--requirepass", "hunter2"]);
    let url = format!("redis://:hunter2@127.0.0.1:{}", redis.port());
    let script = format!("env | grep TENURE_; '{TENURE}' ls");
    let output = store.output(&["--store", &url, "run", "x", "--", "sh", "-c", &script]);
    let (found, said) = (text(&output.stdout), text(&output.stderr));
    assert!(found.contains(&format!("TENURE_STORE={}\n", redis.url())), "{found}");
    assert!(!found.contains("hunter2"), "{found}");
    assert_eq!(code(output.status), 69, "not another store in silence: {output:?}");
    assert!(said.contains("requires a password. Put :PASSWORD@ before the host"), "{said}");
    // A password from the environment stays in the environment.
    let output = store.tenure(&["run", "x", "--", "sh", "-c", &script]).env("TENURE_STORE", &url).output().unwrap();
    assert_eq!(code(output.status), 0, "{output:?}");
}

#[test]
fn a_nested_run_of_the_same_lock_warns_that_it_waits_for_itself() {
    let store = Store::sqlite();
    let warnings = |outer: &[&str]| {
        let mut running = store.start(&[outer, &["--", TENURE, "run", "-v", "x", "--", "true"]].concat());
        // The warning comes before this message.
        running.wait_for_message("waiting for x");
        running.signal(rustix::process::Signal::TERM);
        text(&running.output().stderr).matches("waits for itself").count()
    };
    assert_eq!(warnings(&["run", "x"]), 1);
    assert_eq!(warnings(&["run", "x", "--", TENURE, "run", "y"]), 1);
    let output = store.output(&["run", "-s", "x", "--", TENURE, "run", "-s", "x", "--", "true"]);
    assert_eq!((code(output.status), text(&output.stderr).as_str()), (0, ""), "readers share");

    let _holder = store.hold(&["x"]);
    assert_eq!(warnings(&["run", "y"]), 0, "it waits for somebody else");
}

#[test]
fn the_owner_is_the_same_wherever_it_is_shown() {
    let store = Store::sqlite();
    let script = format!("echo $TENURE_OWNER; '{TENURE}' show x --json; '{TENURE}' ls --json");
    let output = store.output(&["run", "x", "--purpose", "the works", "--", "sh", "-c", &script]);
    let said = text(&output.stdout);
    let [owner, shown, listed] = said.lines().collect::<Vec<_>>()[..] else { panic!("{output:?}") };
    let [shown, listed] = [shown, listed].map(|json| serde_json::from_str::<Value>(json).unwrap());
    assert!(owner.contains(':'), "{owner}");
    assert_eq!(shown["holders"][0]["owner"], owner);
    assert_eq!(listed[0]["holders"][0]["owner"], owner);
}

#[test]
fn errors_name_the_configuration_file_and_stay_short() {
    let home = tempfile::tempdir().unwrap();
    std::fs::create_dir_all(home.path().join(".config/tenure")).unwrap();
    let (config, long) = (home.path().join(".config/tenure/config.toml"), "x".repeat(50_000));
    for (contents, expected, says) in [
        ("#".repeat((1 << 20) + 1), 64, "larger than 1 MiB"),
        ("store = ''".to_owned(), 64, "no scheme"),
        ("store = 'memory:'".to_owned(), 64, "provides no mutual exclusion"),
        (format!("{long} = 1"), 64, "unknown field"),
        (format!("store = 'sqlite:/a?{long}=1'"), 64, "no option"),
        (format!("store = 'sqlite:/{long}'"), 64, "cannot be created"),
        (format!("store = 'sqlite:/{long}{long}'"), 64, "the maximum is 65536"),
        (format!("store = 'redis://127.0.0.1:{}'", testkit::free_port()), 69, "127.0.0.1"),
    ] {
        std::fs::write(&config, contents).unwrap();
        let output = from_cron(home.path(), &["run", "-n", "x", "--", "true"]);
        let said = text(&output.stderr);
        assert!(said.len() < 1_000, "{says}: {} bytes", said.len());
        assert!(said.contains(says) && said.contains(config.to_str().unwrap()), "{says}: {said}");
        assert_eq!(code(output.status), expected, "{said}");
    }
}

#[test]
fn a_file_in_the_url_is_found_from_another_folder() {
    let (store, redis) = (Store::sqlite(), testkit::Redis::start_with(&["--requirepass", "hunter2"]));
    std::fs::write(store.path("password"), "hunter2\n").unwrap();
    let (url, script) = (format!("{}?password_file=password", redis.url()), format!("cd / && '{TENURE}' ls"));
    let mut command = store.tenure(&["--store", &url, "run", "x", "--", "sh", "-c", &script]);
    let output = command.current_dir(store.dir.path()).output().unwrap();
    assert_eq!(code(output.status), 0, "{output:?}");
}

#[test]
fn an_endless_ssl_cert_file_is_refused() {
    let server = testkit::TlsRedis::start();
    let output = crate::support::tenure(&server.url(), &["ls"]).env("SSL_CERT_FILE", "/dev/zero").output().unwrap();
    assert!(text(&output.stderr).contains("SSL_CERT_FILE=/dev/zero: the file has more than"), "{output:?}");
    assert!(!output.status.success());
}

#[test]
fn only_the_authority_of_ssl_cert_file_or_of_the_url_is_trusted() {
    use testkit::{Certificates, TlsRedis};
    let expired = || {
        let certificates = Certificates::version_1();
        certificates.openssl("req -new -key server.key -subj /CN=localhost -out request");
        certificates.openssl("x509 -req -in request -CA ca.pem -CAkey ca.key -set_serial 8 -days 0 -out server.pem");
        // Recent versions of OpenSSL refuse a negative lifetime, so wait until this one is over.
        std::thread::sleep(std::time::Duration::from_secs(2));
        certificates
    };
    let is_trusted = |server: &TlsRedis, options: &str, roots: &Path| {
        // On a busy machine, the handshake can outlast the default timeouts.
        let url = format!("{}?connect_timeout=10m&response_timeout=10m{options}", server.url());
        let mut command = crate::support::tenure(&url, &["--op-timeout=10m", "ls"]);
        let output = command.env("SSL_CERT_FILE", roots).env_remove("SSL_CERT_DIR").output().unwrap();
        assert!(output.status.success() || text(&output.stderr).contains("is not trusted"), "{output:?}");
        output.status.success()
    };
    let kinds: [fn() -> Certificates; 3] = [Certificates::new, Certificates::self_signed, Certificates::version_1];
    for (make, protocol) in kinds.into_iter().flat_map(|make| [(make, "TLSv1.2"), (make, "TLSv1.3")]) {
        // The other authority has the same name.
        let (server, other) = (TlsRedis::start_with(make(), &["--tls-protocols", protocol]), make());
        let [ours, theirs] = [server.ca(), other.ca()].map(|ca| format!("&ca={}", ca.display()));
        assert!(is_trusted(&server, &ours, &other.ca()) && is_trusted(&server, "#insecure", &other.ca()));
        assert!(!is_trusted(&server, &theirs, &server.ca()) && !is_trusted(&server, "", &other.ca()));
        assert!(!is_trusted(&server, &format!("{ours}&server_name=other.test"), &server.ca()));
    }
    let (valid, expired) = (TlsRedis::start(), TlsRedis::start_with(expired(), &[]));
    assert!(is_trusted(&valid, "", &valid.ca()));
    assert!(!is_trusted(&expired, &format!("&ca={}", expired.ca().display()), &expired.ca()));
}

#[test]
fn an_invisible_end_of_a_url_leads_to_no_other_locks() {
    let store = Store::sqlite();
    let (file, port) = (format!("sqlite:{}", store.path("locks.db").display()), testkit::free_port());
    for url in [
        format!("{file}\r"),
        format!("{file} "),
        #[cfg(feature = "etcd")]
        format!("etcd://127.0.0.1:{port}?prefix=app\r"),
        format!("redis://127.0.0.1:{port}\n"),
    ] {
        let output = store.output(&["--store", &url, "run", "-n", "x", "--", "true"]);
        assert!(code(output.status) == 64 && text(&output.stderr).contains("line break"), "{url:?}: {output:?}");
    }
}

#[test]
fn a_password_from_a_pipe_or_with_a_byte_order_mark_serves_each_connection() {
    let (store, redis) = (Store::sqlite(), testkit::Redis::start_with(&["--requirepass", "hunter2"]));
    // The command cuts the connection, so the release needs the password again.
    let cut = format!("redis-cli -p {} -a hunter2 client kill user default 2>/dev/null", redis.port());
    for source in [r"<(echo hunter2)", r"<(printf '\xef\xbb\xbfhunter2\r\n')"] {
        let script =
            format!("'{TENURE}' --store {}?password_file={source} run -n x -- sh -c '{cut}; sleep 0.2'", redis.url());
        let output = Command::new("bash").args(["-c", &script]).env("HOME", store.dir.path()).output().unwrap();
        assert_eq!((code(output.status), text(&output.stdout), text(&output.stderr)), (0, "1\n".into(), "".into()));
    }
}

#[test]
fn long_input_is_cut_in_every_error() {
    let (store, long) = (Store::sqlite(), "x".repeat(50_000));
    let postgres = format!("postgres://127.0.0.1:{}/{long}", testkit::free_port());
    for word in [
        format!("--{long}"),
        format!("--store={postgres}"),
        format!("--store=unix://{}/{long}", store.dir.path().display()),
    ] {
        for args in [&["ls", &word][..], &["run", "-n", &word, "x", "--", "true"], &["--json", "ls", &word]] {
            let output = store.output(args);
            assert!(!output.status.success() && (1..5_000).contains(&output.stderr.len()), "{}", output.stderr.len());
        }
    }
}

#[test]
#[ignore = "ci: a busy machine could miss its time limits"]
fn a_run_that_lost_its_lock_to_a_cleaner_names_the_file() {
    let store = Store::sqlite();
    let output = store.line("run --ttl 3s x -- sh -c").arg("rm locks.db-wal; sleep 60").output().unwrap();
    assert!(code(output.status) == 76 && text(&output.stderr).contains("locks.db-wal was removed"), "{output:?}");
}
