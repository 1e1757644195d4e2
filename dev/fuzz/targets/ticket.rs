//! The ticket of a lease as the command reads it: by `Ticket::decode`, or without the quotes that a shell has removed.

#![no_main]

use std::io::Write;

use tenure::Ticket;

#[expect(dead_code, reason = "only the parser runs")]
#[path = "../../../tenure-cli/src/shared"]
mod shared {
    pub(crate) mod exit;
    pub(crate) mod output;
    #[path = "lease/ticket.rs"]
    pub(crate) mod ticket;
}

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    let mut file = tempfile::NamedTempFile::new().unwrap();
    file.write_all(bytes).unwrap();
    let Ok(ticket) = shared::ticket::read(Some(file.path())) else { return };

    assert_eq!(Ticket::decode(&ticket.encode()).unwrap(), ticket);

    let secret = ticket.id().to_string();
    let shown = format!("{ticket} {ticket:?}");
    assert!(!shown.contains(&secret) || format!("{:?}", ticket.name()).contains(&secret), "{shown}");
});
