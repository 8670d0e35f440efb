//! All MDMs are lost after random volume operations. With an old backup and with none, every volume and snapshot reads
//! back exactly. `PFLEX_SEED` repeats a sequence.

use std::{collections::BTreeSet, fs};

use rand::{SeedableRng as _, rngs::StdRng};

use crate::{
    kit::{
        Cluster, Daemon,
        io::{disk, eventually, expect_block, wait_for_json},
    },
    model::Model,
    random::{differences, map_new, perform, start, used},
};

const SERVERS: [&str; 3] = ["sds1", "sds2", "sds3"];

struct Scenario {
    random: StdRng,
    model: Model,
    mapped: BTreeSet<String>,
    steps: u64,
    /// The daemons that the test has started itself. They are killed before the cluster's directory is removed.
    mdm: Option<Daemon>,
    servers: Vec<Daemon>,
    cluster: Cluster,
}

impl Scenario {
    fn run_steps(&mut self, steps: u64) {
        for _ in 0..steps {
            self.steps += 1;
            let step = self.model.choose(&mut self.random, self.steps);
            println!("{}: {step:?}", self.steps);
            perform(&self.cluster, &mut self.model, &step, None);
            map_new(&self.cluster, &self.model, &mut self.mapped);
        }
    }

    fn lose_mdms(&mut self) {
        if self.mdm.take().is_none() {
            ["mdm1", "mdm2", "mdm3"].iter().for_each(|mdm| self.cluster.kill(mdm));
        }
        let data = self.cluster.dir().join("mdm1/data");
        eventually("the store is removed", || fs::remove_dir_all(&data).ok());
    }

    /// Restores the MDMs from `source` (a backup or the servers), and compares volume names, sizes and data. No volume
    /// is mapped again by hand.
    fn restore(&mut self, source: &str) {
        let mut attached = disk(&self.cluster);
        let config = self.cluster.dir().join("mdm1/config.toml").display().to_string();
        // Retry the restore: it is refused while a dying MDM still says that it has a leader.
        let restore = format!("cluster restore {source} --config {config} --yes");
        eventually(&restore, || self.cluster.run(&restore, &[]).status.success().then_some(()));
        self.mdm = Some(self.cluster.start_daemon("mdm1"));
        let is_ended = || self.cluster.run("cluster end-recovery", &[]).status.success();
        eventually("the recovery ends", || is_ended().then_some(()));
        assert_eq!(differences(&self.cluster, &self.model), [""; 0], "restored with {source}");
        // An application that stayed connected during the loss of the MDMs was only stalled, and can read again.
        expect_block(&mut attached, 0, 0);
    }
}

#[test]
fn every_volume_survives_the_loss_of_all_mdms_with_an_old_backup_and_with_none() {
    let random = StdRng::seed_from_u64(pflex_proto::testing::seed_from_env().unwrap_or(std::process::id().into()));
    let (cluster, model) = start();
    let mut life =
        Scenario { random, model, mapped: BTreeSet::new(), steps: 0, mdm: None, servers: Vec::new(), cluster };
    map_new(&life.cluster, &life.model, &mut life.mapped);
    life.run_steps(8);
    let backup = life.cluster.dir().join("backup").display().to_string();
    life.cluster.expect(0, &format!("cluster backup {backup}"));

    life.run_steps(20);
    life.lose_mdms();
    life.restore(&backup);

    // This time the servers are killed with the MDMs, so only the metadata that they had stored on disk is restored.
    life.run_steps(20);
    life.lose_mdms();
    for server in SERVERS {
        life.cluster.kill(server);
        life.cluster.wait_until_dead(server);
    }
    life.servers = SERVERS.map(|server| life.cluster.start_daemon(server)).into();
    life.restore("--from-servers");

    // Restore from the metadata backup again, although the cluster has since been restored twice.
    life.run_steps(10);
    life.lose_mdms();
    life.restore(&backup);

    for name in life.model.0.keys() {
        life.cluster.expect(0, &format!("volume unmap {name} sdc1 --yes --wait"));
        life.cluster.expect(0, &format!("volume delete {name} --yes"));
    }
    wait_for_json(&life.cluster, "device stats", |devices| used(devices) == 0);
}
