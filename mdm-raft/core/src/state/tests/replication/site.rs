//! One side of a replication: a state machine with a model of its volumes' data, and the steps of its worker.

use std::collections::BTreeMap;

use pflex_proto::ids::{ByteOffset, LayerId, VolumeId, VtreeId};

use crate::{
    command::{
        Body,
        proto::{self, replication_command::Action, worker_step::Step},
    },
    state::{
        model::{Replication, Volume},
        tests::{
            snapshot::barrier::end,
            testing::world::{World, create_sdc, create_volume},
        },
    },
};

pub(super) const BLOCK: u64 = 4096;
pub(super) const VOLUMES: [&str; 2] = ["db", "wal"];

/// The blocks of a volume; 0 stands for zeros.
pub(super) type Content = Vec<u64>;

pub(super) struct Site {
    pub(super) world: World,
    /// What was written to each block of each layer.
    blocks: BTreeMap<(VtreeId, u64, LayerId), u64>,
}

pub(super) fn command(action: Action) -> Body {
    Body::Replication(proto::ReplicationCommand { action: Some(action) })
}

/// Returns a primary with the replication `app` of [`VOLUMES`], and an empty peer.
pub(super) fn pair() -> [Site; 2] {
    let mut sites = [Site::new(), Site::new()];
    let world = &mut sites[0].world;
    VOLUMES.iter().for_each(|name| drop(world.ok(create_volume(name, 8 * BLOCK))));
    let volumes = VOLUMES.map(|name| proto::NewMember { volume: name.into(), peer_name: String::new() }).into();
    let create = proto::CreateReplication { name: "app".into(), volumes, rpo_ms: 15_000, ..Default::default() };
    world.ok(command(Action::Create(create)));
    sites[0].assign(1);
    sites
}

impl Site {
    fn new() -> Self {
        let mut world = World::with_sds(2);
        ["c1", "c2"].iter().for_each(|name| drop(world.ok(create_sdc(name))));
        let workers =
            ["c1", "c2"].map(|client| proto::NamedPeerWorker { client: client.into(), address: "h:1".into() });
        let pairing = Some(proto::Pairing::default());
        let set = proto::SetPeer { name: "other".into(), workers: workers.into(), pool: String::new(), pairing };
        world.ok(command(Action::SetPeer(set)));
        let peer_id = world.state.replications().peer_by_name("other").unwrap().id;
        world.ok(command(Action::ConfirmPeer(proto::ConfirmPeer { peer_id, ..Default::default() })));
        Self { world, blocks: BTreeMap::new() }
    }

    pub(super) fn row(&self) -> Replication {
        self.world.state.replications().replication_by_name("app").cloned().unwrap_or_default()
    }

    pub(super) fn volume(&self, name: &str) -> Volume {
        self.world.state.volume_by_name(name).unwrap_or_else(|| panic!("there is no volume {name}")).clone()
    }

    pub(super) fn assign(&mut self, sdc_id: u32) {
        let assign = proto::AssignReplicationWorker { replication_id: self.row().id, sdc_id };
        self.world.ok(command(Action::AssignWorker(assign)));
    }

    pub(super) fn write(&mut self, volume: &Volume, block: u64, value: u64) {
        assert!(!volume.frozen && block < volume.size.get() / BLOCK);
        self.blocks.insert((volume.vtree, block, volume.head), value);
    }

    pub(super) fn erase_data(&mut self) {
        self.blocks.clear();
    }

    pub(super) fn read(&self, volume: &Volume) -> Content {
        let view = self.world.state.snapshots().tree(volume.vtree).map(|tree| tree.layers.view(volume.head));
        let read_block = |block| {
            let layers =
                self.blocks.range((volume.vtree, block, LayerId(0))..=(volume.vtree, block, LayerId(u32::MAX)));
            let sees = |layer| view.as_ref().is_none_or(|view| view.sees(layer, ByteOffset(block * BLOCK)));
            layers.rev().find(|((.., layer), _)| sees(*layer)).map_or(0, |(_, value)| *value)
        };
        (0..volume.size.get() / BLOCK).map(read_block).collect()
    }

    pub(super) fn content(&self) -> [Content; 2] {
        VOLUMES.map(|name| self.read(&self.volume(name)))
    }

    pub(super) fn internal_volumes(&self) -> usize {
        self.world.state.all_volumes().filter(|volume| volume.is_internal()).count()
    }

    /// Builds a step of the worker `c1` in the replication `uuid`.
    pub(super) fn step(&self, uuid: &[u8], point_id: u64, step: Step) -> Body {
        let peer_id = self.world.state.replications().peer_by_name("other").unwrap().id;
        command(Action::Step(proto::WorkerStep { sdc_id: 1, peer_id, uuid: uuid.into(), point_id, step: Some(step) }))
    }

    pub(super) fn run(&mut self, point_id: u64, step: Step) {
        self.world.ok(self.step(&self.row().uuid, point_id, step));
    }

    pub(super) fn end_barrier(&mut self) {
        let barrier = self.world.state.snapshots().all_barriers().next().expect("a barrier is open").id;
        self.world.ok(end(barrier.0, 1));
    }

    pub(super) fn take_point(&mut self, peer: &Self, id: u64) {
        let theirs = peer.row();
        let incoming = theirs.incoming.and_then(|incoming| incoming.point);
        let peer_point_ids = theirs.points.iter().chain(&incoming).map(|point| point.id).collect();
        self.run(id, Step::TakePoint(proto::TakePoint { peer_point_ids }));
        self.end_barrier();
    }

    fn snapshots(&self, point: u64) -> Option<Vec<Volume>> {
        let row = self.row();
        let state = &self.world.state;
        state
            .replications()
            .members_of(&row)
            .map(|(_, volume)| state.replications().snapshot_at(row.point(point)?, volume.id).cloned())
            .collect()
    }

    /// Returns the newest point that both sides have.
    pub(super) fn common_point(&self, peer: &Self) -> Option<u64> {
        self.row().points.iter().rev().map(|point| point.id).find(|id| peer.row().point(*id).is_some())
    }

    /// Builds the command by which `peer` begins to receive `point`.
    pub(super) fn offer(&self, peer: &Self, point: u64, base: Option<u64>) -> Body {
        let row = self.row();
        let offer = |(member, snapshot): (&crate::state::model::ReplicationMember, Volume)| proto::OfferedVolume {
            member: member.id,
            name: member.peer_name.clone(),
            size_bytes: snapshot.size.get(),
            is_incremental: base.is_some(),
            ..Default::default()
        };
        let volumes = row.members.iter().zip(self.snapshots(point).unwrap()).map(offer).collect();
        let base_point_id = base.unwrap_or(0);
        let begin =
            proto::BeginReceive { name: row.name, rpo_ms: row.rpo_ms, base_point_id, volumes, ..Default::default() };
        peer.step(&row.uuid, point, Step::BeginReceive(begin))
    }

    /// Writes the first `limit` differences between `base` and `point` to the peer's staging volumes.
    pub(super) fn send(&self, peer: &mut Self, point: u64, base: Option<u64>, limit: usize) {
        peer.world.ok(self.offer(peer, point, base));
        let staging = peer.row().incoming.unwrap().volumes;
        let bases = base.and_then(|base| self.snapshots(base));
        let mut changes = Vec::new();
        for (at, snapshot) in self.snapshots(point).unwrap().iter().enumerate() {
            let old = bases.as_ref().map(|bases| self.read(&bases[at])).unwrap_or_default();
            let target = peer.world.state.volume(VolumeId(staging[at].staging_volume_id)).unwrap();
            let changed =
                self.read(snapshot).into_iter().enumerate().filter(|(n, new)| old.get(*n).unwrap_or(&0) != new);
            changes.extend(changed.map(|(block, value)| (target.clone(), block as u64, value)));
        }
        changes.into_iter().take(limit).for_each(|(target, block, value)| peer.write(&target, block, value));
    }

    pub(super) fn commit_command(&self, point: u64) -> Body {
        let first_volume_id = self.row().incoming.unwrap().volumes[0].staging_volume_id;
        self.step(
            &self.row().uuid,
            point,
            Step::CommitReceive(proto::CommitReceive { first_volume_id, ..Default::default() }),
        )
    }

    /// Takes the point `id`, and has the peer commit it. The primary does not learn of that yet.
    pub(super) fn deliver(&mut self, peer: &mut Self, id: u64) {
        self.take_point(peer, id);
        self.send(peer, id, self.common_point(peer), usize::MAX);
        peer.world.ok(peer.commit_command(id));
    }

    pub(super) fn replicate(&mut self, peer: &mut Self, id: u64) {
        self.deliver(peer, id);
        self.run(id, Step::ConfirmPoint(proto::TransferTotals::default()));
    }
}
