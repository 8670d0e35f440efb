//! Neither an administrator's command nor a side effect passes data or a schedule between projects.

use super::Team;
use crate::kit::Cluster;

#[test]
fn restores_imports_and_schedules_stay_within_the_project_that_they_name() {
    let cluster = Cluster::start_with("--mdm 1 --sds 2 --sdc 1");
    let file = |name: &str| cluster.home().join(name).display().to_string();
    std::fs::create_dir(file("nas")).unwrap();
    cluster.expect(0, &format!("backup target add nas {}", file("nas")));
    let shop = Team::create(&cluster, "shop");
    shop.ok("volume create shop-db --size 4MiB");
    Team::create(&cluster, "bank").ok("volume create bank-db --size 4MiB");

    cluster.expect(0, "backup create shop-db bank-db --wait");
    cluster.expect(3, "backup restore latest --project shop --volume bank-db --in-place");
    let job = cluster.json("backup restore latest --project shop --in-place --wait -o json");
    assert_eq!(job["volumes"], serde_json::json!(["shop-db"]));
    // A volume's own backup follows it to another project.
    cluster.expect(0, "project assign shop volume bank-db");
    cluster.expect(0, "backup restore latest --volume bank-db --in-place --wait");

    cluster.expect(0, "schedule create platform --every 1d --keep 7");
    cluster.expect(0, "schedule assign platform shop-db");
    shop.ok("schedule create hourly --every 1h --keep 4");
    for words in ["schedule assign hourly shop-db", "schedule unassign shop-db"] {
        shop.refused(words, 5, "a schedule from outside the project");
    }

    cluster.expect(0, "snapshot create bank-db@base");
    cluster.expect(0, "snapshot create bank-db@next");
    cluster.expect(0, &format!("volume export bank-db@next {} --since base", file("next.pfx")));
    cluster.expect(4, &format!("volume import copy {}", file("next.pfx")));
}
