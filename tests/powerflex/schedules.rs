//! Manages one snapshot schedule through both the console's HTTP API and the PowerFlex API.

use serde_json::{Value, json};

use crate::powerflex::{
    SMALL,
    fixture::{Gateway, ok, refused, text},
};

fn post(api: &Gateway, token: &str, action: &str, body: Value) -> Value {
    api.send_to_console(token, action, Some(&body))
}

#[test]
fn the_console_manages_schedules_and_the_gateway_keeps_their_calendars() {
    let api = Gateway::start(SMALL);
    let key = api.cluster.json("key create test --role operator -o json");
    let token = text(&key["key"]);
    let done = |action, body| {
        let answer = post(&api, &token, action, body);
        assert!(answer["done"].is_string(), "{action}: {answer}");
    };
    let wrong = json!({"schedule": "s", "every": "1d", "keep": "7", "time_zone": "Mars/Olympus"});
    assert!(text(&post(&api, &token, "schedules/create", wrong)["error"]).contains("Mars/Olympus"));
    done(
        "schedules/create",
        json!({"schedule": "s", "every": "1d", "keep": "7", "at": "2:30", "time_zone": "Asia/Tokyo"}),
    );
    let month = post(&api, &token, "schedules/change", json!({"schedule": "s", "every": "1M"}));
    assert!(text(&month["error"]).contains("write 1min for minutes or 1mo for months"), "{month}");
    done("schedules/assign", json!({"schedule": "s", "volume": "demo"}));
    done("schedules/change", json!({"schedule": "s", "on": "sun"}));
    let change = json!({"autoSnapshotCreationCadenceInMin": 60, "numOfRetainedSnapshotsPerLevel": [24, 7]});
    ok(api.post_action("SnapshotPolicy", &api.ids("SnapshotPolicy")[0], "modifySnapshotPolicy", change));
    let row = &api.send_to_console(&token, "schedules", None)[0];
    let shown = ["every_minutes", "keep", "at", "on", "time_zone", "volumes", "state"].map(|key| &row[key]);
    assert_eq!(json!(shown), json!([60, "24,7", "02:30", "sun", "Asia/Tokyo", "demo", "ok"]));
    done("schedules/unassign", json!({"schedule": "s", "volume": "demo"}));
    done("schedules/delete", json!({"schedule": "s", "again": "s"}));

    for words in ["volume create db --size 8MiB", "snapshot create db@safe --protect 1d", "volume delete db --yes"] {
        api.cluster.expect(0, words);
    }
    done("volumes/undelete", json!({"snapshot": "db@safe"}));
    api.cluster.expect(0, "volume show db");
    a_policy_is_paused_secured_and_renamed(&api, &token);
}

fn a_policy_is_paused_secured_and_renamed(api: &Gateway, token: &str) {
    let mut body = json!({"autoSnapshotCreationCadenceInMin": 60, "numOfRetainedSnapshotsPerLevel": [2]});
    body["name"] = json!("p");
    body["paused"] = json!("true");
    body["secureSnapshots"] = json!("true");
    body["snapshotAccessMode"] = json!("ReadWrite");
    refused(api.post("types/SnapshotPolicy/instances", body.clone()), 1, "read-only");
    body["snapshotAccessMode"] = json!("ReadOnly");
    let id = api.create("SnapshotPolicy", body);
    let act = |action, body| ok(api.post_action("SnapshotPolicy", &id, action, body));
    let source = |name: &str| json!({"sourceVolumeId": api.get(&format!("types/Volume/instances/getByName::{name}"))});
    // The policy's state and number of sources, and whether the MDM's schedule has the volume `demo`.
    let state = || {
        let policy = api.object("SnapshotPolicy", &id);
        let sources = api.get(&format!("instances/SnapshotPolicy::{id}/relationships/SourceVolume"));
        assert_eq!(policy["numOfSourceVolumes"], sources.as_array().unwrap().len());
        let scheduled = api.send_to_console(token, "schedules", None)[0]["volumes"].to_string();
        json!([policy["snapshotPolicyState"], policy["numOfSourceVolumes"], scheduled.contains("demo")])
    };
    act("addSourceVolumeToSnapshotPolicy", source("demo"));
    act("addSourceVolumeToSnapshotPolicy", source("db"));
    refused(
        api.post_action("SnapshotPolicy", &id, "addSourceVolumeToSnapshotPolicy", source("db@safe")),
        1,
        "read-only",
    );
    assert_eq!(state(), json!(["Paused", 2, true]));
    act("resumeSnapshotPolicy", json!({}));
    assert_eq!(state(), json!(["Active", 2, true]));
    for _ in 0..2 {
        act("pauseSnapshotPolicy", json!({}));
        assert_eq!(state(), json!(["Paused", 2, true]));
    }
    act("removeSourceVolumeFromSnapshotPolicy", source("demo"));
    act("resumeSnapshotPolicy", json!({}));
    assert_eq!(state(), json!(["Active", 1, false]));
    act("renameSnapshotPolicy", json!({"newName": "q"}));
    let policy = api.object("SnapshotPolicy", &id);
    assert_eq!(json!([policy["name"], policy["secureSnapshots"]]), json!(["q", true]));
}
