//! Spares, replacements, and the recovery from a lost majority.

use std::thread;

use crate::{
    kit::{
        Cluster,
        io::{disk, eventually, expect_static_data, under_io, write_static_data},
        stderr,
    },
    quorum::{delete_store, finding, followers, leader, mdms, up, wait_for_event},
};

#[test]
fn two_spares_carry_the_cluster_through_the_loss_of_three_leaders() {
    let cluster = Cluster::start_with("--mdm 3 --spares 2 --sds 2 --sdc 1");
    assert_eq!(mdms(&cluster, "spare"), ["mdm4", "mdm5"]);
    cluster.expect(0, "settings set mdm.replace_after_ms=3000");
    let kill_leaders = || {
        for _ in 0..3 {
            followers(&cluster);
            // A swap is finished only when the voter that died has lost its vote.
            eventually("three voters are up", || {
                cluster.expect(0, "status").contains("3 of 3 members up").then_some(())
            });
            let victim = leader(&cluster);
            cluster.kill(&victim);
            cluster.wait_until_dead(&victim);
        }
        finding(&cluster, "quorum-at-risk");
    };
    let created = under_io(&cluster, || {
        thread::scope(|scope| {
            let killer = scope.spawn(kill_leaders);
            let numbers = (0..).take_while(|_| !killer.is_finished());
            numbers.inspect(|n| drop(cluster.expect(0, &format!("volume create v{n} --size 1MiB")))).count()
        })
    });
    assert_eq!(cluster.expect(0, "volume list -o name").lines().count(), created + 1);

    // The former voters return as spares.
    cluster.up(0);
    let [spare, _] = eventually("two spares are up", || <[String; 2]>::try_from(mdms(&cluster, "spare")).ok());
    cluster.expect(0, "settings set mdm.replace_after_ms=0");
    let [voter, _] = followers(&cluster);
    cluster.expect(4, &format!("mdm replace {spare} {voter}"));
    for _ in 0..2 {
        cluster.expect(0, &format!("mdm replace {voter} {spare}"));
    }
    assert!(!cluster.expect(0, "mdm list").contains(&voter));
    wait_for_event(&cluster, "cluster.members", "replaced MDM");
}

#[test]
fn up_replaces_an_mdm_whose_store_was_deleted_and_grows_the_quorum() {
    let cluster = Cluster::start_with("--mdm 3 --sds 1 --sdc 0");
    delete_store(&cluster, "mdm2");
    cluster.wait_until_dead("mdm2");
    assert_eq!(finding(&cluster, "mdm-down")["object"], "mdm 2");
    assert!(stderr(&cluster.up(4)).contains("pflex up --replace-lost-mdms"));
    up(&cluster, "--no-mgmt --replace-lost-mdms");
    assert_eq!(cluster.expect(0, "mdm list -o name"), "mdm1\nmdm3\nmdm4\n");
    up(&cluster, "--no-mgmt --mdm 5");
    cluster.expect(0, &format!("down --dir {}", cluster.dir().display()));
    cluster.up(0);
    assert!(cluster.expect(0, "status").contains("5 of 5 members up"));
}

#[test]
fn a_survivor_continues_after_the_stores_of_a_majority_are_deleted() {
    let cluster = Cluster::start_with("--mdm 3 --sds 2 --sdc 1");
    write_static_data(&mut disk(&cluster), 8);
    cluster.expect(0, "key create robot --role monitor");
    cluster.expect(4, "mdm recover mdm1 --yes");
    eventually("mdm1 has the key", || {
        cluster.expect(0, &format!("key list --stale --mdm {}", cluster.at(8001))).contains("robot").then_some(())
    });
    for mdm in ["mdm2", "mdm3"] {
        delete_store(&cluster, mdm);
    }
    assert!(!cluster.run("volume create doomed --size 1MiB --timeout 3s", &[]).status.success());

    eventually("the quorum is lost", || cluster.run("mdm recover mdm1 --dry-run", &[]).status.success().then_some(()));
    cluster.expect(0, "mdm recover mdm1 --yes");
    assert!(cluster.expect(0, "key list").contains("robot"), "unlike a backup, a survivor has the credentials");
    up(&cluster, "--no-mgmt --mdm 3");
    assert_eq!(cluster.expect(0, "mdm list -o name"), "mdm1\nmdm4\nmdm5\n");
    expect_static_data(&mut disk(&cluster), 8);
}
