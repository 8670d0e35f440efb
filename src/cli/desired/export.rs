//! Writes a cluster's configuration as a file, and the JSON schema of such files. Pure.

use std::fmt::Write as _;

use serde_json::{Map, Value as Json, json};

use super::{
    model::{Cluster, Fields, Key, LIMITS, inherited_limit, links},
    schema::{Field, Kind, Omitted, Place, Spec, VERSION},
    value::{Type, Value, toml_key},
};

/// The same configuration always gives the same text, without ids or times, so that git shows only real changes.
pub(super) fn export(cluster: &Cluster) -> String {
    let mut text = format!("version = {VERSION}\n");
    let mut has_settings = false;
    for (key, fields) in cluster.managed() {
        match key.kind.place() {
            Place::Settings if cluster.is_default_setting(key, fields) => {}
            Place::Settings => {
                let header = if has_settings { "" } else { "\n[settings]\n" };
                let _ = writeln!(text, "{header}{} = {}", toml_key(&key.name), fields.number(Field::Value));
                has_settings = true;
            }
            Place::Top => {
                let path = format!("{}.{}", key.kind, toml_key(&key.name));
                write_object(&mut text, &path, cluster, key, fields);
                let Some((kind, table)) = key.kind.link() else { continue };
                for (key, fields) in links(&cluster.config, kind, &key.name) {
                    if !cluster.foreign.contains_key(key) && cluster.may_manage(kind) {
                        write_object(
                            &mut text,
                            &format!("{path}.{table}.{}", toml_key(&key.other)),
                            cluster,
                            key,
                            fields,
                        );
                    }
                }
            }
            Place::Link { .. } => {}
            Place::Alerts => write_object(&mut text, &format!("alerts.{}", key.kind), cluster, key, fields),
        }
    }
    text
}

fn write_object(text: &mut String, path: &str, cluster: &Cluster, key: &Key, fields: &Fields) {
    let _ = writeln!(text, "\n[{path}]");
    for spec in key.kind.specs() {
        let implied = if key.kind == Kind::Mapping && LIMITS.contains(&spec.field) {
            Some(Value::Number(inherited_limit(|key| cluster.config.get(key), &key.name, spec.field)))
        } else {
            spec.default()
        };
        if let Some(value) = fields.get(spec.field).filter(|value| Some(*value) != implied.as_ref()) {
            let _ = writeln!(text, "{} = {}", spec.field, spec.of.write(value));
        }
    }
}

pub(super) fn json_schema() -> Json {
    let mut top = Map::new();
    let mut alerts = Map::new();
    top.insert("version".to_owned(), json!({"const": VERSION}));
    for kind in Kind::ALL {
        match kind.place() {
            Place::Settings => {
                let value = json!({"type": ["integer", "string", "object"], "description": kind.specs()[0].about});
                top.insert("settings".to_owned(), map_of(value));
            }
            Place::Top => drop(top.insert(kind.to_string(), map_of(object_schema(kind)))),
            Place::Link { .. } => {}
            Place::Alerts => drop(alerts.insert(kind.to_string(), object_schema(kind))),
        }
    }
    top.insert("alerts".to_owned(), closed(alerts, &[]));
    let mut schema = closed(top, &["version"]);
    schema["$schema"] = json!("http://json-schema.org/draft-07/schema#");
    schema["title"] = json!("pflex cluster file");
    schema
}

fn object_schema(kind: Kind) -> Json {
    let specs = kind.specs().iter();
    let mut properties: Map<_, _> = specs.clone().map(|spec| (spec.field.to_string(), key_schema(spec))).collect();
    properties.extend(kind.link().map(|(link, table)| (table.to_owned(), map_of(object_schema(link)))));
    let required = specs.filter(|spec| spec.omitted == Omitted::Required).map(|spec| spec.field.as_str());
    closed(properties, &required.collect::<Vec<_>>())
}

fn key_schema(spec: &Spec) -> Json {
    let mut schema = match spec.of {
        Type::Flag => json!({"type": "boolean"}),
        Type::Number(least, most) => json!({"type": "integer", "minimum": least, "maximum": most}),
        Type::Size | Type::VolumeSize | Type::Rate | Type::Minutes => json!({"type": ["string", "integer"]}),
        Type::Text | Type::Parsed(_) | Type::Name(_) | Type::KeyFile => json!({"type": "string"}),
        Type::Choice(words) => json!({"enum": words}),
        Type::Names(_) | Type::Texts => json!({"type": "array", "items": {"type": "string"}}),
        Type::Counts => json!({"type": "array", "minItems": 1, "items": {"type": "integer", "minimum": 1}}),
        Type::Labels => map_of(json!({"type": "string"})),
        Type::Secret => json!({"type": "string", "pattern": "^(file|env):."}),
    };
    schema["description"] = json!(spec.about);
    match spec.omitted {
        Omitted::Word(word) => schema["default"] = json!(word),
        Omitted::Count(count) => schema["default"] = json!(count),
        Omitted::Required | Omitted::Zero | Omitted::Derived => {}
    }
    schema
}

fn map_of(value: Json) -> Json {
    json!({"type": "object", "additionalProperties": value})
}

fn closed(properties: Map<String, Json>, required: &[&str]) -> Json {
    json!({"type": "object", "properties": properties, "required": required, "additionalProperties": false})
}
