//! Records in the shape of the first release, which has the same format number. They are converted when they are read,
//! and get the present shape with their next write.

use serde_json::{Map, Value};

/// Converts a JSON record from the shape of the first release to the present one. Returns `None` if it does not have
/// that earlier shape.
pub(super) fn convert(record: &[u8]) -> Option<Value> {
    let mut record: Map<String, Value> = serde_json::from_slice(record).ok()?;
    match record.get("kind")?.as_str()? {
        "two-phase" => convert_transaction(&mut record)?,
        "saga" => convert_saga(&mut record)?,
        _ => return None,
    }
    Some(Value::Object(record))
}

/// Converts the record of a two-phase transaction in place. It splits `state` into `decision` and `done`, and turns two
/// lists into maps. Returns `None` if the record does not have the earlier shape.
fn convert_transaction(record: &mut Map<String, Value>) -> Option<()> {
    let (decision, done) = match record.remove("state")?.as_str()? {
        "preparing" => (None, false),
        "committed" => (Some("commit"), false),
        "aborted" => (Some("roll-back"), false),
        "done-committed" => (Some("commit"), true),
        "done-aborted" => (Some("roll-back"), true),
        _ => return None,
    };
    record.insert("decision".to_owned(), Value::from(decision));
    record.insert("done".to_owned(), Value::from(done));

    // `[{"name": N, "location": L}]` becomes `{N: L}`.
    if let Some(participants) = record.get_mut("participants") {
        *participants = list_to_map(participants, "name", "location")?;
    }
    // `[{"participant": P, "did": D}]` becomes `{P: D}`.
    if let Some(heuristics) = record.get_mut("heuristics") {
        *heuristics = list_to_map(heuristics, "participant", "did")?;
    }
    Some(())
}

/// Turns a list of objects into a map. One field of each object becomes its key, and another one its value.
fn list_to_map(list: &Value, key_field: &str, value_field: &str) -> Option<Value> {
    let mut map = Map::new();
    for item in list.as_array()? {
        let key = item.get(key_field)?.as_str()?;
        let value = item.get(value_field)?;
        map.insert(key.to_owned(), value.clone());
    }
    Some(Value::Object(map))
}

/// Turns the object `cause` into one text. Returns `None` if the record has another shape.
fn convert_saga(record: &mut Map<String, Value>) -> Option<()> {
    let cause = record.get_mut("cause")?;
    let step = cause.get("step")?.as_str()?;
    let error = cause.get("error")?.as_str()?;
    *cause = Value::String(format!("{step} failed: {error}"));
    Some(())
}
