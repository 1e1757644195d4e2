//! Turns the library's errors and messages into Python's.

use pyo3::exceptions::PyValueError;
use pyo3::{PyErr, import_exception};
use tenure::ErrorKind;
use tenure::internals::{Cause, cause};

import_exception!(tenure, Deadlock);
import_exception!(tenure, LockBusy);
import_exception!(tenure, LockError);
import_exception!(tenure, LockLost);
import_exception!(tenure, StoreError);
import_exception!(tenure, StoreUnavailable);

/// The library's advice, and what it means in Python. `tests/test_messages.py` checks that the library still gives it.
const ADVICE: [(&str, &str); 7] = [
    ("`.resizable()`", "`resizable=True`"),
    ("`Client::owner`", "`reentrant=True`"),
    ("and `Client::lock_names` to take several", "and take several locks in a fixed order"),
    ("`Lease::ticket`", "`lease.ticket`"),
    ("was not produced by `encode`", "is malformed"),
    ("`Postgres::migrate`", "`client.migrate()`"),
    ("Build it with the `etcd` feature of the `tenure` crate", ETCD),
];

const ETCD: &str = "Install a released wheel, or install protoc and build with MATURIN_PEP517_ARGS='--features etcd'";

pub(crate) fn in_python_terms(mut message: String) -> String {
    for (rust, python) in ADVICE {
        if message.contains(rust) {
            message = message.replace(rust, python);
        }
    }
    message
}

pub(crate) fn to_python(error: tenure::Error) -> PyErr {
    let message = in_python_terms(error.to_string());
    match error.kind() {
        ErrorKind::Timeout => LockBusy::new_err(message),
        ErrorKind::Lost => LockLost::new_err(message),
        ErrorKind::Deadlock => Deadlock::new_err(message),
        ErrorKind::Unavailable | ErrorKind::NoReply => StoreUnavailable::new_err(message),
        // With a cause, it's the server or a file that is invalid.
        ErrorKind::Invalid if cause(&error) == Cause::Other => PyValueError::new_err(message),
        ErrorKind::Mismatch | ErrorKind::ReentryLimit | ErrorKind::Overloaded | ErrorKind::Closed => {
            LockError::new_err(message)
        }
        _ => StoreError::new_err(message),
    }
}

/// The error for using `what` in a forked child.
pub(crate) fn inherited(what: &str) -> PyErr {
    LockError::new_err(format!("{what} belongs to the process that this one was forked from"))
}
