//! The console's lists in a real browser: row menus, bulk actions, and the tree and commands on a volume's page.

use serde_json::{Value, json};

use crate::kit::{
    Cluster,
    browser::Browser,
    io::{MIB, disk_of, eventually},
};

struct Console {
    browser: Browser,
    cluster: Cluster,
    url: String,
}

#[test]
fn lists_act_on_rows_and_a_volume_shows_its_tree() {
    let cluster = Cluster::start();
    let up = cluster.run("up --mgmt -o json --dir", &[&cluster.dir().display().to_string()]);
    let up: Value = serde_json::from_slice(&up.stdout).expect("JSON");
    for name in ["app-a", "app-b", "app-c"] {
        cluster.expect(0, &format!("volume create {name} --size 64MiB"));
    }
    let console = Console { browser: Browser::start(), url: format!("http://{}", cluster.at(5000)), cluster };
    console.browser.open(up["console"].as_str().expect("`up` started a console"));
    console.browser.wait_for("there is a single point of failure.");

    console.check_row_menu_and_live_updates();
    console.check_labels_and_group_snapshot();
    console.check_tree();
    console.check_guards();
    console.check_risks_and_refused_object();
}

impl Console {
    fn open(&self, path: &str) {
        self.browser.open(&format!("{}{path}", self.url));
    }

    /// Returns the text of the elements that match a selector.
    fn texts(&self, selector: &str) -> Value {
        let script = "return [...document.querySelectorAll(arguments[0])].map(one => one.textContent.trim())";
        self.browser.script(script, &[selector])
    }

    /// Selects all volumes that the filter finds, and opens the confirmation page of a bulk action.
    fn begin(&self, filter: &str, verb: &str) {
        self.open(&format!("/volumes?q={filter}"));
        self.browser.click("#select-all");
        self.browser.click(&format!("#bulk [formaction$='/{verb}']"));
        self.browser.wait_for_element("#confirm");
    }

    fn confirm(&self, field: &str, value: &str, expected: &str) {
        self.browser.script("document.forms.confirm.elements[arguments[0]].value = arguments[1]", &[field, value]);
        self.browser.click("#confirm button");
        self.browser.wait_for(expected);
    }

    fn check_row_menu_and_live_updates(&self) {
        let browser = &self.browser;
        self.open("/volumes?q=app-");
        browser.click("[aria-label='Select app-b']");
        self.cluster.expect(0, "label set volume app-c seen=first");
        browser.wait_for("seen=first");
        assert_eq!(browser.script("return document.activeElement.value", &[]), "app-b", "the focus is kept");
        browser.click("[aria-label='Actions for app-a']");
        self.cluster.expect(0, "label set volume app-c seen=second");
        browser.wait_for("seen=second");
        assert_eq!(self.texts("#rows tr:has(:checked) td:nth-child(2)"), json!(["app-b"]));
        assert_eq!(self.texts("#bulk output"), json!(["1 selected"]));
        assert_eq!(self.texts("#rows tr:has([open]) td:nth-child(2)"), json!(["app-a"]));
        assert_eq!(self.texts("#rows [open] a[href*='/unmap']"), json!([]), "app-a is not mapped");
        browser.click("#rows [open] a[href*='/volumes/map?']");
        browser.wait_for_element("main form[action='/do/volumes/map']");
        browser.click("main form[action='/do/volumes/map'] button");
        browser.wait_for("Volume app-a is mapped to sdc1.");

        self.open("/volumes/app-a");
        browser.wait_for("sudo pflex volume attach app-a");
        browser.wait_for(&format!("server.port={},export=app-a", self.cluster.at(8005).port()));
        self.open("/volumes");
        browser.click("[aria-label='Select app-b']");
        browser.assert_accessible();
    }

    fn check_labels_and_group_snapshot(&self) {
        self.begin("app-", "label");
        self.confirm("set", "no value", "The action failed");
        self.confirm("set", "env=prod", "3 done.");
        self.cluster.expect(0, "label set volume app-c env=production");
        self.begin("env=prod", "snapshot");
        assert_eq!(self.texts("#selected td:first-child"), json!(["app-a", "app-b"]));
        self.confirm("name", "monday", "Done.");
        let group = |name: &str| self.cluster.json(&format!("snapshot show {name}@monday -o json"))["group"].clone();
        assert!(!group("app-a").is_null() && group("app-a") == group("app-b"));
    }

    fn check_tree(&self) {
        for words in ["app-a@monday trial", "trial second"] {
            self.cluster.expect(0, &format!("volume clone {words}"));
        }
        self.cluster.expect(0, "snapshot protect app-a@monday --for 1h");
        self.open("/volumes/app-a");
        self.browser.wait_for_element("#snapshots [data-depth='3']");
        assert_eq!(self.texts("#snapshots td:first-child"), json!(["app-a", "app-a@monday", "trial", "second"]));
        self.browser.wait_for_element("#snapshots [data-depth='1'] [data-title='Protected until'] time");
        self.browser.wait_for_element("#snapshots a[href$='restore?volume=app-a&snapshot=app-a%40monday']");
        assert_eq!(self.texts("#snapshots a[href*='delete-snapshot']"), json!([]), "the snapshot is protected");
        self.browser.assert_accessible();
        self.open("/volumes/trial");
        assert_eq!(self.texts("#facts a[href^='/volumes/']"), json!(["app-a@monday"]));
        self.browser.wait_for("This volume is not mapped.");
    }

    /// Posts confirmed deletions that must be refused as a whole.
    fn check_guards(&self) {
        let post = "return fetch('/bulk/volumes/delete', {method: 'POST', body: new URLSearchParams({
            csrf: arguments[0] || document.forms.bulk.csrf.value, objects: arguments[1], again: arguments[2],
            shown_risks: ''})}).then(answer => answer.status)";
        self.open("/volumes");
        assert_eq!(self.browser.script(post, &["outdated", "app-c", "delete 1 volume"]), 403);
        assert_eq!(self.browser.script(post, &["", "", "delete 0 volumes"]), 400);
        let many = (0..100).fold("app-c".to_owned(), |names, n| format!("{names},v{n}"));
        assert_eq!(self.browser.script(post, &["", &many, "delete 101 volumes"]), 400);

        let key = self.cluster.expect(0, "key create watcher --role monitor -o name");
        let agent = ureq::Agent::from(ureq::Agent::config_builder().http_status_as_error(false).build());
        let request = agent.post(format!("{}/bulk/volumes/delete", self.url));
        let form = [("objects", "app-c"), ("again", "delete 1 volume"), ("shown_risks", "")];
        let answer = request.header("authorization", format!("Bearer {}", key.trim())).send_form(form);
        assert_eq!(answer.expect("the console answers").status(), 403);
        self.cluster.expect(0, "volume show app-c");
    }

    fn check_risks_and_refused_object(&self) {
        // An application opens the volume after the confirmation page was shown.
        self.begin("app-", "unmap");
        assert_eq!(self.texts("#risks"), json!([]));
        let mut disk = disk_of(&self.cluster, "app-a");
        disk.write(0, &vec![1; MIB as usize], true).expect("the IO succeeds");
        self.confirm("client", "", "there are new risks");
        self.browser.wait_for("app-a on sdc1");
        self.browser.assert_accessible();
        self.confirm("client", "", "1 done, 2 skipped.");
        drop(disk);

        self.begin("app-a", "map");
        self.confirm("access", "read-only", "1 done.");
        self.begin("app-", "delete");
        self.confirm("again", "delete 2 volumes", "the confirmation does not match");
        self.confirm("again", "delete 3 volumes", "2 done, 1 failed.");
        assert_eq!(self.texts("#results li:has(.bad) b"), json!(["app-a"]));
        self.browser.wait_for("the snapshots of volume app-b stay");
        self.browser.assert_accessible();
        self.cluster.expect(0, "volume show app-a");
        self.cluster.expect(3, "volume show app-c");

        self.open("/volumes");
        let row = || self.browser.script("return fetch('/api/v1/volumes/app-a').then(answer => answer.json())", &[]);
        let row = eventually("the volume's usage", || Some(row()).filter(|row| row["allocated_bytes"] == MIB));
        assert!(row["health"] == "ok" && row.get("used").is_none(), "{row}");
    }
}
