//! Records in the shape of the first release, which has the same format number. They are converted when they are read, and
//! get the present shape with their next write.

use serde_json::{Map, Value};

/// The record in the present shape; `None` if it does not have the earlier one.
pub(super) fn convert(record: &[u8]) -> Option<Value> {
    let mut record: Map<String, Value> = serde_json::from_slice(record).ok()?;
    match record.get("kind")?.as_str()? {
        "two-phase" => transaction(&mut record)?,
        "saga" => saga(&mut record)?,
        _ => return None,
    }
    Some(record.into())
}

fn transaction(record: &mut Map<String, Value>) -> Option<()> {
    let (decision, done) = match record.remove("state")?.as_str()? {
        "preparing" => (None, false),
        "committed" => (Some("commit"), false),
        "aborted" => (Some("roll-back"), false),
        "done-committed" => (Some("commit"), true),
        "done-aborted" => (Some("roll-back"), true),
        _ => return None,
    };
    record.extend([("decision".to_owned(), decision.into()), ("done".to_owned(), done.into())]);
    for (field, key, value) in [("participants", "name", "location"), ("heuristics", "participant", "did")] {
        if let Some(list) = record.get_mut(field) {
            let pair = |item: &Value| Some((item.get(key)?.as_str()?.to_owned(), item.get(value)?.clone()));
            *list = list.as_array()?.iter().map(pair).collect::<Option<Map<_, _>>>()?.into();
        }
    }
    Some(())
}

fn saga(record: &mut Map<String, Value>) -> Option<()> {
    let cause = record.get_mut("cause")?;
    *cause = format!("{} failed: {}", cause.get("step")?.as_str()?, cause.get("error")?.as_str()?).into();
    Some(())
}
