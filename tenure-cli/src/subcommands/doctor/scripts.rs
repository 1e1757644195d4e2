//! Checks what the Lua scripts of a Redis server may use. Some hosted services restrict that.

use tenure::Result;
use tenure::internals::{RedisValue, Session};

use super::finding::Findings;

/// Returns a list of the features that scripts lack.
const LACKING: &str = "
    local lacking = {}
    if not pcall(function() return redis.call('TIME') end) then lacking[#lacking + 1] = 'the command TIME' end
    if not pcall(function() return cmsgpack.pack(0) end) then lacking[#lacking + 1] = 'the library cmsgpack' end
    if not pcall(function() return struct.pack('B', 0) end) then lacking[#lacking + 1] = 'the library struct' end
    return lacking";

pub(super) async fn check(session: &Session, findings: &mut Findings) {
    // If no script runs at all, the store does not open, which is a finding of its own.
    let Ok(RedisValue::List(lacking)) = run(session, LACKING).await else { return };
    if lacking.is_empty() {
        return;
    }

    let names: Vec<String> = lacking.iter().map(RedisValue::text).collect();
    let why = "A free lock may still be granted, but renewals, waiters, shared locks or commits fail.";
    let fix = [
        "allow that in the server's Lua scripts (ACL: +time), or stop all clients and move the locks to another server",
    ];
    findings.error("scripts", format!("they cannot use {}", names.join(", ")), why, &fix);
}

/// A user of locks may call either `SCRIPT LOAD` or `EVAL`.
async fn run(session: &Session, script: &str) -> Result<RedisValue> {
    match session.ask(&["SCRIPT", "LOAD", script]).await? {
        RedisValue::Refused(_) => session.ask(&["EVAL", script, "0"]).await,
        digest => session.ask(&["EVALSHA", &digest.text(), "0"]).await,
    }
}
