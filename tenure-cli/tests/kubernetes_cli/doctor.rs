//! `tenure doctor`: the rights, the clocks, and the trial lock.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::time::Duration;

use jiff::Timestamp;

use crate::support::{Store, eventually};
use crate::{SERVER, ends_with, has, tenure};

#[test]
#[ignore = "kubernetes"]
fn on_kubernetes_each_missing_right_comes_with_its_rule() {
    let store = Store::at(SERVER.account("healthy").url());
    let said = ends_with(0, &mut tenure(&store, "doctor"));
    has(&said, &["permissions:", "clock:", "taken and released", "0 errors, 0 warnings, 0 notes"]);
    assert_eq!(SERVER.kubectl(&["-n", "healthy", "get", "leases", "-o=name"]), "");

    let store = Store::at(SERVER.account_with("locks-only", "get, create, update").url());
    has(&ends_with(0, &mut tenure(&store, "doctor")), &["verbs: [list]", "verbs: [delete]", "taken and released"]);
    has(&ends_with(69, &mut tenure(&store, "ls")), &["verbs: [list]"]);

    let store = Store::at(SERVER.account_with("no-locks", "list, delete").url());
    has(
        &ends_with(78, &mut tenure(&store, "doctor")),
        &["verbs: [get]", "verbs: [create]", "verbs: [update]", "3 errors"],
    );
    has(&ends_with(69, &mut tenure(&store, "run deploy -- true")), &["verbs: [get]"]);

    let said = ends_with(78, &mut tenure(&store, "doctor"));
    let advised: Vec<&str> = said.lines().filter_map(|line| line.split_once("→ ")).map(|(_, rule)| rule).collect();
    let role = "apiVersion: rbac.authorization.k8s.io/v1\nkind: Role\nmetadata: {name: tenure}\nrules:\n\
                - {apiGroups: [coordination.k8s.io], resources: [leases], verbs: [list, delete]}";
    SERVER.apply("no-locks", &format!("{role}\n{}", advised.join("\n")));
    eventually("the Role counts", || store.code(&["doctor"]) == 0);
    assert_eq!(store.code(&["ls"]), 0);
}

#[test]
fn the_doctor_compares_the_clocks_of_api_servers_with_skew() {
    let port = two_servers(Duration::from_secs(100));
    for (skew, finding) in [("5s", "error    clock:"), ("5m", "note     clock:")] {
        let store = Store::at(format!("kubernetes://shop?server=http://127.0.0.1:{port}&skew={skew}"));
        has(&ends_with(78, &mut tenure(&store, "doctor")), &[finding, &format!("skew allows {skew}")]);
    }
}

/// Imitates a load balancer before two API servers whose clocks are so far apart. They grant no rights.
fn two_servers(apart: Duration) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    std::thread::spawn(move || {
        for (mut stream, offset) in listener.incoming().flatten().zip([Duration::ZERO, apart].into_iter().cycle()) {
            BufReader::new(&stream).lines().map_while(Result::ok).take_while(|line| !line.is_empty()).for_each(drop);
            let date = jiff::fmt::rfc2822::DateTimePrinter::new()
                .timestamp_to_rfc9110_string(&(Timestamp::now() + offset))
                .unwrap();
            let body = r#"{"kind": "APIResourceList", "status": {"allowed": false}}"#;
            let _ = write!(
                stream,
                "HTTP/1.1 200 OK\r\nDate: {date}\r\nConnection: close\r\nContent-Length: {}\r\n\r\n{body}",
                body.len()
            );
            let _ = std::io::copy(&mut stream, &mut std::io::sink());
        }
    });
    port
}
