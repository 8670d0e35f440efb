//! The OpenAPI document, generated from the list and action tables so that it cannot drift from them.

pub(super) mod responses;
pub(super) mod schemas;

use serde_json::{Map, Value, json};

use super::{
    action::{Action, Field, FieldKind, actions},
    api_collections::Collection,
    lists::{List, columns::Column},
};
use crate::metric_downsampling::Metric;
use schemas::{Schema as _, array, reference, text};

const PREFIX: &str = "/api/v1/";

/// A GET route that is neither a collection nor one of its objects.
struct Route {
    path: &'static str,
    id: &'static str,
    summary: &'static str,
    parameters: &'static [&'static str],
    content: fn() -> Value,
}

const OTHER_ROUTES: [Route; 11] = [
    Route {
        path: "/api/v1/status",
        id: "getStatus",
        summary: "Cluster health and its reasons",
        parameters: &[],
        content: || json_content(responses::Status::schema()),
    },
    Route {
        path: "/api/v1/samples",
        id: "getSamples",
        summary: "The history of one metric",
        parameters: &["metric", "range_s"],
        content: || json_content(responses::Samples::schema()),
    },
    Route {
        path: super::history_api::PATH,
        id: "getHistory",
        summary: "The IO and space of a volume, pool, sds, device or sdc over time; a value that is unknown is null",
        parameters: &["object", "range_s"],
        content: || json_content(responses::History::schema()),
    },
    Route {
        path: "/api/v1/why",
        id: "explainObject",
        summary: "An explanation of an object's state",
        parameters: &["object"],
        content: || json_content(array(responses::Explanation::schema())),
    },
    Route {
        path: "/api/v1/volumes/busiest",
        id: "listBusiestVolumes",
        summary: "The volumes with the most traffic now, and their clients",
        parameters: &[],
        content: || json_content(array(responses::VolumeIo::schema())),
    },
    Route {
        path: "/api/v1/alerts/channels",
        id: "listNotificationChannels",
        summary: "Where alerts are sent, without secrets; for administrators",
        parameters: &[],
        content: || json_content(array(responses::NotificationChannel::schema())),
    },
    Route {
        path: "/api/v1/tokens/audit",
        id: "auditTokens",
        summary: "Verification of the token audit log's hash chain; `broken_at` is 0 if it is intact",
        parameters: &[],
        content: || json_content(responses::TokenAudit::schema()),
    },
    Route {
        path: super::alert_settings::PATH,
        id: "getAlertSettings",
        summary: "The webhook and the e-mail settings, without secrets; null if disabled. Needs the admin role",
        parameters: &[],
        content: || json_content(super::alert_settings::schema()),
    },
    Route {
        path: super::backup_download::PATH,
        id: "downloadBackup",
        summary: "A backup of the cluster's metadata, as a file",
        parameters: &[],
        content: || json!({"application/octet-stream": {"schema": {"type": "string", "format": "binary"}}}),
    },
    Route {
        path: super::support_bundle::PATH,
        id: "downloadSupportBundle",
        summary: "The cluster's state, events and metrics, without secrets, as a .tar.gz file",
        parameters: &[],
        content: || {
            // Client generators omit a response whose only media type they do not know.
            let file = json!({"schema": {"type": "string", "format": "binary"}});
            json!({"application/gzip": file, "application/octet-stream": file})
        },
    },
    Route {
        path: "/api/v1/openapi.json",
        id: "getOpenApiDocument",
        summary: "This document",
        parameters: &[],
        content: || json_content(json!({"type": "object"})),
    },
];

/// The error responses: status, name in the document, and meaning.
const ERRORS: [(&str, &str, &str); 11] = [
    ("400", "BadRequest", "A parameter or field is missing or invalid."),
    ("401", "Unauthorized", "The API key or login token is missing, wrong or expired."),
    ("403", "Forbidden", "The caller's role does not allow this."),
    ("404", "NotFound", "An object that the request names does not exist."),
    ("409", "Conflict", "The cluster's state does not allow this, or the name is taken."),
    ("413", "BodyTooLarge", "The request's body is too large."),
    ("415", "UnsupportedMediaType", "The request's body is not `application/json`."),
    ("429", "LimitReached", "A limit of the cluster was reached."),
    ("502", "BadGateway", "An MDM, a webhook or a mail server failed."),
    ("503", "Unavailable", "The cluster is not responding."),
    ("default", "Failure", "Any other failure."),
];

/// Returns the query parameters that a GET of this path accepts; `None` if the path is not part of the console's HTTP
/// API.
pub(super) fn parameters(path: &str) -> Option<&'static [&'static str]> {
    let rest = path.strip_prefix(PREFIX)?;
    if let Some(route) = OTHER_ROUTES.iter().find(|route| route.path == path) {
        return Some(route.parameters);
    }
    match rest.split_once('/') {
        None => Collection::find(rest).map(list_parameters),
        Some((segment, _)) => Collection::find(segment)?.has_names().then_some(&[]),
    }
}

pub(super) fn document() -> Value {
    let mut paths = Map::new();
    for route in OTHER_ROUTES {
        let mut get = operation(route.id, route.summary, (route.content)());
        get["parameters"] = query(route.parameters, &[]);
        paths.insert(route.path.to_owned(), json!({"get": get}));
    }
    for collection in Collection::all() {
        let path = format!("{PREFIX}{}", collection.segment());
        if collection.has_names() {
            paths.insert(format!("{path}/{{name}}"), json!({"get": get_operation(collection)}));
        }
        paths.insert(path, json!({"get": list_operation(collection)}));
    }
    for action in actions() {
        paths.insert(format!("{PREFIX}{}", action.path), json!({"post": action_operation(action)}));
    }
    let errors = ERRORS.map(|(_, name, meaning)| {
        (name.to_owned(), json!({"description": meaning, "content": json_content(responses::Error::schema())}))
    });
    let mut document = json!({
        "openapi": "3.1.0",
        "info": {"title": "pflex console", "version": env!("CARGO_PKG_VERSION")},
        "components": {
            "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}},
            "schemas": schemas::components(),
            "responses": Map::from_iter(errors),
        },
        "security": [{"token": []}],
        "paths": paths,
    });
    document["paths"]["/api/v1/openapi.json"]["get"]["security"] = json!([]);
    document
}

fn list_parameters(collection: Collection) -> &'static [&'static str] {
    match collection {
        Collection::List(List::Events) => &["q", "sort", "down", "format", "severity", "hours"],
        Collection::List(_) => &["q", "sort", "down", "format"],
        Collection::Snapshots => &["volume", "q", "sort", "down", "format"],
    }
}

fn list_operation(collection: Collection) -> Value {
    let noun = collection.singular();
    let mut content = json_content(array(schemas::row(collection)));
    content["text/csv"] = json!({"schema": text()});
    let mut get = operation(&format!("list{}s", pascal_case(&noun)), &format!("The list of {noun}s"), content);
    get["parameters"] = query(list_parameters(collection), collection.columns());
    get
}

fn get_operation(collection: Collection) -> Value {
    let noun = collection.singular();
    let content = json_content(schemas::row(collection));
    let mut get = operation(&format!("get{}", pascal_case(&noun)), &format!("One {noun}"), content);
    get["parameters"] = json!([{
        "name": "name", "in": "path", "required": true,
        "description": "The object's name, or the id of a device, backup or job", "schema": {"type": "string", "minLength": 1},
    }]);
    get
}

fn action_operation(action: &Action) -> Value {
    let property = |field: &Field| (field.name.to_owned(), schema(field));
    let properties: Map<_, _> = action.fields.iter().map(property).collect();
    let required: Vec<_> = action.fields.iter().filter(|field| field.is_required()).map(|field| field.name).collect();
    let body = json!({"type": "object", "properties": properties, "required": required});
    let (list, verb) = action.path.split_once('/').expect("an action's path is LIST/VERB");
    let content = json_content(reference(&schemas::action_result(action).0));
    let words = format!("{list}-{verb}");
    let (first, rest) = words.split_once('-').expect("it was joined with a hyphen");
    let mut post = operation(&format!("{first}{}", pascal_case(rest)), action.title, content);
    post["description"] = json!(action.description);
    post["requestBody"] = json!({"required": true, "content": json_content(body)});
    post
}

fn operation(id: &str, summary: &str, content: Value) -> Value {
    let mut responses = json!({"200": {"description": "Success.", "content": content}});
    for (status, name, _) in ERRORS {
        responses[status] = json!({"$ref": format!("#/components/responses/{name}")});
    }
    json!({"operationId": id, "summary": summary, "responses": responses})
}

/// Describes query parameters. `columns` are those that `sort` may name.
fn query(names: &[&str], columns: &[Column]) -> Value {
    let choice = |values: Vec<&str>| json!({"type": "string", "enum": values});
    // Other values of `sort` and `down` have always been ignored, so the schema allows them.
    let or_ignored = |known: Value| json!({"anyOf": [known, text()]});
    let parameter = |name: &&str| {
        let (what, schema) = match *name {
            "q" => ("Only rows that contain this text, in any case", text()),
            "sort" => ("The key to sort by", or_ignored(choice(columns.iter().map(|column| column.key).collect()))),
            "down" => ("1 reverses the order of `sort`", or_ignored(choice(vec!["0", "1"]))),
            "format" => (
                "The format of the response; `json` if absent or empty",
                json!({"anyOf": [choice(vec!["json", "csv"]), {"type": "string", "maxLength": 0}]}),
            ),
            "volume" => ("Only those of this volume, which may have been deleted", text()),
            "severity" => {
                ("Only events of this severity or a higher one", or_ignored(choice(vec!["warning", "critical"])))
            }
            "hours" => ("Only the events of this many last hours, if it is a whole number", text()),
            "metric" => ("The metric", choice(Metric::ALL.map(Metric::as_str).to_vec())),
            "range_s" => ("How many seconds to look back; 3600 by default", u64::schema()),
            "object" => ("The object's kind and name, like `volume db`", text()),
            _ => ("", text()),
        };
        let required = matches!(*name, "metric" | "object");
        json!({"name": name, "in": "query", "required": required, "description": what, "schema": schema})
    };
    names.iter().map(parameter).collect()
}

fn json_content(schema: Value) -> Value {
    json!({"application/json": {"schema": schema}})
}

/// Joins words that spaces or hyphens separate: `PlacementGroup`.
fn pascal_case(words: &str) -> String {
    let letters = words.split([' ', '-']).flat_map(str::char_indices);
    letters.map(|(index, letter)| if index == 0 { letter.to_ascii_uppercase() } else { letter }).collect()
}

fn schema(field: &Field) -> Value {
    let label = if field.hint.is_empty() { field.label.to_owned() } else { format!("{}. {}", field.label, field.hint) };
    match field.kind {
        FieldKind::Flag => json!({"type": "boolean", "description": label}),
        FieldKind::Number => json!({"type": "integer", "minimum": 0, "description": label}),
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
        | FieldKind::NewName
        | FieldKind::Lines
        | FieldKind::Existing
        | FieldKind::Client => {
            json!({"type": "string", "description": label})
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn actions_that_share_a_result_schema_return_the_same_keys() {
        let all = schemas::components();
        assert!(actions().any(|action| !action.returns.is_empty()));
        for action in actions() {
            let (name, schema) = schemas::action_result(action);
            assert_eq!(all[&name], schema, "{}", action.path);
        }
    }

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
