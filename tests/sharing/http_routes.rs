//! Every route of the console, of its API and of the PowerFlex API, with one project's credential and another's
//! objects.

use serde_json::{Map, Value, json};

use super::{FOREIGN, others, two_teams};
use crate::{
    kit::io::eventually,
    powerflex::fixture::{Gateway, PASSWORD, basic, ok, text},
};

const NAMES: [&str; 6] = ["bank-db", "bank-idle@bank-snap", "bank-host", "bank-daily", "bank", "demo"];

/// Returns a value for a field of an action on the object `name`.
fn value(field: &str, schema: &Value, name: &str) -> Value {
    match field {
        _ if schema["type"] == "boolean" => json!(false),
        _ if schema["enum"].is_array() => schema["enum"][0].clone(),
        "volume" | "volumes" | "source" if !name.contains('@') => json!(name),
        "volume" => json!("bank-idle"),
        "client" if name != "bank-host" => json!("shop-host"),
        "client" | "snapshot" | "schedule" | "again" | "project" | "user" => json!(name),
        "name" => json!("shop-new-name"),
        "size" => json!("8MiB"),
        "iops" => json!("100"),
        _ => json!(""),
    }
}

/// Panics at the first violation, on MDMs with this planted bug.
fn call_every_route(planted: &str) {
    let mut gateway = Gateway::start_in([("PLANTED_MDM_BUG", planted.to_owned())].into(), "--mdm 1 --sds 2 --sdc 1");
    let bearer = format!("Bearer {}", two_teams(&gateway.cluster).key);
    assert!(gateway.user("create shop-cinder --role operator --project shop", PASSWORD));
    let admin = format!("Bearer {}", gateway.cluster.expect(0, "key create root --role admin -o name").trim());
    eventually("the console has polled", || {
        gateway.fetch(&admin, "/volumes", None).1.contains("bank-db").then_some(())
    });
    let before = others(&gateway.cluster);

    let document: Value = serde_json::from_str(&gateway.fetch(&bearer, "/api/v1/openapi.json", None).1).unwrap();
    let mut pages: Vec<String> = ["/", "/why", "/why?object=volume%20bank-db"].map(String::from).into();
    for (path, methods) in document["paths"].as_object().unwrap() {
        let path = if path.starts_with("/api/") { path.clone() } else { format!("/api/v1{path}") };
        let page = path.replace("/api/v1", "");
        if let Some(action) = methods.get("post") {
            let fields = action["requestBody"]["content"]["application/json"]["schema"]["properties"].as_object();
            let first = fields.and_then(|fields| fields.keys().next()).map_or("", String::as_str);
            pages.extend(["shop-db", "bank-db"].map(|name| format!("/do{page}?{first}={name}&volume={name}")));
            for name in NAMES {
                let body: Map<_, _> = fields
                    .into_iter()
                    .flatten()
                    .map(|(field, schema)| (field.clone(), value(field, schema, name)))
                    .collect();
                let (status, reply) = gateway.fetch(&bearer, &path, Some(&body.into()));
                assert!(status >= 400 || !reply.contains(FOREIGN), "violation: {path} on {name}: {reply}");
            }
        } else if let Some((list, _)) = path.split_once('{') {
            let names = NAMES.iter().chain(&["shop-db", "shop-host", "shop-daily", "default"]);
            pages.extend(
                names.flat_map(|name| [format!("{list}{name}"), format!("{}{name}", list.replace("/api/v1", ""))]),
            );
        } else {
            pages.extend([page, format!("{path}?object=volume%20bank-db&volume=bank-idle"), path]);
        }
    }
    let mut shown = 0;
    for page in pages {
        let (status, body) = gateway.fetch(&bearer, &page, None);
        // A page may repeat the name that its address has.
        let body = NAMES[..4]
            .iter()
            .chain(&["bank-idle"])
            .filter(|name| page.contains(**name))
            .fold(body, |body, name| body.replace(name, ""));
        assert!(!body.contains(FOREIGN) || page.ends_with("/bank"), "violation: {page} gives {status}: {body}");
        assert!(status >= 400 || !page.contains("/bank"), "violation: {page} gives {status}");
        shown += usize::from(status == 200);
    }
    assert!(shown > 40, "only {shown} pages were shown");
    assert_eq!(gateway.fetch(&bearer, "/api/v1/alerts", None).0, 403);
    assert!(gateway.fetch(&bearer, "/volumes/shop-db", None).1.contains("shop-host"));

    // The ids come from an operator of the whole cluster.
    let kinds = ["Volume", "Sdc", "SnapshotPolicy", "VTree", "StoragePool", "ProtectionDomain", "System", "Sds"];
    let all = kinds.map(|kind| (kind, gateway.get(&format!("types/{kind}/instances"))));
    gateway.operator = basic("", &gateway.login("shop-cinder", PASSWORD));
    let own_client = gateway.ids("Sdc").remove(0);
    for (kind, objects) in &all {
        assert!(!gateway.get(&format!("types/{kind}/instances")).to_string().contains(FOREIGN), "violation: {kind}");
        for object in objects.as_array().unwrap() {
            for link in object["links"].as_array().unwrap() {
                let (_, reply) = gateway.send(&gateway.operator, &text(&link["href"]), None);
                assert!(!reply.to_string().contains(FOREIGN), "violation: {link}: {reply}");
            }
            let body = json!({ "sdcId": own_client, "newName": "shop-x", "sizeInGB": "16", "removeMode": "ONLY_ME", "allSdcs": "" });
            for action in [
                "addMappedSdc",
                "removeMappedSdc",
                "setVolumeName",
                "setVolumeSize",
                "removeVolume",
                "removeSdc",
                "removeSnapshotPolicy",
            ] {
                if object.to_string().contains(FOREIGN) {
                    assert!(
                        gateway.post_action(kind, &text(&object["id"]), action, body.clone()).0 >= 400,
                        "violation: {action} on {object}"
                    );
                }
            }
        }
    }
    assert_eq!(others(&gateway.cluster), before, "violation: changed outside the project");
}

#[test]
fn no_route_shows_or_changes_the_objects_of_another_project() {
    call_every_route("");
}

#[test]
#[should_panic(expected = "violation: ")]
fn a_state_machine_that_does_not_check_projects_is_found() {
    call_every_route("unconfined-commands");
}

#[test]
#[should_panic(expected = "violation: ")]
fn lists_that_are_not_filtered_are_found() {
    call_every_route("unconfined-lists");
}

#[test]
fn cinder_works_with_a_projects_user_and_sees_its_quota() {
    let mut gateway = Gateway::start("--mdm 1 --sds 2 --sdc 1");
    gateway.cluster.expect(0, "project create cloud --quota 9GiB");
    gateway.cluster.expect(0, "project assign cloud sdc sdc1");
    assert!(gateway.user("create cinder --role operator --project cloud", PASSWORD));
    gateway.operator = basic("", &gateway.login("cinder", PASSWORD));

    let volume = text(&ok(gateway.new_volume("disk", json!(8)))["id"]);
    ok(gateway.post_action("Volume", &volume, "addMappedSdc", json!({ "sdcId": gateway.ids("Sdc")[0] })));
    let snapshots =
        json!({ "snapshotDefs": [{ "volumeId": volume, "snapshotName": "copy" }], "accessModeLimit": "ReadOnly" });
    ok(gateway.post_action("System", &gateway.ids("System")[0], "snapshotVolumes", snapshots));
    let pool =
        gateway.get(&format!("instances/StoragePool::{}/relationships/Statistics", gateway.ids("StoragePool")[0]));
    assert_eq!((&pool["netUnusedCapacityInKb"], &pool["netCapacityInUseInKb"]), (&json!(1 << 20), &json!(8 << 20)));
    let (status, refusal) = gateway.new_volume("more", json!(8));
    assert!(status >= 400 && text(&refusal["message"]).contains("quota"), "{refusal}");
}
