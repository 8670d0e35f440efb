//! NVMe hosts and gateways, as PyPowerFlex, Ansible's `nvme_host` and OpenStack use them.

use pflex_jepsen::nvme::{self, Command, Controller, Host};
use serde_json::{Value, json};

use crate::{
    kit::{
        io::{block, eventually, wait_for_json},
        stderr,
    },
    nvme::fabric::{namespaces, retrying, status},
    powerflex::fixture::{Gateway, PASSWORD, basic, ok, refused, text},
};

const NOVA: &str = "nqn.2014-08.org.nvmexpress:uuid:fc9aaff0-09bb-4825-b590-4897d1a4eade";

#[test]
fn a_host_is_an_sdc_with_an_nqn_and_a_gateway_is_an_sdt() {
    let api = Gateway::start("--mdm 1 --sds 2 --sdc 1");
    assert!(api.user("create ada --role admin", PASSWORD));
    let admin = basic("", &api.login("ada", PASSWORD));
    let nqn = "nqn.2014-08.com.example:web";
    let create = |user: &str, body: Value| api.send(user, "/api/types/Host/instances", Some(&body.to_string()));
    assert_eq!(create(&api.operator, json!({ "nqn": nqn })).0, 403);
    refused(create(&admin, json!({ "nqn": nqn, "maxNumPaths": "4" })), 1, "limits on the paths");
    let host = text(&ok(create(&admin, json!({ "nqn": nqn, "name": "web" })))["id"]);
    assert_eq!(api.ids("Host"), [host.as_str()]);
    let object = api.object("Sdc", &host);
    assert_eq!([&object["hostType"], &object["nqn"], &object["name"]], ["NVMeHost", nqn, "web"]);
    assert_eq!(api.get(&format!("instances/Host::{host}/relationships/NvmeController")), json!([]));

    let demo = &api.ids("Volume")[0];
    ok(api.post_action("Volume", demo, "addMappedHost", json!({ "hostId": host, "allowMultipleMappings": true })));
    assert_eq!(api.cluster.json("host show web -o json")["namespaces"][0]["volume"], "demo");
    ok(api.post_action("Volume", demo, "removeMappedHost", json!({ "hostId": host })));
    ok(api.send(&admin, &format!("/api/instances/Sdc::{host}/action/removeSdc"), Some("{}")));
    assert_eq!(api.get("types/Host/instances"), json!([]));

    let port = api.cluster.at(8005).port();
    api.cluster.expect(0, &format!("gateway enable sdc1 --address 127.0.44.1:{port} --discovery-port {port}"));
    let sdt = api.object("Sdt", &api.ids("Sdt")[0]);
    assert_eq!((&sdt["ipList"][0]["ip"], &sdt["nvmePort"]), (&json!("127.0.44.1"), &json!(port)));

    assert_eq!(api.get("version"), "3.6");
    api.cluster.expect(0, "host policy --network 127.0.45.0/24");
    assert_eq!(api.get("version"), "4.5");
    openstack_attaches(&api);
    an_operator_can_only_follow_the_policy(&api);
    let warned = stderr(&api.cluster.run("host policy --off", &[]));
    assert!(warned.contains("keep their own networks, and still need no secret: sdc1-2;"), "{warned}");
    assert_eq!(api.cluster.json("host show sdc1-2 -o json")["networks"], json!(["127.0.45.0/24"]));
    assert_eq!((api.get("version"), create(&api.operator, json!({ "nqn": nqn })).0), (json!("3.6"), 403));
}

/// Makes the calls of Cinder's driver, and finds the devices as os-brick does.
fn openstack_attaches(api: &Gateway) {
    let system = &api.get("types/System/instances")[0];
    let sdt = &api.get("types/Sdt/instances")[0];
    let portal = format!("{}:{}", text(&sdt["ipList"][0]["ip"]), sdt["nvmePort"]).parse().unwrap();
    let subsystem = text(&system["systemNqn"]);
    let nguid = |volume: &str| format!("{volume}64b94e{}", &text(&system["id"])[6..]);
    let hex = |bytes: &[u8]| format!("{:032x}", u128::from_be_bytes(bytes.try_into().unwrap()));

    // The machine also runs a client, under the same name.
    let id = api.create("Host", json!({ "nqn": NOVA, "name": "sdc1" }));
    let volume = text(&ok(api.new_volume("cinder", json!(8)))["id"]);
    let attach = |volume: &str| {
        ok(api.post_action("Volume", volume, "addMappedSdc", json!({ "sdcId": id, "allowMultipleMappings": "True" })));
        let mapped = api.get(&format!("instances/Sdc::{id}/relationships/Volume"));
        assert!(mapped.as_array().unwrap().iter().any(|it| it["id"] == volume));
    };
    attach(&volume);
    let host = Host { nqn: NOVA.to_owned(), source: Some([127, 0, 45, 9].into()), ..Host::default() };
    let mut path = eventually("the host connects", || Controller::connect(portal, &host, &subsystem).ok());
    assert_eq!(nvme::discover(portal, &host).unwrap(), [(subsystem.clone(), portal)]);
    let controller = path.admin(Command::identify(1, 0)).unwrap().data;
    assert_eq!(controller[768..][..=subsystem.len()], *[subsystem.as_bytes(), &[0]].concat());
    let find = |path: &Controller, volume: &str| {
        let has_it = |id: &u32| hex(&path.admin(Command::identify(0, *id)).unwrap().data[104..120]) == nguid(volume);
        let id = eventually("the device appears", || namespaces(path).into_iter().find(has_it));
        let descriptors = path.admin(Command::identify(3, id)).unwrap().data;
        assert_eq!((descriptors[0], hex(&descriptors[4..20]), descriptors[20]), (2, nguid(volume), 0));
        id
    };
    let namespace = find(&path, &volume);
    retrying(|| path.io.write(namespace, 0, &block(7)));
    let taken =
        api.post("instances/System/action/snapshotVolumes", json!({ "snapshotDefs": [{ "volumeId": volume }] }));
    let snapshot = text(&ok(taken)["volumeIdList"][0]);
    attach(&snapshot);
    let namespace = find(&path, &snapshot);
    assert!(retrying(|| path.io.read(namespace, 0, 4096)) == block(7));

    let shown = api.cluster.json("host show sdc1-2 -o json");
    assert_eq!((&shown["requires_authentication"], &shown["identifiers"]), (&json!(false), &json!("powerflex")));
    assert_eq!(shown["namespaces"][0]["path"], format!("/dev/disk/by-id/nvme-eui.{}", nguid(&volume)));
    assert_eq!(status(Controller::connect(portal, &Host { source: None, ..host.clone() }, &subsystem)), 0x184);

    api.cluster.expect(0, "host create native --nqn nqn.native --no-auth");
    let native = Host { nqn: "nqn.native".to_owned(), ..host };
    eventually("the gateway knows the host", || nvme::discover(portal, &native).ok());
    assert_eq!(status(Controller::connect(portal, &native, &subsystem)), 0x182);
    wait_for_json(&api.cluster, "host show native", |it| it["problem"].to_string().contains("--identifiers powerflex"));
}

/// Goes past the console, to the MDM.
fn an_operator_can_only_follow_the_policy(api: &Gateway) {
    let key = text(&api.cluster.json("key create cinder --role operator -o json")["key"]);
    for (words, exit) in [
        ("host policy", 0),
        ("host policy --network 0.0.0.0/0", 5),
        ("host create other --nqn nqn.other --no-auth", 5),
        ("host create other --nqn nqn.other --no-auth --identifiers powerflex --network 127.0.45.0/24", 5),
        ("host set sdc1-2 --any-network", 5),
        ("host set sdc1-2 --no-auth", 5),
    ] {
        let output = api.cluster.run_with(words, &[], &[("PFLEX_TOKEN", &key)]);
        assert_eq!(output.status.code(), Some(exit), "{words}: {}", stderr(&output));
    }
}
