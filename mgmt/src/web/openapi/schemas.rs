//! The JSON schemas of the HTTP API's responses. A row's keys come from its list's columns; the types are declared
//! here, and `tests/powerflex/openapi.rs` checks them against a real cluster.
//!
//! Every object allows additional properties, so that a generated client keeps working when a release adds a key.

use serde_json::{Map, Value, json};

use super::pascal_case;
use crate::web::{
    action::{Action, Creates, actions},
    api_collections::Collection,
    lists::List,
};

/// The keys of columns that hold text. Several names are one string, separated by commas.
const TEXT_KEYS: &str = "access acknowledged_by address approved at client device driver failure id keep kind labels \
    mapped_to name object on path pool primary_device reason remark role rule server severity state text time_zone \
    user version volume what who";
/// The keys of columns that hold a count or an id. Keys that end in `_bytes` or `_ms` need no entry.
const INTEGER_KEYS: &str = "bandwidth_limit copies devices every_minutes expired foreign forged groups_done \
    groups_left in_sync iops_limit joining keys lag leads limit mdm min_in_sync placement_groups reads replayed \
    revision revoked sessions used volume_id volumes writes";

/// Returns the document's named schemas.
pub(super) fn components() -> Map<String, Value> {
    let rate = || json!({"type": "number"});
    let status = json!({
        "health": {"type": "string", "description": "`ok`, `degraded` or `critical`"},
        "reasons": array(reference("HealthReason")),
        "leader": integer(), "term": integer(), "revision": integer(),
        "capacity_bytes": integer(), "used_bytes": integer(), "provisioned_bytes": integer(),
        "writable_bytes": nullable(integer()),
        "open_alerts": integer(),
        "read_at": time(),
        "silent_since": described(nullable(time()), "When the cluster stopped answering; null while it answers"),
    });
    let volume_io = json!({
        "volume": text(), "client": text(),
        "reads_per_second": rate(), "writes_per_second": rate(), "bytes_per_second": rate(),
    });
    let mut history_point = json!({"at": time()});
    for metric in crate::object_history::OBJECT_METRICS {
        history_point[metric.name()] = nullable(rate());
    }
    let fixed = [
        ("Error", json!({"error": described(text(), "The reason")})),
        ("Status", status),
        (
            "HealthReason",
            json!({
                "object": text(), "severity": text(), "why": text(),
                "code": text(), "cause": text(), "remedy": text(), "since": nullable(text()),
            }),
        ),
        ("Samples", json!({"span_s": integer(), "points": array(reference("Sample"))})),
        ("Sample", json!({"at": time(), "mean": rate(), "most": rate()})),
        ("History", json!({"span_s": integer(), "points": array(reference("HistoryPoint"))})),
        ("HistoryPoint", history_point),
        ("Explanation", json!({"object": text(), "state": text(), "causes": array(reference("Cause"))})),
        ("Cause", json!({"what": text(), "who": text(), "revision": integer()})),
        ("VolumeIo", volume_io),
        ("TokenAudit", json!({"records": integer(), "broken_at": integer(), "head": text()})),
    ];
    let mut all: Map<_, _> = fixed.into_iter().map(|(name, keys)| (name.to_owned(), object(keys))).collect();
    for collection in Collection::all() {
        let columns = collection.columns().iter();
        let keys = columns.map(|(key, title)| ((*key).to_owned(), described(column(collection, key), title)));
        all.insert(pascal_case(&collection.singular()), object(Value::Object(keys.collect())));
    }
    all.extend(actions().map(action_result));
    all
}

/// Returns the name and the schema of a successful action's response.
pub(super) fn action_result(action: &Action) -> (String, Value) {
    let mut keys = json!({"done": described(text(), "The result, as a sentence")});
    for (key, what) in action.returns {
        keys[*key] = described(text(), what);
    }
    let mut schema = object(keys);
    schema["properties"]["warnings"] = described(array(text()), "Risks and ignored fields; absent if there are none");
    let (key, created, noun) = match action.creates {
        Some(Creates::One(collection)) => ("object", row(collection), collection.singular()),
        Some(Creates::Several(collection)) => ("objects", array(row(collection)), collection.singular() + "s"),
        None if action.returns.is_empty() => return ("ActionResult".to_owned(), schema),
        None => return (pascal_case(&format!("{} result", action.path.replace('/', " "))), schema),
    };
    schema["properties"][key] = created;
    schema["description"] = json!(format!("`{key}` is absent only if it could not be read; `warnings` then says why."));
    (pascal_case(&format!("created {noun}")), schema)
}

pub(super) fn row(collection: Collection) -> Value {
    reference(&pascal_case(&collection.singular()))
}

pub(super) fn reference(name: &str) -> Value {
    json!({"$ref": format!("#/components/schemas/{name}")})
}

pub(super) fn array(items: Value) -> Value {
    json!({"type": "array", "items": items})
}

pub(super) fn text() -> Value {
    json!({"type": "string"})
}

pub(super) fn integer() -> Value {
    json!({"type": "integer", "format": "int64", "minimum": 0})
}

/// Returns the type of a column's values. An undeclared column allows any value.
fn column(collection: Collection, key: &str) -> Value {
    let is_in = |keys: &str| keys.split(' ').any(|known| known == key);
    match (collection, key) {
        (Collection::List(list @ List::Offsite(_)), _) => offsite_column(list, key),
        (Collection::List(List::Gateways), "discovery_port" | "hosts") => integer(),
        (Collection::List(List::Hosts | List::Gateways), _) => text(),
        (Collection::List(List::Alerts | List::Tokens | List::JOIN_TOKENS), "id")
        | (Collection::List(List::SETTINGS), "value" | "default" | "min" | "max") => integer(),
        (Collection::List(List::Admin(_)), _) if !matches!(key, "valid_for" | "created_at") => text(),
        (Collection::List(List::PlacementGroups), "in_sync" | "copies")
        | (Collection::List(List::Schedules), "volumes") => text(),
        (Collection::List(List::Events), "at") | (_, "protected_until") => nullable(time()),
        (_, "eta" | "valid_for") => described(nullable(integer()), "milliseconds; null if unknown or unlimited"),
        (_, "health" | "fullness" | "paused" | "secure") => text(),
        (_, "allocated_bytes" | "reclaimable_bytes" | "writable_bytes" | "bytes_per_second")
        | (_, "iops" | "filling_percent" | "nearly_full_percent")
        | (Collection::List(List::Servers | List::Devices), "used_bytes") => integer_if_known(),
        _ if key.ends_with("_at") => nullable(time()),
        _ if key.ends_with("_bytes") || key.ends_with("_ms") || is_in(INTEGER_KEYS) => integer(),
        _ if is_in(TEXT_KEYS) => text(),
        _ => json!({}),
    }
}

fn offsite_column(list: List, key: &str) -> Value {
    match (list, key) {
        (List::BACKUP_JOBS, "id") | (List::BACKUPS, "data_bytes" | "stored_bytes") => integer(),
        (_, "age_ms" | "every_ms" | "rpo_ms" | "bandwidth_limit" | "metadata_keep") => integer(),
        (_, "last_transfer_bytes" | "replications") => integer(),
        _ if key.starts_with("keep_") => integer(),
        _ if key.ends_with("_at") => nullable(time()),
        _ if key.ends_with("_ms") => described(nullable(integer()), "null if there is none"),
        _ if key.contains("bytes") => integer_if_known(),
        _ => text(),
    }
}

fn integer_if_known() -> Value {
    json!({"anyOf": [integer(), {"type": "string", "maxLength": 0}], "description": "empty while unknown"})
}

/// Returns the schema of an object that has all of these properties.
fn object(properties: Value) -> Value {
    let required: Vec<_> = properties.as_object().into_iter().flat_map(Map::keys).collect();
    json!({"type": "object", "required": required, "properties": properties})
}

fn time() -> Value {
    json!({"type": "string", "format": "date-time"})
}

fn nullable(mut schema: Value) -> Value {
    schema["type"] = json!([schema["type"], "null"]);
    schema
}

/// Adds a description, in front of any that the schema has.
fn described(mut schema: Value, what: &str) -> Value {
    let more = schema["description"].as_str().map(|more| format!(" ({more})")).unwrap_or_default();
    schema["description"] = json!(format!("{what}{more}"));
    schema
}
