//! The PowerFlex API of a real cluster: bad input, roles, faults and statistics. `scripts/test/test-powerflex.sh` runs
//! the real clients, whose scripts are in this directory.

pub(crate) mod fixture;
mod migration;
mod nvme;
mod openapi;
mod parity;
mod schedules;

use std::thread;

use fixture::{Gateway, PASSWORD, basic, ok, refused, start_console, text};
use pflex_jepsen::nbd::NbdClient;
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::kit::io::{MIB, TIMEOUT, block, disk, eventually, expect_block, number};

const SMALL: &str = "--mdm 1 --sds 2 --sdc 1";

#[test]
fn logins_follow_the_clusters_users_and_roles() {
    let api = Gateway::start(SMALL);
    let version = |authorization: &str| api.send(authorization, "/api/version", None);
    assert_eq!(ok(version(&api.operator)), "3.6");
    let tokens: Vec<String> = (0..40).map(|_| api.login("olga", PASSWORD)).collect();
    let events = api.cluster.expect(0, "event list -o json");
    assert_eq!(events.matches("logged in from").count(), 1, "the password is hashed once");

    let mut altered = tokens[0].clone();
    altered.replace_range(56..62, "AAAAAA");
    for wrong in ["", "Basic !", &basic("olga", PASSWORD), &basic("", &altered)] {
        assert_eq!(version(wrong).0, 401, "{wrong}");
    }
    assert_eq!(api.send(&basic("olga", "wrong"), "/api/login", None).0, 401);
    ok(api.send(&basic("olga", &tokens[0]), "/api/logout", None));
    assert_eq!([0, 1].map(|at| version(&format!("Bearer {}", tokens[at])).0), [401, 200]);

    assert!(!api.user("create mona", "sixsix"));
    api.cluster.expect(0, "settings set password.min_length=6");
    assert!(api.user("create mona", "sixsix"));
    let login = ok(api.send("", "/rest/auth/login", Some(r#"{"username": "mona", "password": "sixsix"}"#)));
    let monitor = format!("Bearer {}", text(&login["access_token"]));
    ok(api.send(&monitor, "/api/types/Volume/instances", None));
    assert_eq!(api.send(&monitor, "/api/types/ProtectionDomain/instances", Some(r#"{"name": "d"}"#)).0, 403);
    assert_eq!(api.send(&monitor, "/rest/auth/logout", Some(&login.to_string())).0, 204);
    assert_eq!(version(&monitor).0, 401);

    // Cinder does not log in again after a 401, so its token and the certificate must survive a console restart.
    api.cluster.kill("mgmt1");
    eventually("the console exits", || std::net::TcpStream::connect(api.cluster.at(5000)).err());
    start_console(&api.cluster);
    assert_eq!(api.ids("Volume").len(), 1);

    api.login("olga", PASSWORD);
    assert!(api.user("passwd olga", "another password"));
    assert_eq!(api.send(&basic("olga", PASSWORD), "/api/login", None).0, 401);
    assert_eq!(api.send(&api.operator, "/api/types/Volume/instances", None).0, 401);
}

#[test]
fn objects_are_as_clients_expect_them() {
    let api = Gateway::start(SMALL);
    bad_input_is_named(&api);
    capacity_is_exact(&api);
    mappings_keep_their_conditions(&api);
    pools_have_the_clusters_thresholds_or_their_own(&api);
    settings_are_kept_or_refused(&api);
    for kind in "System ProtectionDomain StoragePool FaultSet Sds Device Sdc Volume VTree".split(' ') {
        for link in api.object(kind, &api.ids(kind)[0])["links"].as_array().unwrap() {
            ok(api.send(&api.operator, &text(&link["href"]), None));
        }
    }
}

fn bad_input_is_named(api: &Gateway) {
    let get = |path: &str| api.send(&api.operator, &format!("/api/{path}"), None);
    refused(get("instances/Volume::f7000000000000ff"), 79, "Could not find the volume");
    refused(get("types/Volume/instances/getByName::id:1"), 79, "Could not find the volume");
    refused(get("instances/Volume::xyz"), 0, "must be a hexadecimal number");
    refused(api.post_action("Volume", &api.ids("StoragePool")[0], "removeVolume", json!({})), 1, "id of a StoragePool");
    assert_eq!([get("").0, get("types/Nothing/instances").0, get("%ff").0], [404; 3]);
    assert_eq!([api.get("types/Sdt/instances"), api.get("V1/Deployment")], [json!([]), json!([])]);
    refused(api.post("types/Sdr/instances", json!({})), 1, "does not support");
    for body in ["{", "[]", "{}"] {
        assert_eq!(api.send(&api.operator, "/api/types/Volume/instances", Some(body)).0, 400, "{body}");
    }
    refused(api.new_volume("demo", json!(8)), 1, "Volume name already in use. Please use a different name.");
    refused(api.new_volume("a b", json!(8)), 1, "not allowed");
    for (size, words) in [(json!("-8"), "whole number"), (json!(0), "must not be 0"), (json!(u64::MAX), "1 PiB")] {
        refused(api.new_volume("v", size), 1, words);
    }
    let unnamed = text(&ok(api.new_volume("", json!(1)))["id"]);
    assert_eq!(api.object("Volume", &unnamed)["name"], format!("volume-{unnamed}"));
    ok(api.post_action("Volume", &unnamed, "removeVolume", json!({ "removeMode": "ONLY_ME" })));
}

fn capacity_is_exact(api: &Gateway) {
    let pool = &api.ids("StoragePool")[0];
    let figure = |name: &str| {
        let body = json!({ "properties": [name], "ids": [pool] });
        number(&ok(api.post("types/StoragePool/instances/action/querySelectedStatistics", body))[pool], name)
    };
    let capacity = number(&api.cluster.json("pool show default -o json"), "capacity_bytes") / 1_024;
    assert_eq!([figure("netUnusedCapacityInKb"), figure("misspelt")], [capacity, 0]);
    let mut disk = disk(&api.cluster);
    (0..5).for_each(|chunk| disk.write(chunk * MIB, &vec![7; MIB as usize], true).unwrap());
    eventually("5 MiB are in use", || (figure("netCapacityInUseInKb") == 5 * 1_024).then_some(()));
    assert_eq!(figure("netUnusedCapacityInKb"), capacity - 5 * 1_024);
    eventually("writes are counted", || {
        disk.write(0, &block(1), false).unwrap();
        let statistics = api.get(&format!("instances/StoragePool::{pool}/relationships/Statistics"));
        (number(&statistics["userDataWriteBwc"], "totalWeightInKb") > 0).then_some(())
    });

    // Exactly the reported free capacity can be provisioned, and not one block more.
    let left = figure("volumeAllocationLimitInKb") / 4 * 4;
    api.cluster.expect(4, &format!("volume create all --size {}KiB", left + 4));
    api.cluster.expect(0, &format!("volume create all --size {left}KiB"));
    assert_eq!(figure("thinCapacityAllocatedInKb"), 2 * (left + (1 << 20)));
    assert_eq!([figure("capacityAvailableForVolumeAllocationInKb"), figure("numOfVolumes")], [0, 2]);
    api.cluster.expect(0, "volume delete all --yes");
}

fn mappings_keep_their_conditions(api: &Gateway) {
    api.cluster.expect(0, "sdc add other");
    let id = text(&ok(api.new_volume("+a/b==", json!("10")))["id"]);
    let clients = api.ids("Sdc");
    assert_eq!(api.get("types/Volume/instances/getByName::%252Ba%252Fb%253D%253D"), id);
    assert_eq!(api.get("types/Client/instances/getByIp::127.0.0.1/"), clients[0]);
    let native = api.cluster.json("volume show b64.-a_b.. -o json");
    assert_eq!(native["size_bytes"], 16_u64 << 30);
    let act = |action: &str, body: Value| api.post_action("Volume", &id, action, body);
    refused(act("setVolumeSize", json!({ "sizeInGB": 8 })), 1, "shrink");

    let map = |at: usize| act("addMappedSdc", json!({ "sdcId": clients[at] }));
    let answers = thread::scope(|scope| [0, 1].map(|at| scope.spawn(move || map(at))).map(|it| it.join().unwrap()));
    let winner = answers.iter().position(|answer| answer.0 == 200).unwrap();
    refused(answers[1 - winner].clone(), 1, "is mapped to client");
    refused(map(winner), 81, "already");
    refused(act("removeMappedSdc", json!({ "sdcId": clients[1 - winner] })), 84, "not mapped");
    let guid = text(&api.object("Sdc", &clients[winner])["sdcGuid"]).to_lowercase();
    ok(act("setMappedSdcLimits", json!({ "guid": guid, "bandwidthLimitInKbps": "1025" })));
    ok(act("setMappedSdcLimits", json!({ "guid": guid, "iopsLimit": 20 })));
    refused(act("setVolumeAccessModeLimit", json!({ "accessModeLimit": "ReadOnly" })), 1, "mapped read-write");
    ok(act("setVolumeMappingAccessMode", json!({ "guid": guid, "accessMode": "ReadOnly" })));
    let info = api.object("Volume", &id)["mappedSdcInfo"][0].take();
    assert_eq!(json!([info["accessMode"], info["limitIops"], info["limitBwInMbps"]]), json!(["ReadOnly", 20, 2]));

    // The command line refuses the same changes as the PowerFlex API.
    assert_eq!(api.cluster.json("sdc show id:1 -o json")["name"], "sdc1");
    let by_id = format!("id:{}", native["id"]);
    let loser = ["other", "sdc1"][winner];
    assert_eq!(api.cluster.json(&format!("volume access-limit {by_id} ro -o json"))["access_limit"], "ro");
    assert_eq!(api.object("Volume", &id)["accessModeLimit"], "ReadOnly");
    api.cluster.expect(4, &format!("volume map {by_id} {loser}"));
    api.cluster.expect(4, &format!("volume map {by_id} {loser} --access ro --exclusive"));
    ok(act("addMappedSdc", json!({ "sdcId": clients[1 - winner], "allowMultipleMappings": "TRUE" })));
    ok(act("removeMappedSdc", json!({ "allSdcs": "" })));
    assert_eq!(api.object("Volume", &id).get("mappedSdcInfo"), Some(&Value::Null));
    api.cluster.expect(0, &format!("volume delete {by_id} --yes"));
    refused(act("removeVolume", json!({})), 79, "Could not find the volume");
}

fn pools_have_the_clusters_thresholds_or_their_own(api: &Gateway) {
    assert!(api.user("create ada --role admin", PASSWORD));
    let admin = basic("", &api.login("ada", PASSWORD));
    let set = |user: &str, kind: &str, high: u32| {
        let body = json!({ "capacityAlertHighThresholdPercent": high, "capacityAlertCriticalThresholdPercent": "90" });
        let path = format!("/api/instances/{kind}::{}/action/setCapacityAlertThresholds", api.ids(kind)[0]);
        api.send(user, &path, Some(&body.to_string()))
    };
    api.cluster.expect(0, "pool create second --domain default");
    let high = || [0, 1].map(|pool| api.get("types/StoragePool/instances")[pool]["capacityAlertHighThreshold"].take());
    ok(set(&api.operator, "System", 80));
    assert_eq!(set(&api.operator, "System", 70).0, 403);
    refused(set(&admin, "System", 101), 1, "pool.filling_percent");
    refused(set(&api.operator, "StoragePool", 95), 1, "must not exceed");
    ok(set(&api.operator, "StoragePool", 70));
    assert_eq!(high(), [70, 80]);
    ok(set(&admin, "System", 60));
    assert_eq!(high(), [70, 60]);
}

fn settings_are_kept_or_refused(api: &Gateway) {
    let domain = api.create("ProtectionDomain", json!({ "name": "east" }));
    let new_pool = |name, spare| json!({ "name": name, "protectionDomainId": domain, "sparePercentage": spare });
    refused(api.post("types/StoragePool/instances", new_pool("default", 10)), 1, "across all domains");
    refused(api.post("types/StoragePool/instances", new_pool("fast", 200)), 1, "spare");
    let pool = api.create("StoragePool", new_pool("fast", 25));
    let act = |action: &str, body: Value| api.post_action("StoragePool", &pool, action, body);
    ok(act("setMediaType", json!({ "mediaType": "SSD" })));
    ok(act("setRebuildEnabled", json!({ "rebuildEnabled": "False" })));
    ok(act("setStoragePoolName", json!({ "name": "flash" })));
    ok(act("setUseRmcache", json!({ "useRmcache": "FALSE" })));
    refused(act("setUseRmcache", json!({ "useRmcache": true })), 1, "useRmcache");
    ok(act("disableRfcache", json!({})));
    refused(act("enableRfcache", json!({})), 1, "useRfcache");
    let now = api.object("StoragePool", &pool);
    assert_eq!(json!([now["mediaType"], now["sparePercentage"], now["rebuildEnabled"]]), json!(["SSD", 25, false]));
    assert_eq!(api.cluster.json("label list pool flash -o json")[0]["value"], "SSD");
    assert_eq!(api.cluster.json("label unset pool flash powerflex.media-type -o json"), json!([]));

    let set = api.create("FaultSet", json!({ "name": "rack", "protectionDomainId": domain }));
    let ip = json!({ "ip": "127.0.0.9", "role": "all" });
    let sds = json!({ "name": "new", "protectionDomainId": domain, "faultSetId": set, "sdsIpList": [{ "SdsIp": ip }] });
    let sds = api.create("Sds", sds);
    assert_eq!(api.get(&format!("instances/FaultSet::{set}/relationships/Sds"))[0]["ipList"], json!([ip]));
    ok(api.post_action("Sds", &sds, "removeSds", json!({})));

    let mut device = api.get("types/Device/instances")[0].take();
    device["name"] = json!("d0");
    device["deviceCurrentPathname"] = json!("/dev/none");
    device["capacityLimitInKb"].take();
    refused(api.post("types/Device/instances", device.clone()), 1, "has not registered");
    device["deviceCurrentPathname"] = device["deviceCurrentPathName"].take();
    assert_eq!(api.object("Device", &api.create("Device", device))["name"], "d0");

    let approval = json!({ "sdcGuid": api.get("types/Sdc/instances")[1]["sdcGuid"], "name": "host2" });
    let approved = ok(api.post_action("System", &api.ids("System")[0], "approveSdc", approval));
    assert_eq!(api.object("Sdc", &text(&approved["id"]))["name"], "host2");
}

#[test]
fn neither_api_restores_under_a_silent_reader() {
    let api = Gateway::start(SMALL);
    let demo = &api.ids("Volume")[0];
    let key = text(&api.cluster.json("key create test --role operator -o json")["key"]);
    api.cluster.expect(0, "volume map demo sdc1 --access ro");
    api.cluster.expect(0, "snapshot create demo@a");
    let source = json!({ "srcVolumeId": api.ids("Volume").into_iter().find(|id| id != demo) });
    let restore = json!({ "volume": "demo", "snapshot": "demo@a", "again": "demo" });
    api.cluster.kill("sdc1");
    refused(api.post_action("Volume", demo, "overwriteVolumeContent", source.clone()), 1, "unreachable sdc1");
    let answer = api.send_to_console(&key, "volumes/restore", Some(&restore)).to_string();
    assert!(answer.contains("unreachable sdc1") && api.ids("Volume").len() == 2, "{answer}");
    api.cluster.expect(0, "volume unmap demo sdc1 --yes");
    ok(api.post_action("Volume", demo, "overwriteVolumeContent", source));
}

#[test]
fn snapshots_are_volumes_with_the_data_of_their_moment() {
    let api = Gateway::start(SMALL);
    let demo = &api.ids("Volume")[0];
    let sdc = json!({ "sdcId": api.ids("Sdc")[0] });
    let take = |definitions: Value, limit: &str| {
        let body = json!({ "snapshotDefs": definitions, "accessModeLimit": limit });
        api.post("instances/System/action/snapshotVolumes", body)
    };
    let snapshot = |of: &str, name: &str, limit| {
        text(&ok(take(json!([{ "volumeId": of, "snapshotName": name }]), limit))["volumeIdList"][0])
    };
    disk(&api.cluster).write(0, &block(1), true).unwrap();
    let frozen = snapshot(demo, "frozen", "ReadOnly");
    disk(&api.cluster).write(0, &block(2), true).unwrap();
    refused(take(json!([{ "volumeId": demo, "snapshotName": "frozen" }]), ""), 1, "Volume name already in use");
    let child = snapshot(&frozen, "child", "ReadWrite");
    let shown = api.object("Volume", &child);
    assert_eq!(json!([shown["volumeType"], shown["ancestorVolumeId"]]), json!(["Snapshot", frozen]));
    ok(api.post_action("Volume", &child, "addMappedSdc", sdc.clone()));
    let mut export =
        eventually("the volume is exported", || NbdClient::open(api.cluster.at(8005), "child", TIMEOUT).ok());
    expect_block(&mut export, 0, 1);
    export.write(0, &block(3), true).unwrap();
    for (source, stamp) in [(&child, 3), (&frozen, 1)] {
        ok(api.post_action("Volume", demo, "overwriteVolumeContent", json!({ "srcVolumeId": source })));
        expect_block(&mut disk(&api.cluster), 0, stamp);
    }
    assert_eq!(api.ids("Volume").len(), 3, "a restore leaves nothing behind");

    let group = ok(take(json!([{ "volumeId": child }, { "volumeId": demo }]), ""));
    assert_eq!(api.object("Volume", &text(&group["volumeIdList"][0]))["ancestorVolumeId"], child);
    let group = json!({ "snapGroupId": group["snapshotGroupId"] });
    assert_eq!(ok(api.post("instances/System/action/removeConsistencyGroupSnapshots", group))["numberOfVolumes"], 2);

    let parent = snapshot(demo, "parent", "");
    let orphan = snapshot(&parent, "orphan", "");
    ok(api.post_action("Volume", &parent, "removeVolume", json!({})));
    assert!(api.object("Volume", &orphan)["ancestorVolumeId"].is_null());
    ok(api.post_action("Volume", &orphan, "removeVolume", json!({})));

    api.cluster.expect(0, "snapshot create demo@native");
    let native = text(&api.get("types/Volume/instances/getByName::demo@native"));
    ok(api.post_action("Volume", &frozen, "setVolumeSize", json!({ "sizeInGB": 8 })));
    assert_eq!(api.object("Volume", &frozen)["accessModeLimit"], "ReadOnly");
    let remove = |id: &str, mode| api.post_action("Volume", id, "removeVolume", json!({ "removeMode": mode }));
    refused(remove(demo, "DESCENDANTS_ONLY"), 1, "nothing was removed");
    ok(api.post_action("Volume", &child, "removeMappedSdc", sdc));
    ok(remove(&frozen, "INCLUDING_DESCENDANTS"));
    assert_eq!(api.ids("Volume"), [demo.as_str(), &native]);
    ok(api.post_action("Volume", &native, "setSnapshotSecurity", json!({ "retentionPeriodInMin": "60" })));
    refused(remove(&native, "ONLY_ME"), 1, "protected");
    a_grown_snapshot_can_be_secure(&api, demo);
}

/// Terraform takes a read-only snapshot, sets its size, and then its retention.
fn a_grown_snapshot_can_be_secure(api: &Gateway, source: &str) {
    let body = json!({ "snapshotDefs": [{ "volumeId": source }], "accessModeLimit": "ReadOnly" });
    let taken = ok(api.post("instances/System/action/snapshotVolumes", body));
    let id = text(&taken["volumeIdList"][0]);
    let act = |action: &str, body: Value| api.post_action("Volume", &id, action, body);
    let retain = |minutes: u32| act("setSnapshotSecurity", json!({ "retentionPeriodInMin": minutes }));
    let limit = |mode: &str| act("setVolumeAccessModeLimit", json!({ "accessModeLimit": mode }));
    let expiry = || number(&api.object("Volume", &id), "secureSnapshotExpTime");
    ok(act("setVolumeSize", json!({ "sizeInGB": 8 })));
    ok(limit("ReadWrite"));
    refused(retain(60), 1, "writable");
    ok(limit("ReadOnly"));
    ok(retain(60));
    let first = expiry();
    ok(act("setVolumeName", json!({ "newName": "grown" })));
    ok(retain(120));
    assert!(first > 0 && expiry() >= first + 3_600);
    let listed = ok(api.post("types/Volume/instances/action/queryBySelectedIds", json!({ "ids": [id] })));
    assert_eq!(listed[0]["secureSnapshotExpTime"], expiry());
    refused(retain(1), 1, "cannot be shortened");
    refused(limit("ReadWrite"), 1, "protected");
    refused(act("overwriteVolumeContent", json!({ "srcVolumeId": source })), 1, "protected");
    refused(act("removeVolume", json!({})), 1, "protected");
    refused(act("removeVolume", json!({ "removeMode": "INCLUDING_DESCENDANTS" })), 1, "nothing was removed");
    let group = json!({ "snapGroupId": taken["snapshotGroupId"] });
    refused(api.post("instances/System/action/removeConsistencyGroupSnapshots", group), 1, "protected");
}

#[test]
fn an_unmapping_is_not_done_while_a_server_is_cut_off() {
    let api = Gateway::start("--mdm 3 --sds 2 --sdc 1");
    let demo = &api.ids("Volume")[0];
    let sdc = json!({ "sdcId": api.ids("Sdc")[0] });
    let unmap = || api.post_action("Volume", demo, "removeMappedSdc", sdc.clone());
    let members = || ok(api.post("instances/System/queryMdmCluster", json!({})));
    let next = members()["slaves"][0]["id"].take();
    ok(api.post("instances/System/action/changeMdmOwnership", json!({ "id": next })));
    assert_eq!(members()["master"]["id"], next);
    // With a second copy, the wait would end as soon as the server is replaced.
    api.cluster.expect(0, "pool set-copies default 1 --yes --wait");
    api.cluster.signal("sds2", Signal::STOP);
    refused(unmap(), 1, "repeat the call");
    assert_eq!(api.cluster.json("volume show demo -o json")["mapped_to"], json!([]));
    thread::scope(|scope| {
        let repeated = scope.spawn(unmap);
        api.cluster.kill(&format!("mdm{}", api.cluster.json("cluster status -o json")["leader"]));
        assert_eq!(api.object("Volume", demo)["mappedSdcInfo"][0]["sdcId"], sdc["sdcId"]);
        assert!(!repeated.is_finished());
        api.cluster.signal("sds2", Signal::CONT);
        ok(repeated.join().unwrap());
    });
    assert!(api.object("Volume", demo)["mappedSdcInfo"].is_null());
}
