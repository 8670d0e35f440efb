//! NVMe hosts and gateways, as PyPowerFlex and Ansible's `nvme_host` use them.

use serde_json::{Value, json};

use crate::powerflex::fixture::{Gateway, PASSWORD, basic, ok, refused, text};

#[test]
fn a_host_is_an_sdc_with_an_nqn_and_a_gateway_is_an_sdt() {
    let api = Gateway::start("--mdm 1 --sds 2 --sdc 1");
    assert!(api.user("create ada --role admin", PASSWORD));
    let (admin, nqn) = (basic("", &api.login("ada", PASSWORD)), "nqn.2014-08.com.example:web");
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
}
