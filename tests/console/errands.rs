//! Everyday errands through the console's forms, in a real browser against a real cluster.
//!
//! `PFLEX_PICTURES=DIR` saves screenshots of the forms in both themes.

use rustix::process::Signal;
use serde_json::{Value, json};

use crate::kit::{
    Cluster,
    browser::Browser,
    io::{MIB, block, disk_of, number, wait_for_json},
    second_pool::add_pool,
};

struct Console {
    browser: Browser,
    url: String,
}

impl Console {
    fn open(&self, path: &str) {
        self.browser.open(&format!("{}{path}", self.url));
    }

    /// Opens a form on the current page, once it is offered.
    fn expand(&self, action: &str) {
        self.browser.wait_for_element(&format!("#do-{action} form"));
        self.browser.click(&format!("#do-{action} summary"));
    }

    /// Types into an open form, submits it, and waits for the text that should follow.
    fn send(&self, action: &str, fields: &[(&str, &str)], expected: &str) {
        for (field, text) in fields {
            self.browser.retype(action, field, text);
        }
        self.browser.click(&format!("#do-{action} button"));
        self.browser.wait_for(expected);
    }

    fn submit(&self, action: &str, fields: &[(&str, &str)], expected: &str) {
        self.expand(action);
        self.send(action, fields, expected);
    }

    /// Waits until the current page offers the first actions and not the second.
    fn offers(&self, offered: &[&str], withheld: &[&str]) {
        offered.iter().for_each(|action| self.browser.wait_for_element(&format!("#do-{action} form")));
        for action in withheld {
            self.browser.wait_for_element(&format!("#actions:not(:has(#do-{action} form))"));
        }
    }

    fn choices(&self, action: &str, field: &str) -> Value {
        let script = "return [...document.querySelector(arguments[0]).options].map(option => option.value)";
        self.browser.script(script, &[&format!("#do-{action} [name={field}]")])
    }

    fn save_screenshots(&self, name: &str) {
        let Ok(dir) = std::env::var("PFLEX_PICTURES") else { return };
        for theme in ["light", "dark"] {
            let path = format!("{dir}/{name}-{theme}.png");
            std::fs::write(path, self.browser.screenshot(theme)).expect("the screenshot is saved");
        }
    }
}

#[test]
fn everyday_errands_need_no_terminal() {
    let cluster = Cluster::start();
    let output = cluster.run("up --mgmt -o json --dir", &[&cluster.dir().display().to_string()]);
    let up: Value = serde_json::from_slice(&output.stdout).expect("JSON");
    let console = Console { browser: Browser::start(), url: format!("http://{}", cluster.at(5000)) };
    console.browser.open(up["console"].as_str().expect("`up` started a console"));
    console.browser.wait_for("there is a single point of failure.");

    create_rename_and_label(&cluster, &console);
    follow_mappings(&cluster, &console);
    grow_and_shrink(&cluster, &console);
    protect_snapshots(&cluster, &console);
    change_a_schedule(&cluster, &console);
    follow_other_states(&cluster, &console);
    flatten_and_move(&cluster, &console);
}

fn create_rename_and_label(cluster: &Cluster, console: &Console) {
    let browser = &console.browser;
    console.open("/volumes");
    let fields = [("name", "data"), ("size", "ten"), ("labels", "tier=gold\nowner=ann")];
    console.submit("volumes-create", &fields, "A size is a number and a unit");
    browser.wait_for_element("label:has([name=size][aria-invalid]) + #field-error");
    browser.assert_accessible();
    console.save_screenshots("form-refused");
    console.send("volumes-create", &[("name", "demo"), ("size", "64MiB")], "already in use");
    browser.wait_for_element("[name=name][aria-invalid]");
    console.send("volumes-create", &[("name", "data")], "Volume data was created.");

    console.open("/volumes/data");
    assert_eq!(browser.value("volumes-rename", "name"), "data");
    console.submit("volumes-rename", &[("name", "db")], "Volume data was renamed to db.");
    assert_eq!(browser.value("volumes-label", "labels"), "owner=ann\ntier=gold");
    console.submit("volumes-label", &[("labels", "tier=silver")], "The labels of volume db were saved.");
    let labels = cluster.json("label list volume db -o json");
    assert_eq!((&labels[0]["value"], &labels[1]), (&json!("silver"), &Value::Null), "{labels}");
}

/// Changes mappings behind the open page of `db`, and leaves it mapped to sdc1.
fn follow_mappings(cluster: &Cluster, console: &Console) {
    let browser = &console.browser;
    let absent = ["volumes-unmap", "volumes-limit", "volumes-restore", "volumes-flatten", "volumes-cancel-move"];
    console.offers(&["volumes-map", "volumes-delete"], &absent);
    console.expand("volumes-map");
    browser.fill("volumes-map", "iops", "77");
    cluster.expect(0, "sdc add spare");
    browser.wait_for_element("#do-volumes-map option[value=spare]");
    assert_eq!(browser.value("volumes-map", "iops"), "77", "typed input survives new choices");
    assert_eq!(browser.script("return document.activeElement.name", &[]), "iops");

    console.expand("volumes-delete");
    browser.fill("volumes-delete", "again", "d");
    cluster.expect(0, "volume map db sdc1 --iops 300 --bandwidth 100MB/s --wait");
    console.offers(&["volumes-unmap", "volumes-limit"], &[]);
    browser.wait_for("this action does not apply now");
    assert_eq!(browser.value("volumes-delete", "again"), "d");
    assert_eq!(console.choices("volumes-unmap", "client"), json!(["sdc1"]));

    cluster.expect(0, "volume map db spare --access ro --iops 5");
    console.open("/volumes/db");
    browser.wait_for_element("#do-volumes-delete.blocked");
    console.expand("volumes-limit");
    assert_eq!(["iops", "bandwidth"].map(|field| browser.value("volumes-limit", field)), ["300", "100MB/s"]);
    browser.click("#do-volumes-limit option[value=spare]");
    assert_eq!(["iops", "bandwidth"].map(|field| browser.value("volumes-limit", field)), ["5", "0"]);

    // A link selects the objects, and cannot fill in anything else.
    console.open("/do/volumes/limit?volume=db&client=spare&iops=1");
    assert_eq!(browser.value("volumes-limit", "iops"), "5");
    console.open("/do/volumes/unmap?volume=db&client=spare");
    console.send("volumes-unmap", &[], "spare does not answer");
    browser.click("#confirm button");
    browser.wait_for("Volume db is no longer mapped to spare.");
}

fn grow_and_shrink(cluster: &Cluster, console: &Console) {
    let size = || number(&cluster.json("volume show db -o json"), "size_bytes");
    disk_of(cluster, "db").write(48 * MIB, &block(1), true).expect("the write succeeds");
    assert_eq!(console.browser.value("volumes-resize", "size"), "64MiB");
    console.submit("volumes-resize", &[("size", "32MiB")], "Must be at least 64MiB");
    console.send("volumes-resize", &[("size", "+64M")], "Volume db was resized to 128 MiB.");
    console.submit("volumes-shrink", &[("size", "32MiB"), ("again", "bd")], "confirmation does not match");
    console.send("volumes-shrink", &[("again", "db")], "trim that range first, or discard it");
    console.save_screenshots("form-shrink");
    assert_eq!(size(), 128 * MIB);
    console.browser.click("[name=discard_data][aria-invalid]");
    console.send("volumes-shrink", &[], "Volume db was shrunk to 32 MiB.");
    assert_eq!(size(), 32 * MIB);
}

fn protect_snapshots(cluster: &Cluster, console: &Console) {
    let confirm = |expected: &str| {
        console.browser.click("#confirm button");
        console.browser.wait_for(expected);
    };
    console.submit("volumes-snapshot", &[("name", "audit"), ("protect_for", "30")], "30 is read as 30 seconds");
    console.send("volumes-snapshot", &[("protect_for", "1h")], "not even an administrator");
    confirm("Snapshot db@audit was taken and protected for 1h.");
    cluster.expect(4, "snapshot delete db@audit --yes");

    console.open("/volumes");
    console.submit("volumes-snapshot-group", &[("volumes", "db, demo"), ("name", "both")], "@both of 2 volumes");
    let group = |name: &str| number(&cluster.json(&format!("snapshot show {name}@both -o json")), "group");
    assert_eq!(group("db"), group("demo"));

    console.open("/volumes/db");
    assert_eq!(console.choices("volumes-delete-snapshot", "snapshot"), json!(["db@both"]));
    console.save_screenshots("forms-volume");
    console.expand("volumes-protect-snapshot");
    console.save_screenshots("forms-volume-open");
    console.browser.resize(Some(375));
    console.save_screenshots("forms-volume-phone");
    console.browser.resize(None);
    console.send("volumes-protect-snapshot", &[("protect_for", "2h")], "not even an administrator");
    confirm("Snapshot db@both is protected for at least 2h.");
    console.offers(&["volumes-clone"], &["volumes-delete-snapshot"]);
    console.browser.assert_accessible();
}

fn change_a_schedule(cluster: &Cluster, console: &Console) {
    console.open("/schedules");
    let fields = [("schedule", "daily"), ("every", "1d"), ("keep", "7,4"), ("at", "02:30")];
    console.submit("schedules-create", &fields, "Schedule daily was created.");
    console.open("/schedules/daily");
    let present = ["every", "keep", "at"].map(|field| console.browser.value("schedules-change", field));
    assert_eq!(present, ["1d", "7,4", "02:30"]);
    console.offers(&["schedules-pause"], &["schedules-resume", "schedules-unassign"]);
    console.save_screenshots("forms-schedule");
    console.submit("schedules-pause", &[], "Schedule daily was paused.");
    console.offers(&["schedules-resume"], &["schedules-pause"]);
    console.submit("schedules-resume", &[], "Schedule daily was resumed.");
    console.submit("schedules-rename", &[("name", "nightly")], "Schedule daily was renamed to nightly.");
    console.submit("schedules-secure", &[("again", "nightly")], "Schedule nightly is secure");
    console.offers(&["schedules-pause"], &["schedules-secure"]);
    cluster.expect(0, "schedule show nightly");
}

fn follow_other_states(cluster: &Cluster, console: &Console) {
    console.open("/pools/default");
    console.offers(&["pools-pause-rebuild"], &["pools-resume-rebuild"]);
    console.submit("pools-pause-rebuild", &[], "Rebuilds of pool default are paused.");
    console.offers(&["pools-resume-rebuild"], &["pools-pause-rebuild"]);
    console.submit("pools-resume-rebuild", &[], "Rebuilds of pool default were resumed.");

    console.open("/servers/sds2");
    console.offers(&["servers-enter-maintenance", "servers-drain"], &["servers-exit-maintenance", "servers-keep"]);
    console.submit("servers-label", &[("labels", "rack=7")], "The labels of server sds2 were saved.");
    assert_eq!(cluster.json("label list sds sds2 -o json")[0]["value"], "7");
    console.open("/do/servers/exit-maintenance?server=sds2");
    console.browser.wait_for("This action does not apply in the present state.");

    cluster.expect(0, "key create script --role monitor");
    console.open("/keys");
    console.expand("keys-delete");
    console.browser.click("#do-keys-delete option[value=script]");
    console.send("keys-delete", &[], "API key script was deleted.");
}

fn flatten_and_move(cluster: &Cluster, console: &Console) {
    cluster.expect(0, "volume clone db@audit copy");
    console.open("/volumes/copy");
    console.offers(&["volumes-flatten"], &["volumes-move"]);
    console.submit("volumes-flatten", &[], "Volume copy is being flattened.");
    wait_for_json(cluster, "volume move copy --status", |row| row["moving_to"].is_null());
    console.offers(&["volumes-rename"], &["volumes-flatten", "volumes-cancel-move"]);
    console.submit("volumes-delete", &[("again", "copy")], "Volume copy was deleted.");

    // A volume with data cannot finish its move while the destination's only server is stopped.
    disk_of(cluster, "demo").write(0, &block(1), true).expect("the write succeeds");
    console.open("/volumes/demo");
    let _third = add_pool(cluster, "writeback", 1 << 30);
    cluster.signal("sds3", Signal::STOP);
    wait_for_json(cluster, "sds show sds3", |row| number(row, "pgs_primary") == 0);
    console.submit("volumes-move", &[], "Volume demo is moving to pool other.");
    console.offers(&["volumes-cancel-move"], &["volumes-move"]);
    console.submit("volumes-cancel-move", &[], "The move of volume demo was cancelled.");
    cluster.signal("sds3", Signal::CONT);
    assert_eq!(cluster.json("volume move demo --status -o json")["moving_to"], Value::Null);
}
