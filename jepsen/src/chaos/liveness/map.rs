//! Checks that a change of the cluster map reaches every MDM, client and server.
//!
//! Servers and clients do not publish their map revision, so the check observes its effects: a client exports a new
//! volume with its latest size, and a server confirms an unmap, which it does by reporting that revision as applied.

use std::time::Duration;

use serde::Deserialize;

use super::{eventually, judge_all, processes, query, run, unmap};
use crate::{
    cluster::{Cluster, Process, Role},
    nbd::{Address, NbdClient},
};

const VOLUME: &str = "liveness";
const MIB: u64 = 1 << 20;
/// The volume's final size: enough chunks that a write to each reaches every server.
const CHUNKS: u64 = 16;
const IO_TIMEOUT: Duration = Duration::from_secs(60);

/// What a component has reached, a revision or a size, or why it did not answer.
type Sample = (Process, Result<u64, String>);

#[derive(Deserialize)]
struct Status {
    revision: u64,
}

pub(super) fn check(cluster: &Cluster) -> Result<(), String> {
    let access = cluster.access();
    let clients: Vec<_> = processes(cluster, Role::Sdc).into_iter().zip(access.nbd_servers()).collect();
    let open = |address: &Address| NbdClient::open(address.clone(), VOLUME, IO_TIMEOUT).map_err(|why| why.to_string());
    let await_size = |bytes| {
        let sample = |(client, address): &(Process, Address)| (*client, open(address).map(|disk| disk.size()));
        eventually(|| judge_clients(bytes, &clients.iter().map(sample).collect::<Vec<_>>()))
    };
    cluster.create_volume(VOLUME, CHUNKS / 2 * MIB).map_err(|error| error.to_string())?;
    await_size(CHUNKS / 2 * MIB)?;
    run(cluster, &format!("volume resize {VOLUME} --size {}", CHUNKS * MIB))?;
    await_size(CHUNKS * MIB)?;

    let revision = query::<Status>(cluster, "cluster status")?.revision;
    eventually(|| {
        let applied = |address| query::<Status>(cluster, &format!("cluster status --stale --mdm {address}"));
        let sample = |(mdm, address)| (mdm, applied(address).map(|status| status.revision));
        judge_mdms(revision, &access.mdms().into_iter().map(sample).collect::<Vec<_>>())
    })?;

    let write = |(client, address): &(Process, Address)| {
        let mut disk = open(address).map_err(|why| format!("{client} does not export volume {VOLUME}: {why}"))?;
        (0..CHUNKS)
            .try_for_each(|chunk| disk.write(chunk * MIB, &[1; 4096], true))
            .map_err(|why| format!("{client} cannot write to volume {VOLUME}: {why}"))
    };
    clients.iter().try_for_each(|client| eventually(|| write(client)))?;

    // An unmap waits only briefly for the servers, so a slow server gets further attempts. The write gives the client a
    // fresh IO token, without which there would be nothing to confirm.
    let first = clients.first().ok_or("there is no client")?;
    eventually(|| {
        run(cluster, &format!("volume map {VOLUME} {} --wait", first.0))?;
        write(first)?;
        judge_servers(&unmap::unmap(cluster, VOLUME, &first.0.to_string(), "--timeout=20s"))
    })
}

/// The log keeps growing, so the MDMs are compared with one revision and not with each other.
fn judge_mdms(revision: u64, samples: &[Sample]) -> Result<(), String> {
    judge_all("MDM", samples, |(mdm, applied)| match applied {
        Ok(applied) if *applied >= revision => None,
        Ok(applied) => Some(format!("{mdm} has applied the log only up to revision {applied} of {revision}")),
        Err(why) => Some(format!("{mdm} does not report its revision: {why}")),
    })
}

fn judge_clients(bytes: u64, samples: &[Sample]) -> Result<(), String> {
    judge_all("client", samples, |(client, size)| match size {
        Ok(size) if *size == bytes => None,
        Ok(size) => Some(format!("{client} exports volume {VOLUME} with {size} bytes, but the map says {bytes}")),
        Err(why) => Some(format!("{client} does not export the mapped volume {VOLUME}: {why}")),
    })
}

/// An unmap also succeeds by waiting for the IO tokens to expire, and then names the unconfirmed servers on stderr.
fn judge_servers(unmapped: &Result<String, String>) -> Result<(), String> {
    match unmapped {
        Ok(stderr) if !stderr.contains("cannot be reached") => Ok(()),
        Ok(why) | Err(why) => Err(format!("the servers do not all confirm a new map: {why}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn samples(role: Role, values: &[Result<u64, &str>]) -> Vec<Sample> {
        (0..).zip(values).map(|(index, value)| (Process { role, index }, value.map_err(str::to_owned))).collect()
    }

    #[test]
    fn an_mdm_that_lags_or_does_not_answer_is_named() {
        assert_eq!(judge_mdms(7, &samples(Role::Mdm, &[Ok(7), Ok(9)])), Ok(()));
        assert_eq!(
            judge_mdms(7, &samples(Role::Mdm, &[Ok(7), Ok(6), Err("refused")])).unwrap_err(),
            "mdm2 has applied the log only up to revision 6 of 7; mdm3 does not report its revision: refused"
        );
        assert!(judge_mdms(7, &[]).is_err());
    }

    #[test]
    fn a_client_with_an_old_map_is_named() {
        assert_eq!(judge_clients(16, &samples(Role::Sdc, &[Ok(16), Ok(16)])), Ok(()));
        for stuck in [Ok(8), Err("unknown export")] {
            let why = judge_clients(16, &samples(Role::Sdc, &[Ok(16), stuck])).unwrap_err();
            assert!(why.starts_with("sdc2 "), "{why}");
        }
        assert!(judge_clients(16, &[]).is_err());
    }

    #[test]
    fn an_unmap_that_outwaits_a_server_is_no_confirmation() {
        assert_eq!(judge_servers(&Ok(String::new())), Ok(()));
        let outwaited = "unmapped; sds2 cannot be reached: waiting 3s until the last IO token expires";
        assert!(judge_servers(&Ok(outwaited.to_owned())).unwrap_err().contains("sds2"));
        assert!(judge_servers(&Err("timed out".to_owned())).is_err());
    }
}
