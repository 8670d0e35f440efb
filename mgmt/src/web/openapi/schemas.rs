//! The JSON schemas of the HTTP API's responses, derived from the types of their values.
//!
//! Every object allows additional properties, so that a generated client keeps working when a release adds a key.

use serde_json::{Map, Value, json};

use super::pascal_case;
use crate::web::{
    action::{Action, Creates, actions},
    api_collections::Collection,
};

/// A type whose JSON values all have one schema.
pub(crate) trait Schema: Into<Value> {
    fn schema() -> Value;
}

/// Milliseconds since 1970, which JSON has as an RFC 3339 time.
pub(crate) struct Timestamp(pub(crate) u64);

impl From<Timestamp> for Value {
    fn from(Timestamp(ms): Timestamp) -> Self {
        crate::formatting::time(ms).into()
    }
}

impl Schema for Timestamp {
    fn schema() -> Value {
        json!({"type": "string", "format": "date-time"})
    }
}

impl Schema for String {
    fn schema() -> Value {
        text()
    }
}

impl Schema for u64 {
    fn schema() -> Value {
        json!({"type": "integer", "format": "int64", "minimum": 0})
    }
}

impl Schema for f64 {
    fn schema() -> Value {
        json!({"type": "number"})
    }
}

impl<T: Schema> Schema for Vec<T> {
    fn schema() -> Value {
        array(T::schema())
    }
}

impl<T: Schema> Schema for Option<T> {
    fn schema() -> Value {
        let mut schema = T::schema();
        schema["type"] = json!([schema["type"], "null"]);
        schema
    }
}

/// Returns the document's named schemas.
pub(super) fn components() -> Map<String, Value> {
    let mut all = super::responses::schemas();
    for collection in Collection::all() {
        let columns = collection.columns().iter();
        let keys = columns.map(|column| (column.key, described((column.schema)(), column.title)));
        all.insert(pascal_case(&collection.singular()), object(keys.collect()));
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

/// Returns the schema of an object that has all of these properties.
pub(super) fn object(properties: Value) -> Value {
    let required: Vec<_> = properties.as_object().into_iter().flat_map(Map::keys).collect();
    json!({"type": "object", "required": required, "properties": properties})
}

/// Adds a description, in front of any that the schema has.
pub(crate) fn described(mut schema: Value, what: &str) -> Value {
    let more = schema["description"].as_str().map(|more| format!(" ({more})")).unwrap_or_default();
    schema["description"] = json!(format!("{what}{more}"));
    schema
}
