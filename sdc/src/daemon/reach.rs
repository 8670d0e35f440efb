//! Detects SDSs that the cluster considers up but this client cannot reach.
//!
//! Only the client can notice this, since such a server still answers the MDM and its peers. When IO stalls on a
//! server, it is probed on a separate connection. A failure is reported to the MDM, which alerts operators and moves
//! primaries to other replicas; probing continues until the server answers. Servers that IO does not need are not
//! probed, which would be too costly in a large cluster.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt as _, stream};
use pflex_common::map::{ClusterMap, Watcher};
use pflex_common::shutdown::Shutdown;
use pflex_proto::ids::{DeviceId, SdsId, VolumeId};
use pflex_proto::pb;
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior};
use tracing::{info, warn};

use crate::engine::Engine;
use crate::engine::waits::Waited;

/// Interval between checks for stalled IO.
const LOOK: Duration = Duration::from_millis(500);
/// A server is probed once IO has waited this long for it.
const LONG: Duration = Duration::from_secs(1);
/// A server that answered is not probed again for this long; its IO is stalled for another reason.
const ANSWERED: Duration = Duration::from_secs(5);
/// Maximum number of concurrent probes.
const AT_ONCE: usize = 16;
/// Maximum number of servers, and of volumes per server, in a report; the MDM accepts no more.
const MOST_TOLD: usize = 64;

/// A server that does not answer this client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Unreached {
    device: DeviceId,
    since: Instant,
    why: String,
    /// The volumes whose IO is waiting for this server.
    volumes: Vec<VolumeId>,
}

/// The unreachable servers.
pub(super) type Missing = BTreeMap<SdsId, Unreached>;

/// Converts the unreachable servers for a health report.
pub(super) fn report(missing: &Missing) -> Vec<pb::UnreachedSds> {
    let one = |(sds, unreached): (&SdsId, &Unreached)| pb::UnreachedSds {
        sds_id: sds.0,
        for_ms: u64::try_from(unreached.since.elapsed().as_millis()).unwrap_or(u64::MAX),
        why: unreached.why.clone(),
        volume_ids: unreached.volumes.iter().take(MOST_TOLD).map(|volume| volume.0).collect(),
    };
    missing.iter().take(MOST_TOLD).map(one).collect()
}

/// Probes until `shutdown`, publishing the unreachable servers.
pub(super) async fn follow(engine: Arc<Engine>, map: Watcher, missing: watch::Sender<Missing>, shutdown: Shutdown) {
    let work = async {
        let mut looks = tokio::time::interval(LOOK);
        looks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut sight = Sight::default();
        loop {
            looks.tick().await;
            let Some(map) = map.borrow().clone() else { continue };
            let suspects = sight.suspects(&engine.waits().present(Instant::now()), &map, Instant::now());
            let tries = stream::iter(suspects).map(|(sds, suspect)| {
                let engine = &engine;
                async move { (sds, engine.probe(suspect.device).await, suspect) }
            });
            let tried: Vec<_> = tries.buffer_unordered(AT_ONCE).collect().await;
            for (sds, outcome, suspect) in tried {
                sight.tried(sds, outcome, suspect, Instant::now());
            }
            missing.send_if_modified(|told| {
                let differs = *told != sight.missing;
                told.clone_from(&sight.missing);
                differs
            });
        }
    };
    tokio::select! {
        () = shutdown.cancelled() => {}
        () = work => {}
    }
}

/// A server to probe.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Suspect {
    device: DeviceId,
    since: Instant,
    /// The volumes whose IO is waiting for this server.
    volumes: Vec<VolumeId>,
}

/// The probe results so far. Performs no IO.
#[derive(Debug, Default)]
struct Sight {
    missing: Missing,
    answered: BTreeMap<SdsId, Instant>,
}

impl Sight {
    /// Returns the servers to probe: those with stalled IO and those already unreachable.
    fn suspects(&mut self, waits: &[Waited], map: &ClusterMap, now: Instant) -> BTreeMap<SdsId, Suspect> {
        // Skip servers that the MDM already knows are down.
        let serves = |sds: &SdsId| map.sds.get(sds).is_some_and(|sds| sds.alive);
        self.missing.retain(|sds, _| serves(sds));
        self.answered.retain(|_, at| now.saturating_duration_since(*at) < ANSWERED);
        self.missing.values_mut().for_each(|unreached| unreached.volumes.clear());
        let known = |(sds, one): (&SdsId, &Unreached)| {
            (*sds, Suspect { device: one.device, since: one.since, volumes: Vec::new() })
        };
        let known = self.missing.iter().map(known);
        let mut suspects: BTreeMap<_, _> = known.collect();
        for Waited { device, since, volumes } in waits {
            let Some(sds) = map.devices.get(device).map(|device| device.sds).filter(serves) else { continue };
            if let Some(unreached) = self.missing.get_mut(&sds) {
                unreached.volumes.extend(volumes);
                unreached.volumes.sort_unstable();
                unreached.volumes.dedup();
            } else if now.saturating_duration_since(*since) >= LONG && !self.answered.contains_key(&sds) {
                suspects.entry(sds).or_insert(Suspect { device: *device, since: *since, volumes: volumes.clone() });
            }
        }
        suspects
    }

    /// Records the result of a probe.
    fn tried(&mut self, sds: SdsId, outcome: Result<(), String>, suspect: Suspect, now: Instant) {
        match outcome {
            Ok(()) => {
                self.answered.insert(sds, now);
                if let Some(unreached) = self.missing.remove(&sds) {
                    info!(%sds, seconds = unreached.since.elapsed().as_secs(), "server is reachable again");
                }
            }
            Err(why) => {
                self.missing.entry(sds).or_insert_with(|| {
                    warn!(%sds, why, "server is unreachable and IO is waiting for it; reporting it to the MDM");
                    let Suspect { device, since, volumes } = suspect;
                    Unreached { device, since, why, volumes }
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

    fn waited(device: u32, since: Instant, volumes: &[u64]) -> Waited {
        Waited { device: DeviceId(device), since, volumes: volumes.iter().copied().map(VolumeId).collect() }
    }

    #[test]
    fn what_io_waits_for_is_tried_and_missing_until_it_answers() {
        let (mut sight, start) = (Sight::default(), Instant::now());
        let at = |s| start + Duration::from_secs(s);
        let both = map(&[true, true]);
        let waits = [waited(1, at(0), &[7]), waited(2, at(0), &[7])];
        assert!(sight.suspects(&waits, &both, at(0)).is_empty(), "it may be slow");
        let suspects = sight.suspects(&waits, &both, at(1));
        assert_eq!(suspects.keys().copied().collect::<Vec<_>>(), [SdsId(1), SdsId(2)]);
        sight.tried(SdsId(1), Err("no answer".into()), suspects[&SdsId(1)].clone(), at(2));
        sight.tried(SdsId(2), Ok(()), suspects[&SdsId(2)].clone(), at(2));
        let suspects = sight.suspects(&waits, &both, at(3));
        assert_eq!(suspects.keys().copied().collect::<Vec<_>>(), [SdsId(1)], "the other one waits for something else");
        let told = &sight.missing[&SdsId(1)];
        assert_eq!((told.since, told.why.as_str(), &told.volumes[..]), (at(0), "no answer", &[VolumeId(7)][..]));

        // Its primaries have moved, so no IO waits for it, but it is still probed.
        let suspects = sight.suspects(&[], &both, at(9));
        assert_eq!(suspects[&SdsId(1)].since, at(0));
        assert!(sight.missing[&SdsId(1)].volumes.is_empty());
        sight.tried(SdsId(1), Ok(()), suspects[&SdsId(1)].clone(), at(9));
        assert!(sight.missing.is_empty() && sight.suspects(&[], &both, at(10)).is_empty());
    }

    #[test]
    fn a_server_that_the_cluster_has_lost_is_not_missing_here() {
        let (mut sight, start) = (Sight::default(), Instant::now());
        let waits = [waited(1, start, &[7])];
        let later = start + LONG;
        assert!(sight.suspects(&waits, &map(&[false]), later).is_empty());
        let suspects = sight.suspects(&waits, &map(&[true]), later);
        sight.tried(SdsId(1), Err("no answer".into()), suspects[&SdsId(1)].clone(), later);
        assert!(sight.suspects(&waits, &map(&[false]), later).is_empty() && sight.missing.is_empty());
    }
}
