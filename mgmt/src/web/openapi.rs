//! The OpenAPI document, generated from the list and action tables so that it cannot drift from them.

use serde_json::{Map, Value, json};

use super::{
    action::{ACTIONS, FieldKind},
    lists::List,
};

/// The OpenAPI document's routes that are neither object lists nor actions: path, description and parameter names.
const OTHER_ROUTES: [(&str, &str, &[&str]); 7] = [
    ("/api/v1/status", "Cluster health and its reasons", &[]),
    ("/api/v1/samples", "The history of one metric", &["metric", "range_s"]),
    ("/api/v1/why", "An explanation of an object's state", &["object"]),
    ("/api/v1/volumes/busiest", "The volumes with the most traffic now, and their clients", &[]),
    ("/api/v1/tokens/audit", "Verification of the token audit log's hash chain; `broken_at` is 0 if it is intact", &[]),
    (super::backup_download::PATH, "A backup of the cluster's metadata, as a file", &[]),
    ("/api/v1/openapi.json", "This document", &[]),
];

const LIST_PARAMETERS: &[&str] = &["q", "sort", "down", "format"];

/// Returns the query parameters that a GET of this path accepts; `None` if the path is not part of the console's HTTP
/// API.
pub(super) fn parameters(path: &str) -> Option<&'static [&'static str]> {
    let list = path.strip_prefix("/api/v1")?;
    let other = OTHER_ROUTES.iter().find(|(other, ..)| *other == path).map(|(.., parameters)| *parameters);
    other.or_else(|| List::ALL.iter().any(|known| known.path() == list).then_some(LIST_PARAMETERS))
}

pub(super) fn document() -> Value {
    let mut paths = Map::new();
    for (path, what, parameters) in OTHER_ROUTES {
        paths.insert(path.to_owned(), json!({"get": get(what, parameters)}));
    }
    for list in List::ALL {
        let what = format!("The list “{}”, filtered by `q`, as `json` or `csv`", list.title());
        paths.insert(format!("/api/v1{}", list.path()), json!({"get": get(&what, LIST_PARAMETERS)}));
    }
    for action in ACTIONS {
        let field = |field: &super::action::Field| (field.name.to_owned(), schema(field.kind, field.label));
        let properties: Map<_, _> = action.fields.iter().map(field).collect();
        let required = action
            .fields
            .iter()
            .filter(|field| !field.is_optional && !matches!(field.kind, FieldKind::Secret | FieldKind::Optional));
        let required: Vec<_> = required.map(|field| field.name).collect();
        let body = json!({"type": "object", "properties": properties, "required": required});
        let post = json!({
            "summary": action.title,
            "description": action.description,
            "requestBody": {"required": true, "content": {"application/json": {"schema": body}}},
            "responses": {
                "200": {"description": "Success. `done` describes the result; `warnings`, if present, lists risks and ignored fields."},
                "default": {"description": "Failure. `error` gives the reason."},
            },
        });
        paths.insert(format!("/api/v1/{}", action.path), json!({"post": post}));
    }
    json!({
        "openapi": "3.1.0",
        "info": {"title": "pflex console", "version": env!("CARGO_PKG_VERSION")},
        "components": {"securitySchemes": {"token": {"type": "http", "scheme": "bearer"}}},
        "security": [{"token": []}],
        "paths": paths,
    })
}

fn get(what: &str, parameters: &[&str]) -> Value {
    let parameter = |name: &&str| json!({"name": name, "in": "query", "schema": {"type": "string"}});
    json!({
        "summary": what,
        "parameters": parameters.iter().map(parameter).collect::<Vec<_>>(),
        "responses": {
            "200": {"description": "Success."},
            "default": {"description": "Failure. `error` gives the reason."},
        },
    })
}

fn schema(kind: FieldKind, label: &str) -> Value {
    match kind {
        FieldKind::Number => json!({"type": "integer", "description": label}),
        FieldKind::Choice(choices) => {
            let values: Vec<_> = choices.iter().map(|(value, _)| value).collect();
            json!({"type": "string", "enum": values, "description": label})
        }
        FieldKind::Object
        | FieldKind::ConfirmName
        | FieldKind::Text
        | FieldKind::Optional
        | FieldKind::Password
        | FieldKind::Secret
        | FieldKind::Size
        | FieldKind::Pool
        | FieldKind::Snapshot
        | FieldKind::Client => {
            json!({"type": "string", "description": label})
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_mandatory_fields_are_required() {
        let document = document();
        let required = |path: &str| {
            let body = &document["paths"][path]["post"]["requestBody"]["content"]["application/json"]["schema"];
            body["required"].clone()
        };
        assert_eq!(required("/api/v1/volumes/limit"), json!(["volume", "client"]));
        assert_eq!(required("/api/v1/volumes/create"), json!(["name", "pool", "size"]));
    }
}
