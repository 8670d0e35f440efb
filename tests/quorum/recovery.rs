//! `pflex mdm recover`: what the survivor keeps, and what the abandoned MDMs do when they boot again.

use crate::{
    kit::{Cluster, io::eventually, stderr},
    quorum::{finding, followers, leader},
};

#[test]
fn a_recovery_keeps_the_last_change_and_its_former_mdms_never_serve_again() {
    let cluster = Cluster::start_with("--mdm 3 --sds 1 --sdc 1");
    let former = followers(&cluster);
    let survivor = leader(&cluster);
    cluster.expect(0, "key create leaked --role admin");
    cluster.expect(0, "key delete leaked --yes");
    // After a restart without a quorum, the survivor cannot know that its last entries were committed.
    for mdm in [&survivor, &former[0], &former[1]] {
        cluster.kill(mdm);
        cluster.wait_until_dead(mdm);
    }
    let running = cluster.start_daemon(&survivor);
    let dry_run = || cluster.run(&format!("mdm recover {survivor} --dry-run --timeout 2s"), &[]);
    eventually("the quorum is lost", || dry_run().status.success().then_some(()));
    cluster.expect(0, &format!("mdm recover {survivor} --yes"));
    assert!(!cluster.expect(0, "key list").contains("leaked"));

    let addresses = former.each_ref().map(|mdm| cluster.at(7991 + 10 * mdm[3..].parse::<u16>().unwrap()));
    let expect_refusals = || {
        for address in addresses {
            let create = || cluster.run(&format!("volume create v --size 1MiB --timeout 1s --mdm {address}"), &[]);
            eventually("the MDM says why it refuses", || stderr(&create()).contains("is superseded").then_some(()));
        }
    };
    let booted = former.each_ref().map(|mdm| cluster.start_daemon(mdm));
    expect_refusals();
    finding(&cluster, "former-mdm");
    cluster.expect(0, "volume create v --size 1MiB");

    // Nothing is left that could tell them again.
    cluster.kill("sds1");
    cluster.kill("sdc1");
    drop((running, booted));
    let _booted = former.each_ref().map(|mdm| cluster.start_daemon(mdm));
    expect_refusals();
}
