//! This program as its own child.

use testkit::child::{Role, Signal, role, wait_for_parent};

#[test]
#[ignore = "child: another test starts it"]
fn a_child() {
    let Some(role) = role() else { return };
    while wait_for_parent() {
        println!("role {role:?}");
    }
}

#[test]
fn a_child_gets_its_role_and_its_arguments() {
    let mut child = Role::new("echo").arg("two words").arg("").in_test("child::a_child").start();
    child.proceed();
    assert_eq!(child.hear("role ").unwrap(), r#"("echo", ["two words", ""])"#);
    child.close_input();
    assert_eq!(child.hear("role "), None);
    assert!(child.wait().success());
}

#[test]
#[cfg(target_os = "linux")]
fn a_stopped_child_ends_when_it_is_dropped() {
    let child = Role::new("echo").in_test("child::a_child").start();
    let status = format!("/proc/{}/status", child.id());
    child.signal(Signal::STOP);
    assert!(std::fs::read_to_string(&status).unwrap().contains("(stopped)"));
    drop(child);
    assert!(std::fs::read_to_string(&status).is_err());
}

#[test]
#[should_panic = "there is no ignored test renamed"]
fn a_child_whose_test_is_missing_does_not_succeed() {
    Role::new("echo").in_test("renamed").start().wait();
}
