//! The subcommands, with the account and the Role of the manual.

use std::io::{Read, Write};
use std::net::TcpStream;

use rustix::process::Signal;

use crate::support::{Running, Store, eventually, number_in, text, with_mounts};
use crate::{SERVER, ends_with, has, read, tenure};

#[test]
#[cfg_attr(feature = "kubeconfig", ignore = "ci: this build reads a kubeconfig")]
fn outside_a_pod_a_build_without_kube_names_the_ways_out() {
    let store = Store::at("kubernetes://shop".to_owned());
    has(&ends_with(64, &mut tenure(&store, "ls")), &["--features kubeconfig", "kubectl proxy"]);
}

#[test]
#[ignore = "kubernetes"]
fn on_kubernetes_a_held_lock_is_busy_and_each_view_shows_it() {
    let store = Store::at(SERVER.account("views").url());
    let holder = store.hold(&["deploy"]);
    ends_with(75, &mut tenure(&store, "run -n deploy -- true"));
    has(&ends_with(0, &mut tenure(&store, "ls")), &["deploy"]);
    has(&SERVER.holder("views", "deploy"), &[&format!(":{}:", holder.pid().as_raw_pid())]);
    has(&page(&store, "exporter", "/metrics", "deploy"), &["tenure_store_up 1"]);
    let state = page(&store, "ui", "/api/state", "deploy");
    let interval = state.split("\"interval\":").nth(1).and_then(|rest| rest.split([',', '}']).next());
    assert!(interval.unwrap().parse::<u64>().unwrap() >= 5_000, "{state}");

    let waiter = store.start(&["run", "deploy", "--", "true"]);
    eventually("it waits", || store.counts("deploy") == (1, 1));
    holder.signal(Signal::TERM);
    assert_eq!(waiter.code(), 0);
}

/// Starts a subcommand that serves pages, and waits until one has that text.
fn page(store: &Store, subcommand: &str, path: &str, expected: &str) -> String {
    const TOKEN: &str = "0123456789abcdef";
    let (address, mut page) = (format!("127.0.0.1:{}", testkit::free_port()), String::new());
    let _server =
        Running::start(tenure(store, &format!("{subcommand} --listen {address}")).env("TENURE_UI_TOKEN", TOKEN));
    eventually(path, || {
        std::thread::sleep(std::time::Duration::from_millis(100));
        let Ok(mut stream) = TcpStream::connect(&address) else { return false };
        page.clear();
        write!(stream, "GET {path} HTTP/1.0\r\nHost: {address}\r\nAuthorization: Bearer {TOKEN}\r\n\r\n").unwrap();
        stream.read_to_string(&mut page).is_ok() && page.contains(expected)
    });
    page
}

#[test]
#[ignore = "kubernetes"]
fn on_kubernetes_a_waiter_has_the_queue_ttl_of_the_store() {
    let account = SERVER.account("queue");
    let store = Store::at(account.url());
    let _holder = store.hold(&["deploy"]);
    let _waiters = ["run", "lead"].map(|subcommand| store.start(&[subcommand, "deploy", "--", "true"]));
    let (client, key) = (tenure::block_on(tenure::open(&store.url)).unwrap(), tenure::Key::new("deploy").unwrap());
    let mut queue = Vec::new();
    eventually("both are queued", || {
        queue = tenure::block_on(client.store().read(&key)).unwrap().record.queue;
        queue.len() == 2
    });
    let is_long = queue.iter().all(|waiter| waiter.until > waiter.since + 10_000_000);
    assert!(is_long, "both are queued for longer than on other stores: {queue:?}");
}

#[test]
#[ignore = "kubernetes"]
fn on_kubernetes_a_standby_leads_with_a_higher_fence() {
    let store = Store::at(SERVER.account("leaders").url());
    store.script("mailer", "echo $TENURE_FENCE > $1; exec sleep 60");
    let leader = Running::start(&mut tenure(&store, "lead mailer -- ./mailer first"));
    let fence = number_in(&store.path("first"));
    let _standby = Running::start(&mut tenure(&store, "lead mailer -- ./mailer second"));
    eventually("it stands by", || store.counts("mailer") == (1, 1));
    assert!(!store.path("second").exists());
    leader.signal(Signal::TERM);
    assert!(number_in(&store.path("second")) > fence);
}

#[test]
#[ignore = "kubernetes"]
fn on_kubernetes_a_ticket_is_extended_and_released() {
    let store = Store::at(SERVER.account("tickets").url());
    ends_with(0, &mut tenure(&store, "acquire deploy --for 10m --ticket-file ticket"));
    let ticket = read(&store, "ticket");
    for (code, line) in
        [(0, "extend"), (75, "run -n deploy -- true"), (0, "release"), (0, "release"), (0, "run -n deploy -- true")]
    {
        ends_with(code, tenure(&store, line).env("TENURE_TICKET", ticket.trim()));
    }
}

#[test]
#[ignore = "kubernetes"]
fn in_a_kubernetes_pod_the_variables_of_a_crontab_only_reach_its_commands() {
    let account = SERVER.account("cron");
    // The URL names the namespace and both files, so only the server's address is from the "pod".
    let store = Store::at(format!("kubernetes://cron?ca={}&token_file={}", account.ca, account.token_file));
    let pod = [("KUBERNETES_SERVICE_HOST", "127.0.0.1"), ("KUBERNETES_SERVICE_PORT", &account.port.to_string())];
    let port = testkit::free_port();
    let crontab = format!(
        "KUBERNETES_SERVICE_HOST=''\nKUBERNETES_SERVICE_PORT={port}\n# tenure: report\n\
         @every 5s echo \"$KUBERNETES_SERVICE_HOST$KUBERNETES_SERVICE_PORT\" > port\n"
    );
    std::fs::write(store.path("crontab"), crontab).unwrap();
    let daemon = Running::start(tenure(&store, "cron --tz UTC crontab").envs(pod));
    assert_eq!(number_in(&store.path("port")), i64::from(port));
    daemon.signal(Signal::TERM);
    assert_eq!(daemon.code(), 0);

    let jobs = |words: &str| ends_with(0, tenure(&store, &format!("jobs {words}")).envs(pod));
    has(&jobs(""), &["report"]);
    has(&jobs("history report"), &["succeeded"]);
    jobs("pause report");
    has(&jobs(""), &["paused"]);
}

#[test]
#[ignore = "kubernetes"]
fn in_a_kubernetes_pod_the_url_needs_no_setting() {
    let testkit::Account { ca, token_file, port, .. } = SERVER.account("pod");
    // The new file system hides any account that this machine has.
    let script = format!(
        "set -e; mount -t tmpfs none /var/run; files=/var/run/secrets/kubernetes.io/serviceaccount; mkdir -p $files
         cp '{ca}' $files/ca.crt; cp '{token_file}' $files/token; printf pod > $files/namespace
         export KUBERNETES_SERVICE_HOST=127.0.0.1 KUBERNETES_SERVICE_PORT={port} TENURE_STORE=kubernetes://
         \"$TENURE\" run deploy -- \"$TENURE\" ls 2>&1"
    );
    with_mounts(&script, |output| {
        assert!(output.status.success(), "{output:?}");
        has(&text(&output.stdout), &["using kubernetes://pod (from", "deploy"]);
        has(&SERVER.kubectl(&["-n", "pod", "get", "leases"]), &["deploy"]);
    });
}

#[test]
fn a_token_in_place_of_its_file_is_not_shown() {
    let port = testkit::free_port();
    let store = Store::at(format!("kubernetes://shop?server=http://127.0.0.1:{port}&token_file=s3cret"));
    for (code, line) in [(64, "ls"), (64, "run -v a -- true"), (78, "doctor")] {
        let said = ends_with(code, &mut tenure(&store, line));
        assert!(said.contains("token_file=FILE") && !said.contains("s3cret"), "{said}");
    }
}

#[test]
#[ignore = "kubernetes"]
fn on_kubernetes_a_leader_that_loses_a_right_names_it_and_does_not_stand_by_for_itself() {
    let store = Store::at(SERVER.account("demoted").url() + "&skew=10s");
    let log = std::fs::File::create(store.path("log")).unwrap();
    let _leader = Running::start(tenure(&store, "lead --ttl 4s mailer -- sleep 600").stderr(log));
    eventually("it leads", || read(&store, "log").contains("leading mailer"));
    SERVER.account_with("demoted", "get");
    eventually("its hold expires", || {
        std::thread::sleep(std::time::Duration::from_millis(500));
        store.counts("mailer") == (0, 0)
    });
    let said = read(&store, "log");
    assert!(said.contains("verbs: [update]") && !said.contains("standing by"), "{said}");
}
