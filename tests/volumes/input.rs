//! Sizes, times and text as people type them, through the command line and the console of a real cluster.

use std::os::unix::fs::PermissionsExt as _;

use pflex_common::input::text_file::encodings;
use serde_json::{Value, json};

use crate::kit::{Cluster, io::eventually, stderr};

/// Runs a `pflex` command that must succeed, and returns its JSON output and its messages on stderr.
#[track_caller]
fn run(cluster: &Cluster, words: &str) -> (Value, String) {
    let output = cluster.run(words, &["-o", "json"]);
    assert!(output.status.success(), "pflex {words}: {output:?}");
    (serde_json::from_slice(&output.stdout).unwrap(), stderr(&output))
}

#[test]
fn the_command_line_reads_units_and_says_what_it_assumed() {
    let cluster = Cluster::start();
    let (volume, messages) = run(&cluster, "volume create db --size 100mb");
    assert_eq!(volume["size_bytes"], 100_003_840);
    assert_eq!(messages.matches("note: 100000000 bytes is rounded up to 100003840").count(), 1, "{messages}");
    run(&cluster, "volume create db --size 100MB --if-not-exists");
    assert_eq!(run(&cluster, "volume resize db --size +0.5Gi").0["size_bytes"], 100_003_840 + (1 << 29));

    let (settings, messages) = run(&cluster, "settings set rebuild.delay_ms=1h30m scrub.rate_mib_s=100MB/s");
    let value = |key: &str| settings.as_array().unwrap().iter().find(|row| row["key"] == key).unwrap()["value"].clone();
    assert_eq!([value("rebuild.delay_ms"), value("scrub.rate_mib_s")], [5_400_000, 96]);
    assert!(messages.contains("rounded up to 96 MiB/s"), "{messages}");

    let messages = run(&cluster, "snapshot create db@a --protect 6M").1;
    assert!(
        messages.contains("warning: 6M is read as 6 minutes; write 6min for minutes or 6mo for months"),
        "{messages}"
    );
    let messages = run(&cluster, "snapshot create db@b --protect 30").1;
    assert!(messages.contains("warning: 30 is read as 30 seconds"), "{messages}");
    let messages = run(&cluster, "snapshot create db@c --protect 6mo --timeout 60").1;
    assert!(!messages.contains("is read as"), "{messages}");

    let events = |since: &str| run(&cluster, &format!("event list --since {since}")).0.as_array().unwrap().len();
    assert!(events("2020-01-01") > 0 && events("1d12h") > 0);
    assert_eq!(events("2999-01-01T00:00+01:00"), 0);
}

#[test]
fn the_console_reads_the_same_units_and_its_key_as_an_editor_saved_it() {
    let cluster = Cluster::start();
    let key = cluster.expect(0, "key create automation --role admin -o name");
    let config = cluster.dir().join("mgmt1/config.toml");
    let key_file = cluster.dir().join("key");
    // Save the key file as UTF-16 with a byte-order mark and CRLF, as PowerShell's `>` writes it.
    std::fs::write(&key_file, &encodings(&key)[3]).unwrap();
    std::fs::set_permissions(&key_file, std::fs::Permissions::from_mode(0o600)).unwrap();
    let mdm = cluster.at(8001);
    let listen = cluster.at(5000);
    let dir = cluster.dir().join("mgmt1");
    let text = format!("mdm = ['{mdm}']\nlisten = '{listen}'\ndata_dir = {dir:?}\nkey_file = {key_file:?}\n");
    std::fs::create_dir_all(&dir).unwrap();
    std::fs::write(config, text + "idle_timeout_s = '1h30m'\n").unwrap();
    let _console = cluster.start_daemon("mgmt1");

    let agent = ureq::Agent::config_builder().http_status_as_error(false).proxy(None).build().new_agent();
    eventually("the console", || agent.get(format!("http://{listen}/login")).call().ok());
    let post = |action: &str, body: Value| {
        let request = agent.post(format!("http://{listen}/api/v1/volumes/{action}")).content_type("application/json");
        let mut answer = request.header("authorization", format!("Bearer {}", key.trim())).send(body.to_string());
        answer.as_mut().unwrap().body_mut().read_to_string().unwrap()
    };
    let messages = post("create", json!({"name": "db", "pool": "default", "size": "100MB"}));
    assert!(messages.contains("rounded up to 100003840"), "{messages}");
    let messages = post("resize", json!({"volume": "db", "size": "+1.5M"}));
    assert_eq!(cluster.json("volume show db -o json")["size_bytes"], 100_003_840 + (3 << 19), "{messages}");
}

#[test]
fn users_text_reaches_neither_a_terminal_nor_a_spreadsheet() {
    let path = |cluster_dir: &std::path::Path| cluster_dir.with_file_name("\x1b[31m\u{9b}red");
    let cluster = Cluster::start();
    std::fs::create_dir(path(&cluster.dir())).unwrap();
    let config = cluster.dir().join("sds1/config.toml");
    let device = path(&cluster.dir()).join("disk").display().to_string();
    let entry = format!("\n[[device]]\npath = {}\nsize_bytes = '1Gi'\nsparse = true\n", json!(device));
    std::fs::write(&config, std::fs::read_to_string(&config).unwrap() + &entry).unwrap();
    cluster.signal("sds1", rustix::process::Signal::HUP);
    let is_listed = |devices: Value| devices.as_array().unwrap().iter().any(|row| row["path"] == device);
    eventually("the device", || is_listed(cluster.json("device list -o json")).then_some(()));

    let has_codes = |text: &str| text.contains(|c: char| c.is_control() && c != '\n');
    for format in ["table", "wide", "json", "yaml", "csv"] {
        let shown = cluster.expect(0, &format!("device list -o {format}"));
        assert!(shown.contains(r"\u001b[31m\u009bred") && !has_codes(&shown), "{shown:?}");
    }
    for words in ["topology", "event list", "status", "why cluster"] {
        let shown = cluster.expect(0, words);
        assert!(!has_codes(&shown), "{words}: {shown:?}");
    }
    let error = stderr(&cluster.run("config check", &[&format!("{device}.toml")]));
    assert!(error.contains(r"\u001b[31m") && !has_codes(&error), "{error:?}");
    assert!(!has_codes(&std::fs::read_to_string(cluster.dir().join("sds1/log")).unwrap()));

    cluster.expect(0, "label set volume demo note==1+1");
    assert!(cluster.expect(0, "label list volume demo -o csv").ends_with(",note,'=1+1\n"));
}
