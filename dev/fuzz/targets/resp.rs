//! The bytes from a Redis server.

#![no_main]

#[path = "../../../tenure/src/store/builtin/redis/connection/resp.rs"]
mod resp;

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    let Ok(Some((_, length))) = resp::parse(bytes) else { return };

    // The end of a reply must not depend on how the network splits the bytes.
    assert!(matches!(resp::parse(&bytes[..length]), Ok(Some((_, same))) if same == length));
    assert!(matches!(resp::parse(&bytes[..length - 1]), Ok(None)));
});
