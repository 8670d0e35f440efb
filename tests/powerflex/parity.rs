//! The command line, the console's forms, its HTTP API and the PowerFlex API all keep the properties that a change
//! omits, and give the same warnings.

use serde_json::{Value, json};

use crate::{
    kit::{
        io::{disk, expect_block},
        stderr,
    },
    powerflex::fixture::{Gateway, PASSWORD, ok, refused},
};

/// A test client for the web console: as a program with an API key, and as the operator `olga` with a browser.
struct Console {
    agent: ureq::Agent,
    url: String,
    key: String,
    cookie: String,
}

impl Console {
    fn of(gateway: &Gateway) -> Self {
        let config = ureq::Agent::config_builder().http_status_as_error(false).max_redirects(0).proxy(None);
        let agent = config.build().new_agent();
        let url = format!("http://{}", gateway.cluster.at(5000));
        let key = format!("Bearer {}", gateway.cluster.expect(0, "key create script --role operator -o name").trim());
        let login = agent.post(format!("{url}/login")).send_form([("user", "olga"), ("password", PASSWORD)]).unwrap();
        let cookie = login.headers()["set-cookie"].to_str().unwrap().split(';').next().unwrap().to_owned();
        Self { agent, url, key, cookie }
    }

    fn post(&self, action: &str, body: Value) -> (u16, Value) {
        let request = self.agent.post(format!("{}/api/v1/{action}", self.url)).header("authorization", &self.key);
        let mut answer = request.content_type("application/json").send(body.to_string()).unwrap();
        (answer.status().as_u16(), serde_json::from_str(&answer.body_mut().read_to_string().unwrap()).unwrap())
    }

    #[track_caller]
    fn warns(&self, action: &str, body: Value, words: &str) {
        let reply = ok(self.post(action, body));
        assert!(reply["warnings"].to_string().contains(words), "{action}: {reply}");
    }

    fn page(&self) -> String {
        let answer = self.agent.get(format!("{}/volumes", self.url)).header("cookie", &self.cookie).call();
        answer.unwrap().body_mut().read_to_string().unwrap()
    }

    /// Submits a form of the web console, and returns the page that follows.
    fn submit(&self, action: &str, fields: &str) -> String {
        let page = self.page();
        let csrf = page.split("name=\"csrf\" value=\"").nth(1).unwrap().split('"').next().unwrap();
        let request = self.agent.post(format!("{}/do/{action}", self.url)).header("cookie", &self.cookie);
        let request = request.content_type("application/x-www-form-urlencoded");
        let mut answer = request.send(format!("csrf={csrf}&{fields}")).unwrap();
        if answer.status() == 303 { self.page() } else { answer.body_mut().read_to_string().unwrap() }
    }

    /// The access mode, IOPS limit and bandwidth limit of volume `demo`'s first mapping, per the PowerFlex REST API.
    fn mapping(gateway: &Gateway) -> Value {
        let volume = gateway.object("Volume", &gateway.ids("Volume")[0]);
        let mapping = &volume["mappedSdcInfo"][0];
        json!([mapping["accessMode"], mapping["limitIops"], mapping["limitBwInMbps"]])
    }
}

#[test]
fn changing_one_property_of_a_mapping_keeps_the_others() {
    let gateway = Gateway::start("--mdm 1 --sds 2 --sdc 1");
    let console = Console::of(&gateway);
    let cluster = &gateway.cluster;
    let is = |access: &str, iops: u64, mib: u64| assert_eq!(Console::mapping(&gateway), json!([access, iops, mib]));

    cluster.expect(0, "volume map demo sdc1 --iops 300 --bandwidth 5MiB");
    cluster.expect(0, "volume map demo sdc1 --access ro");
    is("ReadOnly", 300, 5);
    cluster.expect(0, "volume map demo sdc1 --iops 400 --exclusive");
    is("ReadOnly", 400, 5);

    console.submit("volumes/limit", "volume=demo&client=sdc1&iops=&bandwidth=6MiB");
    is("ReadOnly", 400, 6);
    console.submit("volumes/map", "volume=demo&client=sdc1&access=default&iops=500&bandwidth=&exclusive=no");
    is("ReadOnly", 500, 6);
    ok(console.post("volumes/map", json!({"volume": "demo", "client": "sdc1", "access": "read-write"})));
    is("ReadWrite", 500, 6);
    ok(console.post("volumes/limit", json!({"volume": "demo", "client": "sdc1", "iops": 600})));
    is("ReadWrite", 600, 6);

    let volume = &gateway.ids("Volume")[0];
    let sdc = &gateway.ids("Sdc")[0];
    ok(gateway.post_action(
        "Volume",
        volume,
        "setVolumeMappingAccessMode",
        json!({"sdcId": sdc, "accessMode": "ReadOnly"}),
    ));
    ok(gateway.post_action("Volume", volume, "setMappedSdcLimits", json!({"sdcId": sdc, "iopsLimit": "700"})));
    is("ReadOnly", 700, 6);
    cluster.expect(0, "volume map demo sdc1 --iops 0");
    is("ReadOnly", 0, 6);
}

#[test]
fn the_console_gives_the_warnings_of_the_command_line_and_names_unknown_fields() {
    let gateway = Gateway::start("--mdm 1 --sds 2 --sdc 1");
    let console = Console::of(&gateway);
    let cluster = &gateway.cluster;
    let clients = || cluster.json("volume show demo -o json")["mapped_to"].as_array().unwrap().len();
    cluster.expect(0, "sdc add other");

    let map = "volume=demo&client=other&access=read-write";
    let two = "2 clients may write to volume demo";
    assert!(console.submit("volumes/map", map).contains(two));
    assert_eq!(clients(), 1, "a browser user must confirm first");
    assert!(console.submit("volumes/map", &format!("{map}&confirmed=yes")).contains(two));
    assert_eq!(clients(), 2);
    assert!(stderr(&cluster.run("volume map demo other", &[])).contains(two));
    let mut body = json!({"volume": "demo", "client": "other", "access": "read-write"});
    console.warns("volumes/map", body.clone(), two);
    body["exclusive"] = json!(true);
    assert_eq!(console.post("volumes/map", body).0, 409);

    let mut attached = disk(cluster);
    expect_block(&mut attached, 0, 0);
    let open = "sdc1 has volume demo open in 1 connection";
    assert!(console.submit("volumes/unmap", "volume=demo&client=sdc1").contains(open));
    assert_eq!(clients(), 2, "a browser user must confirm first");
    console.warns("volumes/unmap", json!({"volume": "demo", "client": "sdc1"}), open);

    console.warns("volumes/create", json!({"name": "big", "pool": "default", "size": "20GiB"}), "21 GiB provisioned");
    console.warns("volumes/resize", json!({"volume": "big", "size": "21GiB"}), "22 GiB provisioned");
    console.warns("volumes/snapshot", json!({"volume": "big", "name": "a", "comment": "x"}), "`comment`");
    assert_eq!(console.post("volumes/delete?dry_run=1", json!({"volume": "big", "again": "big"})).0, 400);
    console.warns("volumes/delete", json!({"volume": "big", "again": "big"}), "keep their space");

    let volume = json!({"name": "secret", "pool": "default", "size": "1GiB", "encrypted": true});
    let (status, reply) = console.post("volumes/create", volume);
    assert!(status == 400 && reply["error"].to_string().contains("`encrypted`"), "{reply}");
    let pool = &gateway.ids("StoragePool")[0];
    let volume = json!({"name": "secret", "storagePoolId": pool, "volumeSizeInGb": 8, "encrypted": true});
    refused(gateway.post("types/Volume/instances", volume), 1, "`encrypted`");
    cluster.expect(3, "volume show secret");

    let warning = |answer: ureq::http::Response<ureq::Body>| answer.headers()["warning"].to_str().unwrap().to_owned();
    let list = console.agent.get(format!("{}/api/v1/volumes?q=a&pool=x", console.url));
    assert!(warning(list.header("authorization", &console.key).call().unwrap()).ends_with("ignored: `pool`\""));
    let create = console.agent.post(format!("{}/api/types/ProtectionDomain/instances", console.url));
    let created = create.header("authorization", &gateway.operator).send(r#"{"name": "d", "colour": "red"}"#).unwrap();
    assert!(created.status() == 200 && warning(created).ends_with("ignored: `colour`\""));
}
