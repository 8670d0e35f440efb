//! A Raft group of this build and the previous release. Even-numbered MDMs and servers, and the client, run the
//! previous release. Without such a server, a group of this build would begin its own format.

use std::{collections::BTreeMap, fs, path::Path, process::Command, time::Instant};

use crate::{
    kit::{
        Cluster, Daemon,
        io::{eventually, under_io, wait_for_json},
        mdm_restore,
    },
    quorum::leader,
};

const COUNTS: &str = "--mdm 1 --sds 2 --sdc 1";

struct Group<'a> {
    cluster: &'a Cluster,
    previous: String,
    daemons: BTreeMap<u16, Daemon>,
    volumes: usize,
}

#[test]
#[ignore = "needs the previous release; run by `make test-mixed`"]
fn each_release_leads_through_kills_transfers_snapshots_and_membership_changes() {
    let previous = std::env::var("PREVIOUS").ok().filter(|path| !path.is_empty()).expect("PREVIOUS names a binary");
    let run_previous = |dir: &Path, words: &str| {
        let mut command = Command::new(&previous);
        command.args(words.split_whitespace());
        command.env_clear().env("HOME", dir.parent().expect("the cluster is in a home directory"));
        let output = command.output().expect("the previous release runs");
        assert!(output.status.success(), "{words}: {output:?}");
    };
    // This build may begin its own format with the first pool or a restore, so the previous release does both.
    let cluster = Cluster::start_prepared(COUNTS, |dir, offset| {
        let flags = format!("--no-mgmt {COUNTS} --device-size 1GiB --port-offset {offset} --dir {}", dir.display());
        run_previous(dir, &format!("up {flags}"));
    });
    // The log of a restored cluster lacks its beginning, so every member that joins is sent a snapshot.
    let backup = mdm_restore::back_up(&cluster);
    let first = mdm_restore::restore_by(&cluster, &backup, |words| run_previous(&cluster.dir(), words));
    mdm_restore::end_recovery(&cluster);
    cluster.kill("sds1");
    cluster.wait_until_dead("sds1");
    let _upgraded = cluster.start_daemon("sds1");
    let mut group = Group { cluster: &cluster, previous, daemons: [(1, first)].into(), volumes: 1 };
    under_io(&cluster, || {
        group.join(2, "add");
        group.lead(2);
        group.join(3, "add");
        group.fail_over_from_each();
        group.lead(2);
        group.join(4, "replace 3");
        group.daemons.remove(&3);
        group.fail_over_from_each();
        group.lead(1);
        group.join(5, "replace 4");
        group.daemons.remove(&4);
        group.lead(2);
        cluster.expect(0, "mdm remove 2 --yes");
        group.daemons.remove(&2);
        group.write();
        group.wait_until_all_have_every_volume();
    });
}

impl Group<'_> {
    fn start(&mut self, id: u16) {
        let binary = if id.is_multiple_of(2) { &self.previous } else { env!("CARGO_BIN_EXE_pflex") };
        self.daemons.insert(id, self.cluster.start_daemon_of(binary, &format!("mdm{id}"), &[]));
    }

    fn join(&mut self, id: u16, verb: &str) {
        let cluster = self.cluster;
        let dir = self.cluster.dir().join(format!("mdm{id}"));
        let [api, raft, seed] = [7991 + 10 * id, 7992 + 10 * id, 8001].map(|port| cluster.at(port).to_string());
        let head = format!(
            "cluster = {}\nid = {id}\ndata_dir = {:?}",
            cluster.json("cluster status")["cluster_id"],
            dir.join("data")
        );
        fs::create_dir(&dir).expect("the id is new");
        fs::write(
            dir.join("config.toml"),
            format!("{head}\n[join]\napi = {api:?}\nraft = {raft:?}\nmdm = [{seed:?}]\n"),
        )
        .expect("it is written");
        cluster.expect(0, "cluster snapshot");
        self.start(id);
        let change = format!("mdm {verb} {id} {api}");
        eventually("the MDM has started", || cluster.run(&change, &["--dry-run"]).status.success().then_some(()));
        cluster.expect(0, &change);
        self.write();
    }

    fn lead(&self, id: u16) {
        self.wait_until_all_have_every_volume();
        self.cluster.expect(0, &format!("mdm transfer-leader {id}"));
    }

    fn fail_over_from_each(&mut self) {
        for id in self.daemons.keys().copied().collect::<Vec<_>>() {
            self.lead(id);
            self.write();
            self.wait_until_all_have_every_volume();
            let killed = Instant::now();
            self.daemons.remove(&id);
            self.write();
            println!("a change took {:?} after the kill of mdm{id}; {} leads", killed.elapsed(), leader(self.cluster));
            self.start(id);
        }
    }

    fn write(&mut self) {
        self.volumes += 1;
        self.cluster.expect(0, &format!("volume create v{} --size 1MiB", self.volumes));
    }

    fn wait_until_all_have_every_volume(&self) {
        for id in self.daemons.keys() {
            let list = format!("volume list --stale --mdm {}", self.cluster.at(7991 + 10 * id));
            wait_for_json(self.cluster, &list, |rows| rows.as_array().map(Vec::len) == Some(self.volumes));
        }
    }
}
