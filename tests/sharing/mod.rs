//! Several teams on one cluster. The project `shop` is the caller, and every object of the other has `bank` in its
//! name.

mod audit;
mod boundaries;
mod cluster_file;
mod front_ends;
mod hidden_objects;
mod http_routes;
mod methods;
mod quotas;
mod restores;

use std::process::Output;

use serde_json::Value;

use crate::kit::{Cluster, stderr};

/// What no reply to `shop` may contain.
const FOREIGN: &str = "bank";

/// An operator's key of one project.
struct Team<'a> {
    cluster: &'a Cluster,
    key: String,
}

impl<'a> Team<'a> {
    /// `project` is its name, and may go on with flags of `project create`.
    fn create(cluster: &'a Cluster, project: &str) -> Self {
        cluster.expect(0, &format!("project create {project}"));
        Self::of(cluster, project.split(' ').next().unwrap())
    }

    fn of(cluster: &'a Cluster, name: &str) -> Self {
        let key = cluster.expect(0, &format!("key create {name}-key --role operator --project {name} -o name"));
        Self { cluster, key: key.trim().to_owned() }
    }

    fn run(&self, words: &str) -> Output {
        self.cluster.run_with(words, &[], &[("PFLEX_TOKEN", &self.key)])
    }

    #[track_caller]
    fn ok(&self, words: &str) -> String {
        let output = self.run(words);
        assert!(output.status.success(), "pflex {words}: {}", stderr(&output));
        String::from_utf8(output.stdout).unwrap()
    }

    fn json(&self, words: &str) -> Value {
        serde_json::from_str(&self.ok(&format!("{words} -o json"))).unwrap()
    }

    #[track_caller]
    fn refused(&self, words: &str, status: i32, part: &str) {
        let output = self.run(words);
        let message = stderr(&output);
        assert!(
            output.status.code() == Some(status) && message.contains(part),
            "{words}: {}: {message}",
            output.status
        );
    }

    /// Creates one object of each kind. The cluster needs a backup target.
    fn populate(&self, name: &str) {
        for words in [
            "volume create N-db --size 4MiB",
            "volume create N-idle --size 4MiB",
            "label set volume N-db owner=N",
            "snapshot create N-idle@N-snap",
            "volume create N-gone --size 4MiB",
            "snapshot create N-gone@N-snap",
            "volume delete N-gone --yes",
            "sdc add N-host",
            "volume map N-db N-host",
            "schedule create N-daily --every 1d --keep 2",
            "schedule assign N-daily N-db",
            "backup create N-idle --wait",
            "cluster join-token create --role sdc --name N-new",
        ] {
            self.ok(&words.replace("N-", &format!("{name}-")).replace("=N", &format!("={name}")));
        }
        self.cluster.expect(0, &format!("backup schedule set {name}-daily --keep-last 2"));
    }
}

/// Returns the team `shop` beside a populated `bank`.
fn two_teams(cluster: &Cluster) -> Team<'_> {
    let nas = cluster.home().join("nas");
    std::fs::create_dir(&nas).unwrap();
    cluster.expect(0, "cluster authority rotate");
    cluster.expect(0, &format!("backup target add nas {}", nas.display()));
    Team::create(cluster, FOREIGN).populate(FOREIGN);
    let shop = Team::create(cluster, "shop");
    shop.populate("shop");
    shop
}

/// Returns all that an administrator sees outside `shop`, without the fields that change by themselves.
fn others(cluster: &Cluster) -> Vec<String> {
    let lists = [
        ("volume list", "name id size_bytes mappings epoch project"),
        ("snapshot list", "name id access protected_until"),
        ("sdc list", "name id approved project"),
        ("schedule list", "name every_minutes keep volumes state secure"),
        ("label list volume", "name key value"),
        ("backup schedule list", "schedule target"),
        ("backup job list", "id kind volumes"),
        ("cluster join-token list", "id name"),
        ("pool list", "name copies"),
        ("domain list", "name"),
        ("sds list", "name"),
        ("project list", "name quota_bytes"),
        ("key list", "name role"),
        ("user list", "name role"),
    ];
    let mut rows = Vec::new();
    for (list, keys) in lists {
        for row in cluster.json(&format!("{list} -o json")).as_array().unwrap() {
            let fields: Vec<_> = keys.split(' ').map(|key| row[key].to_string()).collect();
            let text = row.to_string();
            if text.contains(FOREIGN) || !text.contains("shop") {
                rows.push(format!("{list}: {}", fields.join(" ")));
            }
        }
    }
    rows
}
