//! Projects after a restore of the MDMs, and of a volume's backup.

use super::{Team, two_teams};
use crate::kit::{Cluster, io::eventually, mdm_restore};

fn projects(cluster: &Cluster) -> String {
    ["project list", "volume list", "sdc list"]
        .map(|list| {
            let rows = cluster.json(&format!("{list} -o json"));
            let row = |row: &serde_json::Value| format!("{} {} {}", row["name"], row["project"], row["quota_bytes"]);
            rows.as_array().unwrap().iter().map(row).collect::<Vec<_>>().join("\n")
        })
        .join("\n")
}

#[test]
fn projects_survive_a_restore_from_an_older_backup() {
    check_restore(true);
}

#[test]
fn projects_survive_a_restore_without_a_backup() {
    check_restore(false);
}

fn check_restore(has_backup: bool) {
    let cluster = Cluster::start();
    let shop = Team::create(&cluster, "shop --quota 1GiB");
    shop.ok("volume create early --size 4MiB");
    let backup = mdm_restore::back_up(&cluster);
    cluster.expect(0, "project create bank --quota 2GiB");
    cluster.expect(0, "project assign bank volume early demo");
    cluster.expect(0, "project assign shop sdc sdc1");
    shop.ok("volume create last-of-all --size 4MiB");
    let before = projects(&cluster);
    let has_last = |server: &str| {
        crate::kit::byte_search::in_files(&cluster.dir().join(server).join("data"), &[b"last-of-all".into()])
    };
    eventually("the servers have stored their catalogs", || (has_last("sds1") && has_last("sds2")).then_some(()));

    let _mdm = mdm_restore::restore(&cluster, if has_backup { &backup } else { "--from-servers" });
    eventually("the catalogs are adopted", || (projects(&cluster) == before).then_some(()));
}

#[test]
fn a_restored_volume_returns_to_its_project_which_is_created_if_need_be() {
    let cluster = Cluster::start();
    let shop = two_teams(&cluster);
    shop.ok("backup restore latest --as shop-idle=shop-copy --wait");
    assert_eq!(shop.json("volume show shop-copy")["project"], "shop");

    cluster.expect(0, "project create gone");
    cluster.expect(0, "volume create old --size 4MiB");
    for words in ["project assign gone volume old", "backup create old --wait", "volume delete old --yes"] {
        cluster.expect(0, words);
    }
    eventually("its base snapshot is gone", || {
        cluster.run("project delete gone --yes", &[]).status.success().then_some(())
    });
    cluster.expect(0, "backup restore latest --project gone --wait");
    assert_eq!(cluster.json("project show gone -o json")["volumes"], 1);
}
