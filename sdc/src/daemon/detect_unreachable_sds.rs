//! Detects SDSs that the cluster considers up but this client cannot reach.
//!
//! Only the client can notice this, since such a server still answers the MDM and its peers. When IO stalls on a
//! server, it is probed on a separate connection. A failure is reported to the MDM, which alerts operators and moves
//! primaries to other replicas; probing continues until the server answers. Unlike the link probes, which the
//! server's kernel answers, these show whether the server accepts this client, for example its certificate.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt as _, stream};
use pflex_common::links::Prober;
use pflex_common::map::{ClusterMap, Watcher};
use pflex_common::shutdown::Shutdown;
use pflex_links::LinkEnd;
use pflex_proto::ids::{DeviceId, SdsId, VolumeId};
use pflex_proto::pb;
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior};
use tracing::{info, warn};

use crate::engine::{Engine, io_stall_reports::StalledDevice};

/// Interval between the SDC's checks for IO that is stalled on an unreachable server.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The SDC probes whether it can reach a server once IO has waited this long for it.
const PROBE_AFTER: Duration = Duration::from_secs(1);
/// A server that answered a probe is not probed again for this long; its IO is stalled for another reason.
const REPROBE_DELAY: Duration = Duration::from_secs(5);
/// Maximum number of servers whose reachability the SDC probes at once.
const MAX_CONCURRENT_PROBES: usize = 16;
/// Maximum number of unreachable servers, and of volumes per server, in a health report; the MDM accepts no more.
const MAX_REPORTED: usize = 64;

/// A server that does not answer this client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct UnreachableServer {
    device: DeviceId,
    since: Instant,
    why: String,
    /// The volumes whose IO is waiting for the server that this client cannot reach.
    volumes: Vec<VolumeId>,
}

/// The servers that the cluster considers active but this client cannot reach.
pub(super) type UnreachableServers = BTreeMap<SdsId, UnreachableServer>;

/// Converts the servers that this client cannot reach for its health report to the MDM.
pub(super) fn report(unreachable: &UnreachableServers) -> Vec<pb::UnreachedSds> {
    let one = |(sds, server): (&SdsId, &UnreachableServer)| pb::UnreachedSds {
        sds_id: sds.0,
        for_ms: u64::try_from(server.since.elapsed().as_millis()).unwrap_or(u64::MAX),
        why: server.why.clone(),
        volume_ids: server.volumes.iter().take(MAX_REPORTED).map(|volume| volume.0).collect(),
    };
    unreachable.iter().take(MAX_REPORTED).map(one).collect()
}

/// Probes the servers on which IO is stalled until `shutdown`, and publishes those that are unreachable.
pub(super) async fn monitor(
    engine: Arc<Engine>,
    map: Watcher,
    links: Prober,
    unreachable: watch::Sender<UnreachableServers>,
    shutdown: Shutdown,
) {
    let work = async {
        let mut ticks = tokio::time::interval(CHECK_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut probe_results = ProbeResults::default();
        loop {
            ticks.tick().await;
            let Some(map) = map.borrow().clone() else { continue };
            let stalls = engine.stalls().current(Instant::now());
            let stalled = stalls.iter().filter_map(|stall| map.devices.get(&stall.device));
            stalled.for_each(|device| links.suspect(LinkEnd::Server(device.sds)));
            let suspects = probe_results.suspects(&stalls, &map, Instant::now());
            let tries = stream::iter(suspects).map(|(sds, suspect)| {
                let engine = &engine;
                async move { (sds, engine.probe(suspect.device).await, suspect) }
            });
            let tried: Vec<_> = tries.buffer_unordered(MAX_CONCURRENT_PROBES).collect().await;
            for (sds, outcome, suspect) in tried {
                probe_results.record_probe(sds, outcome, suspect, Instant::now());
            }
            unreachable.send_if_modified(|reported| {
                let differs = *reported != probe_results.unreachable;
                reported.clone_from(&probe_results.unreachable);
                differs
            });
        }
    };
    shutdown.run_until_cancelled(work).await;
}

/// A server whose reachability this client will probe, because IO to it stalled or an earlier probe failed.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Suspect {
    device: DeviceId,
    since: Instant,
    /// The volumes whose IO is waiting for the server that is to be probed.
    volumes: Vec<VolumeId>,
}

/// The results so far of this client's reachability probes of servers. Performs no IO.
#[derive(Debug, Default)]
struct ProbeResults {
    unreachable: UnreachableServers,
    answered: BTreeMap<SdsId, Instant>,
}

impl ProbeResults {
    /// Returns the servers to probe: those with stalled IO and those already unreachable.
    fn suspects(&mut self, stalls: &[StalledDevice], map: &ClusterMap, now: Instant) -> BTreeMap<SdsId, Suspect> {
        // Do not probe the reachability of servers that the MDM already knows are down.
        let serves = |sds: &SdsId| map.sds.get(sds).is_some_and(|sds| sds.alive);
        self.unreachable.retain(|sds, _| serves(sds));
        self.answered.retain(|_, at| now.saturating_duration_since(*at) < REPROBE_DELAY);
        self.unreachable.values_mut().for_each(|server| server.volumes.clear());
        let known = |(sds, one): (&SdsId, &UnreachableServer)| {
            (*sds, Suspect { device: one.device, since: one.since, volumes: Vec::new() })
        };
        let known = self.unreachable.iter().map(known);
        let mut suspects: BTreeMap<_, _> = known.collect();
        for StalledDevice { device, since, volumes } in stalls {
            let Some(sds) = map.devices.get(device).map(|device| device.sds).filter(serves) else { continue };
            if let Some(server) = self.unreachable.get_mut(&sds) {
                server.volumes.extend(volumes);
                server.volumes.sort_unstable();
                server.volumes.dedup();
            } else if now.saturating_duration_since(*since) >= PROBE_AFTER && !self.answered.contains_key(&sds) {
                suspects.entry(sds).or_insert(Suspect { device: *device, since: *since, volumes: volumes.clone() });
            }
        }
        suspects
    }

    fn record_probe(&mut self, sds: SdsId, outcome: Result<(), String>, suspect: Suspect, now: Instant) {
        match outcome {
            Ok(()) => {
                self.answered.insert(sds, now);
                if let Some(server) = self.unreachable.remove(&sds) {
                    info!(%sds, seconds = server.since.elapsed().as_secs(), "server is reachable again");
                }
            }
            Err(why) => {
                self.unreachable.entry(sds).or_insert_with(|| {
                    warn!(%sds, why, "server is unreachable and IO is waiting for it; reporting it to the MDM");
                    let Suspect { device, since, volumes } = suspect;
                    UnreachableServer { device, since, why, volumes }
                });
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn map(alive: &[bool]) -> ClusterMap {
        let ids = || (1_u32..).zip(alive);
        let sds = |(id, alive): (u32, &bool)| pb::Sds { id, alive: *alive, ..Default::default() };
        let device = |(id, _): (u32, &bool)| pb::Device { id, sds_id: id, uuid: vec![1; 16], ..Default::default() };
        let full = pb::ClusterMap {
            cluster_id: vec![9; 16],
            sds: ids().map(sds).collect(),
            devices: ids().map(device).collect(),
            ..Default::default()
        };
        ClusterMap::from_full(full).unwrap()
    }

    fn stall(device: u32, since: Instant, volumes: &[u64]) -> StalledDevice {
        StalledDevice { device: DeviceId(device), since, volumes: volumes.iter().copied().map(VolumeId).collect() }
    }

    #[test]
    fn a_server_with_stalled_io_is_probed_and_unreachable_until_it_answers() {
        let mut probe_results = ProbeResults::default();
        let start = Instant::now();
        let at = |s| start + Duration::from_secs(s);
        let both = map(&[true, true]);
        let stalls = [stall(1, at(0), &[7]), stall(2, at(0), &[7])];
        assert!(probe_results.suspects(&stalls, &both, at(0)).is_empty(), "a short stall is not probed");
        let suspects = probe_results.suspects(&stalls, &both, at(1));
        assert_eq!(suspects.keys().copied().collect::<Vec<_>>(), [SdsId(1), SdsId(2)]);
        probe_results.record_probe(SdsId(1), Err("no answer".into()), suspects[&SdsId(1)].clone(), at(2));
        probe_results.record_probe(SdsId(2), Ok(()), suspects[&SdsId(2)].clone(), at(2));
        let suspects = probe_results.suspects(&stalls, &both, at(3));
        assert_eq!(
            suspects.keys().copied().collect::<Vec<_>>(),
            [SdsId(1)],
            "the other server's IO is stalled for another reason"
        );
        let reported = &probe_results.unreachable[&SdsId(1)];
        assert_eq!(
            (reported.since, reported.why.as_str(), &reported.volumes[..]),
            (at(0), "no answer", &[VolumeId(7)][..])
        );

        // The unreachable server's primaries have moved, so no IO waits for it, but it is still probed.
        let suspects = probe_results.suspects(&[], &both, at(9));
        assert_eq!(suspects[&SdsId(1)].since, at(0));
        assert!(probe_results.unreachable[&SdsId(1)].volumes.is_empty());
        probe_results.record_probe(SdsId(1), Ok(()), suspects[&SdsId(1)].clone(), at(9));
        assert!(probe_results.unreachable.is_empty() && probe_results.suspects(&[], &both, at(10)).is_empty());
    }

    #[test]
    fn a_server_that_is_down_is_not_reported_as_unreachable() {
        let mut probe_results = ProbeResults::default();
        let start = Instant::now();
        let stalls = [stall(1, start, &[7])];
        let later = start + PROBE_AFTER;
        assert!(probe_results.suspects(&stalls, &map(&[false]), later).is_empty());
        let suspects = probe_results.suspects(&stalls, &map(&[true]), later);
        probe_results.record_probe(SdsId(1), Err("no answer".into()), suspects[&SdsId(1)].clone(), later);
        assert!(
            probe_results.suspects(&stalls, &map(&[false]), later).is_empty() && probe_results.unreachable.is_empty()
        );
    }
}
