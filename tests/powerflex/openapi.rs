//! Validates the responses of the console's HTTP API against its OpenAPI document.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use crate::{
    kit::io::{disk, eventually, expect_block},
    powerflex::{
        SMALL,
        fixture::{Gateway, PASSWORD, text},
    },
};

/// Lists whose rows need forged tokens, sustained IO or a second cluster.
const MAY_BE_EMPTY: [&str; 3] = ["/api/v1/refused-tokens", "/api/v1/volumes/busiest", "/api/v1/replications"];

struct Api {
    agent: ureq::Agent,
    url: String,
    key: String,
    document: Value,
}

impl Api {
    /// Sends a GET, or a POST if there is a body, and asserts that the operation at `template` describes the response.
    fn call(&self, template: &str, path: &str, body: Option<Value>) -> (u16, Value) {
        let url = format!("{}{path}", self.url);
        let key = format!("Bearer {}", self.key);
        let (method, response) = match body {
            Some(body) => {
                let request = self.agent.post(url).header("authorization", key).content_type("application/json");
                ("post", request.send(body.to_string()))
            }
            None => ("get", self.agent.get(url).header("authorization", key).call()),
        };
        let mut response = response.unwrap();
        let status = response.status().as_u16();
        let kind = response.body().mime_type().unwrap().to_owned();
        let described = self.resolve(&self.document["paths"][template][method]["responses"][status.to_string()]);
        let schema = &described["content"][&kind]["schema"];
        assert!(schema.is_object(), "{path}: status {status} with {kind} is not in the document");
        let bytes = response.body_mut().read_to_vec().unwrap();
        let value = match kind.as_str() {
            "application/json" => serde_json::from_slice(&bytes).unwrap(),
            _ => json!(String::from_utf8_lossy(&bytes)),
        };
        assert_eq!(self.validate(schema, &value), Ok(()), "{path}");
        (status, value)
    }

    fn get(&self, path: &str) -> (u16, Value) {
        let path = format!("/api/v1/{path}");
        self.call(path.split('?').next().unwrap(), &path, None)
    }

    fn object(&self, list: &str, name: &str) -> (u16, Value) {
        self.call(&format!("/api/v1/{list}/{{name}}"), &format!("/api/v1/{list}/{name}"), None)
    }

    fn post(&self, action: &str, body: Value) -> (u16, Value) {
        let path = format!("/api/v1/{action}");
        self.call(&path, &path, Some(body))
    }

    fn resolve<'a>(&'a self, node: &'a Value) -> &'a Value {
        node["$ref"].as_str().map_or(node, |target| self.document.pointer(&target[1..]).expect(target))
    }

    /// Checks the part of JSON Schema that the document uses. Unlike the document, it rejects undeclared keys.
    fn validate(&self, schema: &Value, value: &Value) -> Result<(), String> {
        for (keyword, rule) in self.resolve(schema).as_object().unwrap() {
            let mut choices = rule.as_array().map_or(std::slice::from_ref(rule), Vec::as_slice).iter();
            let holds = match keyword.as_str() {
                "description" => true,
                "type" => choices.any(|kind| has_type(value, kind.as_str().unwrap())),
                "anyOf" => choices.any(|schema| self.validate(schema, value).is_ok()),
                "required" => choices.all(|key| value.get(key.as_str().unwrap()).is_some()),
                "minimum" => value.as_f64().is_none_or(|number| number >= rule.as_f64().unwrap()),
                "maxLength" => value.as_str().is_none_or(|text| text.len() as u64 <= rule.as_u64().unwrap()),
                "format" => rule != "date-time" || value.as_str().is_none_or(|time| time.get(10..11) == Some("T")),
                "items" => {
                    value.as_array().into_iter().flatten().try_for_each(|item| self.validate(rule, item))?;
                    true
                }
                "properties" => {
                    for (key, item) in value.as_object().into_iter().flatten() {
                        let schema = rule.get(key).ok_or_else(|| format!("`{key}` is not declared"))?;
                        self.validate(schema, item).map_err(|why| format!("{key}: {why}"))?;
                    }
                    true
                }
                other => panic!("the validator does not know `{other}`"),
            };
            if !holds {
                return Err(format!("{value} violates {keyword} {rule}"));
            }
        }
        Ok(())
    }
}

fn has_type(value: &Value, kind: &str) -> bool {
    match value {
        Value::Null => kind == "null",
        Value::Bool(_) => kind == "boolean",
        Value::Number(number) => kind == "number" || (kind == "integer" && !number.is_f64()),
        Value::String(_) => kind == "string",
        Value::Array(_) => kind == "array",
        Value::Object(_) => kind == "object",
    }
}

#[test]
fn responses_match_the_openapi_document() {
    let gateway = Gateway::start(SMALL);
    let cluster = &gateway.cluster;
    let key = text(&cluster.json("key create test --role admin -o json")["key"]);
    let mut api = Api {
        agent: ureq::Agent::config_builder().http_status_as_error(false).proxy(None).build().new_agent(),
        url: format!("http://{}", cluster.at(5000)),
        document: gateway.send_to_console(&key, "openapi.json", None),
        key,
    };
    check_operation_ids(&api);
    let secret = check_created_objects(&api);
    check_errors(&api);
    check_planted_mismatches(&api);

    // Fill the other lists: IO needs a token, a silent client's attachment is unknown, and a failure starts a rebuild.
    expect_block(&mut disk(cluster), 0, 0);
    cluster.expect(0, "sdc add silent");
    assert_eq!(api.post("volumes/map", json!({"volume": "db", "client": "silent", "access": "default"})).0, 200);
    cluster.expect(0, "cluster authority rotate");
    assert_eq!(api.post("clients/join", json!({})).0, 200);
    assert_eq!(api.post("fault-sets/create", json!({"name": "rack"})).0, 200);
    std::fs::create_dir(cluster.dir().join("backups")).unwrap();
    let target = json!({"name": "near", "workers": "sdc1", "url": cluster.dir().join("backups")});
    assert_eq!(api.post("backup-targets/create", target).0, 200);
    assert_eq!(api.post("backup-schedules/set", json!({"schedule": "daily", "keep_last": 1})).0, 200);
    assert_eq!(api.post("backups/create", json!({"volumes": "demo"})).0, 200);
    eventually("the backup", || (api.get("newest-backups").1 != json!([])).then_some(()));
    assert_eq!(api.post("peers/invite", json!({"name": "west", "workers": "sdc1"})).0, 200);
    let port = cluster.at(8005).port();
    let gateway = json!({"client": "sdc1", "address": format!("127.0.44.1:{port}"), "discovery_port": port});
    assert_eq!(api.post("gateways/enable", gateway).0, 200);
    assert_eq!(api.post("hosts/create", json!({"name": "web", "nqn": "nqn.2014-08.com.example:web"})).0, 200);
    assert_eq!(api.post("volumes/map", json!({"volume": "demo", "client": "web", "access": "default"})).0, 200);
    assert!(api.post("hosts/authentication", json!({"host": "web"})).1.to_string().contains("dhchap_secret"));
    assert!(text(&api.post("hosts/connect-command", json!({"host": "web"})).1["command"]).starts_with("nvme "));
    assert_eq!(api.post("hosts/networks", json!({"host": "web", "networks": "192.0.2.7, ::1"})).0, 200);
    assert_eq!(api.post("hosts/networks", json!({"host": "web", "networks": ""})).0, 400);
    assert_eq!(cluster.json("host show web -o json")["networks"], json!(["192.0.2.7/32", "::1/128"]));
    let host = json!({"name": "nova", "nqn": "nqn.nova", "identifiers": "powerflex", "networks": "192.0.2.0/24"});
    assert_eq!(api.post("hosts/create", host).0, 200);
    assert_eq!(api.post("volumes/map", json!({"volume": "db", "client": "nova", "access": "default"})).0, 200);
    eventually("its device", || api.get("attachments").1.to_string().contains("nvme-eui.f7").then_some(()));
    assert_eq!(api.post("hosts/policy", json!({"networks": "192.0.2.0/24"})).0, 200);
    assert_eq!(cluster.json("host policy -o json")["networks"], json!(["192.0.2.0/24"]));
    let receiver = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}/hook", receiver.local_addr().unwrap());
    assert_eq!(api.post("alerts/webhook", json!({"url": url})).0, 200);
    cluster.kill("sds2");
    check_every_get(&api);

    api.key = secret;
    assert_eq!((api.get("volumes").0, api.object("users", "ann").0), (200, 403));
    assert_eq!(api.get("alerts/channels").0, 403);
    api.key = "wrong".to_owned();
    assert_eq!(api.object("volumes", "db").0, 401);
}

fn check_operation_ids(api: &Api) {
    let paths = api.document["paths"].as_object().unwrap();
    let operations: Vec<_> = paths.values().flat_map(|methods| methods.as_object().unwrap().values()).collect();
    let ids: BTreeSet<_> = operations.iter().map(|operation| text(&operation["operationId"])).collect();
    assert!(ids.len() > 60 && ids.len() == operations.len(), "{ids:?}");
}

/// Returns the secret of a new API key with the monitor role.
fn check_created_objects(api: &Api) -> String {
    let create = |action: &str, body, name: &str| {
        let (status, reply) = api.post(action, body);
        assert!(status == 200 && reply["object"]["name"] == name, "{action}: {reply}");
        reply
    };
    let volume = create("volumes/create", json!({"name": "db", "pool": "default", "size": "1GiB"}), "db");
    assert_eq!(volume["object"]["size_bytes"], 1 << 30);
    create("volumes/snapshot", json!({"volume": "db", "name": "a"}), "db@a");
    // An object may have the name of an action.
    create("volumes/clone", json!({"volume": "db@a", "name": "create"}), "create");
    assert_eq!(api.object("volumes", "create").1["name"], "create");
    let (_, group) = api.post("volumes/snapshot-group", json!({"volumes": "db,create", "name": "g"}));
    assert_eq!([&group["objects"][0]["name"], &group["objects"][1]["name"]], ["db@g", "create@g"]);
    assert_eq!(api.post("volumes/delete", json!({"volume": "create", "again": "create"})).0, 200);
    create("volumes/undelete", json!({"snapshot": "create@g"}), "create");
    create("schedules/create", json!({"schedule": "daily", "every": "1d", "keep": "7"}), "daily");
    create("projects/create", json!({"name": "shop", "quota": "1TiB"}), "shop");
    create("users/create", json!({"name": "ann", "password": PASSWORD, "role": "monitor"}), "ann");
    assert_eq!(api.get("snapshots?volume=db").1[0]["volume"], "db");
    assert_eq!(api.get("snapshots?volume=demo").1, json!([]));
    text(&create("keys/create", json!({"name": "watch", "role": "monitor", "days": 1}), "watch")["key"])
}

fn check_errors(api: &Api) {
    for path in ["volumes?format=xml", "volumes?q=a&q=b", "why?object=a&object=b", "samples"] {
        assert_eq!(api.get(path).0, 400, "{path}");
    }
    assert_eq!((api.get("snapshots?volume=absent").0, api.object("snapshots", "db").0), (404, 404));
    assert_eq!(api.post("volumes/create", json!({"name": "db", "pool": "default", "size": "1GiB"})).0, 409);
    let (status, reply) = api.post("volumes/shrink", json!({"volume": "db", "size": "2GiB", "again": "db"}));
    assert!(status == 400 && text(&reply["error"]).starts_with("`size` must be less"), "{reply}");
    assert_ne!(api.post("volumes/resize", json!({"volume": "db", "size": "512MiB"})).0, 200);
}

fn check_planted_mismatches(api: &Api) {
    let schema = json!({"$ref": "#/components/schemas/Volume"});
    let volume = api.object("volumes", "db").1;
    let planted =
        json!({"size_bytes": "1GiB", "name": null, "created_at": "today", "allocated_bytes": "0", "colour": "red"});
    for (key, value) in planted.as_object().unwrap() {
        let mut wrong = volume.clone();
        wrong[key] = value.clone();
        assert!(api.validate(&schema, &wrong).unwrap_err().contains(key));
    }
    assert!(api.validate(&schema, &json!({"name": "db"})).unwrap_err().contains("required"));
}

fn check_every_get(api: &Api) {
    let paths = api.document["paths"].as_object().unwrap();
    let gets: Vec<_> = paths.iter().filter(|(_, methods)| methods["get"].is_object()).collect();
    assert!(gets.len() > 30, "{}", gets.len());
    for (template, methods) in gets {
        let path = template.strip_prefix("/api/v1/").unwrap();
        if let Some(list) = path.strip_suffix("/{name}") {
            assert_eq!(api.object(list, "absent").0, 404, "{template}");
            let key = if ["devices", "backups", "backup-jobs"].contains(&list) { "id" } else { "name" };
            if list != "replications" {
                let name = api.get(list).1.as_array().unwrap().last().unwrap()[key].clone();
                assert_eq!(api.object(list, name.to_string().trim_matches('"')).1[key], name, "{template}");
            }
            continue;
        }
        let query = match path {
            "samples" => "?metric=health",
            "why" | "history" => "?object=volume%20db",
            _ => "",
        };
        eventually(&format!("{template} has content"), || {
            let (status, value) = api.get(&format!("{path}{query}"));
            (status == 200 && (value != json!([]) || MAY_BE_EMPTY.contains(&template.as_str()))).then_some(())
        });
        if methods["get"]["responses"]["200"]["content"]["text/csv"].is_object() {
            assert!(api.get(&format!("{path}?format=csv")).1.is_string(), "{template}");
        }
    }
}
