//! `moved-disk`: moves a server's device to another server, which keeps running, and later back.
//!
//! The first server is restarted with a stale copy in its place, which it must not use. The cluster is healthy again
//! only when it has separated the replicas that the move put on one server.

use std::{collections::BTreeSet, fs, path::Path, process::Command};

use super::{
    super::{
        NemesisKind, Round,
        steps::{self, kind},
    },
    TIMEOUT, device_file, failed, victims,
};
use crate::cluster::{ClusterError, Process, Role};

pub(super) const KIND: NemesisKind =
    kind!("moved-disk", round, needs_hosts: false, "moves a device to another server and back, leaving a stale copy");

fn round(round: &mut Round<'_>) -> Result<(), ClusterError> {
    let candidates = victims::self_contained_servers(round);
    let from = steps::pick(round, &candidates);
    let mut others = round.cluster.processes_of(Role::Sds);
    others.retain(|server| *server != from);
    let to = steps::pick(round, &others);
    let device = device_file::path(round.cluster, from)?;
    let stale = device.with_file_name("stale");
    let id = device_id(round, from)?;
    let read = |server| fs::read_to_string(round.cluster.config_file(server)).map_err(failed("read a configuration"));
    let config_from = read(from)?;
    let config_to = read(to)?;

    // The copy is stale once the original has been opened again.
    steps::restarting(round, &[from], |round| {
        steps::kill(round, from)?;
        copy(&device, &stale)?;
        copy(&device.with_extension("journal"), &stale.with_extension("journal"))?;
        steps::start(round, from)
    })?;
    round.cluster.wait_until_healthy(TIMEOUT, round.stop)?;

    round.journal.note(format!("move device {id} from {from} to {to}, and leave a stale copy"));
    steps::kill(round, from)?;
    configure(round, from, &config_from.replace(&device.display().to_string(), &stale.display().to_string()))?;
    let gib = round.options.parameters.device_gib;
    configure(round, to, &format!("{config_to}\n[[device]]\npath = {device:?}\nsize_bytes = \"{gib}GiB\"\n"))?;
    round.cluster.reload(to)?;
    steps::hold_ms(round, 0..3_000);
    steps::start(round, from)?;
    wait_until_on(round, id, to)?;
    round.cluster.wait_until_healthy(TIMEOUT, round.stop)?;
    check_separated(round)?;

    round.journal.note(format!("move device {id} back to {from}"));
    for (server, config) in [(to, &config_to), (from, &config_from)] {
        steps::kill(round, server)?;
        configure(round, server, config)?;
        steps::start(round, server)?;
    }
    wait_until_on(round, id, from)?;
    [stale.with_extension("journal"), stale].iter().try_for_each(fs::remove_file).map_err(failed("delete the copy"))
}

fn device_id(round: &Round<'_>, server: Process) -> Result<u64, ClusterError> {
    round.cluster.wait_while_running(TIMEOUT, || {
        let devices = round.cluster.rows("device list -o json --timeout 5s --sds", &[&server.to_string()])?;
        let id = devices.first().and_then(|device| device["id"].as_u64());
        id.ok_or_else(|| ClusterError::Unexpected(format!("{server} has no device")))
    })
}

fn wait_until_on(round: &Round<'_>, id: u64, server: Process) -> Result<(), ClusterError> {
    round.cluster.wait_while_running(TIMEOUT, || {
        let devices = round.cluster.rows("device list -o json --timeout 5s --sds", &[&server.to_string()])?;
        match devices.iter().any(|device| device["id"] == id && device["in_service"] == true) {
            true => Ok(()),
            false => Err(ClusterError::Unexpected(format!("device {id} is not in service on {server}"))),
        }
    })
}

/// Checks that a cluster that calls itself healthy has each PG on at least two servers, and a coded one on k+m.
fn check_separated(round: &mut Round<'_>) -> Result<(), ClusterError> {
    let pgs = round.cluster.wait_while_running(TIMEOUT, || round.cluster.rows("pg list -o json --timeout 5s", &[]))?;
    let colocated = pgs.iter().filter(|pg| is_on_one_server(&pg["copies"])).count();
    round.expect(colocated == 0, format!("{colocated} PGs of the healthy cluster have all replicas on one server"));
    if let Some(scheme) = round.options.features.erasure {
        let mut pgs = round.cluster.wait_while_running(TIMEOUT, || round.cluster.placements())?;
        let width = (scheme.data + scheme.parity) as usize;
        pgs.retain(|pg| (1..width).contains(&pg.holding_servers().collect::<BTreeSet<_>>().len()));
        round.expect(pgs.is_empty(), format!("{} PGs of the healthy cluster have two shards on one server", pgs.len()));
    }
    Ok(())
}

/// `pflex pg list` lists each replica as SERVER/DEVICE.
fn is_on_one_server(replicas: &serde_json::Value) -> bool {
    let replicas = replicas.as_array().into_iter().flatten();
    let servers: Vec<_> = replicas.filter_map(|replica| replica.as_str()?.split('/').next()).collect();
    servers.len() > 1 && servers.iter().all(|server| *server == servers[0])
}

fn configure(round: &Round<'_>, server: Process, config: &str) -> Result<(), ClusterError> {
    fs::write(round.cluster.config_file(server), config).map_err(failed(format!("configure {server}")))
}

fn copy(from: &Path, to: &Path) -> Result<(), ClusterError> {
    let what = format!("copy {}", from.display());
    let status = Command::new("cp").arg("--sparse=always").args([from, to]).status().map_err(failed(&what))?;
    if status.success() { Ok(()) } else { Err(failed(what)(status.to_string())) }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    #[test]
    fn replicas_on_one_server_are_found() {
        let found = [json!(["sds1/1", "sds1/2"]), json!(["sds1/1", "sds2/2"]), json!(["sds1/1"])];
        assert_eq!(found.each_ref().map(super::is_on_one_server), [true, false, false]);
    }
}
