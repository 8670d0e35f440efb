//! The quorum of real processes: what it says about itself, and how it heals.

mod grace;
mod healing;
mod map_watch;
mod mixed;
mod readme;
mod recovery;
mod truth;
mod without_session;

use serde_json::Value;

use crate::kit::{Cluster, io::eventually};

/// Returns the names of the MDMs that are up and have this role.
fn mdms(cluster: &Cluster, role: &str) -> Vec<String> {
    let rows = cluster.json("mdm list -o json");
    let rows = rows.as_array().into_iter().flatten().filter(|row| row["role"] == role && row["state"] == "up");
    rows.filter_map(|row| Some(row["name"].as_str()?.to_owned())).collect()
}

fn leader(cluster: &Cluster) -> String {
    eventually("there is a leader", || mdms(cluster, "leader").pop())
}

fn followers(cluster: &Cluster) -> [String; 2] {
    eventually("two followers are up", || mdms(cluster, "follower").try_into().ok())
}

/// Waits until `status` has a finding with this code, and returns it.
fn finding(cluster: &Cluster, code: &str) -> Value {
    eventually(code, || {
        let status: Value = serde_json::from_slice(&cluster.run("status -o json --timeout 3s", &[]).stdout).ok()?;
        status["reasons"].as_array()?.iter().find(|reason| reason["code"] == code).cloned()
    })
}

fn wait_for_event(cluster: &Cluster, kind: &str, words: &str) {
    let is_it = |event: &Value| event["kind"] == kind && event["what"].as_str().is_some_and(|it| it.contains(words));
    crate::kit::io::wait_for_json(cluster, "event list", |events| {
        events.as_array().is_some_and(|all| all.iter().any(is_it))
    });
}

fn up(cluster: &Cluster, flags: &str) {
    cluster.expect(0, &format!("up {flags} --dir {}", cluster.dir().display()));
}

/// Deletes a process's data directory, in which it may still be creating files.
fn delete_store(cluster: &Cluster, process: &str) {
    eventually("the store is deleted", || std::fs::remove_dir_all(cluster.dir().join(process).join("data")).ok());
}
