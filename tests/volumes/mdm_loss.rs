//! All MDMs are lost after random volume operations. With an old backup and with none, every volume and snapshot reads
//! back exactly. `PFLEX_SEED` repeats a sequence.

use std::{collections::BTreeSet, fs};

use rand::{SeedableRng as _, rngs::StdRng};

use crate::{
    kit::{
        Cluster, Daemon,
        io::{disk, eventually, expect_block, has_finding, wait_for_json},
    },
    volumes::{
        content_model::Model,
        random_operations::{differences, map_new, perform, start, used},
    },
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
        // A mapping is acknowledged before the client and the servers have it, and until then only the MDMs know it.
        assert_eq!(differences(&self.cluster, &self.model), [""; 0], "before the loss");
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
        // The PGs that the backup lacks are compared again, and until then no volume moves out of their pool.
        wait_for_json(&self.cluster, "status", |status| !has_finding(status, "replicas-unverified"));
    }
}

#[test]
fn every_volume_survives_the_loss_of_all_mdms_with_an_old_backup_and_with_none() {
    let random = StdRng::seed_from_u64(pflex_proto::test_seed::seed_from_env().unwrap_or(std::process::id().into()));
    let (cluster, model) = start();
    let mut scenario =
        Scenario { random, model, mapped: BTreeSet::new(), steps: 0, mdm: None, servers: Vec::new(), cluster };
    map_new(&scenario.cluster, &scenario.model, &mut scenario.mapped);
    scenario.run_steps(8);
    let backup = scenario.cluster.dir().join("backup").display().to_string();
    scenario.cluster.expect(0, &format!("cluster backup {backup}"));

    scenario.run_steps(20);
    scenario.lose_mdms();
    scenario.restore(&backup);

    // This time the servers are killed with the MDMs, so only the metadata that they had stored on disk is restored.
    scenario.run_steps(20);
    scenario.lose_mdms();
    for server in SERVERS {
        scenario.cluster.kill(server);
        scenario.cluster.wait_until_dead(server);
    }
    scenario.servers = SERVERS.map(|server| scenario.cluster.start_daemon(server)).into();
    scenario.restore("--from-servers");

    // Restore from the metadata backup again, although the cluster has since been restored twice.
    scenario.run_steps(10);
    scenario.lose_mdms();
    scenario.restore(&backup);

    for name in scenario.model.0.keys() {
        scenario.cluster.expect(0, &format!("volume unmap {name} sdc1 --yes --wait"));
        scenario.cluster.expect(0, &format!("volume delete {name} --yes"));
    }
    wait_for_json(&scenario.cluster, "device stats", |devices| used(devices) == 0);
}
