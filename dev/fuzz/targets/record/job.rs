//! A job's notes, which a client reads from a store in memory.

use std::time::Duration;

use serde_json::Value;
use siphasher::sip128::SipHasher13;
use tenure::internals::job::{Plan, Schedule};
use tenure::store::{Memory, Note, Store};
use tenure::{Client, Key};

use crate::show;

const JOB: &str = "backup";

/// Each line is `state JSON`, or the name of another note, such as `pause`, and its JSON.
pub(crate) fn read_notes(text: &str) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
    runtime.block_on(async {
        let store = Memory::new();
        for (key, note) in text.lines().filter_map(note_in) {
            store.note_store().unwrap().raise(&key, &note).await.unwrap();
        }

        let client = Client::new(store);
        show(client.jobs().await);
        show(client.job(JOB).history().await);

        let schedule = Schedule::every(Duration::from_secs(60), None).unwrap();
        let plan = Plan::new(&client, JOB, schedule, 1, None).unwrap().with_hook(true);
        show(plan.alerts().next().await);
    });
}

fn note_in(line: &str) -> Option<(Key, Note)> {
    let (part, json) = line.split_once(' ')?;
    let (key, version) = if part == "state" {
        (JOB.to_owned(), version_of_state(json).unwrap_or(0))
    } else {
        let hash = SipHasher13::new().hash(JOB.as_bytes()).as_u128();
        (format!("tenure-job:{JOB}:{hash:032x}:{part}"), 1)
    };
    Some((Key::new(key).ok()?, Note::new(version, json.to_owned()).ok()?))
}

/// As `State::version`. A client refuses a state with any other version, and the fuzzer would never guess it.
fn version_of_state(json: &str) -> Option<u128> {
    let state: Value = serde_json::from_str(json).ok()?;
    let number = |value: &Value| u128::from(value.as_u64().unwrap_or(0));
    let run = &state["run"];

    let has_ended = !run["ended"].is_null();
    let step = if has_ended && run["error"].is_null() {
        u128::from(u32::MAX)
    } else {
        2 * number(&run["attempt"]).min(1_000) + u128::from(has_ended)
    };
    Some((number(&run["slot"]) << 64) | (step << 32) | number(&state["revision"]))
}
