//! Volume moves: a volume and its snapshots are copied into a new volume tree, in another pool or in the same one.
//!
//! Each copy round starts with a snapshot barrier and copies the layers that the barrier closed (layer rule L16). IO is
//! held during the last round (L15), and one command then switches the volumes to the new tree. Until then they are
//! complete in the old tree, so a move can be cancelled at any time. No other operation may change their layers during
//! an operator's move; `flatten` has the rules for those that the MDM starts.

use std::collections::BTreeSet;

use pflex_proto::{
    ids::{ByteCount, LayerId, PoolId, VolumeId, VtreeId},
    layer_tree::Move,
    pb::{EntityKind, ErrorCause},
};

use crate::{
    command::{
        ErrorCode,
        proto::{self, MoveStep},
    },
    state::{
        Tag,
        apply::{
            CommandRejection, Context, Effect, audit::AuditEvent, created, done, snapshot::barrier::StagedBarrier,
            validate,
        },
        feature,
        limits::MAX_CONCURRENT_MOVES,
        model::{Barrier, BarrierPurpose, Device, Pool, Registration, Severity, Volume, VolumeTree},
    },
};

impl feature::Volumes {
    /// Returns the volume moves in progress, each with its source volume tree.
    pub fn all_moves(&self) -> impl Iterator<Item = (&VolumeTree, &Move)> {
        self.trees.tagged(Tag::Moving).filter_map(|tree| Some((tree, tree.moving.as_ref()?)))
    }

    /// Returns the volume move that includes this volume, if any.
    pub fn move_of(&self, volume: &Volume) -> Option<&Move> {
        self.trees.get(volume.vtree)?.moving.as_ref().filter(|moving| moving.volumes.contains(&volume.id))
    }

    /// Returns the open snapshot barriers of a move's volumes, once for each volume.
    pub fn barriers_of_move(&self, moving: &Move) -> impl Iterator<Item = &Barrier> {
        moving.volumes.iter().filter_map(|id| self.barriers.get(self.volumes.get(*id)?.barrier?))
    }

    /// Returns the open snapshot barrier that starts a volume move's next copy round, if any.
    pub(super) fn barrier_of_move(&self, moving: &Move) -> Option<&Barrier> {
        self.barriers_of_move(moving).find(|barrier| matches!(barrier.purpose, BarrierPurpose::Move { .. }))
    }

    /// Starts a volume move. The result is the id of the target volume tree, or of the current tree if there is nothing
    /// to do.
    pub(in crate::state::apply) fn begin_move(&mut self, context: Context, begin: &proto::BeginMove) -> Effect {
        if !begin.background_volume_ids.is_empty() {
            return self.begin_background_flatten(context, &begin.background_volume_ids);
        }
        let volume = self.named_volume(&begin.volume)?;
        let tree = volume.vtree;
        let object = format!("volume {}", volume.name);
        self.replications().check_not_standby(volume)?;
        if volume.frozen || volume.name.contains('@') {
            let what = "a snapshot moves with its volume; to move it alone, clone it and move the clone";
            return Err(CommandRejection::new(ErrorCode::Precondition, object, what));
        }
        let pool = match self.pools.get(volume.pool) {
            Some(own) if begin.pool.is_empty() => own,
            Some(_) | None => self.named_pool(&begin.pool)?,
        };
        if let Some(moving) = self.move_of(volume).filter(|moving| moving.to_pool == pool.id && !moving.background) {
            return created(moving.to_tree.get(), true);
        }
        self.projects().check_pool(&object, &volume.project, pool.id)?;
        let family = self.family_of(volume);
        family.iter().try_for_each(|volume| self.snapshots().check_no_open_barrier(volume))?;
        let is_alone = family.len() == self.snapshots().volumes_of_tree(tree).count();
        if pool.id == volume.pool && (is_alone || !begin.pool.is_empty()) {
            return created(tree.get(), true);
        }
        self.check_volume_can_move(volume, &family, pool)?;
        let volumes: Vec<VolumeId> = family.iter().map(|volume| volume.id).collect();
        self.check_clients_support_moves(&volumes)?;
        self.start_move(context, tree, volumes, pool.id, false)
    }

    pub(super) fn start_move(
        &mut self,
        context: Context,
        tree: VtreeId,
        volumes: Vec<VolumeId>,
        to_pool: PoolId,
        background: bool,
    ) -> Effect {
        if let Some(volume) = volumes.first().and_then(|id| self.volumes.get(*id))
            && let Some(unsettled) = self.verification().unsettled_tree(tree, volume.pool)
        {
            let what = format!("it cannot move yet: {unsettled}");
            return Err(CommandRejection::new(ErrorCode::Precondition, format!("volume {}", volume.name), what));
        }
        let closed = self.snapshot_layers(&volumes);
        self.begin_round_barrier(context, &volumes, false)?;
        // Volume trees and volumes share one id space; no volume will get this id.
        let to_tree = self.allocate_id(|counters| {
            counters.volume = counters.volume.next();
            VtreeId(counters.volume.get())
        });
        self.update::<Pool>(to_pool, |pool| pool.used = true);
        let moving =
            Move { to_tree, to_pool, volumes, round: 0, closed, copying: BTreeSet::new(), last: false, background };
        self.update::<VolumeTree>(tree, |tree| tree.moving = Some(moving));
        created(to_tree.get(), false)
    }

    fn snapshot_layers(&self, volumes: &[VolumeId]) -> BTreeSet<LayerId> {
        volumes.iter().filter_map(|id| self.volumes.get(*id)).filter(|it| it.frozen).map(|it| it.head).collect()
    }

    /// Returns a volume with its snapshots and, recursively, their snapshots. Excludes clones.
    pub(crate) fn family_of<'a>(&'a self, volume: &'a Volume) -> Vec<&'a Volume> {
        let mut family = vec![volume];
        let prefix = format!("{}@", volume.name);
        // Iteration is in id order, so each snapshot comes after its source.
        for other in self.snapshots().volumes_of_tree(volume.vtree) {
            if other.name.starts_with(&prefix) || family.iter().any(|member| other.snapshot_of == Some(member.id)) {
                family.push(other);
            }
        }
        family
    }

    pub(super) fn check_volume_can_move(
        &self,
        volume: &Volume,
        family: &[&Volume],
        pool: &Pool,
    ) -> Result<(), CommandRejection> {
        let object = format!("volume {}", volume.name);
        if let Some(other) = self.trees.get(volume.vtree).and_then(|tree| tree.moving.as_ref()) {
            let other = other.volumes.first().map_or(0, |id| id.get());
            return Err(self.projects().naming(EntityKind::Volume, other, |other| {
                let what = format!(
                    "it shares data with volume {other}, which is being moved; try again when that move has finished"
                );
                CommandRejection::new(ErrorCode::Precondition, &object, what).because(ErrorCause::Busy)
            }));
        }
        if self.all_moves().count() >= MAX_CONCURRENT_MOVES {
            return Err(
                validate::limit(object, MAX_CONCURRENT_MOVES, "concurrent volume moves").because(ErrorCause::Busy)
            );
        }
        if self.pgs_of(pool.id).next().is_none() {
            let what = self.causes().describe_unplaced(pool);
            return Err(CommandRejection::new(ErrorCode::Precondition, object, what));
        }
        if pool.id != volume.pool {
            let arriving = self.all_moves().filter(|(tree, moving)| moving.to_pool == pool.id && tree.pool != pool.id);
            let arriving = arriving.flat_map(|(_, moving)| &moving.volumes).filter_map(|id| self.volumes.get(*id));
            let bytes =
                arriving.chain(family.iter().copied()).map(Volume::provisioned_bytes).fold(0, u64::saturating_add);
            self.check_overcommit(&object, pool, ByteCount(bytes), ByteCount(0))?;
        }
        self.recovery().check_not_dormant(pool.id)?;
        self.snapshots().check_layer_support(pool.id)
    }

    /// Refuses volumes mapped to a client of an older release, which would fail its requests in flight when a volume
    /// move switches over.
    pub(super) fn check_clients_support_moves(&self, volumes: &[VolumeId]) -> Result<(), CommandRejection> {
        for mapping in volumes.iter().flat_map(|volume| self.mappings_of(*volume)) {
            let sdc = self.sdcs.get(mapping.sdc);
            if let Some(sdc) =
                sdc.filter(|sdc| sdc.registration.as_ref().is_some_and(Registration::lacks_layer_support))
            {
                let object = format!("volume {}", self.snapshots().name_of_volume(mapping.volume));
                return Err(self.projects().naming(EntityKind::Sdc, sdc.id.get(), |sdc| {
                    let what = format!(
                        "it is mapped to client {sdc}, whose release does not support volume moves; upgrade the \
                         client, or unmap the volume"
                    );
                    CommandRejection::new(ErrorCode::Precondition, &object, what)
                }));
            }
        }
        Ok(())
    }

    fn begin_round_barrier(
        &mut self,
        context: Context,
        volumes: &[VolumeId],
        last: bool,
    ) -> Result<(), CommandRejection> {
        self.snapshots().check_barriers_allowed()?;
        let mut staged = StagedBarrier::new(BarrierPurpose::Move { last });
        for volume in volumes.iter().filter_map(|id| self.volumes.get(*id)).filter(|volume| !volume.frozen) {
            staged.add(self, volume, "")?;
        }
        self.snapshots_mut().commit_staged_barrier(context, staged);
        Ok(())
    }

    /// Starts a volume move's next copy round after its snapshot barrier has finished.
    pub(in crate::state::apply) fn begin_round(&mut self, barrier: &Barrier, last: bool) {
        let Some(volume) = barrier.volumes.first().and_then(|one| self.volumes.get(one.volume)) else { return };
        // A background flatten also copies the snapshots that were taken during the previous round.
        let mut closed =
            self.move_of(volume).map(|it| &self.snapshot_layers(&it.volumes) - &it.closed).unwrap_or_default();
        closed.extend(barrier.volumes.iter().map(|one| one.from));
        self.update::<VolumeTree>(volume.vtree, |tree| {
            if let Some(moving) = &mut tree.moving {
                moving.next_round(&tree.layers, closed, last);
            }
        });
    }

    pub(in crate::state::apply) fn advance_move(&mut self, context: Context, advance: &proto::AdvanceMove) -> Effect {
        let stale = || {
            CommandRejection::new(
                ErrorCode::Stale,
                format!("move {}", advance.to_tree_id),
                "the volume move is at a different step than the command expects",
            )
        };
        let is_there = |(_, moving): &(&VolumeTree, &Move)| {
            (moving.to_tree.get(), moving.round) == (advance.to_tree_id, advance.round)
                && self.barriers_of_move(moving).next().is_none()
        };
        let (tree, moving) = self.all_moves().find(is_there).ok_or_else(stale)?;
        let tree = tree.clone();
        let moving = moving.clone();
        match (advance.step(), moving.last) {
            (MoveStep::NextRound, false) => self.begin_round_barrier(context, &moving.volumes, false)?,
            (MoveStep::LastRound, false) => self.begin_round_barrier(context, &moving.volumes, true)?,
            (MoveStep::Resume, true) => {
                self.update::<VolumeTree>(tree.id, |tree| tree.moving = Some(Move { last: false, ..moving }))
            }
            (MoveStep::Switch, true) => self.switch_trees(tree, &moving)?,
            (MoveStep::Unspecified, _)
            | (MoveStep::NextRound | MoveStep::LastRound, true)
            | (MoveStep::Resume | MoveStep::Switch, false) => return Err(stale()),
        }
        done(advance.to_tree_id)
    }

    /// Switches the moved volumes to the new tree, which starts as a copy of the old one. Each tree then drops the
    /// layers that only the other's volumes use.
    fn switch_trees(&mut self, tree: VolumeTree, moving: &Move) -> Result<(), CommandRejection> {
        self.check_clients_support_moves(&moving.volumes)?;
        self.update::<VolumeTree>(tree.id, |tree| tree.moving = None);
        self.snapshots_mut().put_tree(VolumeTree { id: moving.to_tree, pool: moving.to_pool, moving: None, ..tree });
        for (nth, id) in moving.volumes.iter().enumerate() {
            self.update::<Volume>(*id, |volume| {
                volume.vtree = moving.to_tree;
                volume.pool = moving.to_pool;
                // A writable snapshot that moves without its source volume becomes an ordinary volume.
                volume.snapshot_of = volume.snapshot_of.filter(|_| nth > 0 || moving.background);
            });
        }
        Ok(())
    }

    pub(in crate::state::apply) fn abandon_move(&mut self, abandon: &proto::AbandonMove) -> Effect {
        let to_tree = match abandon.to_tree_id {
            0 => self.move_of(self.named_volume(&abandon.volume)?).map(|moving| moving.to_tree),
            id => Some(VtreeId(id)),
        };
        let Some(tree) = self.all_moves().find(|(_, moving)| Some(moving.to_tree) == to_tree).map(|(tree, _)| tree.id)
        else {
            return Err(CommandRejection::new(
                ErrorCode::Precondition,
                format!("volume {}", abandon.volume),
                "it is not being moved",
            ));
        };
        self.drop_move(tree);
        done(tree.get())
    }

    /// Cancels the volume move out of `tree` and its open snapshot barrier. The volumes keep their current head layers.
    pub(in crate::state) fn drop_move(&mut self, tree: VtreeId) {
        let barrier = self.trees.get(tree).and_then(|tree| self.barrier_of_move(tree.moving.as_ref()?)).cloned();
        if let Some(barrier) = barrier {
            self.snapshots_mut().remove_barrier(&barrier);
        }
        self.update::<VolumeTree>(tree, |tree| tree.moving = None);
    }

    /// Cancels volume moves into pools in which the current command discards acknowledged writes (safety rules S12,
    /// S26). Blocks that were already copied may be among those, so the volumes would arrive with holes.
    pub(in crate::state) fn drop_damaged_moves(&mut self) {
        let forced = self.pgs.changes().filter(|(_, before, now)| {
            before.zip(*now).is_some_and(|(before, now)| now.forced && now.config.epoch != before.config.epoch)
        });
        let is_reset = |device: Option<&Device>| {
            device
                .and_then(|device| device.refused.as_ref())
                .is_some_and(|refused| refused.discard_approved || refused.use_older_files)
        };
        let reset = self.devices.changes().filter(|(_, before, now)| is_reset(*now) && !is_reset(*before));
        let pools: BTreeSet<PoolId> =
            forced.map(|(pg, ..)| pg.pool).chain(reset.filter_map(|(.., now)| now?.pool)).collect();
        for pool in pools {
            let damaged: Vec<VtreeId> =
                self.all_moves().filter(|(_, moving)| moving.to_pool == pool).map(|(tree, _)| tree.id).collect();
            damaged.into_iter().for_each(|tree| self.drop_move(tree));
        }
    }

    pub(in crate::state::apply) fn check_not_moving(&self, volume: &Volume) -> Result<(), CommandRejection> {
        let Some(moving) = self.move_of(volume) else { return Ok(()) };
        if moving.background {
            if !moving.last && self.barrier_of_move(moving).is_none() {
                return Ok(());
            }
            let object = format!("volume {}", volume.name);
            let what = "it is being flattened; try again in a moment";
            return Err(CommandRejection::new(ErrorCode::Precondition, object, what).because(ErrorCause::Flattening));
        }
        let what = format!(
            "it is being moved; wait for the move, or cancel it with `pflex volume move {} --cancel`",
            self.name_of_move(moving)
        );
        Err(CommandRejection::new(ErrorCode::Precondition, format!("volume {}", volume.name), what))
    }

    pub(in crate::state::apply) fn name_of_move(&self, moving: &Move) -> &str {
        moving.volumes.first().map_or("", |volume| self.snapshots().name_of_volume(*volume))
    }

    /// Returns whether the current command ended the snapshot barrier of a volume move, which produces no audit event.
    pub(in crate::state::apply) fn has_ended_move_barrier(&self) -> bool {
        self.barriers
            .changes()
            .any(|(_, before, _)| before.is_some_and(|barrier| matches!(barrier.purpose, BarrierPurpose::Move { .. })))
    }

    /// Builds the audit event for a volume move that the current command started, finished or abandoned. `abandoned` is
    /// the reason.
    pub(in crate::state::apply) fn volume_move_event(&self, abandoned: Option<&str>) -> Option<AuditEvent> {
        let (moving, begins) = self.trees.changes().find_map(|(_, before, now)| {
            let [before, now] = [before, now].map(|tree| tree.and_then(|tree| tree.moving.as_ref()));
            Some((before.xor(now)?, now.is_some()))
        })?;
        let pool = &self.pools.get(moving.to_pool)?.name;
        let audit_event = |what| AuditEvent::new("volume.move", format!("volume {}", self.name_of_move(moving)), what);
        let clones = moving.volumes.iter().filter(|id| self.volume(**id).is_some_and(|it| !it.frozen)).count();
        Some(match abandoned {
            Some(why) if moving.background => audit_event(format!("was not flattened: {why}")),
            None if moving.background => {
                let is = if begins { "is being" } else { "was" };
                audit_event(format!("{is} flattened in a group of {clones}, to keep their tree within its limits"))
            }
            Some(why) => audit_event(format!("was not moved to pool {pool}: {why}")).with_severity(Severity::Warning),
            None if begins => audit_event(format!("is being copied to pool {pool} with its snapshots")),
            None => audit_event(format!("was moved to pool {pool}, and now shares data only with its own snapshots")),
        })
    }
}
