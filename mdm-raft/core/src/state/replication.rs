//! Queries about peers and replications. [The design](../../../../docs/dev/replication-design.md) explains the protocol.

use pflex_base::endpoint::Endpoint;
use pflex_proto::ids::{SdcId, VolumeId};

use super::{
    feature,
    model::{Peer, PeerKeys, PeerWorker, Point, Replication, ReplicationMember, Volume},
};

/// A worker's default port for its peers is this much above its control port: 8006.
const PORT_OFFSET: u16 = 3;

impl Point {
    /// Returns the suffix of the point's internal snapshots.
    pub fn suffix(&self) -> String {
        format!("point-{:016x}", self.id)
    }

    /// Returns the id of the point that has this suffix.
    pub fn id_in(suffix: &str) -> Option<u64> {
        u64::from_str_radix(suffix.strip_prefix("point-")?, 16).ok()
    }
}

impl Replication {
    /// Returns whether a worker of this cluster starts the conversations with the peer.
    pub const fn is_driven_here(&self) -> bool {
        !self.is_standby || self.switching_over
    }

    /// Returns the recovery point with this id, if this side still has it.
    pub fn point(&self, id: u64) -> Option<&Point> {
        self.points.iter().find(|point| point.id == id)
    }
}

impl Peer {
    /// Returns whether the operator has named this client as a worker for the peer.
    pub fn has_worker(&self, sdc: SdcId) -> bool {
        self.workers.iter().any(|worker| worker.sdc_id == sdc.get())
    }
}

impl std::fmt::Debug for PeerKeys {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("PeerKeys { .. }")
    }
}

impl feature::Replications {
    /// Every peer in id order.
    pub fn all_peers(&self) -> impl ExactSizeIterator<Item = &Peer> {
        self.peers.clusters().values()
    }

    /// The peer with this id.
    pub fn peer(&self, id: u64) -> Option<&Peer> {
        self.peers.clusters().get(id)
    }

    /// The peer with this name.
    pub fn peer_by_name(&self, name: &str) -> Option<&Peer> {
        self.peers.clusters().values().find(|peer| peer.name == name)
    }

    /// This cluster's keys for a peer; `None` after a restore of the MDMs.
    pub fn keys_of_peer(&self, id: u64) -> Option<&PeerKeys> {
        self.peers.keys().get(id)
    }

    /// Returns whether any peer names this client as a worker.
    pub fn is_peer_worker(&self, sdc: SdcId) -> bool {
        self.peers.clusters().values().any(|peer| peer.has_worker(sdc))
    }

    /// Returns the address at which the peer reaches a worker; `None` if it has none and its client never ran.
    pub fn address_of_worker(&self, worker: &PeerWorker) -> Option<String> {
        let client = self.sdc(SdcId(worker.sdc_id))?;
        if !worker.address.is_empty() {
            return Some(worker.address.clone());
        }
        let control: Endpoint = client.registration.as_ref()?.addresses.control.parse().ok()?;
        Some(Endpoint::new(control.host(), control.port().checked_add(PORT_OFFSET)?).to_string())
    }

    /// Every replication in id order.
    pub fn all_replications(&self) -> impl ExactSizeIterator<Item = &Replication> {
        self.replications.values()
    }

    /// The replication with this name.
    pub fn replication_by_name(&self, name: &str) -> Option<&Replication> {
        self.replications.values().find(|replication| replication.name == name)
    }

    /// Looks up a replication for a peer, which must not reach those of other peers.
    pub fn replication_with_peer(&self, peer_id: u64, uuid: &[u8]) -> Option<&Replication> {
        self.replications.values().find(|replication| replication.peer_id == peer_id && replication.uuid == uuid)
    }

    /// The replication that a volume belongs to.
    pub fn replication_of(&self, volume: VolumeId) -> Option<&Replication> {
        self.replications.values().find(|it| it.members.iter().any(|member| member.volume_id == volume.get()))
    }

    /// The volumes of a replication. A standby has none before its first recovery point.
    pub fn members_of<'a>(
        &'a self,
        replication: &'a Replication,
    ) -> impl Iterator<Item = (&'a ReplicationMember, &'a Volume)> {
        replication.members.iter().filter_map(|member| Some((member, self.volumes.get(VolumeId(member.volume_id))?)))
    }

    /// A volume's snapshot at a recovery point; `None` if the volume joined later, or the barrier has not succeeded.
    pub fn snapshot_at(&self, point: &Point, volume: VolumeId) -> Option<&Volume> {
        self.volumes().internal_volumes_with(&point.suffix()).find(|snapshot| snapshot.snapshot_of == Some(volume))
    }

    /// Returns a standby volume's snapshot at a point, if the snapshot still equals the primary's.
    pub fn base_at(&self, point: &Point, volume: VolumeId) -> Option<&Volume> {
        self.snapshot_at(point, volume).filter(|snapshot| !snapshot.is_rewritten)
    }

    /// Returns whether the snapshots of a recovery point exist.
    pub fn is_complete(&self, replication: &Replication, point: &Point) -> bool {
        self.members_of(replication).any(|(_, volume)| self.snapshot_at(point, volume.id).is_some())
    }

    /// Returns what holds a standby volume's newest content: its snapshot at the confirmed point, or else the volume.
    pub fn newest_content<'a>(&'a self, replication: &Replication, volume: &'a Volume) -> &'a Volume {
        replication.confirmed.as_ref().and_then(|point| self.snapshot_at(point, volume.id)).unwrap_or(volume)
    }

    pub(super) fn has_changed_replications(&self) -> bool {
        self.replications.changes().next().is_some() || self.peers.has_effects()
    }
}
