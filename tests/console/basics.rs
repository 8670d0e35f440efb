//! The console in a real browser, against a real cluster in which a server fails.
//!
//! `PFLEX_PICTURES=DIR` saves screenshots of the main pages in both themes.

use std::{
    io::{Read as _, Write as _},
    net::{SocketAddr, TcpListener, TcpStream},
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use pflex_mdm_core::backup::BackupReader;
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::kit::{
    Cluster,
    browser::Browser,
    io::{MIB, disk_of},
};

/// Maximum delay until the page shows a fault, on top of the cluster's own failure detection.
const MAX_DISPLAY_DELAY: Duration = Duration::from_secs(3);

/// Asserts that axe-core finds no accessibility violations on these pages.
fn check_accessibility(browser: &Browser, url: &str, paths: &[&str]) {
    assert!(!paths.is_empty());
    for path in paths {
        browser.open(&format!("{url}{path}"));
        browser.assert_accessible();
    }
    browser.assert_accessibility_check_can_fail();
}

/// The web console's pages that an administrator can open.
const PAGES: [&str; 29] = [
    "/",
    "/alerts",
    "/pools",
    "/volumes",
    "/volumes/db",
    "/attachments",
    "/pools/default",
    "/nodes",
    "/nodes/localhost",
    "/servers",
    "/servers/sds1",
    "/devices",
    "/clients/sdc1",
    "/mappings",
    "/schedules",
    "/backups",
    "/replications",
    "/cluster",
    "/rebuilds",
    "/events",
    "/users",
    "/keys",
    "/groups",
    "/limits",
    "/links",
    "/tokens",
    "/refused-tokens",
    "/why",
    "/login",
];

/// Asserts that no page scrolls sideways on a phone. Only tables may, each on its own.
fn check_phone_layout(browser: &Browser, url: &str) {
    const WIDTH: u32 = 375;
    browser.resize(Some(WIDTH));
    let mut wide = Vec::new();
    for path in PAGES {
        browser.open(&format!("{url}{path}"));
        let what = "document.querySelectorAll('details').forEach(one => { one.open = true; });
            const page = document.documentElement;
            const sticksOut = one => one.getBoundingClientRect().right > page.clientWidth && !one.closest('.scroll');
            return page.scrollWidth <= page.clientWidth ? '' : [...document.querySelectorAll('body *')].filter(sticksOut)
                .map(one => `${one.tagName}.${one.className}`).join(' ') || 'something';";
        let what = browser.script(what, &[]);
        if what != "" {
            wide.push(format!("{path}: {what}"));
        }
    }
    browser.open(url);
    let is_in_menu =
        || browser.script("return document.querySelector(\"#pages [href='/nodes']\").offsetWidth > 0", &[]);
    assert_eq!(is_in_menu(), false);
    browser.click("#menu-toggle");
    assert_eq!(is_in_menu(), true);
    assert_eq!(browser.script("return window.innerWidth", &[]), WIDTH);
    browser.resize(None);
    assert!(wide.is_empty(), "{}", wide.join("\n"));
}

/// Fetches JSON from the web console's API, with the browser's login.
fn api(browser: &Browser, path: &str) -> Value {
    browser.script("return fetch(arguments[0]).then(answer => answer.json())", &[path])
}

/// Starts the web console of a test cluster, and returns its one-time login link.
fn start_console(cluster: &Cluster) -> String {
    let output = cluster.run("up --mgmt -o json --dir", &[&cluster.dir().display().to_string()]);
    let up: Value = serde_json::from_slice(&output.stdout).expect("JSON");
    up["console"].as_str().expect("`up` started a console").to_owned()
}

/// Saves screenshots of the web console's current page if `PFLEX_PICTURES` is set.
fn save_screenshots(browser: &Browser, name: &str) {
    let Ok(dir) = std::env::var("PFLEX_PICTURES") else { return };
    for theme in ["light", "dark"] {
        std::fs::write(format!("{dir}/{name}-{theme}.png"), browser.screenshot(theme))
            .expect("the screenshot is saved");
    }
}

#[test]
fn the_console_creates_a_volume_and_shows_a_server_failure() {
    let cluster = Cluster::start_with("--mdm 3 --sds 3 --sdc 1");
    let link = start_console(&cluster);
    let url = format!("http://{}", cluster.at(5000));
    let browser = Browser::start();

    browser.open(&link);
    browser.wait_for("All data is safe.");
    check_healthy_overview(&cluster, &browser);

    browser.open(&format!("{url}/volumes"));
    browser.click("#do-volumes-create summary");
    browser.fill("volumes-create", "name", "db");
    browser.fill("volumes-create", "size", "ten");
    browser.click("#do-volumes-create button");
    // The refused form keeps the name, so correcting the size is enough.
    browser.wait_for_element("[name=size][aria-invalid][value=ten]");
    browser.script("document.querySelector('[name=size]').value = '64MiB'", &[]);
    browser.click(".refused button");
    browser.wait_for("Volume db was created.");
    browser.open(&format!("{url}/volumes/db"));
    browser.click("#do-volumes-map summary");
    browser.click("#do-volumes-map button");
    browser.wait_for("Volume db is mapped to sdc1.");
    check_snapshot_forms(&browser, &url);
    save_screenshots(&browser, "console-volume");
    check_http_api(&browser);
    check_object_pages(&cluster, &browser, &url);
    let mut disk = disk_of(&cluster, "db");
    (0..64).for_each(|n| disk.write(n * MIB, &vec![1; MIB as usize], true).expect("the IO succeeds"));

    browser.open(&url);
    browser.wait_for("All data is safe.");
    // The console polls the servers for their usage every 10 s.
    browser.wait_for_element("#map .device[title*='% used'] rect:not([width='0%'])");
    // Keyboard focus must survive live updates of the page.
    browser.script("document.querySelector(\"#figures a[href='/servers']\").focus()", &[]);
    cluster.kill("sds2");
    let noticed = browser.wait_for("another disk failure would lose data");
    println!("the page shows the failure after {noticed:.1?}");
    assert!(noticed < MAX_DISPLAY_DELAY + Duration::from_secs(3), "{noticed:?}");
    browser.wait_for("2 of 3 active");
    browser.wait_for_element("#answer a[href$='sds2']");
    browser.wait_for_element("#map .server.bad:first-child a[href='/servers/sds2']");
    browser.wait_for_element("#map .device[title*=': down']");
    let title = browser.script("return document.title", &[]);
    assert!(title == "Degraded · lab · Overview · pflex" || title == "Critical · lab · Overview · pflex", "{title}");
    let focused = browser.script("return document.activeElement.getAttribute('href')", &[]);
    assert_eq!(focused, "/servers", "keyboard focus survives the page update");
    browser.wait_for_element("#jobs progress[aria-label='Rebuild of pool default'][value]");
    browser.wait_for("Waiting: server sds2 is down");
    browser.wait_until_gone("rebuild.delay_ms");
    browser.wait_for("Acknowledge");
    browser.script("document.activeElement.blur()", &[]);
    save_screenshots(&browser, "console");
    for page in ["alerts", "servers", "cluster"] {
        browser.open(&format!("{url}/{page}"));
        save_screenshots(&browser, &format!("console-{page}"));
    }
    browser.open(&url);

    browser.click("#open-alerts button");
    browser.wait_for("; acknowledged by");
    check_alert_commands(&cluster);
    check_accessibility(&browser, &url, &PAGES[..3]);
    cluster.up(0);
    browser.open(&url);
    browser.wait_for("All data is safe.");
    browser.wait_until_gone("; acknowledged by");
    browser.open(&format!("{url}/alerts"));
    browser.wait_for("resolved");

    browser.open(&format!("{url}/cluster"));
    browser.click("#do-cluster-transfer summary");
    browser.click("#do-cluster-transfer button");
    browser.wait_for("is now the leader.");
    browser.wait_for_element("#quorum .member.leader");

    browser.open(&format!("{url}/volumes"));
    browser.wait_for_element("#rows meter");
    browser.open(&format!("{url}/tokens"));
    browser.wait_for("The token audit log is intact");
    browser.open(&format!("{url}/clients/sdc1"));
    browser.wait_for("Mapped volumes");
    browser.wait_for("read-write");
    check_backup_download(&cluster, &url);
    check_disabled_user_is_logged_out(&cluster, &url);
    check_time_zone(&browser, &url);
    check_accessibility(&browser, &url, &PAGES[3..]);
    check_phone_layout(&browser, &url);

    // The web console must not show an unresponsive cluster as healthy.
    browser.open(&format!("{url}/volumes"));
    let mdms = ["mdm1", "mdm2", "mdm3"];
    mdms.iter().for_each(|mdm| cluster.signal(mdm, Signal::STOP));
    browser.wait_for("The cluster has not answered for");
    browser.open(&url);
    browser.wait_for("The cluster is not responding.");
    browser.wait_until_gone("Survives 1 MDM failure");
    browser.open(&format!("{url}/cluster"));
    browser.wait_for_element("#quorum .margin .bad");
    mdms.iter().for_each(|mdm| cluster.signal(mdm, Signal::CONT));
    // The Cluster page gets its table back without a reload.
    browser.wait_for_element("#rows");
    browser.open(&url);
    browser.wait_for("All data is safe.");
}

/// Checks the overview's pictures and the cluster's name, which it sets to `lab`.
fn check_healthy_overview(cluster: &Cluster, browser: &Browser) {
    browser.wait_for("Survives 1 MDM failure");
    browser.wait_for("No jobs are running.");
    let count = |selector| browser.script("return document.querySelectorAll(arguments[0]).length", &[selector]);
    assert_eq!(["#quorum .leader", "#quorum .follower", "#map .server", "#map a.device"].map(count), [1, 2, 3, 3]);
    let status = cluster.json("status -o json").to_string();
    let short_id = browser.script("return document.querySelector('#cluster strong').textContent", &[]);
    assert!(short_id.as_str().is_some_and(|id| id.len() == 8 && status.contains(id)), "{short_id}: {status}");
    cluster.expect(0, "cluster rename lab");
    browser.wait_for("cluster lab");
}

/// Checks that pages show times in the browser's zone, and in UTC without JavaScript.
fn check_time_zone(browser: &Browser, url: &str) {
    // This zone is 9 hours ahead of UTC all year.
    browser.set_time_zone("Asia/Tokyo");
    for path in ["/", "/alerts", "/events", "/volumes/db", "/rebuilds", "/users"] {
        browser.open(&format!("{url}{path}"));
        browser.wait_for("Times in Asia/Tokyo");
        let wrong = "const times = [...document.querySelectorAll('main time')];
            const inTokyo = time => new Date(Date.parse(time.dateTime) + 9 * 3600000)
                .toLocaleString(undefined, {dateStyle: 'medium', timeStyle: 'medium', timeZone: 'UTC'});
            const wrong = times.filter(time => time.textContent !== inTokyo(time)).map(time => time.outerHTML);
            const plain = document.querySelector('main').innerText.match(/\\d\\d:\\d\\d\\S*( UTC|Z)/g) ?? [];
            return times.length ? [...wrong, ...plain] : ['no times'];";
        assert_eq!(browser.script(wrong, &[]), json!([]), "{path}");
    }
    let served = browser.script("return fetch('/events').then(answer => answer.text())", &[]);
    assert!(served.as_str().is_some_and(|page| page.contains(" UTC</time>")));
    browser.set_time_zone("");
}

/// A restarted web console has a gap in its metric samples, but keeps everything that it had stored.
#[test]
fn a_restarted_console_keeps_its_sessions_alerts_and_samples() {
    let cluster = Cluster::start_with("--mdm 1 --sds 2 --sdc 1");
    let link = start_console(&cluster);
    let url = format!("http://{}", cluster.at(5000));
    let browser = Browser::start();
    browser.open(&link);
    browser.wait_for("there is a single point of failure.");
    cluster.kill("sds2");
    browser.wait_for("have only one in-sync replica");
    browser.click("#open-alerts button");
    browser.wait_for("; acknowledged by");
    let samples = || api(&browser, "/api/v1/samples?metric=health")["points"].clone();
    while samples() == json!([]) {
        thread::sleep(Duration::from_millis(100));
    }
    let sampled = samples()[0]["at"].clone();
    let alerts = acknowledged(&cluster);
    assert!(!alerts.is_empty());

    // Pause the MDM, so that the restarted web console has nothing to show at first.
    cluster.signal("mdm1", Signal::STOP);
    cluster.kill("mgmt1");
    let _console = cluster.start_daemon("mgmt1");
    while TcpStream::connect(cluster.at(5000)).is_err() {
        thread::sleep(Duration::from_millis(10));
    }
    browser.open(&url);
    browser.wait_for("The cluster has not answered yet.");
    cluster.signal("mdm1", Signal::CONT);
    // The open page of the restarted web console must update without a reload or another login.
    browser.wait_for("Topology");
    browser.wait_for("; acknowledged by");
    assert_eq!(acknowledged(&cluster), alerts);
    assert_eq!(samples()[0]["at"], sampled);
}

/// Returns the ids of the acknowledged alerts.
fn acknowledged(cluster: &Cluster) -> Vec<u64> {
    let alerts = cluster.json("alert list -o json");
    let alerts = alerts.as_array().expect("a list").iter().filter(|alert| alert["state"] == "acknowledged");
    alerts.map(|alert| alert["id"].as_u64().expect("a number")).collect()
}

/// Checks what the web console's HTTP API returns for the volume that the test created in the browser.
fn check_http_api(browser: &Browser) {
    let mapping = json!({
        "volume": "db", "client": "sdc1", "access": "read-write", "iops_limit": 0, "bandwidth_limit": 0,
    });
    assert_eq!(api(browser, "/api/v1/mappings?q=db"), json!([mapping]));
    let audit = api(browser, "/api/v1/tokens/audit");
    assert!(audit["broken_at"] == 0 && audit["head"].is_string(), "{audit}");
    assert!(api(browser, "/api/v1/volumes/busiest").is_array());
    let health = api(browser, "/health");
    let process = &health["process"];
    assert!(health["status"] == "well" && process["pflex.cluster.id"].is_string(), "{health}");
    assert_eq!((&process["service.name"], &process["service.instance.id"]), (&"pflex-mgmt".into(), &"mgmt1".into()));
}

/// Checks the pages that show `db`, which is mapped and has one snapshot. The other volume is `demo`.
fn check_object_pages(cluster: &Cluster, browser: &Browser, url: &str) {
    cluster.expect(0, "label set volume db owner=billing");
    assert_eq!(api(browser, "/api/v1/volumes?q=owner%3Dbilling")[0]["labels"], "owner=billing");
    browser.open(&format!("{url}/volumes/db"));
    browser.wait_for("owner=billing");
    browser.wait_for(&format!("nbd://{}/db", cluster.at(8005)));
    browser.open(&format!("{url}/pools/default"));
    browser.wait_for_element("#contents a[href='/volumes/db']");
    browser.open(&format!("{url}/servers/sds1"));
    browser.wait_for_element("#contents a[href^='/devices/']");
    browser.open(&format!("{url}/nodes"));
    browser.click("#rows a[href='/nodes/localhost']");
    browser.wait_for_element("#daemons a[href='/servers/sds1']");
    browser.wait_for_element("#disks a[href^='/devices/']");
    browser.open(&format!("{url}/links"));
    browser.wait_for_element("#matrix td.good");
    let events = api(browser, "/api/v1/events?severity=critical&hours=1");
    assert!(events.as_array().expect("a list").iter().all(|event| event["severity"] == "critical"), "{events}");
    browser.open(url);
    browser.wait_for("2 volumes, 1 snapshot");
}

/// Checks that only administrators can download a metadata backup from the web console, and that it is complete.
fn check_backup_download(cluster: &Cluster, url: &str) {
    let get = |role: &str| {
        let key = cluster.expect(0, &format!("key create of-{role} --role {role} -o name"));
        let agent = ureq::Agent::from(ureq::Agent::config_builder().http_status_as_error(false).build());
        let request = agent.get(format!("{url}/api/v1/cluster/backup"));
        request.header("authorization", format!("Bearer {}", key.trim())).call().expect("the console answers")
    };
    assert_eq!(get("operator").status(), 403);
    let bytes = get("admin").body_mut().read_to_vec().expect("the download completes");
    let mut backup = BackupReader::new(bytes.as_slice()).expect("the download has a backup header");
    let mut rows = 0;
    while let Some(item) = backup.next_rows().expect("the backup is complete") {
        rows += item.rows.len();
    }
    assert!(rows > 0);
}

/// Disabling a user logs them out of the web console before their access token expires.
fn check_disabled_user_is_logged_out(cluster: &Cluster, url: &str) {
    let agent = ureq::Agent::config_builder().http_status_as_error(false).max_redirects(0).build().new_agent();
    let key = format!("Bearer {}", cluster.expect(0, "key create makes-users --role admin -o name").trim());
    let bob = json!({"name": "bob", "password": "correct horse battery", "role": "operator"}).to_string();
    let create = agent.post(format!("{url}/api/v1/users/create")).header("authorization", key);
    assert_eq!(create.content_type("application/json").send(bob).expect("the console answers").status(), 200);
    let login = agent.post(format!("{url}/login")).send_form([("user", "bob"), ("password", "correct horse battery")]);
    let login = login.expect("the console answers");
    let cookie = login.headers()["set-cookie"].to_str().expect("ASCII").split(';').next().expect("a name and a value");
    let status = || agent.get(url).header("cookie", cookie).call().expect("the console answers").status();
    assert_eq!(status(), 200);
    cluster.expect(0, "user set bob --disabled true");
    let disabled = Instant::now();
    while status() != 303 {
        assert!(disabled.elapsed() < Duration::from_secs(20), "the disabled user is still logged in");
        thread::sleep(Duration::from_millis(100));
    }
}

/// Checks that the command line shows the web console's alerts, with no setup beyond `pflex up`.
fn check_alert_commands(cluster: &Cluster) {
    let alerts = cluster.json("alert list -o json");
    let server_alert = alerts
        .as_array()
        .expect("a list")
        .iter()
        .find(|alert| alert["object"] == "sds sds2")
        .expect("sds2 has an alert");
    assert_eq!(
        (&server_alert["rule"], &server_alert["severity"]),
        (&"server-down".into(), &"warning".into()),
        "{server_alert}"
    );
    let id = server_alert["id"].as_u64().expect("a number");
    assert_eq!(cluster.json(&format!("alert show {id} -o json")), *server_alert);
    cluster.expect(0, &format!("alert acknowledge {id}"));
    assert_eq!(cluster.json(&format!("alert show {id} -o json"))["state"], "acknowledged");
    assert!(cluster.expect(0, "alert list -o name").lines().any(|name| name == id.to_string()));
    assert!(cluster.expect(0, "alert history --limit 5").contains("  sds2  "));
    cluster.expect(3, "alert show 999999");
    cluster.expect(3, "alert ack 999999");
    let without_channel = cluster.run("alert test", &[]);
    assert_eq!(without_channel.status.code(), Some(4), "{}", crate::kit::stderr(&without_channel));
    let (address, received) = start_webhook();
    cluster.expect(0, &format!("alert webhook http://{address}/hook"));
    cluster.expect(0, "alert test");
    assert_eq!(cluster.json("alert channels -o json")[0]["destination"], format!("http://{address}/***"));
    cluster.expect(0, "alert webhook --off");
    let received = received.join().expect("the webhook received the notification");
    assert!(received.starts_with("POST /hook") && received.contains("\"cluster\":\"lab\""), "{received}");
    let mail = format!("--server {address} --encryption none --from pflex@example.org --to alice@example.org");
    cluster.expect(0, &format!("alert email {mail}"));
    let file = cluster.dir().join("desired.toml");
    let apply = format!("apply -f {}", file.display());
    let exported = cluster.expect(0, "export");
    assert!(exported.contains("[alerts.email]") && !exported.contains("[alerts.webhook]"), "{exported}");
    cluster.expect(0, "alert email --off");
    std::fs::write(&file, format!("{exported}\n[alerts.webhook]\nurl = \"env:HOOK\"\n")).unwrap();
    let applied = cluster.run_with(&apply, &[], &[("HOOK", &format!("http://{address}/hidden"))]);
    let with_webhook = cluster.expect(0, "export");
    assert!(with_webhook.contains("[alerts.webhook]") && with_webhook.contains("alice@example.org"), "{applied:?}");
    assert!(!format!("{with_webhook}{applied:?}").contains("/hidden"));
    std::fs::write(&file, "version = 1").unwrap();
    cluster.expect(0, &format!("{apply} --prune webhook,email --yes"));
    cluster.expect(2, "alert email --server mail.example.org:587");
    assert_eq!(cluster.run("alert test", &[]).status.code(), Some(4));
    // No console listens at this address.
    cluster.expect(6, "alert list --console http://127.0.0.1:1");
    // The alert commands reused one console login instead of logging in each time.
    let events = cluster.json("event list -o json");
    let changes = events.as_array().expect("a list").iter().filter(|event| event["kind"] == "alert.channel");
    let authors: Vec<_> = changes.map(|event| &event["who"]).collect();
    assert!(!authors.is_empty() && authors.iter().all(|who| **who != "the leader"), "{events}");
    let logins = events
        .as_array()
        .expect("a list")
        .iter()
        .filter(|event| event["what"].as_str().is_some_and(|what| what.contains("logged in")));
    assert!(logins.count() <= 2, "{events}");
}

/// Starts a webhook receiver. Its thread returns the first test notification.
fn start_webhook() -> (SocketAddr, JoinHandle<String>) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = listener.local_addr().expect("the listener has an address");
    let received = thread::spawn(move || {
        loop {
            let (mut stream, _) = listener.accept().expect("the console connects");
            let mut request_text = String::new();
            let mut part = [0; 4_096];
            while !request_text.ends_with('}') {
                let read = stream.read(&mut part).expect("the request is readable");
                assert!(read > 0, "the request ended early: {request_text}");
                request_text.push_str(std::str::from_utf8(&part[..read]).expect("JSON is UTF-8"));
            }
            let answer = b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\nconnection: close\r\n\r\n";
            stream.write_all(answer).expect("the response is sent");
            if request_text.contains("\"event\":\"test\"") {
                return request_text;
            }
        }
    });
    (address, received)
}

/// Clones `db`, then snapshots, restores and deletes the clone. Ends on the page of `db`, which has a snapshot by then.
fn check_snapshot_forms(browser: &Browser, url: &str) {
    let submit = |volume: &str, action: &str, field: &str, text: &str, expected_text: &str| {
        browser.open(&format!("{url}/volumes/{volume}"));
        browser.click(&format!("#do-volumes-{action} summary"));
        browser.fill(&format!("volumes-{action}"), field, text);
        browser.click(&format!("#do-volumes-{action} button"));
        browser.wait_for(expected_text);
    };
    submit("db", "snapshot", "name", "monday", "Snapshot db@monday was taken.");
    browser.wait_for_element("#do-volumes-restore.blocked");
    submit("db%40monday", "clone", "name", "trial", "Volume trial was cloned from db@monday.");
    submit("trial", "snapshot", "name", "a", "Snapshot trial@a was taken.");
    submit("trial", "restore", "again", "trial", "Volume trial was restored from trial@a.");
    submit("trial", "delete-snapshot", "again", "trial", "Snapshot trial@before-restore.");
    submit("trial", "delete-snapshot", "again", "trial", "Snapshot trial@a was deleted.");
    submit("trial", "delete", "again", "trial", "Volume trial was deleted.");
    browser.open(&format!("{url}/volumes/db"));
    browser.wait_for_element("#snapshots td a");
}
