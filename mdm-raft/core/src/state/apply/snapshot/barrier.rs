//! Snapshot barriers (`Barrier`): volumes switch to new layers. Their previous content becomes snapshots or clones once
//! the leader confirms that all servers switched at a single point in time (layer rule L3). Otherwise nothing is
//! created.
//!
//! The command that begins an attempt gives each volume its new head layer. Servers start writing that layer when the
//! leader instructs them, and at the latest when the attempt ends. Only the content of a layer closed by a failed
//! attempt is still needed, so the volume tree merges that layer with the next one.

use std::collections::{BTreeMap, BTreeSet};

use pflex_base::display::size::format_size;
use pflex_proto::{
    ids::{ByteCount, ByteOffset, ClientId, ClientSequence, LayerId, PoolId, VolumeId, VtreeId},
    internal_volume,
    layer_tree::{MAX_CHAIN_LENGTH, TreeError},
    pb::ErrorCause,
};

use super::lifecycle::protection;
use crate::{
    command::{Answer, Command, ErrorCode, Outcome, proto},
    state::{
        State,
        apply::{CommandRejection, Context, Effect, audit::AuditEvent, created, done, pg::split::listed, validate},
        feature,
        limits::{MAX_BARRIER_VOLUMES, MAX_BARRIERS, MAX_SNAPSHOTS_PER_VOLUME},
        model::{
            Barrier, BarrierId, BarrierPurpose, BarrierRequest, BarrierVolume, Pool, Registration, Severity, Volume,
            VolumeTree,
        },
    },
};

/// The extra stacked layers for internal snapshots, which must not use up the user's. A tree has a few for each backup
/// target, backup job and replication.
const INTERNAL_LAYERS: usize = 64;

/// Returns the limit for a user's layer on top of `depth` others. The allowance for internal snapshots takes a scan of
/// the tree, which a large group cannot afford for each volume, so it is added only where it matters.
fn user_depth_limit(state: &State, volume: &Volume, depth: usize) -> usize {
    if depth < MAX_CHAIN_LENGTH { MAX_CHAIN_LENGTH } else { state.snapshots().max_user_depth(volume) }
}

/// Staged changes to volume trees, committed only if the command is accepted.
#[derive(Default)]
pub(crate) struct StagedTrees(BTreeMap<VtreeId, VolumeTree>);

impl StagedTrees {
    /// Allocates a new layer for `volume` on top of `below`. `over` is a snapshot barrier that is ending, whose closed
    /// layers no longer count as referenced.
    pub(crate) fn add_layer(
        &mut self,
        state: &State,
        volume: &Volume,
        below: LayerId,
        over: Option<BarrierId>,
    ) -> Result<LayerId, CommandRejection> {
        let tree = self.0.entry(volume.vtree).or_insert_with(|| state.snapshots().working_tree(volume, over));
        let max_depth = user_depth_limit(state, volume, tree.layers.depth(below));
        let added = tree.layers.add_layer_within(below, max_depth);
        added.map_err(|why| state.volumes().unless_flattening(volume.vtree, tree_is_full(volume, why)))
    }

    /// Allocates a layer on `below` for a standby volume or its staging volume, with a number above the volume's head
    /// (layer rule L5). The user's limit on stacked layers does not apply.
    pub(crate) fn add_standby_layer(
        &mut self,
        state: &State,
        volume: &Volume,
        below: LayerId,
    ) -> Result<LayerId, CommandRejection> {
        let tree = self.0.entry(volume.vtree).or_insert_with(|| state.snapshots().working_tree(volume, None));
        let mut add =
            || tree.layers.add_layer_within(below, 2 * MAX_CHAIN_LENGTH).map_err(|why| tree_is_full(volume, why));
        // A second child of a layer starts a new run, which is above all numbers in use.
        add().and_then(|layer| if layer > volume.head { Ok(layer) } else { add() })
    }

    /// Allocates a volume's head layer for a snapshot barrier attempt. A barrier that creates no volume for the user,
    /// such as a shrink, gets a higher limit on stacked layers, so that it is possible with any number of snapshots.
    fn next_head(
        &mut self,
        state: &State,
        volume: &Volume,
        is_for_user: bool,
        over: Option<BarrierId>,
    ) -> Result<LayerId, CommandRejection> {
        let tree = self.0.entry(volume.vtree).or_insert_with(|| state.snapshots().working_tree(volume, over));
        let depth = tree.layers.depth(volume.head);
        let max_depth = if is_for_user { user_depth_limit(state, volume, depth) } else { 2 * MAX_CHAIN_LENGTH };
        let added = tree.layers.add_layer_within(volume.head, max_depth);
        added.map_err(|why| state.volumes().unless_flattening(volume.vtree, tree_is_full(volume, why)))
    }

    /// Shrinks a volume by hiding the data of its lower layers from offset `size` onwards.
    pub(crate) fn shrink(&mut self, state: &State, volume: &Volume, size: ByteCount) -> Result<(), CommandRejection> {
        let tree = self.0.entry(volume.vtree).or_insert_with(|| state.snapshots().working_tree(volume, None));
        tree.layers.shrink(volume.head, ByteOffset(size.get())).map_err(|why| tree_is_full(volume, why))
    }

    /// Commits the staged volume trees to the state.
    pub(crate) fn commit(self, snapshots: &mut feature::Snapshots) {
        self.0.into_values().for_each(|tree| snapshots.put_tree(tree));
    }
}

/// A staged snapshot barrier, committed only if the command is accepted.
pub(crate) struct StagedBarrier {
    purpose: BarrierPurpose,
    request: BarrierRequest,
    /// The snapshot barrier's snapshots are called NAME, not VOLUME@NAME.
    plain_names: bool,
    /// They are internal volumes, and NAME is their suffix.
    is_internal: bool,
    staged_trees: StagedTrees,
    volumes: Vec<BarrierVolume>,
    /// The layers that the volumes write after the snapshot barrier, in the order of `volumes`.
    heads: Vec<LayerId>,
    names: BTreeSet<String>,
}

impl StagedBarrier {
    pub(crate) fn new(purpose: BarrierPurpose) -> Self {
        Self {
            purpose,
            request: BarrierRequest::default(),
            plain_names: false,
            is_internal: false,
            staged_trees: StagedTrees::default(),
            volumes: Vec::new(),
            heads: Vec::new(),
            names: BTreeSet::new(),
        }
    }

    pub(crate) fn for_internal_snapshots() -> Self {
        Self { is_internal: true, ..Self::new(BarrierPurpose::Snapshots) }
    }

    /// Adds a volume to the snapshot barrier. `name` is the name of its snapshot (without `VOLUME@`) or of its clone.
    pub(crate) fn add(&mut self, state: &State, volume: &Volume, name: &str) -> Result<(), CommandRejection> {
        let name = match self.purpose {
            BarrierPurpose::Snapshots if self.is_internal => internal_volume::name(&volume.name, name),
            BarrierPurpose::Snapshots if self.plain_names => state.snapshots().new_volume_name(name)?,
            BarrierPurpose::Snapshots | BarrierPurpose::Tick(_) | BarrierPurpose::Restore { .. } => {
                state.snapshots().new_snapshot_name(volume, name)?
            }
            BarrierPurpose::Shrink { .. } | BarrierPurpose::Move { .. } => String::new(),
            BarrierPurpose::Clones => state.snapshots().new_volume_name(name)?,
        };
        if !name.is_empty() && self.names.contains(&name) {
            return Err(validate::invalid(format!("volume {name}"), "the name is given twice"));
        }
        let is_for_user = self.purpose.makes_volumes() && !self.is_internal;
        state.snapshots().check_can_add_layer(volume, self.purpose, is_for_user)?;
        if is_for_user && self.purpose.makes_snapshots() && !volume.project.is_empty() {
            let staged = self.volumes.iter().filter_map(|one| state.volume(one.volume));
            state
                .projects()
                .check_snapshots(&volume.project, 1 + staged.filter(|it| it.project == volume.project).count())?;
        }
        self.heads.push(self.staged_trees.next_head(state, volume, is_for_user, None)?);
        self.names.insert(name.clone());
        self.volumes.push(BarrierVolume { volume: volume.id, from: volume.head, name });
        Ok(())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.volumes.is_empty()
    }

    /// Checks that the snapshots or clones that this barrier would create stay within the volume limits.
    pub(crate) fn check_volume_limits(&self, state: &State) -> Result<(), CommandRejection> {
        let volumes =
            self.volumes.iter().filter(|one| !one.name.is_empty()).filter_map(|one| state.volumes.get(one.volume));
        state
            .snapshots()
            .check_snapshot_limits(volumes, self.purpose == BarrierPurpose::Clones || self.request.writable)
    }
}

impl feature::Snapshots {
    pub(in crate::state::apply) fn begin_barrier(
        &mut self,
        context: Context,
        command: &Command,
        begin: &proto::BeginCut,
    ) -> Effect {
        if let Some(clone) = self.clone_without_barrier(begin) {
            self.clone_snapshot(context, &clone)?;
            return Ok(Answer::CutEnded(proto::CutEnded { volume_ids: vec![self.counters().volume.get()] }));
        }
        self.check_barriers_allowed()?;
        let options = begin.options.clone().unwrap_or_default();
        let mut staged = match (begin.purpose(), begin.targets.as_slice()) {
            (proto::CutPurpose::Snapshots, targets) => {
                self.with_targets(stage_snapshots(context, &options)?, targets)?
            }
            (proto::CutPurpose::Clones, targets) => {
                self.with_targets(StagedBarrier::new(BarrierPurpose::Clones), targets)?
            }
            (proto::CutPurpose::Restore, [target]) => self.begin_restore(target, &options)?,
            (proto::CutPurpose::Shrink, [target]) => self.begin_shrink(target, &options)?,
            (proto::CutPurpose::Restore | proto::CutPurpose::Shrink, _) => {
                return Err(validate::invalid("volume", "only one volume can be restored or shrunk at a time"));
            }
            (proto::CutPurpose::Unspecified, _) => {
                return Err(validate::invalid(
                    "snapshot",
                    format!("unknown snapshot barrier purpose {}", begin.purpose),
                ));
            }
        };
        staged.check_volume_limits(self)?;
        if begin.options.is_some() && command.client_id != 0 {
            staged.request.by = Some((ClientId(command.client_id), ClientSequence(command.client_sequence)));
        }
        created(self.commit_staged_barrier(context, staged).0, false)
    }

    /// Returns a plain clone command if the source is read-only and so needs no snapshot barrier. This is decided
    /// during apply because a retry must be the same command, whatever has changed in between.
    fn clone_without_barrier(&self, begin: &proto::BeginCut) -> Option<proto::CloneSnapshot> {
        let (proto::CutPurpose::Clones, [target], Some(_)) =
            (begin.purpose(), begin.targets.as_slice(), &begin.options)
        else {
            return None;
        };
        let source = self.volume_by_name(&target.volume).filter(|source| source.frozen)?;
        Some(proto::CloneSnapshot { snapshot: source.name.clone(), name: target.name.clone() })
    }

    fn with_targets(
        &self,
        mut staged: StagedBarrier,
        targets: &[proto::CutTarget],
    ) -> Result<StagedBarrier, CommandRejection> {
        if targets.is_empty() {
            return Err(validate::invalid("snapshot", "no volume was given"));
        }
        if targets.len() > MAX_BARRIER_VOLUMES {
            return Err(validate::limit("snapshot", MAX_BARRIER_VOLUMES, "volumes in one snapshot group"));
        }
        let mut named = BTreeSet::new();
        for target in targets {
            let volume = self.named_volume(&target.volume)?;
            if !named.insert(volume.id) {
                let what = "it is listed twice";
                return Err(validate::invalid(format!("volume {}", volume.name), what));
            }
            staged.add(self, volume, &target.name)?;
        }
        Ok(staged)
    }

    /// Rejects new snapshot barriers during the recovery from a backup, or while too many are open.
    pub(in crate::state::apply) fn check_barriers_allowed(&self) -> Result<(), CommandRejection> {
        if self.barriers.len() >= MAX_BARRIERS {
            return Err(validate::limit("snapshot", MAX_BARRIERS, "snapshots in progress").because(ErrorCause::Busy));
        }
        self.topology().check_not_recovering("snapshot")
    }

    /// Opens the snapshot barrier and gives its volumes their new head layers.
    pub(in crate::state::apply) fn commit_staged_barrier(
        &mut self,
        context: Context,
        staged: StagedBarrier,
    ) -> BarrierId {
        let id = self.next_barrier_id();
        let StagedBarrier { purpose, request, staged_trees, volumes, heads, .. } = staged;
        staged_trees.commit(self);
        for (one, head) in volumes.iter().zip(heads) {
            self.update::<Volume>(one.volume, |volume| {
                volume.head = head;
                volume.barrier = Some(id);
            });
        }
        let since = context.revision;
        let begun = context.log_time;
        self.put(Barrier { id, purpose, request, attempt: 1, since, void: None, begun, volumes });
        id
    }

    /// Allocates an id for a snapshot barrier or a snapshot schedule, which share one counter.
    pub(in crate::state::apply) fn next_barrier_id(&mut self) -> BarrierId {
        self.allocate_id(|counters| {
            counters.barrier = BarrierId(counters.barrier.0 + 1);
            counters.barrier
        })
    }

    pub(in crate::state::apply) fn begin_barrier_event(&self, begin: &proto::BeginCut) -> AuditEvent {
        if let Some(clone) = self.clone_without_barrier(begin) {
            return Self::clone_snapshot_event(&clone);
        }
        let audit_event = |barrier: &Barrier, one: &BarrierVolume| {
            let what = match barrier.purpose {
                BarrierPurpose::Clones => format!("is being cloned to {}", one.name),
                BarrierPurpose::Snapshots | BarrierPurpose::Tick(_) => format!("snapshot {} is being taken", one.name),
                BarrierPurpose::Restore { snapshot } => {
                    format!("is being restored from {}", self.name_of_source(one.volume, snapshot))
                }
                BarrierPurpose::Move { .. } => "is being moved".to_owned(),
                BarrierPurpose::Shrink { size, .. } => format!("is being shrunk to {}", format_size(size.get())),
            };
            AuditEvent::new("volume.cut", format!("volume {}", self.name_of_volume(one.volume)), what)
        };
        let begun = self.barriers.changes().filter_map(|(.., now)| now);
        merge_events(
            "volume.cut",
            begun.flat_map(|barrier| barrier.volumes.iter().map(|one| audit_event(barrier, one))).collect(),
        )
    }

    pub(in crate::state::apply) fn name_of_volume(&self, id: VolumeId) -> &str {
        self.volumes.get(id).map_or("", |volume| volume.name.as_str())
    }

    /// Starts a snapshot barrier's next attempt. The layers that the failed attempt closed are merged into those that
    /// this one closes.
    pub(in crate::state::apply) fn retry_barrier(&mut self, context: Context, retry: &proto::RetryCut) -> Effect {
        let mut barrier = self.require_attempt(retry.cut_id, retry.attempt)?.clone();
        let mut staged_trees = StagedTrees::default();
        let mut heads = Vec::with_capacity(barrier.volumes.len());
        let is_for_user = barrier.purpose.makes_volumes() && !barrier.is_internal();
        for one in &mut barrier.volumes {
            let Some(volume) = self.volumes.get(one.volume) else { continue };
            heads.push((one.volume, staged_trees.next_head(self, volume, is_for_user, Some(barrier.id))?));
            one.from = volume.head;
        }
        staged_trees.commit(self);
        heads.into_iter().for_each(|(id, head)| self.update::<Volume>(id, |volume| volume.head = head));
        let attempt = barrier.attempt + 1;
        let id = barrier.id.0;
        self.put(Barrier { attempt, since: context.revision, void: None, ..barrier });
        done(id)
    }

    /// Commits a snapshot barrier: atomically creates its snapshots or clones, or carries out its restore, shrink or
    /// copy round of a volume move.
    pub(in crate::state::apply) fn end_barrier(&mut self, context: Context, end: &proto::EndCut) -> Effect {
        let barrier = self.require_attempt(end.cut_id, end.attempt)?.clone();
        if let Some(why) = &barrier.void {
            let what = format!("attempt {} was aborted: {why}", barrier.attempt);
            return Err(CommandRejection::new(ErrorCode::Precondition, barrier_object(barrier.id), what));
        }
        let mut staged_trees = StagedTrees::default();
        let mut made = Vec::with_capacity(barrier.volumes.len());
        let reshaped = self.restored_or_shrunk(&barrier, &mut staged_trees)?;
        let protect_for_ms = Some(barrier.request.protect_for_ms).filter(|ms| *ms != 0);
        let protected = protect_for_ms.map(|ms| protection(context, "snapshot", ms)).transpose()?;
        let mut counters = self.counters();
        for one in &barrier.volumes {
            let Some(volume) = self.volumes.get(one.volume) else { continue };
            let (head, frozen, tick) = match barrier.purpose {
                BarrierPurpose::Snapshots if barrier.request.writable => {
                    (staged_trees.add_layer(self, volume, one.from, None)?, false, None)
                }
                BarrierPurpose::Snapshots | BarrierPurpose::Restore { .. } => (one.from, true, None),
                BarrierPurpose::Shrink { .. } | BarrierPurpose::Move { .. } => continue,
                BarrierPurpose::Tick(tick) => (one.from, true, Some(tick)),
                BarrierPurpose::Clones => {
                    let tree = self.tree(volume.vtree).filter(|_| end.unwritten_from_layer != 0);
                    let same =
                        tree.and_then(|it| it.layers.identical_parent(one.from, LayerId(end.unwritten_from_layer)));
                    (staged_trees.add_layer(self, volume, same.unwrap_or(one.from), None)?, false, None)
                }
            };
            counters.volume = counters.volume.next();
            let derive = if barrier.is_internal() { Volume::derive_internal } else { Volume::derive_volume };
            made.push(Volume {
                id: counters.volume,
                name: one.name.clone(),
                frozen,
                snapshot_of: (barrier.purpose != BarrierPurpose::Clones).then_some(volume.id),
                protected,
                created_by_barrier: Some(barrier.id),
                tick,
                ..derive(volume, head, context.wall_time_ms)
            });
        }
        staged_trees.commit(self);
        self.allocate_id(|all| *all = counters);
        let volume_ids = made.iter().chain(&reshaped).map(|volume| volume.id.get()).collect();
        let answer = Answer::CutEnded(proto::CutEnded { volume_ids });
        reshaped.into_iter().for_each(|volume| self.replace(volume));
        self.close_barrier(context, &barrier, answer.clone());
        if let BarrierPurpose::Move { last } = barrier.purpose {
            self.volumes_mut().begin_round(&barrier, last);
        }
        if let BarrierPurpose::Tick(tick) = barrier.purpose {
            let volumes: Vec<VolumeId> = barrier.volumes.iter().map(|one| one.volume).collect();
            self.prune_snapshots(context, tick, &volumes);
        }
        self.volumes_mut().add_snapshots(made);
        Ok(answer)
    }

    pub(in crate::state::apply) fn end_barrier_event(&self) -> AuditEvent {
        if let Some(audit_event) =
            self.barriers.changes().find_map(|(_, before, _)| self.restore_or_shrink_event(before?))
        {
            return audit_event;
        }
        let made = self.volumes.changes().filter(|(_, before, _)| before.is_none()).filter_map(|(.., now)| now);
        let audit_event = |volume: &Volume| {
            let (kind, what) = match volume.snapshot_of.is_some() {
                true => ("snapshot.create", "taken"),
                false => ("volume.clone", "made"),
            };
            AuditEvent::new(kind, format!("volume {}", volume.name), what)
        };
        let gone = self.volumes.changes().filter(|(.., now)| now.is_none()).filter_map(|(_, before, _)| before);
        let surplus = |volume: &Volume| {
            AuditEvent::new("snapshot.delete", format!("volume {}", volume.name), "deleted by its schedule's retention")
        };
        merge_events("snapshot.create", made.map(audit_event).chain(gone.map(surplus)).collect())
    }

    /// Aborts a snapshot barrier without creating anything. Its volumes keep their current head layers.
    pub(in crate::state::apply) fn abandon_barrier(&mut self, context: Context, abandon: &proto::AbandonCut) -> Effect {
        let barrier = self.require_open_barrier(abandon.cut_id)?.clone();
        let volume = barrier.volumes.first().map_or("", |one| self.name_of_volume(one.volume));
        let what = format!("nothing was changed: {}", abandon.why);
        let refusal = CommandRejection::new(ErrorCode::Precondition, format!("volume {volume}"), what);
        self.close_barrier(context, &barrier, refusal.because(abandon.cause()).into_answer());
        self.backups_mut().fail_backup_of_barrier(context, barrier.id, &abandon.why);
        done(barrier.id.0)
    }

    pub(in crate::state::apply) fn abandon_barrier_event(&self, abandon: &proto::AbandonCut) -> AuditEvent {
        let barrier = self.barriers.changes().find_map(|(_, before, _)| before);
        let audit_event = |one: &BarrierVolume| {
            let volume = self.volumes.get(one.volume).map_or("", |volume| volume.name.as_str());
            let what = match barrier.map(|barrier| barrier.purpose) {
                Some(BarrierPurpose::Restore { .. }) => format!("was not restored: {}", abandon.why),
                Some(BarrierPurpose::Shrink { .. }) => format!("was not shrunk: {}", abandon.why),
                Some(
                    BarrierPurpose::Snapshots
                    | BarrierPurpose::Clones
                    | BarrierPurpose::Tick(_)
                    | BarrierPurpose::Move { .. },
                )
                | None => {
                    format!("{} was not created: {}", one.name, abandon.why)
                }
            };
            AuditEvent::new("snapshot.fail", format!("volume {volume}"), what).with_severity(Severity::Warning)
        };
        merge_events("snapshot.fail", barrier.iter().flat_map(|barrier| &barrier.volumes).map(audit_event).collect())
    }

    fn close_barrier(&mut self, context: Context, barrier: &Barrier, answer: Answer) {
        if let Some(request) = barrier.request.by {
            self.sessions_mut().replace_outcome(request, Outcome::new(context.revision, answer));
        }
        self.remove_barrier(barrier);
    }

    pub(in crate::state::apply) fn remove_barrier(&mut self, barrier: &Barrier) {
        barrier.volumes.iter().for_each(|one| self.update::<Volume>(one.volume, |volume| volume.barrier = None));
        self.remove::<Barrier>(barrier.id);
    }

    pub(in crate::state::apply) fn put_tree(&mut self, tree: VolumeTree) {
        self.put(tree);
    }

    fn require_open_barrier(&self, id: u64) -> Result<&Barrier, CommandRejection> {
        let gone = || {
            CommandRejection::new(
                ErrorCode::NotFound,
                barrier_object(BarrierId(id)),
                "it has already finished or was aborted",
            )
        };
        self.barriers.get(BarrierId(id)).ok_or_else(gone)
    }

    fn require_attempt(&self, id: u64, attempt: u32) -> Result<&Barrier, CommandRejection> {
        let barrier = self.require_open_barrier(id)?;
        if barrier.attempt == attempt {
            return Ok(barrier);
        }
        let what = format!("attempt {attempt} is outdated: the current attempt is {}", barrier.attempt);
        Err(CommandRejection::new(ErrorCode::Stale, barrier_object(barrier.id), what))
    }

    /// Rejects a volume that cannot be snapshotted, cloned, restored or shrunk now, each of which starts a new layer.
    fn check_can_add_layer(
        &self,
        volume: &Volume,
        purpose: BarrierPurpose,
        is_for_user: bool,
    ) -> Result<(), CommandRejection> {
        let object = format!("volume {}", volume.name);
        self.replications().check_not_standby(volume)?;
        if matches!(
            purpose,
            BarrierPurpose::Restore { .. } | BarrierPurpose::Shrink { .. } | BarrierPurpose::Move { .. }
        ) {
            self.replications().check_can_change(volume)?;
        }
        if volume.frozen {
            let what = "it is a read-only snapshot; clone it, or run `pflex snapshot make-writable` first";
            return Err(CommandRejection::new(ErrorCode::Precondition, object, what));
        }
        // A volume move made this check when it began.
        if !matches!(purpose, BarrierPurpose::Move { .. }) {
            self.check_no_open_barrier(volume)?;
        }
        if is_for_user
            && purpose != BarrierPurpose::Clones
            && self.snapshots_of(volume).count() >= MAX_SNAPSHOTS_PER_VOLUME
        {
            return Err(validate::limit(object, MAX_SNAPSHOTS_PER_VOLUME, "snapshots of one volume"));
        }
        self.recovery().check_not_dormant(volume.pool)?;
        self.check_layer_support(volume.pool)
    }

    /// Returns how many layers the user's snapshots and clones may stack in a volume's tree.
    pub(crate) fn max_user_depth(&self, volume: &Volume) -> usize {
        let internal = self.volumes_of_tree(volume.vtree).filter(|other| other.is_internal());
        MAX_CHAIN_LENGTH + internal.take(INTERNAL_LAYERS).count()
    }

    /// Rejects changes to a volume that takes part in an open snapshot barrier or a volume move.
    pub(in crate::state::apply) fn check_no_open_barrier(&self, volume: &Volume) -> Result<(), CommandRejection> {
        self.volumes().check_not_moving(volume)?;
        if self.barriers.values().any(|barrier| barrier.purpose == BarrierPurpose::Restore { snapshot: volume.id }) {
            let what = "a volume is being restored from it; try again when the restore has finished";
            return Err(CommandRejection::new(ErrorCode::Precondition, format!("volume {}", volume.name), what)
                .because(ErrorCause::Busy));
        }
        let Some(barrier) = volume.barrier else { return Ok(()) };
        let what = format!(
            "a snapshot or clone of it is in progress (snapshot barrier {barrier}); try again when that has \
                 finished"
        );
        Err(CommandRejection::new(ErrorCode::Precondition, format!("volume {}", volume.name), what)
            .because(ErrorCause::Busy))
    }

    /// Rejects a pool's first snapshot or clone while one of its servers runs a release without volume layers, which
    /// would overwrite the snapshot.
    pub(in crate::state::apply) fn check_layer_support(&self, pool: PoolId) -> Result<(), CommandRejection> {
        if self.is_layered(pool) {
            // The pool already has volume layers, and no server that lacks support for them has been admitted since.
            return Ok(());
        }
        let servers: BTreeSet<_> =
            self.devices.values().filter(|device| device.pool == Some(pool)).map(|device| device.sds).collect();
        let servers = servers.into_iter().filter_map(|id| self.sds.get(id));
        let outdated = servers.filter(|sds| sds.registration.as_ref().is_some_and(Registration::lacks_layer_support));
        let names: Vec<String> = outdated.map(|sds| format!("server {}", sds.name)).collect();
        if names.is_empty() {
            return Ok(());
        }
        let what = format!(
            "snapshots and clones are not supported by the release on {}; upgrade those servers first",
            listed(&names)
        );
        let pool = self.pools.get(pool).map_or_else(String::new, |pool| pool.name.clone());
        Err(CommandRejection::new(ErrorCode::Precondition, format!("pool {pool}"), what))
    }
}

/// Stages a snapshot barrier with these options and no volumes yet.
fn stage_snapshots(context: Context, options: &proto::CutOptions) -> Result<StagedBarrier, CommandRejection> {
    let proto::CutOptions { writable, protect_for_ms, plain_names, .. } = *options;
    if protect_for_ms != 0 {
        protection(context, "snapshot", protect_for_ms)?;
        if writable {
            return Err(validate::invalid("snapshot", "it cannot be both writable and protected"));
        }
    }
    let request = BarrierRequest { by: None, writable, protect_for_ms };
    Ok(StagedBarrier { request, plain_names, ..StagedBarrier::new(BarrierPurpose::Snapshots) })
}

/// Returns the error for a server that runs a release without volume layers and would overwrite the snapshots of a
/// pool.
pub(crate) fn lacks_layer_support(sds: &str, pool: &Pool) -> CommandRejection {
    let what =
        format!("its release does not support snapshots or clones, which pool {} has; upgrade it first", pool.name);
    CommandRejection::new(ErrorCode::Precondition, format!("sds {sds}"), what)
}

fn tree_is_full(volume: &Volume, why: TreeError) -> CommandRejection {
    let what = format!("{why}; delete snapshots or clones that are no longer needed");
    let cause = if why == TreeError::ChainTooLong { ErrorCause::ChainTooLong } else { ErrorCause::Unspecified };
    CommandRejection::new(ErrorCode::Limit, format!("volume {}", volume.name), what).because(cause)
}

fn barrier_object(id: BarrierId) -> String {
    format!("snapshot barrier {id}")
}

/// Combines audit events into one. A single event is returned unchanged.
pub(crate) fn merge_events(kind: &'static str, mut audit_events: Vec<AuditEvent>) -> AuditEvent {
    if audit_events.len() == 1 { audit_events.remove(0) } else { AuditEvent::merged(kind, audit_events) }
}
