//! A model of the MDM leader, which runs one command at a time. The real leader has its own simulator.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use pflex_common::map::ClusterMap;
use pflex_proto::{
    ids::{ByteOffset, LayerId, PoolId, Revision, VolumeId, VtreeId},
    layer_tree::{Move, Tree},
    pb::{self, CutOrder, CutStep, LayersReport, layers_report::Report},
    rebuild_policy::{RebuildMode, RebuildPolicy},
    sizes_and_chunk_to_pg::BLOCK_SIZE,
};
use rand::{RngExt, seq::IteratorRandom};
use tokio::sync::mpsc;

use super::{
    Bug, CheckResult, Focus, Scenario, World,
    clients::{CELLS, SIZE, offset_of},
    nodes::{NODES, Nodes},
    placement::Pg,
};
use crate::worker::testing::CLUSTER;

pub(super) const POOL: PoolId = PoolId(1);
const MAX_VOLUMES: usize = 6;
const MAX_WRITABLE: usize = 3;

#[derive(Clone, Copy, Debug)]
pub(super) struct Volume {
    pub(super) tree: VtreeId,
    pub(super) head: LayerId,
    pub(super) size: u64,
    /// The volume from which this read-only snapshot was taken; `None` for a writable volume.
    pub(super) origin: Option<VolumeId>,
}

#[derive(Clone, Copy, PartialEq, Debug)]
enum BarrierPurpose {
    Snapshots,
    Restore(VolumeId),
    Shrink { size: u64, must_be_empty: bool },
    Round { last: bool },
}

#[derive(Debug)]
struct Barrier {
    purpose: BarrierPurpose,
    /// The cluster map revision at which the snapshot attempt began, which is also its id.
    since: u64,
    /// The layer that the snapshot attempt makes read-only in each volume.
    from: BTreeMap<VolumeId, LayerId>,
    void: bool,
    failed: bool,
    primaries: BTreeSet<usize>,
    step: CutStep,
    answers: BTreeSet<(CutStep, usize)>,
}

#[derive(Debug)]
pub(super) struct Leader {
    pub(super) map: Arc<ClusterMap>,
    pub(super) writeback: bool,
    pub(super) content_checks: bool,
    /// A volume that no command touches, so that it has no layers.
    pub(super) plain: Option<VolumeId>,
    pub(super) pgs: Vec<Pg>,
    pub(super) volumes: BTreeMap<VolumeId, Volume>,
    pub(super) trees: BTreeMap<VtreeId, Tree>,
    pub(super) inbox: (mpsc::Sender<LayersReport>, mpsc::Receiver<LayersReport>),
    /// The commands that have finished since the last step.
    pub(super) finished: Vec<&'static str>,
    last_id: u64,
    barrier: Option<Barrier>,
    moving: Option<(VtreeId, Move)>,
}

impl BarrierPurpose {
    fn holds_from(self) -> Option<u64> {
        match self {
            Self::Snapshots | Self::Round { last: false } => None,
            Self::Restore(_) | Self::Round { last: true } => Some(0),
            Self::Shrink { size, .. } => Some(size),
        }
    }
}

impl Leader {
    /// Creates a simulated MDM leader with volumes that have no snapshots.
    pub(super) fn new(Scenario { writeback, content_checks, copies, has_absences, .. }: Scenario) -> Self {
        let last_id = if has_absences { 3 } else { 2 };
        let volume = |id| (VolumeId(id), Volume { tree: VtreeId(id), head: LayerId(0), size: SIZE, origin: None });
        Self {
            map: Arc::default(),
            writeback,
            content_checks,
            plain: has_absences.then_some(VolumeId(last_id)),
            pgs: (0..4).map(|index| Pg::new(index, copies)).collect(),
            volumes: (1..=last_id).map(volume).collect(),
            trees: BTreeMap::new(),
            inbox: mpsc::channel(1024),
            finished: Vec::new(),
            last_id,
            barrier: None,
            moving: None,
        }
    }

    pub(super) const fn is_idle(&self) -> bool {
        self.barrier.is_none() && self.moving.is_none()
    }

    /// Returns whether the running command will copy or replace the content of volumes.
    pub(super) fn reads_content(&self) -> bool {
        self.barrier.as_ref().is_some_and(|barrier| !matches!(barrier.purpose, BarrierPurpose::Round { .. }))
    }

    /// Returns whether a snapshot attempt that can still succeed has ordered the devices to pause IO.
    pub(super) fn has_closed(&self) -> bool {
        self.barrier.as_ref().is_some_and(|barrier| !barrier.void && barrier.step != CutStep::Prepare)
    }

    fn add(&mut self, volume: Volume) -> VolumeId {
        self.last_id += 1;
        self.volumes.insert(VolumeId(self.last_id), volume);
        VolumeId(self.last_id)
    }

    fn grow(&mut self, on: Volume) -> LayerId {
        self.trees.entry(on.tree).or_insert_with(pflex_proto::near_wrap::tree).add_layer(on.head).unwrap()
    }

    fn begin_attempt(&mut self, purpose: BarrierPurpose, volumes: Vec<VolumeId>) {
        let mut from = BTreeMap::new();
        for id in volumes {
            let volume = self.volumes[&id];
            let head = self.grow(volume);
            from.insert(id, volume.head);
            self.volumes.insert(id, Volume { head, ..volume });
        }
        let since = self.map.revision.0 + 1;
        let primaries = self.pgs.iter().map(Pg::primary).collect();
        let step = CutStep::Prepare;
        let answers = BTreeSet::new();
        self.barrier = Some(Barrier { purpose, since, from, void: false, failed: false, primaries, step, answers });
    }

    /// Releases the snapshot layers that no volume, snapshot attempt or volume move uses any more.
    fn settle(&mut self) {
        self.trees.retain(|id, tree| {
            let mut had = BTreeSet::new();
            for (volume, row) in self.volumes.iter().filter(|(_, row)| row.tree == *id) {
                had.insert(row.head);
                had.extend(self.barrier.iter().filter_map(|barrier| barrier.from.get(volume)));
            }
            had.extend(self.moving.iter().filter(|(from, _)| from == id).flat_map(|(_, moving)| &moving.closed));
            tree.retire_unused(&had);
            !had.is_empty()
        });
    }

    /// Publishes the simulated MDM leader's next cluster map.
    pub(super) fn publish(&mut self, nodes: &Nodes, bug: Option<Bug>) {
        self.settle();
        let revision = self.map.revision.0 + 1;
        let members = || (0..NODES).map(|node| pb::Member::from(nodes.member(node)));
        let is_alive = |id: u32| nodes.is_present(id as usize - 1);
        let device = |pb::Member { device_id: id, sds_id, incarnation }| pb::Device {
            id,
            sds_id,
            incarnation,
            uuid: vec![1; 16],
            alive: is_alive(id),
            pool_id: POOL.0,
            ..Default::default()
        };
        let tree = |(id, tree): (&VtreeId, &Tree)| pb::Tree {
            moving: self.moving.as_ref().filter(|(from, _)| from == id).map(|(_, moving)| moving.into()),
            ..tree.to_message(*id, POOL, Revision(revision))
        };
        let write_policy = if self.writeback { pb::WritePolicy::Writeback } else { pb::WritePolicy::Sync }.into();
        let pg_count = self.pgs.len() as u32;
        let full = pb::ClusterMap {
            cluster_id: CLUSTER.as_bytes().to_vec(),
            revision,
            cluster_generation: 1,
            content_checks: self.content_checks,
            pools: vec![pb::Pool {
                id: POOL.0,
                copies: self.pgs[0].replicas.len() as u32,
                pg_count,
                first_pg_count: 4,
                write_policy,
                // The pacer follows the real clock.
                rebuild: Some(RebuildPolicy { mode: RebuildMode::Unlimited, ..RebuildPolicy::default() }.into()),
                ..Default::default()
            }],
            sds: members()
                .map(|member| pb::Sds { id: member.sds_id, alive: is_alive(member.device_id), ..Default::default() })
                .collect(),
            devices: members().map(device).collect(),
            pgs: (0..).zip(&self.pgs).map(|(index, pg)| pg.message(index, nodes)).collect(),
            volumes: self.volumes.iter().map(|(id, volume)| self.message(*id, volume, bug)).collect(),
            trees: self.trees.iter().map(tree).collect(),
            last_volume_id: Some(self.last_id),
            ..Default::default()
        };
        self.map = Arc::new(ClusterMap::from_full(full).unwrap());
    }

    fn message(&self, id: VolumeId, volume: &Volume, bug: Option<Bug>) -> pb::Volume {
        let barrier =
            self.barrier.as_ref().filter(|barrier| barrier.from.contains_key(&id)).map(|barrier| pb::OpenCut {
                id: barrier.since,
                attempt: if barrier.void && bug == Some(Bug::HeadMovesBack) { 2 } else { 1 },
                from_layer_id: barrier.from[&id].0,
                void: barrier.void && bug != Some(Bug::HeadMovesBack),
                hold_from_byte: barrier.purpose.holds_from().filter(|_| bug != Some(Bug::NoHold)),
                must_be_empty: matches!(barrier.purpose, BarrierPurpose::Shrink { must_be_empty: true, .. }),
            });
        pb::Volume {
            id: id.0,
            pool_id: POOL.0,
            size_bytes: volume.size,
            vtree_id: volume.tree.0,
            epoch: 1,
            head_layer_id: Some(volume.head.0),
            frozen: volume.origin.is_some(),
            mappings: [1, 2]
                .map(|sdc_id| pb::Mapping { sdc_id, access: pb::Access::ReadWrite.into(), ..Default::default() })
                .into(),
            cut: barrier,
            ..Default::default()
        }
    }
}

impl World {
    pub(super) fn begin_command(&mut self) {
        if !self.leader.is_idle() || !self.extents.is_idle() || self.clients.has_invisible_write() {
            return;
        }
        let leader = &mut self.leader;
        let random = &mut self.random;
        let volumes = leader.volumes.iter().filter(|(id, _)| Some(**id) != leader.plain);
        let (id, volume) = volumes.clone().map(|(id, volume)| (*id, *volume)).choose(random).unwrap();
        let writable: Vec<VolumeId> =
            volumes.clone().filter(|(_, row)| row.origin.is_none()).map(|(id, _)| *id).collect();
        let relative =
            writable.iter().copied().filter(|other| leader.volumes[other].tree == volume.tree).choose(random);
        let may_add = volumes.count() < MAX_VOLUMES;
        self.clients.begin_command();
        self.is_command_in_absence = self.nodes.absent.is_some();
        let draw = match (self.focus, volume.origin, random.random_range(0..16)) {
            (Focus::LateOrders | Focus::Failovers, None, 5..) => 0,
            (Focus::Reshaping, None, 10..) => 5,
            (Focus::Reshaping, Some(_), 10..) if may_add => 2,
            (Focus::Moves, None, 7..) => 6,
            (_, _, draw) => draw % 10,
        };
        match (volume.origin, draw, relative) {
            (None, 0..5, _) if may_add => leader.begin_attempt(BarrierPurpose::Snapshots, writable),
            (None, 5..=8, _) if volume.size < SIZE => _ = leader.volumes.insert(id, Volume { size: SIZE, ..volume }),
            (None, 5, _) => {
                let size = if self.absences.is_some() && random.random_ratio(3, 4) {
                    random.random_range(1..SIZE / u64::from(BLOCK_SIZE)) * u64::from(BLOCK_SIZE)
                } else {
                    offset_of(random.random_range(1..CELLS))
                };
                leader.begin_attempt(BarrierPurpose::Shrink { size, must_be_empty: random.random() }, vec![id]);
            }
            (None, 6, _) => {
                let snapshots = leader.volumes.iter().filter(|(_, row)| row.origin == Some(id));
                let (snapshots, closed): (Vec<VolumeId>, _) = snapshots.map(|(id, row)| (*id, row.head)).unzip();
                leader.last_id += 1;
                let to_tree = VtreeId(leader.last_id);
                let volumes = [vec![id], snapshots].concat();
                let moving = Move {
                    to_tree,
                    to_pool: POOL,
                    volumes,
                    round: 0,
                    closed,
                    copying: BTreeSet::new(),
                    last: false,
                    background: false,
                };
                leader.moving = Some((volume.tree, moving));
                leader.begin_attempt(BarrierPurpose::Round { last: false }, vec![id]);
            }
            (Some(_), 0..2, _) if writable.len() < MAX_WRITABLE => {
                let head = leader.grow(volume);
                let clone = leader.add(Volume { head, origin: None, ..volume });
                self.clients.add(clone, self.clients.content(id));
                self.extents.copy(id, clone);
                leader.finished.push("clone");
            }
            (Some(_), 2, Some(relative)) => leader.begin_attempt(BarrierPurpose::Restore(id), vec![relative]),
            (Some(_), 3.., _) | (None, 9, _) if writable != [id] => {
                leader.volumes.remove(&id);
                self.clients.remove(id);
                self.extents.truncate(id, 0);
                leader.finished.push("delete");
            }
            _ => return,
        }
        self.publish();
    }

    pub(super) fn step_leader(&mut self) -> CheckResult {
        let Some(barrier) = &mut self.leader.barrier else {
            self.step_move();
            return Ok(());
        };
        while let Ok(LayersReport { report: Some(Report::Cut(answer)) }) = self.leader.inbox.1.try_recv() {
            if answer.cut_id != barrier.since {
                continue;
            }
            if answer.data_at_byte.is_some() {
                self.leader.barrier = None;
                self.leader.finished.push("refused shrink");
                self.publish();
                return Ok(());
            }
            barrier.failed |=
                answer.step() == CutStep::Open && !answer.unbroken && self.bug != Some(Bug::ExpiredGateCounts);
            barrier.answers.insert((answer.step(), answer.device.unwrap().device_id as usize - 1));
        }
        if barrier.void || barrier.failed {
            if self.random.random_ratio(1, 60) {
                let purpose = barrier.purpose;
                let volumes = barrier.from.keys().copied().collect();
                self.leader.begin_attempt(purpose, volumes);
                self.publish();
            }
            return Ok(());
        }
        let prepared: BTreeSet<usize> = (0..NODES)
            .filter(|node| {
                !self.nodes.is_present(*node)
                    || self.nodes.all[*node].worker.env.counters.in_force.borrow().0 >= barrier.since
            })
            .collect();
        let all_said = |step| barrier.primaries.iter().all(|node| barrier.answers.contains(&(step, *node)));
        barrier.step = match barrier.step {
            CutStep::Prepare if prepared.len() + usize::from(self.bug == Some(Bug::NoPrepare)) >= NODES => {
                CutStep::Close
            }
            CutStep::Close if all_said(CutStep::Close) => CutStep::Open,
            CutStep::Open
                if all_said(CutStep::Open) && (all_said(CutStep::Settle) || self.bug == Some(Bug::NoSettle)) =>
            {
                return self.end_barrier();
            }
            _ => return Ok(()),
        };
        barrier.primaries.retain(|node| prepared.contains(node));
        if self.focus == Focus::LateOrders && self.has_faults && barrier.step == CutStep::Close {
            self.nodes.all[self.random.random_range(0..NODES)].orders_from =
                self.step + self.random.random_range(0..250);
        }
        let order = CutOrder { cut_id: barrier.since, attempt: 1, step: barrier.step.into(), ..Default::default() };
        barrier.primaries.iter().for_each(|node| self.nodes.all[*node].orders.push(order.clone()));
        Ok(())
    }

    fn end_barrier(&mut self) -> CheckResult {
        let Barrier { purpose, from, .. } = self.leader.barrier.take().unwrap();
        let mut closed = BTreeMap::new();
        for (id, layer) in &from {
            closed.insert(*id, self.stored(Volume { head: *layer, ..self.leader.volumes[id] })?);
        }
        if !matches!(purpose, BarrierPurpose::Shrink { .. }) {
            self.clients.check_snapshot(&closed)?;
        }
        let leader = &mut self.leader;
        for (id, content) in closed {
            let volume = leader.volumes[&id];
            if matches!(purpose, BarrierPurpose::Snapshots | BarrierPurpose::Restore(_)) {
                let snapshot = leader.add(Volume { head: from[&id], origin: Some(id), ..volume });
                self.clients.add(snapshot, content);
                self.extents.copy(id, snapshot);
            }
            match purpose {
                BarrierPurpose::Snapshots => leader.finished.push("snapshot"),
                BarrierPurpose::Restore(snapshot) => {
                    let size = leader.volumes[&snapshot].size;
                    let head = leader.grow(leader.volumes[&snapshot]);
                    leader.volumes.insert(id, Volume { head, size, ..volume });
                    self.clients.replace(id, 0, content, self.clients.content(snapshot))?;
                    self.extents.copy(snapshot, id);
                    leader.finished.push("restore");
                }
                BarrierPurpose::Shrink { size, must_be_empty } => {
                    let loses_extents = self.extents.truncate(id, size);
                    if must_be_empty
                        && self.bug.is_none()
                        && (loses_extents || (0..CELLS).any(|cell| offset_of(cell) >= size && content[cell] != 0))
                    {
                        return Err(format!("volume {id} shrinks to {size} over data: {content:?}"));
                    }
                    leader.trees.get_mut(&volume.tree).unwrap().shrink(volume.head, ByteOffset(size)).unwrap();
                    leader.volumes.insert(id, Volume { size, ..volume });
                    self.clients.replace(id, size, content, [0; CELLS])?;
                    leader.finished.push("shrink");
                }
                BarrierPurpose::Round { last } => {
                    let (tree, moving) = leader.moving.as_mut().unwrap();
                    moving.next_round(&leader.trees[tree], [from[&id]].into(), last);
                }
            }
        }
        self.publish();
        Ok(())
    }

    fn step_move(&mut self) {
        let leader = &mut self.leader;
        let Some((tree, moving)) = &mut leader.moving else { return };
        let present = (moving.to_tree.0, moving.round, leader.pgs.len() as u32);
        let reports = self.nodes.all.iter().flat_map(|node| node.worker.env.counters.layers.borrow().moves.clone());
        let reports = reports.filter(|report| (report.to_tree_id, report.round, report.pg_count) == present);
        let done: BTreeSet<u32> = reports.flat_map(|report| report.done_pgs).collect();
        let is_copied = done.len() == leader.pgs.len() || (self.bug == Some(Bug::RoundEndsEarly) && !done.is_empty());
        // Moves take longer with slow disks, and must not be aborted more often for that.
        let odds = if self.absences.is_some() { 8_000 } else { 2_000 };
        match (is_copied, moving.last, self.random.random_range(0..odds)) {
            (_, _, 0) => leader.moving = None,
            (false, true, 1..8) => moving.last = false,
            (false, ..) => return,
            (true, false, draw) => {
                let volume = moving.volumes[0];
                leader.begin_attempt(BarrierPurpose::Round { last: draw % 3 != 0 }, vec![volume]);
            }
            (true, true, _) => {
                leader.trees.insert(moving.to_tree, leader.trees[tree].clone());
                moving.volumes.iter().for_each(|id| leader.volumes.get_mut(id).unwrap().tree = moving.to_tree);
                leader.moving = None;
                leader.finished.push("move");
            }
        }
        self.publish();
    }

    pub(super) fn grow_all(&mut self) {
        self.leader.volumes.values_mut().for_each(|volume| volume.size = SIZE);
        self.publish();
    }

    pub(super) fn primaries_changed(&mut self) {
        if let Some(barrier) = &mut self.leader.barrier {
            barrier.void = self.bug != Some(Bug::NeverVoid);
            // With `Bug::NeverVoid`, the leader would wait forever for the old primaries and never hear from the new
            // ones.
            barrier.answers.extend(barrier.primaries.iter().map(|node| (CutStep::Settle, *node)));
        }
        self.publish();
    }

    pub(super) fn publish(&mut self) {
        self.leader.publish(&self.nodes, self.bug);
    }
}
