//! Snapshot barriers (`Cut`): volumes switch to new layers. Their previous content becomes snapshots or clones once the
//! leader confirms that all servers switched at a single point in time (L3). Otherwise nothing is created.
//!
//! The command that begins an attempt gives each volume its new head layer. Servers start writing that layer when the
//! leader instructs them, and at the latest when the attempt ends. Only the content of a layer closed by a failed
//! attempt is still needed, so the volume tree merges that layer with the next one.

use std::collections::{BTreeMap, BTreeSet};

use pflex_common::size::format_size;
use pflex_proto::{
    ids::{ByteCount, ByteOffset, ClientId, ClientSequence, LayerId, PoolId, VolumeId, VtreeId},
    tree::{Full, MAX_WAY},
};

use super::{Context, Effect, Refusal, audit::Deed, created, done, double::listed, snapshot::protection, validate};
use crate::{
    command::{Answer, Command, ErrorCode, Outcome, proto},
    state::{
        State,
        limits::{MAX_CUT_VOLUMES, MAX_CUTS, MAX_SNAPSHOTS_PER_VOLUME},
        model::{Cut, CutId, CutRequest, CutVolume, Pool, Purpose, Registration, Severity, Volume, VolumeTree},
    },
};

/// Staged changes to volume trees, committed only if the command is accepted.
#[derive(Default)]
pub(super) struct Growing(BTreeMap<VtreeId, VolumeTree>);

impl Growing {
    /// Allocates a new layer for `volume` on top of `below`. `over` is a barrier that has released the layers it
    /// closed.
    pub(super) fn grow(
        &mut self,
        state: &State,
        volume: &Volume,
        below: LayerId,
        over: Option<CutId>,
    ) -> Result<LayerId, Refusal> {
        let tree = self.0.entry(volume.vtree).or_insert_with(|| state.growing_tree(volume, over));
        tree.layers.grow(below).map_err(|why| tree_is_full(volume, why))
    }

    /// Allocates a volume's head layer for an attempt. A barrier that creates no volume gets a higher depth limit, so
    /// that it is possible with any number of snapshots.
    fn next_head(
        &mut self,
        state: &State,
        volume: &Volume,
        purpose: Purpose,
        over: Option<CutId>,
    ) -> Result<LayerId, Refusal> {
        let longest_way = if purpose.makes_volumes() { MAX_WAY } else { 2 * MAX_WAY };
        let tree = self.0.entry(volume.vtree).or_insert_with(|| state.growing_tree(volume, over));
        tree.layers.grow_within(volume.head, longest_way).map_err(|why| tree_is_full(volume, why))
    }

    /// Hides the data of lower layers from offset `size` onwards.
    pub(super) fn shrink(&mut self, state: &State, volume: &Volume, size: ByteCount) -> Result<(), Refusal> {
        let tree = self.0.entry(volume.vtree).or_insert_with(|| state.growing_tree(volume, None));
        tree.layers.shrink(volume.head, ByteOffset(size.get())).map_err(|why| tree_is_full(volume, why))
    }

    /// Commits the staged trees to the state.
    pub(super) fn finish(self, state: &mut State) {
        self.0.into_values().for_each(|tree| state.trees.put(tree));
    }
}

/// A staged snapshot barrier, committed only if the command is accepted.
pub(super) struct Beginning {
    purpose: Purpose,
    request: CutRequest,
    /// Snapshots are called NAME, not VOLUME@NAME.
    plain_names: bool,
    growing: Growing,
    volumes: Vec<CutVolume>,
    /// The new head layers, in the order of `volumes`.
    heads: Vec<LayerId>,
    names: BTreeSet<String>,
}

impl Beginning {
    pub(super) fn new(purpose: Purpose) -> Self {
        Self {
            purpose,
            request: CutRequest::default(),
            plain_names: false,
            growing: Growing::default(),
            volumes: Vec::new(),
            heads: Vec::new(),
            names: BTreeSet::new(),
        }
    }

    /// Adds a volume to the barrier. `name` is the name of its snapshot (without `VOLUME@`) or of its clone.
    pub(super) fn add(&mut self, state: &State, volume: &Volume, name: &str) -> Result<(), Refusal> {
        let name = match self.purpose {
            Purpose::Snapshots if self.plain_names => state.new_volume_name(name)?,
            Purpose::Snapshots | Purpose::Tick(_) | Purpose::Restore { .. } => state.new_snapshot_name(volume, name)?,
            Purpose::Shrink { .. } | Purpose::Move { .. } => String::new(),
            Purpose::Clones => state.new_volume_name(name)?,
        };
        if !name.is_empty() && self.names.contains(&name) {
            return Err(validate::invalid(format!("volume {name}"), "the name is given twice"));
        }
        state.may_be_cut(volume, self.purpose)?;
        self.heads.push(self.growing.next_head(state, volume, self.purpose, None)?);
        self.names.insert(name.clone());
        self.volumes.push(CutVolume { volume: volume.id, from: volume.head, name });
        Ok(())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.volumes.is_empty()
    }

    /// Checks that the volumes to be created stay within the limits.
    pub(super) fn has_room(&self, state: &State) -> Result<(), Refusal> {
        let volumes =
            self.volumes.iter().filter(|one| !one.name.is_empty()).filter_map(|one| state.volumes.get(one.volume));
        state.room_for_copies(volumes, self.purpose == Purpose::Clones || self.request.writable)
    }
}

impl State {
    pub(super) fn begin_cut(&mut self, context: Context, command: &Command, begin: &proto::BeginCut) -> Effect {
        if let Some(clone) = self.clone_without_cut(begin) {
            self.clone_snapshot(context, &clone)?;
            return Ok(Answer::CutEnded(proto::CutEnded { volume_ids: vec![self.counters().volume.get()] }));
        }
        self.may_begin_cuts()?;
        let options = begin.options.clone().unwrap_or_default();
        let mut beginning = match (begin.purpose(), begin.targets.as_slice()) {
            (proto::CutPurpose::Snapshots, targets) => self.with_targets(snapshots(context, &options)?, targets)?,
            (proto::CutPurpose::Clones, targets) => self.with_targets(Beginning::new(Purpose::Clones), targets)?,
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
        beginning.has_room(self)?;
        if begin.options.is_some() && command.client_id != 0 {
            beginning.request.by = Some((ClientId(command.client_id), ClientSequence(command.client_sequence)));
        }
        created(self.begin(context, beginning).0, false)
    }

    /// Returns a plain clone command if the source is read-only and so needs no barrier. This is decided during apply
    /// because a retry must be the same command, whatever has changed in between.
    fn clone_without_cut(&self, begin: &proto::BeginCut) -> Option<proto::CloneSnapshot> {
        let (proto::CutPurpose::Clones, [target], Some(_)) =
            (begin.purpose(), begin.targets.as_slice(), &begin.options)
        else {
            return None;
        };
        let source = self.volume_by_name(&target.volume).filter(|source| source.frozen)?;
        Some(proto::CloneSnapshot { snapshot: source.name.clone(), name: target.name.clone() })
    }

    fn with_targets(&self, mut beginning: Beginning, targets: &[proto::CutTarget]) -> Result<Beginning, Refusal> {
        if targets.is_empty() {
            return Err(validate::invalid("snapshot", "no volume was given"));
        }
        if targets.len() > MAX_CUT_VOLUMES {
            return Err(validate::limit("snapshot", MAX_CUT_VOLUMES, "volumes in one snapshot group"));
        }
        let mut named = BTreeSet::new();
        for target in targets {
            let volume = self.named_volume(&target.volume)?;
            if !named.insert(volume.id) {
                let what = "it is listed twice";
                return Err(validate::invalid(format!("volume {}", volume.name), what));
            }
            beginning.add(self, volume, &target.name)?;
        }
        Ok(beginning)
    }

    /// Rejects new barriers during a recovery, or while too many are open.
    pub(super) fn may_begin_cuts(&self) -> Result<(), Refusal> {
        if self.cuts.len() >= MAX_CUTS {
            return Err(validate::limit("snapshot", MAX_CUTS, "snapshots in progress"));
        }
        self.not_recovering("snapshot")
    }

    /// Opens the barrier and gives its volumes their new head layers.
    pub(super) fn begin(&mut self, context: Context, beginning: Beginning) -> CutId {
        let id = self.next_cut();
        let Beginning { purpose, request, growing, volumes, heads, .. } = beginning;
        growing.finish(self);
        for (one, head) in volumes.iter().zip(heads) {
            self.volumes.update(one.volume, |volume| {
                volume.head = head;
                volume.cut = Some(id);
            });
        }
        let (since, begun) = (context.revision, context.log_time);
        self.cuts.put(Cut { id, purpose, request, attempt: 1, since, void: None, begun, volumes });
        id
    }

    /// Allocates an id. Barriers and snapshot policies share one counter.
    pub(super) fn next_cut(&mut self) -> CutId {
        self.take_id(|counters| {
            counters.cut = CutId(counters.cut.0 + 1);
            counters.cut
        })
    }

    pub(super) fn begin_cut_deed(&self, begin: &proto::BeginCut) -> Deed {
        if let Some(clone) = self.clone_without_cut(begin) {
            return Self::clone_snapshot_deed(&clone);
        }
        let deed = |cut: &Cut, one: &CutVolume| {
            let what = match cut.purpose {
                Purpose::Clones => format!("is being cloned to {}", one.name),
                Purpose::Snapshots | Purpose::Tick(_) => format!("snapshot {} is being taken", one.name),
                Purpose::Restore { snapshot } => format!("is being restored from {}", self.name_of_volume(snapshot)),
                Purpose::Move { .. } => "is being moved".to_owned(),
                Purpose::Shrink { size, .. } => format!("is being shrunk to {}", format_size(size.get())),
            };
            Deed::new("volume.cut", format!("volume {}", self.name_of_volume(one.volume)), what)
        };
        let begun = self.cuts.changes().filter_map(|(.., now)| now);
        several("volume.cut", begun.flat_map(|cut| cut.volumes.iter().map(|one| deed(cut, one))).collect())
    }

    pub(super) fn name_of_volume(&self, id: VolumeId) -> &str {
        self.volumes.get(id).map_or("", |volume| volume.name.as_str())
    }

    /// Starts the next attempt. The layers that the failed attempt closed are merged into those that this one closes.
    pub(super) fn retry_cut(&mut self, context: Context, retry: &proto::RetryCut) -> Effect {
        let mut cut = self.attempt_of(retry.cut_id, retry.attempt)?.clone();
        let (mut growing, mut heads) = (Growing::default(), Vec::with_capacity(cut.volumes.len()));
        for one in &mut cut.volumes {
            let Some(volume) = self.volumes.get(one.volume) else { continue };
            heads.push((one.volume, growing.next_head(self, volume, cut.purpose, Some(cut.id))?));
            one.from = volume.head;
        }
        growing.finish(self);
        heads.into_iter().for_each(|(id, head)| self.volumes.update(id, |volume| volume.head = head));
        let attempt = cut.attempt + 1;
        let id = cut.id.0;
        self.cuts.put(Cut { attempt, since: context.revision, void: None, ..cut });
        done(id)
    }

    /// Commits a barrier: atomically creates its snapshots or clones, or carries out its restore, shrink or migration
    /// round.
    pub(super) fn end_cut(&mut self, context: Context, end: &proto::EndCut) -> Effect {
        let cut = self.attempt_of(end.cut_id, end.attempt)?.clone();
        if let Some(why) = &cut.void {
            let what = format!("attempt {} was aborted: {why}", cut.attempt);
            return Err(Refusal::new(ErrorCode::Precondition, cut_object(cut.id), what));
        }
        let (mut growing, mut made) = (Growing::default(), Vec::with_capacity(cut.volumes.len()));
        let reshaped = self.reshaped(&cut, &mut growing)?;
        let protect_for_ms = Some(cut.request.protect_for_ms).filter(|ms| *ms != 0);
        let protected = protect_for_ms.map(|ms| protection(context, "snapshot", ms)).transpose()?;
        let mut counters = self.counters();
        for one in &cut.volumes {
            let Some(volume) = self.volumes.get(one.volume) else { continue };
            let (head, frozen, tick) = match cut.purpose {
                Purpose::Snapshots if cut.request.writable => {
                    (growing.grow(self, volume, one.from, None)?, false, None)
                }
                Purpose::Snapshots | Purpose::Restore { .. } => (one.from, true, None),
                Purpose::Shrink { .. } | Purpose::Move { .. } => continue,
                Purpose::Tick(tick) => (one.from, true, Some(tick)),
                Purpose::Clones => (growing.grow(self, volume, one.from, None)?, false, None),
            };
            counters.volume = counters.volume.next();
            made.push(Volume {
                id: counters.volume,
                name: one.name.clone(),
                frozen,
                of: (cut.purpose != Purpose::Clones).then_some(volume.id),
                protected,
                taken: Some(cut.id),
                tick,
                ..volume.copied(head, context.wall_time_ms)
            });
        }
        growing.finish(self);
        self.take_id(|all| *all = counters);
        let volume_ids = made.iter().chain(&reshaped).map(|volume| volume.id.get()).collect();
        let answer = Answer::CutEnded(proto::CutEnded { volume_ids });
        reshaped.into_iter().for_each(|volume| self.volumes.put(volume));
        self.close_cut(context, &cut, answer.clone());
        if let Purpose::Move { last } = cut.purpose {
            self.begin_round(&cut, last);
        }
        if let Purpose::Tick(tick) = cut.purpose {
            let volumes: Vec<VolumeId> = cut.volumes.iter().map(|one| one.volume).collect();
            self.let_surplus_go(context, tick, &volumes);
        }
        made.into_iter().for_each(|volume| self.volumes.put(volume));
        Ok(answer)
    }

    pub(super) fn end_cut_deed(&self) -> Deed {
        if let Some(deed) = self.cuts.changes().find_map(|(_, before, _)| self.reshaped_deed(before?)) {
            return deed;
        }
        let made = self.volumes.changes().filter(|(_, before, _)| before.is_none()).filter_map(|(.., now)| now);
        let deed = |volume: &Volume| {
            let (kind, what) = match volume.of.is_some() {
                true => ("snapshot.create", "taken"),
                false => ("volume.clone", "made"),
            };
            Deed::new(kind, format!("volume {}", volume.name), what)
        };
        let gone = self.volumes.changes().filter(|(.., now)| now.is_none()).filter_map(|(_, before, _)| before);
        let surplus = |volume: &Volume| {
            Deed::new("snapshot.delete", format!("volume {}", volume.name), "deleted by its schedule's retention")
        };
        several("snapshot.create", made.map(deed).chain(gone.map(surplus)).collect())
    }

    /// Aborts a barrier without creating anything. Its volumes keep their current head layers.
    pub(super) fn abandon_cut(&mut self, context: Context, abandon: &proto::AbandonCut) -> Effect {
        let cut = self.open_cut(abandon.cut_id)?.clone();
        let volume = cut.volumes.first().map_or("", |one| self.name_of_volume(one.volume));
        let what = format!("nothing was changed: {}", abandon.why);
        let refusal = Refusal::new(ErrorCode::Precondition, format!("volume {volume}"), what);
        self.close_cut(context, &cut, refusal.into_answer());
        done(cut.id.0)
    }

    pub(super) fn abandon_cut_deed(&self, abandon: &proto::AbandonCut) -> Deed {
        let cut = self.cuts.changes().find_map(|(_, before, _)| before);
        let deed = |one: &CutVolume| {
            let volume = self.volumes.get(one.volume).map_or("", |volume| volume.name.as_str());
            let what = match cut.map(|cut| cut.purpose) {
                Some(Purpose::Restore { .. }) => format!("was not restored: {}", abandon.why),
                Some(Purpose::Shrink { .. }) => format!("was not shrunk: {}", abandon.why),
                Some(Purpose::Snapshots | Purpose::Clones | Purpose::Tick(_) | Purpose::Move { .. }) | None => {
                    format!("{} was not created: {}", one.name, abandon.why)
                }
            };
            Deed::new("snapshot.fail", format!("volume {volume}"), what).severe(Severity::Warning)
        };
        several("snapshot.fail", cut.iter().flat_map(|cut| &cut.volumes).map(deed).collect())
    }

    fn close_cut(&mut self, context: Context, cut: &Cut, answer: Answer) {
        if let Some(request) = cut.request.by {
            self.replace_outcome(request, Outcome::of(context.revision, answer));
        }
        cut.volumes.iter().for_each(|one| self.volumes.update(one.volume, |volume| volume.cut = None));
        self.cuts.remove(cut.id);
    }

    fn open_cut(&self, id: u64) -> Result<&Cut, Refusal> {
        let gone =
            || Refusal::new(ErrorCode::NotFound, cut_object(CutId(id)), "it has already finished or was aborted");
        self.cuts.get(CutId(id)).ok_or_else(gone)
    }

    fn attempt_of(&self, id: u64, attempt: u32) -> Result<&Cut, Refusal> {
        let cut = self.open_cut(id)?;
        if cut.attempt == attempt {
            return Ok(cut);
        }
        let what = format!("attempt {attempt} is outdated: the current attempt is {}", cut.attempt);
        Err(Refusal::new(ErrorCode::Stale, cut_object(cut.id), what))
    }

    /// Rejects a volume that cannot start a new layer now.
    fn may_be_cut(&self, volume: &Volume, purpose: Purpose) -> Result<(), Refusal> {
        let object = format!("volume {}", volume.name);
        if volume.frozen {
            let what = "it is a read-only snapshot; clone it, or run `pflex snapshot make-writable` first";
            return Err(Refusal::new(ErrorCode::Precondition, object, what));
        }
        // A migration has already made this check.
        if !matches!(purpose, Purpose::Move { .. }) {
            self.not_being_cut(volume)?;
        }
        if purpose.makes_volumes()
            && purpose != Purpose::Clones
            && self.snapshots_of(volume).count() >= MAX_SNAPSHOTS_PER_VOLUME
        {
            return Err(validate::limit(object, MAX_SNAPSHOTS_PER_VOLUME, "snapshots of one volume"));
        }
        self.not_dormant(volume.pool)?;
        self.follows_layers(volume.pool)
    }

    /// Rejects changes to a volume that takes part in an open barrier or a migration.
    pub(super) fn not_being_cut(&self, volume: &Volume) -> Result<(), Refusal> {
        self.not_being_moved(volume)?;
        if self.cuts.values().any(|cut| cut.purpose == Purpose::Restore { snapshot: volume.id }) {
            let what = "a volume is being restored from it; try again when the restore has finished";
            return Err(Refusal::new(ErrorCode::Precondition, format!("volume {}", volume.name), what));
        }
        let Some(cut) = volume.cut else { return Ok(()) };
        let what =
            format!("a snapshot or clone of it is in progress (barrier {cut}); try again when that has finished");
        Err(Refusal::new(ErrorCode::Precondition, format!("volume {}", volume.name), what))
    }

    /// Rejects a pool's first layer while one of its servers lacks layer support and would overwrite closed layers.
    pub(super) fn follows_layers(&self, pool: PoolId) -> Result<(), Refusal> {
        if self.is_layered(pool) {
            // No server without layer support was admitted since the pool's first layer.
            return Ok(());
        }
        let servers: BTreeSet<_> =
            self.devices.values().filter(|device| device.pool == Some(pool)).map(|device| device.sds).collect();
        let servers = servers.into_iter().filter_map(|id| self.sds.get(id));
        let lag = servers.filter(|sds| sds.registration.as_ref().is_some_and(Registration::ignores_layers));
        let names: Vec<String> = lag.map(|sds| format!("server {}", sds.name)).collect();
        if names.is_empty() {
            return Ok(());
        }
        let what = format!(
            "snapshots and clones are not supported by the release on {}; upgrade those servers first",
            listed(&names)
        );
        let pool = self.pools.get(pool).map_or_else(String::new, |pool| pool.name.clone());
        Err(Refusal::new(ErrorCode::Precondition, format!("pool {pool}"), what))
    }
}

/// Stages a snapshot barrier with these options and no volumes yet.
fn snapshots(context: Context, options: &proto::CutOptions) -> Result<Beginning, Refusal> {
    let proto::CutOptions { writable, protect_for_ms, plain_names, .. } = *options;
    if protect_for_ms != 0 {
        protection(context, "snapshot", protect_for_ms)?;
        if writable {
            return Err(validate::invalid("snapshot", "it cannot be both writable and protected"));
        }
    }
    let request = CutRequest { by: None, writable, protect_for_ms };
    Ok(Beginning { request, plain_names, ..Beginning::new(Purpose::Snapshots) })
}

/// Returns the error for a server that lacks layer support and would overwrite the snapshots of a pool.
pub(super) fn does_not_follow_layers(sds: &str, pool: &Pool) -> Refusal {
    let what =
        format!("its release does not support snapshots or clones, which pool {} has; upgrade it first", pool.name);
    Refusal::new(ErrorCode::Precondition, format!("sds {sds}"), what)
}

fn tree_is_full(volume: &Volume, why: Full) -> Refusal {
    let what = format!("{why}; delete snapshots or clones that are no longer needed");
    Refusal::new(ErrorCode::Limit, format!("volume {}", volume.name), what)
}

fn cut_object(id: CutId) -> String {
    format!("snapshot barrier {id}")
}

/// Combines audit events into one. A single event is returned unchanged.
pub(super) fn several(kind: &'static str, mut deeds: Vec<Deed>) -> Deed {
    if deeds.len() == 1 { deeds.remove(0) } else { Deed::of_several(kind, deeds) }
}
