//! After a start, a deployment or a reload, either the right jobs run, or that step says that they do not.

use std::fs;
use std::os::unix::net::UnixDatagram;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use rustix::process::Signal;

use super::{Daemon, write};
use crate::support::{Running, Store, eventually, text};

/// Deploys a release whose crontab has these lines.
fn deploy(store: &Store, release: &str, crontab: &str) {
    store.deploy(release);
    fs::write(store.path("current/shop"), crontab).unwrap();
}

/// Gives the command the variables of tenure-cron.service.
fn in_service(store: &Store, mut command: Command) -> Command {
    command.env("TENURE_RELOAD_SOCKET", store.path("reload"));
    command
}

/// Starts a daemon, and waits until it keeps its jobs.
fn start(store: &Store, command: Command) -> Daemon<'_> {
    let daemon = Daemon::of(store, "web1", in_service(store, command));
    daemon.wait_for("scheduling");
    daemon
}

/// Runs `tenure cron --reload`. The error is its message.
fn reload(store: &Store, command: Command) -> Result<(), String> {
    let output = in_service(store, command).output().unwrap();
    if output.status.success() { Ok(()) } else { Err(text(&output.stderr)) }
}

/// `tenure` with a configuration file in the test's folder, and without TENURE_STORE.
fn configured(store: &Store, line: &str) -> Command {
    let mut command = store.line(line);
    command.env_remove("TENURE_STORE").env("XDG_CONFIG_HOME", store.dir.path()).env("XDG_STATE_HOME", store.dir.path());
    command
}

fn configure(store: &Store, url: &str) {
    fs::create_dir_all(store.path("tenure")).unwrap();
    fs::write(store.path("tenure/config.toml"), format!("store = '{url}'")).unwrap();
}

#[test]
fn jobs_hooks_and_reloads_follow_the_link_and_outlive_the_old_release() {
    let store = Store::sqlite();
    let job = "# tenure: job\n@every 1s ./work job\n";
    deploy(&store, "one", job);
    let daemon = start(&store, store.line_in_current("cron shop --on-failure ./work"));
    daemon.wait_for("job: one job");

    let added = "# tenure: fails\n@every 1s false\nHOME=.\n# tenure: home\n@every 1s ./work home";
    deploy(&store, "two", &format!("{job}{added}"));
    daemon.wait_for("job: two job");
    fs::remove_dir_all(store.path("releases/one")).unwrap();
    assert_eq!(reload(&store, store.line_in_current("cron --reload")), Ok(()));
    daemon.wait_for("fails: two");
    daemon.wait_for("home: two home");
    assert!(!daemon.stderr().contains("restart"));
}

#[test]
fn a_sqlite_file_stays_the_same_in_each_release() {
    for (variable, in_crontab, file) in [
        ("sqlite:locks.db", "", "releases/one/locks.db"),
        ("sqlite:HERE/current/locks.db?create=true", "", "releases/one/locks.db?create=true"),
        ("", "TENURE_STORE=sqlite:locks.db", "releases/one/locks.db"),
        ("sqlite:../../locks.db", "", "locks.db"),
    ] {
        let store = Store::sqlite();
        let here = store.dir.path().canonicalize().unwrap().display().to_string();
        let crontab = format!("{in_crontab}\n# tenure: x\n@every 1s ./work $TENURE_STORE");
        deploy(&store, "one", &crontab);
        let mut command = store.line_in_current("cron shop");
        command.env("TENURE_STORE", variable.replace("HERE", &here)).env("XDG_CONFIG_HOME", store.dir.path());
        let daemon = start(&store, command);
        deploy(&store, "two", &crontab);
        daemon.signal(Signal::HUP);
        daemon.wait_for("reloaded");
        daemon.wait_for(&format!("x: two sqlite:{here}/{file}\n"));
        assert!(!store.path("releases/two/locks.db").exists(), "{variable}{in_crontab}");
    }
}

#[test]
fn jobs_and_hooks_get_the_sqlite_file_of_a_configuration() {
    for in_crontab in ["", "TENURE_STORE="] {
        let store = Store::sqlite();
        let here = store.dir.path().canonicalize().unwrap().display().to_string();
        configure(&store, &format!("sqlite:{here}/current/locks.db"));
        let crontab = format!("{in_crontab}\n# tenure: x\n@every 1s ./work job $TENURE_STORE; false");
        deploy(&store, "one", &crontab);
        let mut command = configured(&store, "cron shop --on-failure");
        command.arg("./work hook $TENURE_STORE").current_dir(store.path("current")).env("PWD", store.path("current"));
        let daemon = start(&store, command);
        deploy(&store, "two", &crontab);
        daemon.wait_for(&format!("x: two job sqlite:{here}/releases/one/locks.db\n"));
        daemon.wait_for(&format!("x: two hook sqlite:{here}/releases/one/locks.db\n"));
    }
}

#[test]
fn a_daemon_refuses_the_file_of_a_node_after_a_link_has_moved_it() {
    for scheme in ["ring", "redlock"] {
        let store = Store::sqlite();
        write(&store, "# tenure: x\n@every 1s true");
        store.deploy("one");
        let url = format!("{scheme}:?node=sqlite%3A{}", store.path("current/locks.db").display());
        let daemon = start(&store, store.line(&format!("cron shop --store {url}")));
        store.deploy("two");
        daemon.wait_for("was removed or replaced while it was in use");
    }
}

#[test]
fn a_relative_store_in_the_crontab_outlives_the_first_release() {
    let store = Store::sqlite();
    let crontab = "TENURE_STORE=sqlite:../../locks.db\n# tenure: x\n@every 1s ./work";
    deploy(&store, "one", crontab);
    let mut command = store.line_in_current("cron shop");
    command.env_remove("TENURE_STORE").env("XDG_CONFIG_HOME", store.dir.path());
    let daemon = start(&store, command);
    deploy(&store, "two", crontab);
    fs::remove_dir_all(store.path("releases/one")).unwrap();
    let mut command = store.line_in_current("cron --reload");
    command.env_remove("TENURE_STORE");
    assert_eq!(reload(&store, command), Ok(()));
    daemon.wait_for("x: two");
}

#[test]
fn the_relative_files_of_a_ring_stay_the_same_too() {
    let store = Store::at("ring:?node=sqlite%3Alocks.db".to_owned());
    deploy(&store, "one", "@every 1s true");
    let daemon = start(&store, store.line_in_current("cron shop"));
    deploy(&store, "two", "@every 1s true");
    daemon.signal(Signal::HUP);
    daemon.wait_for("needs a restart");
}

#[test]
fn a_password_file_comes_from_the_current_release() {
    let redis = testkit::Redis::start_with(&["--requirepass", "hunter2"]);
    let store = Store::at(format!("{}?password_file=password", redis.url()));
    let deploy = |release| {
        deploy(&store, release, "# tenure: x\n@every 1s ./work");
        fs::write(store.path("current/password"), "hunter2").unwrap();
    };
    deploy("one");
    let daemon = start(&store, store.line_in_current("cron shop"));
    deploy("two");
    fs::remove_dir_all(store.path("releases/one")).unwrap();
    deploy("three");
    daemon.wait_for("x: three");
}

#[test]
fn a_reload_fails_if_the_release_lacks_a_file_of_the_store() {
    let redis = testkit::Redis::start_with(&["--requirepass", "hunter2"]);
    let store = Store::at(format!("{}?password_file=secret", redis.url()));
    deploy(&store, "one", "@yearly true");
    fs::write(store.path("current/secret"), "hunter2").unwrap();
    let _daemon = start(&store, store.line_in_current("cron shop"));
    assert_eq!(reload(&store, store.line_in_current("cron --reload")), Ok(()));
    deploy(&store, "two", "@yearly true");
    let said = reload(&store, store.line_in_current("cron --reload")).unwrap_err();
    assert!(said.contains("cannot read the file set by password_file"), "{said}");
}

#[test]
fn without_a_true_pwd_a_reload_asks_for_a_restart() {
    let store = Store::sqlite();
    let line = |line| {
        let mut command = store.line_in_current(line);
        command.env("PWD", store.dir.path());
        command
    };
    deploy(&store, "one", "# tenure: x\n@every 1s ./work");
    let daemon = start(&store, line("cron shop"));
    daemon.wait_for("needs a restart when a symlink to it is repointed");
    daemon.wait_for("x: one");
    assert_eq!(reload(&store, line("cron --reload")), Ok(()), "the link has not moved");
    deploy(&store, "two", "");
    let said = reload(&store, line("cron --reload")).unwrap_err();
    assert!(said.contains("releases/one and not in") && said.contains("needs a restart"), "{said}");
    fs::remove_dir_all(store.path("releases/one")).unwrap();
    daemon.signal(Signal::HUP);
    daemon.wait_for("has been removed, so tenure needs a restart");
}

#[test]
fn jobs_go_on_in_a_working_directory_that_was_renamed() {
    let store = Store::sqlite();
    deploy(&store, "one", "# tenure: x\n@every 1s ./work $(pwd -P)");
    let folder = store.path("releases/one").canonicalize().unwrap();
    let mut command = store.line("cron shop");
    command.current_dir(&folder).env("PWD", &folder);
    let daemon = start(&store, command);
    fs::rename(folder, store.path("renamed")).unwrap();
    daemon.wait_for("/renamed\n");
}

#[test]
fn jobs_and_reloads_fail_while_the_link_leads_nowhere_and_the_hook_says_so() {
    let store = Store::sqlite();
    let crontab = "# tenure: x\n@every 1s ./work";
    deploy(&store, "one", crontab);
    let mut command = store.line_in_current("cron shop --on-failure");
    command.arg("echo hook: $TENURE_CAUSE");
    let daemon = start(&store, command);
    deploy(&store, "two", crontab);
    fs::remove_dir_all(store.path("releases/two")).unwrap();
    let said = reload(&store, store.line("cron --reload")).unwrap_err();
    assert!(said.contains("kept the old jobs") && said.contains("does not resolve to a directory"), "{said}");
    daemon.wait_for("cannot start x: the working directory");
    daemon.wait_for("x: hook: ");
    deploy(&store, "three", crontab);
    daemon.wait_for("x: three");
}

#[test]
fn a_reload_succeeds_if_a_wrapper_has_entered_the_link() {
    let store = Store::sqlite();
    deploy(&store, "one", "@yearly true");
    let _daemon = start(&store, store.line_in_current("cron shop"));
    fs::create_dir(store.path("service")).unwrap();
    let mut command = store.line("cron --reload");
    command.current_dir(store.path("service"));
    assert_eq!(reload(&store, command), Ok(()));
}

/// A shell that gets no PWD sets it to the release itself.
#[test]
fn a_reload_asks_for_a_restart_if_pwd_names_the_release_instead_of_the_link() {
    let store = Store::sqlite();
    deploy(&store, "one", "@yearly true");
    let mut command = store.line_in_current("cron shop");
    command.env("PWD", store.path("current").canonicalize().unwrap());
    let _daemon = start(&store, command);
    deploy(&store, "two", "@yearly true");
    let said = reload(&store, store.line_in_current("cron --reload")).unwrap_err();
    assert!(said.contains("needs a restart"), "{said}");
}

#[test]
fn a_reload_succeeds_only_if_the_crontab_is_valid_and_names_no_other_store() {
    let store = Store::sqlite();
    write(&store, "@yearly true");
    let daemon = start(&store, store.line("cron shop"));
    for (crontab, says) in [
        ("61 * * * * true", "kept the old jobs: shop:1: "),
        ("TENURE_STORE=sqlite:other.db\n@every 1s echo wrong", "kept the old jobs: shop:1: TENURE_STORE is"),
    ] {
        write(&store, crontab);
        let said = reload(&store, store.line("cron --reload")).unwrap_err();
        assert!(said.contains(says), "{said}");
        daemon.wait_for(says);
    }
    for (line, word) in [(format!("TENURE_STORE={}", store.url), "named"), (String::new(), "unnamed")] {
        write(&store, &format!("{line}\n# tenure: x\n@every 1s echo {word}"));
        assert_eq!(reload(&store, store.line("cron --reload")), Ok(()));
        daemon.wait_for(&format!("x: {word}"));
    }
    assert!(!daemon.stdout().contains("wrong"));
}

#[test]
fn a_new_password_needs_a_restart_wherever_it_is() {
    let store = Store::sqlite();
    let redis = testkit::Redis::start_with(&["--requirepass", "hunter2"]);
    let [old, new] = ["hunter2", "hunter3"].map(|password| format!("redis://:{password}@127.0.0.1:{}", redis.port()));
    let assert_needs_restart = |command| {
        let said = reload(&store, command).unwrap_err();
        assert!(said.contains("needs a restart") && !said.contains("hunter"), "{said}");
    };

    write(&store, &format!("TENURE_STORE={old}\n@yearly true"));
    let mut daemon = start(&store, configured(&store, "cron shop"));
    write(&store, &format!("TENURE_STORE={new}\n@yearly true"));
    assert_needs_restart(configured(&store, "cron --reload"));
    daemon.stop();

    write(&store, "@yearly true");
    let mut daemon = start(&store, Store::at(old.clone()).tenure(&["cron", store.path("shop").to_str().unwrap()]));
    assert_needs_restart(Store::at(new.clone()).tenure(&["cron", "--reload"]));
    daemon.stop();

    configure(&store, &old);
    let daemon = start(&store, configured(&store, "cron shop"));
    configure(&store, &new);
    write(&store, "# tenure: x\n@every 1s echo new job");
    daemon.signal(Signal::HUP);
    daemon.wait_for("needs a restart");
    daemon.wait_for("x: new job");
    assert_needs_restart(configured(&store, "cron --reload"));
    configure(&store, "");
    assert!(reload(&store, configured(&store, "cron --reload")).unwrap_err().contains("the next start would fail"));
    assert!(!daemon.stderr().contains("hunter"));
}

#[test]
fn a_reload_accepts_a_crontab_that_starts_to_name_the_local_store_in_use() {
    let store = Store::sqlite();
    configure(&store, "local");
    write(&store, "@yearly true");
    let _daemon = start(&store, configured(&store, "cron shop"));
    write(&store, "TENURE_STORE=local\n@yearly true");
    assert_eq!(reload(&store, configured(&store, "cron --reload")), Ok(()));
}

#[test]
fn a_reload_says_that_the_configured_password_overrules_a_new_one_in_the_crontab() {
    let store = Store::sqlite();
    let redis = testkit::Redis::start_with(&["--requirepass", "hunter2"]);
    let [old, new] = ["hunter2", "hunter3"].map(|password| format!("redis://:{password}@127.0.0.1:{}", redis.port()));
    configure(&store, &old);
    write(&store, &format!("TENURE_STORE={old}\n@yearly true"));
    let daemon = start(&store, configured(&store, "cron shop"));
    write(&store, &format!("TENURE_STORE={new}\n@yearly true"));
    let said = reload(&store, configured(&store, "cron --reload")).unwrap_err();
    assert!(said.contains("only reaches the commands") && said.contains("config.toml"), "{said}");
    daemon.wait_for("only reaches the commands");
    assert!(!said.contains("hunter") && !daemon.stderr().contains("hunter"));
}

#[test]
fn a_reload_fails_if_no_daemon_answers() {
    let store = Store::sqlite();
    let said = reload(&store, store.line("cron --reload")).unwrap_err();
    assert!(said.contains("Restart the service"), "{said}");
}

/// The socket on which systemd learns of a start.
struct Systemd(UnixDatagram);

impl Systemd {
    fn of(store: &Store, command: &mut Command) -> Self {
        let socket = UnixDatagram::bind(store.path("notify")).unwrap();
        socket.set_nonblocking(true).unwrap();
        command.env("NOTIFY_SOCKET", store.path("notify"));
        Self(socket)
    }

    fn has_seen_start(&self) -> bool {
        let mut message = [0; 64];
        self.0.recv(&mut message).is_ok_and(|length| &message[..length] == b"READY=1")
    }
}

#[test]
fn a_start_and_a_reload_do_not_wait_for_the_store() {
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    for line in ["cron shop", "ui --listen 127.0.0.1:0 --timeout 1h"] {
        let store = Store::at(format!("redis://{}", silent.local_addr().unwrap()));
        write(&store, "@yearly true");
        let mut command = in_service(&store, store.line(&format!("{line} --op-timeout 10m")));
        let systemd = Systemd::of(&store, &mut command);
        let _daemon = Daemon::of(&store, "web1", command);
        eventually("it reports its start", || systemd.has_seen_start());
        if line.starts_with("cron") {
            assert_eq!(reload(&store, store.line("cron --reload")), Ok(()));
        }
    }
}

#[test]
fn a_start_is_not_reported_if_the_crontab_or_the_configuration_has_an_error() {
    for (line, crontab, says) in [
        ("cron shop", "61 * * * * true", "shop:1: "),
        ("cron shop", "TENURE_STORE=reddis://127.0.0.1\n@yearly true", "no store has"),
        ("cron shop", "TENURE_STORE=\n@yearly true", "TENURE_STORE is empty"),
        ("cron shop --store redis://127.0.0.1:1?prefx=a", "@yearly true", "prefx"),
        ("cron shop --store redis://127.0.0.1:1?password_file=missing", "@yearly true", "password_file"),
        ("cron shop --store rediss://127.0.0.1:1?ca=missing", "@yearly true", "file set by ca"),
        ("ui --listen 127.0.0.1:0 --store redis://127.0.0.1:1?prefx=a", "", "prefx"),
    ] {
        let store = Store::sqlite();
        write(&store, crontab);
        let mut command = configured(&store, line);
        let systemd = Systemd::of(&store, &mut command);
        let mut process = Running::start(command.stderr(Stdio::piped()));
        process.wait_for_message(says);
        assert_eq!(process.code(), 64, "{line}");
        assert!(!systemd.has_seen_start(), "{line}");
    }
}

#[test]
fn a_start_is_not_reported_if_opening_the_store_ends_the_daemon_at_once() {
    let redis = testkit::Redis::start_with(&["--requirepass", "hunter2"]);
    let without_password = format!("cron shop --store {}", redis.url());
    let postgres = "postgres://al@127.0.0.1:1/shop?sslmode=verify-full&sslrootcert=missing";
    for (line, says) in [
        ("cron shop --store sqlite:missing/locks.db", "there is no directory"),
        ("cron shop --store sqlite:folder", "it is a directory"),
        (&format!("cron shop --store {postgres}"), "sslrootcert"),
        (&without_password, "password"),
        (&format!("ui --listen 127.0.0.1:0 --store {postgres}"), "No such file"),
        ("ui --listen 127.0.0.1:0 --timeout 0", "must not be zero"),
    ] {
        let store = Store::sqlite();
        write(&store, "@yearly true");
        fs::create_dir(store.path("folder")).unwrap();
        let mut command = store.line(line);
        let systemd = Systemd::of(&store, &mut command);
        let began = Instant::now();
        let mut process = Running::start(command.stderr(Stdio::piped()));
        process.wait_for_message(says);
        assert_ne!(process.code(), 0, "{line}");
        // On a busy machine, the attempt can take the second after which a start is always reported.
        assert!(!systemd.has_seen_start() || began.elapsed() >= Duration::from_secs(1), "{line}");
    }
}

#[test]
fn a_start_is_reported_if_the_store_is_up_or_refuses_connections() {
    for url in ["sqlite:locks.db", "redis://127.0.0.1:1"] {
        for line in ["cron shop", "ui --listen 127.0.0.1:0"] {
            let store = Store::at(url.to_owned());
            write(&store, "@yearly true");
            let mut command = store.line(line);
            let systemd = Systemd::of(&store, &mut command);
            let _daemon = Daemon::of(&store, "web1", command);
            eventually("it reports its start", || systemd.has_seen_start());
        }
    }
}

#[test]
fn jobs_and_hooks_do_not_get_the_sockets_of_the_service() {
    let store = Store::sqlite();
    let show = r#"echo "[$NOTIFY_SOCKET$TENURE_RELOAD_SOCKET]""#;
    write(&store, &format!("# tenure: x --on-failure '{show} hook'\n@every 1s {show} job; false"));
    let mut command = store.line("cron shop");
    let _systemd = Systemd::of(&store, &mut command);
    let daemon = start(&store, command);
    daemon.wait_for("] hook");
    daemon.wait_for("] job");
    assert!(!daemon.stdout().contains("[/"));
}
