//! An administrator builds a cluster from one MDM in a real browser: hosts join by the commands that the console shows.

use std::{
    fs::File,
    io::Read as _,
    path::Path,
    process::{Child, Command, Stdio},
};

use serde_json::{Value, json};

use crate::kit::{browser::Browser, io::eventually};

/// A cluster as `pflex cluster init` creates it. Joined daemons use fixed ports, so each host is an address of this
/// test's own in 127.0.0.0/8.
struct Site {
    browser: Browser,
    daemons: Vec<Child>,
    home: tempfile::TempDir,
}

impl Drop for Site {
    fn drop(&mut self) {
        for daemon in &mut self.daemons {
            drop(daemon.kill());
            drop(daemon.wait());
        }
        for number in (0..self.daemons.len()).filter(|_| std::thread::panicking()) {
            let log = std::fs::read_to_string(self.path(&format!("{number}.log"))).unwrap_or_default();
            eprintln!("log of daemon {number}:\n{log}");
        }
    }
}

fn host(number: u8) -> String {
    let [_, _, high, low] = std::process::id().to_be_bytes();
    format!("127.{}.{low}.{number}", high.max(1))
}

fn url(path: &str) -> String {
    format!("http://{}:5000{path}", host(1))
}

/// The selector of an action's link in the row of `object`.
fn row_link(action: &str, object: &str) -> String {
    format!("#rows a[href^='/do/{action}?'][href$='={object}']")
}

impl Site {
    /// Starts one MDM and a console, and logs in as the administrator.
    fn start() -> Self {
        let mut site = Self { browser: Browser::start(), daemons: Vec::new(), home: tempfile::tempdir().unwrap() };
        let created = site.json(&format!("cluster init --address {} --data-dir mdm1", host(1)));
        site.spawn("pflex mdm --config mdm1/mdm.toml");
        let token = site.json("cluster join-token create --role mgmt --timeout 60s");
        site.spawn(&format!("pflex mgmt --join {} --data-dir mgmt1 --set listen={}:5000", token["join"], host(1)));
        eventually("the console", || std::net::TcpStream::connect((host(1), 5000)).ok());
        site.browser.open(&url("/login"));
        site.send("form", &[("user", "admin"), ("password", created["password"].as_str().unwrap())]);
        site.browser.wait_for("Log out");
        site
    }

    fn shell(&self, line: &str) -> Command {
        let mut command = Command::new("/bin/sh");
        command.args(["-c", &format!("exec {line}")]).current_dir(self.home.path()).stdin(Stdio::null()).env_clear();
        command.env("HOME", self.home.path()).env("PATH", Path::new(env!("CARGO_BIN_EXE_pflex")).parent().unwrap());
        // A joined client serves NBD on 127.0.0.1:8005, which another cluster on this host may hold.
        command.env("PFLEX_ATTACH_ROOT", self.path("attach")).env("PFLEX_SDC_NBD", format!("{}:8005", host(2)));
        command
    }

    fn spawn(&mut self, line: &str) {
        let log = File::create(self.path(&format!("{}.log", self.daemons.len()))).unwrap();
        self.daemons.push(self.shell(line).stderr(log).spawn().unwrap());
    }

    fn json(&self, words: &str) -> Value {
        let output = self.shell(&format!("pflex {words} -o json")).output().unwrap();
        assert!(output.status.success(), "pflex {words}: {}", crate::kit::stderr(&output));
        serde_json::from_slice(&output.stdout).unwrap()
    }

    fn path(&self, name: &str) -> String {
        self.home.path().join(name).display().to_string()
    }

    /// Fills in and submits the form that `selector` finds. A drop-down list must offer the value.
    fn send(&self, selector: &str, fields: &[(&str, &str)]) {
        for (name, value) in fields {
            let set =
                "const field = document.querySelector(arguments[0]); field.value = arguments[1]; return field.value";
            assert_eq!(self.browser.script(set, &[&format!("{selector} [name={name}]"), value]), *value, "{name}");
        }
        self.browser.click(&format!("{selector} button"));
    }

    /// Submits an action's form on `page`, and waits for the answer.
    fn submit(&self, page: &str, action: &str, fields: &[(&str, &str)], answer: &str) {
        assert!(self.offers(page, action), "{page} does not offer {action}");
        let selector = format!("#do-{}", action.replace('/', "-"));
        self.browser.click(&format!("{selector} summary"));
        self.send(&selector, fields);
        self.browser.wait_for(answer);
    }

    /// Follows the action's link in the row of `object`, submits its form, and waits for the answer.
    fn submit_in_row(&self, action: &str, object: &str, fields: &[(&str, &str)], answer: &str) {
        let link = row_link(action, object);
        self.browser.open(&url(&format!("/{}", action.split_once('/').unwrap().0)));
        self.browser.wait_for_element(&link);
        let target = self.browser.script("return document.querySelector(arguments[0]).href", &[&link]);
        self.browser.open(target.as_str().unwrap());
        self.send(&format!("form[action='/do/{action}']"), fields);
        self.browser.wait_for(answer);
    }

    fn offers(&self, page: &str, action: &str) -> bool {
        self.browser.open(&url(page));
        let selector = format!("form[action='/do/{action}'], #rows a[href^='/do/{action}?']");
        self.browser.script("return !!document.querySelector(arguments[0])", &[&selector]) == true
    }

    /// Returns the value that a form of the current page has filled in.
    fn filled_in(&self, action: &str, field: &str) -> Value {
        let selector = format!("form[action='/do/{action}'] [name={field}]");
        self.browser.script("return document.querySelector(arguments[0]).value", &[&selector])
    }

    /// Submits a join form, and runs the command that it shows.
    fn join(&mut self, list: &str, number: u8, fields: &[(&str, &str)]) {
        let address = host(number);
        let dir = self.path(&format!("{list} {number}"));
        let fields = [fields, &[("address", &address), ("data_dir", &dir)]].concat();
        self.submit(&format!("/{list}"), &format!("{list}/join"), &fields, "is not shown again");
        let command = self.browser.script("return document.querySelector('main pre').textContent", &[]);
        self.spawn(command.as_str().unwrap());
    }

    fn check_page(&self, name: &str) {
        self.browser.assert_accessible();
        let Ok(dir) = std::env::var("PFLEX_PICTURES") else { return };
        for theme in ["light", "dark"] {
            std::fs::write(format!("{dir}/admin-{name}-{theme}.png"), self.browser.screenshot(theme)).unwrap();
        }
    }

    fn key(&self, role: &str) -> String {
        self.json(&format!("key create {role}-key --role {role}"))["key"].as_str().unwrap().to_owned()
    }
}

/// Calls the HTTP API: a POST if there is a body, or else a GET. Returns the status and the response's body.
fn api(key: &str, path: &str, body: Option<Value>) -> (u16, Vec<u8>) {
    let agent = ureq::Agent::from(ureq::Agent::config_builder().http_status_as_error(false).proxy(None).build());
    let url = url(&format!("/api/v1/{path}"));
    let bearer = format!("Bearer {key}");
    let mut response = match body {
        Some(body) => {
            agent.post(url).header("Authorization", bearer).content_type("application/json").send(body.to_string())
        }
        None => agent.get(url).header("Authorization", bearer).call(),
    }
    .unwrap();
    (response.status().as_u16(), response.body_mut().read_to_vec().unwrap())
}

#[test]
fn an_administrator_builds_a_cluster_without_a_terminal() {
    let mut site = Site::start();
    domains_and_fault_sets(&site);
    servers_and_clients_join(&mut site);
    pools(&site);
    settings_and_name(&site);
    mdm_members(&mut site);
    api_roles_and_support_bundle(&site);
    removals(&site);
}

fn domains_and_fault_sets(site: &Site) {
    site.submit("/domains", "domains/create", &[("name", "row")], "Protection domain row was created.");
    site.submit_in_row("domains/rename", "row", &[("name", "row-a")], "row was renamed to row-a.");
    site.check_page("domains");
    for name in ["rack", "spare"] {
        site.submit("/fault-sets", "fault-sets/create", &[("name", name), ("domain", "row-a")], "was created.");
    }
    site.submit_in_row("fault-sets/rename", "rack", &[("name", "rack1")], "rack was renamed to rack1.");
    site.submit_in_row("fault-sets/delete", "spare", &[("again", "rack1")], "does not match");
    site.submit_in_row("fault-sets/delete", "spare", &[("again", "spare")], "Fault set spare was deleted.");
    site.check_page("fault-sets");
    site.browser.open(&url("/nodes"));
    site.check_page("nodes");
    site.submit_in_row("domains/delete", "default", &[("again", "default")], "domain default was deleted.");
}

fn servers_and_clients_join(site: &mut Site) {
    for (number, fault_set) in [(2, "rack1"), (3, "")] {
        let name = format!("node{number}");
        let disk = site.path(&format!("disk{number}"));
        let fields = [("name", &*name), ("devices", &disk), ("device_size", "1GiB"), ("fault_set", fault_set)];
        site.join("servers", number, &fields);
    }
    site.check_page("join");
    site.browser.open(&url("/servers"));
    assert_eq!(site.browser.script("return document.body.innerHTML.includes('--join pflex_')", &[]), false);
    site.join("clients", 2, &[("name", "app")]);
    eventually("two devices", || (site.json("device list").as_array()?.len() == 2).then_some(()));
    eventually("the client", || (site.json("sdc list")[0]["status"] == "ACTIVE").then_some(()));
    assert_eq!(site.json("sds show node2")["fault_set"], "rack1");

    site.submit("/servers/node3", "servers/rename", &[("name", "node-b")], "node3 was renamed to node-b.");
    assert_eq!(site.filled_in("servers/rename", "name"), "node-b");
    site.submit("/clients/app", "clients/rename", &[("name", "web")], "app was renamed to web.");

    site.submit("/clients", "clients/join", &[("name", "late")], "pflex setup sdc --join pflex_");
    let tokens = site.json("cluster join-token list");
    let id = tokens.as_array().unwrap().iter().find(|token| token["name"] == "late").unwrap()["id"].to_string();
    site.browser.open(&url("/join-tokens"));
    site.check_page("join-tokens");
    site.submit_in_row("join-tokens/delete", &id, &[("again", &id)], "was revoked.");
    assert!(!site.json("cluster join-token list").to_string().contains("late"));
}

fn pools(site: &Site) {
    site.submit("/pools", "pools/create", &[("name", "p"), ("placement_groups", "7")], "a power of two up to");
    site.submit("/pools", "pools/create", &[("name", "p"), ("placement_groups", "8")], "Pool p was created.");
    site.submit("/pools/p", "pools/rename", &[("name", "fast")], "p was renamed to fast.");
    let page = "/pools/fast";
    site.submit(page, "pools/set-pgs", &[("placement_groups", "32")], "Pool fast has 32 placement groups.");
    site.submit(page, "pools/auto-pgs", &[], "Pool fast is split automatically");
    assert_eq!(site.json("pool show fast")["pg_mode"], "automatic");
    site.submit(page, "pools/set-pgs", &[("placement_groups", "32")], "Pool fast has 32 placement groups.");
    assert_eq!(site.json("pool show fast")["pg_mode"], "fixed");
    site.submit(page, "pools/set-thresholds", &[("filling_percent", "70")], "thresholds of pool fast were set.");
    assert_eq!(site.filled_in("pools/set-thresholds", "filling_percent"), "70");
    site.submit(page, "pools/set-rebuild-policy", &[("mode", "limit"), ("rate", "64MiB")], "policy of pool fast");
    assert_eq!(site.filled_in("pools/set-rebuild-policy", "mode"), "limit");
    assert_eq!(site.filled_in("pools/set-rebuild-policy", "rate"), "64MiB");
    site.check_page("pool");
    site.submit(page, "pools/set-min-in-sync", &[("min_in_sync", "3")], "from 1 to the number of copies");
    site.submit(page, "pools/set-min-in-sync", &[("min_in_sync", "1")], "replicas of pool fast is 1.");
    site.submit(page, "pools/set-copies", &[("copies", "1")], "discards replicas");
    assert_eq!(site.json("pool show fast")["copies"], 2);
    site.submit(page, "pools/set-copies", &[("copies", "1"), ("again", "fast")], "Pool fast keeps 1 copy.");
}

fn settings_and_name(site: &Site) {
    let key = "rebuild.delay_ms";
    site.browser.open(&url(&format!("/do/settings/change?setting={key}")));
    assert_eq!(site.filled_in("settings/change", "value"), "600000");
    site.check_page("setting");
    site.submit_in_row("settings/change", key, &[("value", "30d")], "604800000");
    site.browser.wait_for_element("[name=value][aria-invalid]");
    site.submit_in_row("settings/change", key, &[("value", "30min")], "rebuild.delay_ms is now 1800000.");
    site.check_page("settings");
    site.submit_in_row("settings/reset", key, &[], "rebuild.delay_ms is now 600000.");
    // A new cluster has set only this one.
    site.submit_in_row("settings/reset", "grace.length_s", &[], "grace.length_s is now 0.");
    assert!(!site.offers("/settings", "settings/reset"));

    site.submit("/cluster", "cluster/rename", &[("name", "berlin")], "The cluster is now named berlin.");
    assert_eq!(site.filled_in("cluster/rename", "name"), "berlin");
}

fn mdm_members(site: &mut Site) {
    assert!(!site.offers("/cluster", "cluster/remove"), "the last MDM cannot be removed");
    site.join("cluster", 2, &[]);
    eventually("a second voter", || (site.json("cluster status")["members"][1]["role"] == "follower").then_some(()));
    site.browser.open(&url("/cluster"));
    site.check_page("cluster");
    let new = [("again", "2"), ("id", "3"), ("address", "no port")];
    site.submit_in_row("cluster/replace", "2", &new, "Replace MDM: 2");
    site.browser.wait_for_element("[name=address][aria-invalid]");
    // Adding a member again finds the change complete.
    let address = format!("{}:8001", host(2));
    site.submit("/cluster", "cluster/add", &[("id", "2"), ("address", &address)], "Voting members: 1, 2.");
    site.submit_in_row("cluster/remove", "2", &[("again", "2")], "MDM 2 was removed. Voting members: 1.");
}

fn api_roles_and_support_bundle(site: &Site) {
    let admin = site.key("admin");
    let operator = site.key("operator");
    for (path, body) in [
        ("clients/join", Some(json!({}))),
        ("settings/reset", Some(json!({"setting": "rebuild.delay_ms"}))),
        ("join-tokens", None),
        ("cluster/support-bundle", None),
    ] {
        assert_eq!(api(&operator, path, body).0, 403, "{path}");
    }
    let post = |key, path, body| serde_json::from_slice::<Value>(&api(key, path, Some(body)).1).unwrap();
    assert_eq!(post(&operator, "domains/create", json!({"name": "row-b"}))["object"]["name"], "row-b");
    let invited = post(&admin, "clients/join", json!({}));
    assert_eq!(invited["object"]["state"], "unused", "{invited}");
    let invitation = invited["join"].as_str().unwrap();
    assert!(invited["command"].as_str().unwrap().ends_with(invitation));

    // A secret that a user pasted into a name must not reach the bundle either.
    let pasted = &admin[..30];
    post(&operator, "domains/create", json!({"name": pasted}));
    let (status, bundle) = api(&admin, "cluster/support-bundle", None);
    assert_eq!(status, 200);
    let mut archive = tar::Archive::new(flate2::read::GzDecoder::new(&bundle[..]));
    let files = archive.entries().unwrap().map(|entry| {
        let mut entry = entry.unwrap();
        let mut text = String::new();
        entry.read_to_string(&mut text).unwrap();
        (entry.path().unwrap().display().to_string(), text)
    });
    let files: Vec<_> = files.collect();
    let has = |name: &str, text: &str| files.iter().any(|(path, all)| path.ends_with(name) && all.contains(text));
    for (name, text) in [
        ("cluster/status.txt", "berlin"),
        ("cluster/pools.json", "fast"),
        ("cluster/domains.json", "pflex_REDACTED"),
        ("cluster/events.json", "rack1"),
        ("metrics/console.json", "points"),
        ("metrics/sds/node2.txt", "pflex_sds_"),
    ] {
        assert!(has(name, text), "no {text} in {name}");
    }
    assert!(!has("missing.txt", "cluster"));
    for secret in [pasted, &operator, invitation.split_once('.').unwrap().0, "PRIVATE KEY"] {
        assert!(!has("", secret), "{secret}");
    }
}

fn removals(site: &Site) {
    let device = site.json("device list --sds node-b")[0]["id"].to_string();
    let page = format!("/devices/{device}");
    assert!(!site.offers(&page, "devices/remove") && !site.offers("/servers/node2", "servers/remove"));
    site.submit("/pools", "pools/create", &[("name", "slow"), ("copies", "2")], "Pool slow was created.");
    site.submit("/pools/fast", "pools/delete", &[("again", "fast")], "Pool fast was deleted.");
    site.submit(&page, "devices/assign", &[("pool", "slow")], "was added to pool slow.");
    site.submit("/pools/slow", "pools/delete", &[("again", "slow")], "Pool slow was deleted.");
    site.submit(&page, "devices/remove", &[("again", &device)], "was removed.");
    site.submit("/servers/node-b", "servers/remove", &[("again", "node-b")], "Server node-b was removed.");
    site.submit("/clients/web", "clients/remove", &[("again", "web")], "Client web was removed.");
    site.submit("/servers", "servers/create", &[("name", "node4"), ("domain", "row-b")], "Server node4 was added.");
    site.submit("/clients", "clients/create", &[("name", "db")], "Client db was added.");
    assert_eq!(site.json("sds show node4")["domain"], "row-b");
}
