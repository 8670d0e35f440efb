//! `pflex support-bundle` and `pflex config check` on a real cluster, also while it is broken.

use std::{fs, io::Read as _, os::unix::fs::PermissionsExt as _};

use crate::kit::Cluster;

/// The name and content of each file in a support bundle.
struct Bundle(Vec<(String, String)>);

impl Bundle {
    fn create(cluster: &Cluster, flags: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("bundle.tar.gz");
        let command = format!("support-bundle {} {flags}", path.display());
        cluster.expect(0, &command);
        cluster.expect(4, &command);
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        let mut archive = tar::Archive::new(flate2::read::GzDecoder::new(fs::File::open(path).unwrap()));
        let files = archive.entries().unwrap().map(|entry| {
            let mut entry = entry.unwrap();
            let mut text = String::new();
            entry.read_to_string(&mut text).unwrap();
            (entry.path().unwrap().display().to_string(), text)
        });
        Self(files.collect())
    }

    fn has(&self, name: &str, text: &str) -> bool {
        self.0.iter().any(|(path, content)| path.ends_with(name) && content.contains(text))
    }
}

#[test]
fn a_bundle_has_everything_reachable_and_no_secret() {
    let cluster = Cluster::start_with("--mdm 3 --sds 2 --sdc 1");
    let key = cluster.expect(0, "key create pasted --role monitor -o name");
    let config = cluster.dir().join("sdc1/config.toml");
    let log = cluster.dir().join("extra.log");
    let check = format!("config check {}", config.display());
    assert!(cluster.expect(0, &check).contains("valid for `pflex sdc`"));
    let edited = format!("\u{feff}# hunter2\npassword = \"hunter2\"\n{}", fs::read_to_string(&config).unwrap());
    fs::write(&config, edited.replace('\n', "\r\n")).unwrap();
    assert!(cluster.expect(2, &check).contains("config.toml:2: error: `password`: unknown key"));
    fs::write(&log, format!("PFLEX_TOKEN={key}")).unwrap();

    let whole = Bundle::create(&cluster, &format!("--log {}", log.display()));
    for (name, text) in [
        ("cluster/volume-list.json", "demo"),
        ("cluster/health.json", env!("CARGO_PKG_VERSION")),
        ("cluster/events.json", "pasted"),
        ("metrics/history.json", "["),
        ("metrics/sds/sds2.txt", "pflex_sds_"),
        ("sdc1/config.toml", "data_dir"),
        ("mdm1/log", "serving"),
        ("extra.log", "PFLEX_TOKEN="),
    ] {
        assert!(whole.has(name, text), "no {text} in {name}");
    }
    assert!(!whole.has("", "hunter2") && !whole.has("", key.trim()));
    assert!(!whole.has("missing.txt", "cluster/"));

    cluster.kill("mdm2");
    cluster.kill("mdm3");
    let leaderless = Bundle::create(&cluster, "--timeout 3s");
    assert!(leaderless.has("cluster/volume-list.json", "demo") && leaderless.has("missing.txt", "mdm2"));
    cluster.kill("mdm1");
    let dead = Bundle::create(&cluster, "--timeout 1s");
    assert!(dead.has("mdm1/log", "serving") && dead.has("missing.txt", "cluster: "));
}
