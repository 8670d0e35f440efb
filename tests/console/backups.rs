//! Backups and replication through the console's pages, forms and HTTP API, on two real clusters.
//!
//! `PFLEX_PICTURES=DIR` also opens the pages in a browser, checks their accessibility and saves screenshots.

use serde_json::{Value, json};

use crate::kit::{
    Cluster,
    browser::Browser,
    io::{disk_of, eventually, expect_static_data, write_static_data},
};

const KEY: &str = "6b1f0e5d2c4a39788796a5b4c3d2e1f00112233445566778899aabbccddeeff7";
const CHUNKS: u64 = 4;

/// A cluster with a console, and an administrator's session in it.
pub(crate) struct Site {
    pub(crate) cluster: Cluster,
    agent: ureq::Agent,
    cookie: String,
    csrf: String,
}

impl Site {
    fn start() -> Self {
        Self::on(Cluster::start())
    }

    pub(crate) fn on(cluster: Cluster) -> Self {
        let config = ureq::Agent::config_builder().http_status_as_error(false).proxy(None).max_redirects(0);
        let (cookie, csrf) = Default::default();
        let mut site = Self { cluster, agent: config.build().new_agent(), cookie, csrf };
        let login = site.agent.get(site.login_link()).call().unwrap();
        site.cookie = between(login.headers()["set-cookie"].to_str().unwrap(), "", ";");
        site.csrf = between(&site.page("/"), "name=\"csrf\" value=\"", "\"");
        site
    }

    fn login_link(&self) -> String {
        text(&self.cluster.json(&format!("up --mgmt -o json --dir {}", self.cluster.dir().display()))["console"])
    }

    fn url(&self, path: &str) -> String {
        format!("http://{}{path}", self.cluster.at(5000))
    }

    #[track_caller]
    pub(crate) fn page(&self, path: &str) -> String {
        let mut response = self.agent.get(self.url(path)).header("cookie", &self.cookie).call().unwrap();
        let body = response.body_mut().read_to_string().unwrap();
        assert_eq!(response.status(), 200, "{path}: {body}");
        body
    }

    fn wait_for_page(&self, path: &str, texts: &[&str]) {
        for text in texts {
            eventually(&format!("{path} shows {text}"), || self.page(path).contains(text).then_some(()));
        }
    }

    /// Submits a form, and returns the page that the browser would show next.
    pub(crate) fn submit(&self, action: &str, fields: &[(&str, &str)]) -> String {
        let request = self.agent.post(self.url(&format!("/do/{action}"))).header("cookie", &self.cookie);
        let mut response = request.send_form([fields, &[("csrf", &self.csrf)]].concat()).unwrap();
        match response.headers().get("location") {
            Some(next) => self.page(next.to_str().unwrap()),
            None => response.body_mut().read_to_string().unwrap(),
        }
    }

    pub(crate) fn get(&self, path: &str) -> Value {
        serde_json::from_str(&self.page(&format!("/api/v1/{path}"))).unwrap()
    }

    fn wait_for(&self, path: &str, wanted: impl Fn(&Value) -> bool) -> Value {
        eventually(path, || Some(self.get(path)).filter(&wanted))
    }

    #[track_caller]
    pub(crate) fn post(&self, action: &str, body: Value) -> Value {
        let request = self.agent.post(self.url(&format!("/api/v1/{action}"))).header("cookie", &self.cookie);
        let request = request.header("x-csrf-token", &self.csrf).content_type("application/json");
        let mut response = request.send(body.to_string()).unwrap();
        let body = response.body_mut().read_to_string().unwrap();
        assert_eq!(response.status(), 200, "{action}: {body}");
        serde_json::from_str(&body).unwrap()
    }

    /// Starts a backup job, and returns it once it has ended in `state`.
    #[track_caller]
    fn run_job(&self, action: &str, body: Value, state: &str) -> Value {
        let id = self.post(action, body)["object"]["id"].clone();
        let job = self.wait_for(&format!("backup-jobs/{id}"), |job| !job["finished_at"].is_null());
        assert_eq!(job["state"], state, "{job}");
        job
    }

    fn create_written_volume(&self, name: &str) {
        self.post("volumes/create", json!({"name": name, "pool": "default", "size": "128MiB"}));
        self.cluster.expect(0, &format!("volume map {name} sdc1 --wait"));
        write_static_data(&mut disk_of(&self.cluster, name), CHUNKS);
    }

    fn expect_data(&self, volume: &str) {
        self.cluster.expect(0, &format!("volume map {volume} sdc1 --wait"));
        expect_static_data(&mut disk_of(&self.cluster, volume), CHUNKS);
    }

    fn wait_for_replication(&self, role: &str, state: &str) {
        self.wait_for("replications", |all| all[0]["role"] == role && all[0]["state"] == state);
    }

    fn wait_for_alert(&self, object: &str, is_open: bool) {
        let is_it = |alert: &Value| alert["object"] == object && alert["resolved_at"].is_null();
        self.wait_for("alerts", |alerts| alerts.as_array().unwrap().iter().any(is_it) == is_open);
    }

    /// Returns the value of the MDM's first series whose name and labels begin with `series`.
    #[track_caller]
    fn metric(&self, series: &str) -> f64 {
        let response = self.agent.get(format!("http://{}/metrics", self.cluster.at(8001))).call();
        let page = response.unwrap().body_mut().read_to_string().unwrap();
        let line = page.lines().find(|line| line.starts_with(series)).unwrap_or_else(|| panic!("{series}: {page}"));
        line.rsplit(' ').next().unwrap().parse().unwrap()
    }

    fn save_pictures(&self, prefix: &str, paths: &[&str]) {
        let Ok(dir) = std::env::var("PFLEX_PICTURES") else { return };
        let browser = Browser::start();
        browser.open(&self.login_link());
        for path in paths {
            browser.open(&self.url(path));
            browser.assert_accessible();
            for theme in ["light", "dark"] {
                let file = format!("{dir}/{prefix}{}-{theme}.png", path.replace('/', "-"));
                std::fs::write(file, browser.screenshot(theme)).unwrap();
            }
        }
    }
}

fn text(value: &Value) -> String {
    value.as_str().unwrap().to_owned()
}

fn between(text: &str, before: &str, after: &str) -> String {
    text.split_once(before).and_then(|(_, rest)| rest.split_once(after)).expect(text).0.to_owned()
}

#[track_caller]
fn assert_shows(page: &str, text: &str) {
    assert!(page.contains(text), "{text}: {page}");
}

#[test]
fn the_console_backs_up_restores_and_reports_a_lost_worker() {
    let site = Site::start();
    site.create_written_volume("db");
    let dir = site.cluster.dir().join("backups").display().to_string();
    std::fs::create_dir(&dir).unwrap();
    let form = |url| [("name", "near"), ("url", url), ("encryption_key", KEY)];
    let refused = site.submit("backup-targets/create", &form("ftp://nowhere"));
    assert!(refused.contains("value=\"ftp://nowhere\"") && !refused.contains(KEY), "{refused}");
    assert_shows(&site.submit("backup-targets/create", &form(&dir)), "Backup target near was added.");
    site.post("backup-targets/change", json!({"target": "near", "bandwidth": "1GiB/s"}));
    let target = site.get("backup-targets/near");
    assert_eq!([&target["encrypted"], &target["bandwidth_limit"]], [&json!("yes"), &json!(1 << 30)]);

    site.post("schedules/create", json!({"schedule": "daily", "every": "1d", "keep": "1"}));
    site.post("backup-schedules/set", json!({"schedule": "daily", "keep_daily": 7}));
    let shorter = site.submit("backup-schedules/set", &[("schedule", "daily"), ("keep_daily", "2")]);
    assert_shows(&shorter, "the shorter retention deletes older backups");
    assert_eq!(site.get("backup-schedules")[0]["keep_daily"], 7);

    let backup = text(&site.run_job("volumes/back-up", json!({"volume": "db"}), "succeeded")["backup"]);
    site.run_job("backups/create-metadata", json!({}), "succeeded");
    site.wait_for_page("/backups", &["Newest backups", &format!("/do/backups/restore?backup={backup}")]);
    site.wait_for_page("/backup-targets/near", &[&backup, "The cluster reports no problem."]);
    site.wait_for_page("/volumes/db", &[" old, in ", "/do/volumes/back-up"]);
    site.wait_for_page("/", &["since the newest"]);
    assert_shows(&site.page(&format!("/do/backups/restore?backup={backup}")), "value=\"db=db-restored\"");
    site.run_job("backups/restore", json!({"backup": backup, "names": "db=copy"}), "succeeded");
    site.expect_data("copy");
    for series in ["volume_age_seconds", "metadata_age_seconds", "schedule_interval_seconds", "target_usable"] {
        assert!(site.metric(&format!("pflex_backup_{series}{{pflex_backup_target=\"near\"")) > 0.0, "{series}");
    }

    let failures = "pflex_backup_job_failed{pflex_backup_target=\"near\",pflex_operation=\"verify\"}";
    site.run_job("backups/verify", json!({"backup": backup}), "succeeded");
    assert!(site.metric(failures) < 1.0);
    truncate_data_objects(dir.as_ref());
    site.run_job("backups/verify", json!({"backup": backup}), "failed");
    assert!(site.metric(failures) > 0.0);
    site.save_pictures("backups", &["/", "/backups", "/backup-targets/near", "/volumes/db"]);
    site.run_job("backups/delete", json!({"backup": backup, "again": backup}), "succeeded");
    site.wait_for("backups", |all| all.as_array().unwrap().iter().all(|it| it["id"] != backup));

    site.cluster.kill("sdc1");
    site.wait_for_alert("backup target near", true);
    assert_shows(&site.page("/alerts"), "href=\"/backup-targets/near\">backup target near<");
    site.wait_for_page("/backups", &[">failing<"]);
    site.cluster.up(0);
    site.wait_for_alert("backup target near", false);

    site.post("backup-schedules/remove", json!({"schedule": "daily"}));
    site.post("backup-targets/remove", json!({"target": "near", "again": "near"}));
    assert_eq!(site.get("backups"), json!([]));
    assert_no_file_has(&site.cluster.dir().join("mgmt1"), KEY);
}

#[test]
fn the_console_pairs_fails_over_and_resolves_a_split_brain() {
    let east = Site::start();
    let west = Site::start();
    east.create_written_volume("db");
    let token = between(&east.submit("peers/invite", &[("name", "west")]), "<pre class=\"command\"><code>", "<");
    assert!(!east.page("/peers/west").contains(&token), "the token is shown once");
    assert_shows(&west.submit("peers/add", &[("name", "east"), ("token", &token)]), "Peer east was added");
    east.wait_for("peers/west", |peer| peer["state"] == "connected");

    east.post("volumes/replicate", json!({"volume": "db", "name": "r", "rpo": "1h"}));
    east.wait_for_replication("primary", "replicating");
    west.wait_for_replication("standby", "replicating");
    east.wait_for_page("/", &[">1 of 1</a> within the objective"]);
    west.wait_for_page("/volumes/db", &["standby of"]);
    assert!(east.metric("pflex_peer_reachable{pflex_peer_name=\"west\"}") > 0.0);
    assert!(east.metric("pflex_replication_lag_seconds") < east.metric("pflex_replication_objective_seconds"));
    assert!(
        east.metric("pflex_replication_transfer_size_bytes") > 0.0 && west.metric("pflex_replication_primary") < 1.0
    );
    assert_eq!(west.post("replications/test", json!({"replication": "r"}))["objects"][0]["name"], "db-test");
    west.expect_data("db-test");
    east.post("replications/pause", json!({"replication": "r"}));
    east.wait_for_page("/replications/r", &["/do/replications/resume"]);
    east.post("replications/resume", json!({"replication": "r"}));
    east.post("replications/change", json!({"replication": "r", "rpo": "10m"}));
    assert_eq!(east.get("replications/r")["rpo_ms"], 600_000);

    let confirmed = [("replication", "r"), ("again", "r")];
    assert_shows(&west.submit("replications/failover", &confirmed), "Nothing was changed yet: the data here is ");
    assert_eq!(west.get("replications/r")["role"], "standby");
    write_static_data(&mut disk_of(&east.cluster, "db"), 1);
    assert!(
        west.post("replications/failover", json!({"replication": "r", "again": "r"}))["recovery_point_at"].is_string()
    );
    east.wait_for_replication("primary", "split-brain");
    east.wait_for_alert("replication r", true);
    assert!(east.metric("pflex_replication_state{pflex_replication_name=\"r\",pflex_state=\"split_brain\"}") > 0.0);
    east.wait_for_page("/replications", &["Written here", "Written on the peer"]);
    east.save_pictures("replication", &["/", "/replications", "/replications/r", "/peers/west"]);

    east.post("volumes/unmap", json!({"volume": "db", "client": "sdc1"}));
    assert_shows(&east.submit("replications/demote", &confirmed), " was written here and ");
    east.post("replications/demote", json!({"replication": "r", "again": "r", "discard_changes": true}));
    east.wait_for_alert("replication r", false);
    west.wait_for_replication("primary", "replicating");
    west.post("replications/switchover", json!({"replication": "r", "again": "r"}));
    east.wait_for_replication("primary", "replicating");
    east.expect_data("db");

    east.post("replications/delete", json!({"replication": "r", "again": "r"}));
    east.wait_for("peers/west", |peer| peer["replications"] == 0);
    east.post("peers/remove", json!({"peer": "west", "again": "west"}));
    for site in [east, west] {
        assert_no_file_has(&site.cluster.dir().join("mgmt1"), &token);
    }
}

fn files(dir: &std::path::Path) -> Vec<std::path::PathBuf> {
    let paths = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    paths.flat_map(|path| if path.is_dir() { files(&path) } else { vec![path] }).collect()
}

fn truncate_data_objects(target: &std::path::Path) {
    let is_data = |path: &std::path::PathBuf| path.strip_prefix(target).unwrap().starts_with("packs");
    let objects: Vec<_> = files(target).into_iter().filter(is_data).collect();
    assert!(!objects.is_empty(), "{:?}", files(target));
    objects.iter().for_each(|object| std::fs::write(object, "").unwrap());
}

fn assert_no_file_has(dir: &std::path::Path, secret: &str) {
    let files = files(dir);
    assert!(files.iter().any(|file| file.ends_with("mgmt.db")), "{files:?}");
    for file in files {
        assert!(!String::from_utf8_lossy(&std::fs::read(&file).unwrap()).contains(secret), "{}", file.display());
    }
}
