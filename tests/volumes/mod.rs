//! The volume life cycle with real processes: one test for each operation, backups, and random sequences against a
//! model.

mod allocation_model;
mod basic_operations;
mod capacity;
mod cleanup;
mod content_model;
mod dry_runs;
mod golden_images;
mod huge_sparse_volumes;
mod increments;
mod input;
mod interrupted_export_import;
mod mdm_loss;
mod moves;
mod multi_attach;
mod pg_split;
mod random_operations;
mod raw_images;
mod rebalance;
mod schedules;

use pflex_jepsen::nbd::NbdClient;

use crate::kit::{Cluster, io::disk_of, stderr};

/// Maps a volume or snapshot to the test cluster's client, and opens it over NBD.
fn attach(cluster: &Cluster, name: &str) -> NbdClient {
    cluster.expect(0, &format!("volume map {name} sdc1 --wait --timeout 2m"));
    disk_of(cluster, name)
}

#[track_caller]
fn refused(cluster: &Cluster, status: i32, words: &str, why: &str) {
    let output = cluster.run(words, &[]);
    assert!(output.status.code() == Some(status) && stderr(&output).contains(why), "pflex {words}: {output:?}");
}
