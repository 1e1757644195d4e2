//! No two living processes have the same port.

use std::collections::BTreeSet;

use testkit::child::{self, Role};
use testkit::free_port;

#[test]
#[ignore = "child: another test starts it"]
fn a_child() {
    let Some(_) = child::role() else { return };
    // No server listens on these ports. They are so many that a random choice would give some of them twice.
    let ports = (0..400).map(|_| free_port());
    println!("ports {}", ports.map(|port| port.to_string()).collect::<Vec<_>>().join(" "));
    child::wait_for_parent();
}

#[test]
fn living_processes_never_get_the_same_port() {
    let mut children = [(); 8].map(|()| Role::new("reserve").in_test("ports::a_child").start());
    let mut given = BTreeSet::new();
    for child in &mut children {
        for port in child.hear("ports ").unwrap().split(' ') {
            assert!(given.insert(port.to_owned()), "port {port} was given twice");
        }
    }
}
