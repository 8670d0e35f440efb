//! What is hidden from a project is not taken for deleted.

use super::{Team, two_teams};
use crate::kit::{Cluster, stderr};

#[test]
fn commands_that_judge_the_whole_cluster_refuse_a_projects_key() {
    let cluster = Cluster::start();
    let shop = Team::create(&cluster, "shop");
    shop.refused(&format!("up --dir {}", cluster.dir().display()), 5, "unset PFLEX_TOKEN");
    assert_eq!(shop.ok("sds list -o json").trim(), "[]");
    cluster.kill("sds1");
    for words in ["cluster upgrade-check", "device convert --all --yes", "volume rotate-key --all --key-file keys"] {
        shop.refused(words, 5, "unset PFLEX_TOKEN");
    }
    let restart = stderr(&cluster.up(0));
    assert!(restart.contains("starting sds1"), "{restart}");
}

#[test]
fn an_unmap_fails_while_an_outside_client_keeps_the_volume() {
    let cluster = Cluster::start();
    let shop = Team::create(&cluster, "shop");
    shop.ok("volume create db --size 4MiB");
    cluster.expect(0, "volume map db sdc1");
    shop.refused("volume unmap db --unused --include-silent", 5, "stays mapped to client id:1");
    cluster.expect(0, "project assign shop sdc sdc1");
    shop.ok("volume unmap db --unused --include-silent");
}

#[test]
fn latest_warns_of_a_newer_backup_that_the_project_cannot_see() {
    let cluster = Cluster::start();
    let shop = two_teams(&cluster);
    let warnings = || stderr(&shop.run("backup show latest --volume shop-idle"));
    assert_eq!(warnings(), "");
    cluster.expect(0, "backup create shop-idle bank-idle --wait");
    assert!(warnings().contains("of volume shop-idle, which is not listed"), "{}", warnings());
}
