//! Records what primaries find when they compare replicas, and an operator's choice among replicas that differ.
//!
//! **Invariant:** a PG becomes verified, and a difference ends, only by a comparison of all its replicas in the current
//! epoch. A difference also ends when no volume has its chunk any more.

use std::collections::BTreeSet;

use pflex_base::display::size::format_size;
use pflex_erasure::BlockBitmap;
use pflex_proto::{
    ids::{ChunkIndex, Epoch, PgId, PgIndex, PoolId, VtreeId},
    pb::{ComparedChunk, PgRound},
    sizes_and_chunk_to_pg::{CHUNK_SIZE, pg_of},
};

use crate::{
    command::{ErrorCode, proto},
    state::{
        apply::{
            CommandRejection, Effect,
            audit::{AuditEvent, object_names::counted},
            done, validate,
        },
        feature,
        limits::{MAX_BATCH, MAX_DIFFERENCES},
        model::{Difference, Pg, Severity},
    },
};

impl feature::Verification {
    /// Applies the results in order, and ignores those that are outdated.
    pub(in crate::state::apply) fn record_comparisons(&mut self, record: &proto::RecordComparisons) -> Effect {
        if record.comparisons.len() > MAX_BATCH {
            return Err(validate::limit("cluster", MAX_BATCH, "comparisons in one command"));
        }
        let mut rewritten = BTreeSet::new();
        for comparison in &record.comparisons {
            let PgRound { pool_id, index, epoch, round } = comparison.pg.unwrap_or_default();
            let id = PgId { pool: PoolId(pool_id), index: PgIndex(index) };
            let Some(pg) = self.pgs.get(id).filter(|_| self.has_content_checks()) else { continue };
            let is_conclusive = pg.config.epoch == Epoch(epoch) && pg.has_all_replicas_in_sync();
            match &comparison.chunk {
                Some(chunk) if chunk.differs => self.add_difference(id.pool, chunk),
                Some(chunk) if is_conclusive => {
                    let key = (VtreeId(chunk.vtree_id), chunk.index);
                    if self.differences.get(key).is_some_and(|difference| difference.pg == id) {
                        self.remove::<Difference>(key);
                        rewritten.insert(key.0);
                    }
                }
                None if is_conclusive && pg.verification.round == round => {
                    self.update::<Pg>(id, |pg| pg.verification.is_done = true);
                }
                Some(_) | None => {}
            }
        }
        if !rewritten.is_empty() {
            self.suspect_absent_devices();
        }
        rewritten.into_iter().for_each(|vtree| self.mark_tree_rewritten(vtree));
        done(0_u64)
    }

    fn add_difference(&mut self, pool: PoolId, chunk: &ComparedChunk) {
        let vtree = VtreeId(chunk.vtree_id);
        let index = ChunkIndex(chunk.index);
        let Some(pg) = self.pg_of_chunk(pool, vtree, index).filter(|_| index.0 < self.chunks_of(vtree)) else { return };
        let known = self.differences.get((vtree, index.0)).copied();
        if known.is_none() && self.differences.len() >= MAX_DIFFERENCES {
            self.update::<Pg>(pg, |pg| pg.verification.restart());
        } else {
            let blocks = BlockBitmap::from_words(chunk.blocks.as_slice().try_into().unwrap_or_default());
            self.put(Difference { vtree, index, pg, blocks, keep: known.and_then(|known| known.keep) });
        }
        self.stop_move(pg);
    }

    /// The end of a move would drop the source's replica.
    pub(super) fn stop_move(&mut self, id: PgId) {
        if self.pgs.get(id).is_some_and(|pg| pg.leaving.is_some()) {
            self.rebuild_mut().cancel_replica_move(id);
        }
    }

    /// Only a volume's first and last difference and a pool's last PG make an event: there may be thousands.
    pub(in crate::state::apply) fn record_comparisons_event(&self) -> Option<AuditEvent> {
        const KIND: &str = "replicas.compare";
        let mut events = Vec::new();
        let trees: BTreeSet<VtreeId> = self.differences.changes().map(|((vtree, _), ..)| vtree).collect();
        for vtree in trees {
            let changes = || self.differences.changes().filter(|((of, _), ..)| *of == vtree);
            let added = changes().filter(|(_, before, _)| before.is_none()).count();
            let object = format!("volume {}", self.first_volume_of(vtree)?.name);
            match self.differences_of(vtree).len() {
                0 => events.push(AuditEvent::new(KIND, object, "has equal replicas again")),
                all if all == added && changes().all(|(.., now)| now.is_some()) => {
                    let what = "has replicas that differ despite valid checksums; see `pflex volume differences`";
                    events.push(AuditEvent::new(KIND, object, what).with_severity(Severity::Critical));
                }
                _ => {}
            }
        }
        let verified = self.pgs.changes().filter(|(_, before, _)| before.is_some_and(|pg| !pg.verification.is_done));
        let pools: BTreeSet<PoolId> = verified.map(|(id, ..)| id.pool).collect();
        for pool in pools.into_iter().filter_map(|id| self.pool(id)) {
            if self.pgs_of(pool.id).all(|pg| pg.verification.is_done) {
                events.push(AuditEvent::new(KIND, format!("pool {}", pool.name), "has had all its replicas compared"));
            }
        }
        if events.len() > 1 { Some(AuditEvent::merged(KIND, events)) } else { events.pop() }
    }

    /// Chooses a server's replica for each differing chunk of the range of which it has one in sync.
    pub(in crate::state::apply) fn keep_replicas(&mut self, keep: &proto::KeepReplicas) -> Effect {
        let volume = self.named_volume(&keep.volume)?;
        let sds = self.sds_by_name(&keep.sds).ok_or_else(|| validate::not_found("sds", &keep.sds))?;
        let object = format!("volume {}", volume.name);
        if [keep.offset_bytes, keep.length_bytes].iter().any(|bytes| !bytes.is_multiple_of(CHUNK_SIZE.into())) {
            let what = "replicas are chosen for whole chunks, so offset and length must be multiples of 1 MiB";
            return Err(validate::invalid(object, what));
        }
        let end = if keep.length_bytes == 0 { u64::MAX } else { keep.offset_bytes.saturating_add(keep.length_bytes) };
        let is_in_range = |difference: &&Difference| (keep.offset_bytes..end).contains(&difference.offset());
        let in_range = || self.differences_of(volume.vtree).filter(is_in_range);
        let choose = |difference: &Difference| {
            let config = &self.pgs.get(difference.pg)?.config;
            let device = config.in_sync.iter().find(|member| member.sds == sds.id)?.device;
            // A choice for the rest of a volume must not reverse one that is still being carried out.
            let is_taken = difference.keep.is_some_and(|kept| kept != device && config.member(kept).is_some());
            (!is_taken || keep.length_bytes > 0).then_some(Difference { keep: Some(device), ..*difference })
        };
        let chosen: Vec<Difference> = in_range().filter_map(choose).collect();
        if chosen.is_empty() {
            let what = match in_range().count() {
                0 => "no replicas are known to differ there".to_owned(),
                _ => format!(
                    "of each chunk that differs there, server {} has no in-sync replica, or another one was chosen",
                    sds.name
                ),
            };
            let what = format!("{what}; see `pflex volume differences`");
            return Err(CommandRejection::new(ErrorCode::Precondition, object, what));
        }
        chosen.iter().for_each(|difference| self.put(*difference));
        done(chosen.len() as u64)
    }

    pub(in crate::state::apply) fn keep_replicas_event(&self, keep: &proto::KeepReplicas) -> AuditEvent {
        let range = match (keep.offset_bytes, keep.length_bytes) {
            (0, 0) => String::new(),
            (offset, 0) => format!(" from offset {offset} on"),
            (offset, length) => format!(" in {} from offset {offset}", format_size(length)),
        };
        let chunks = counted(self.differences.changes().count(), "differing chunk");
        let what = format!("the replicas of server {} overwrite the others for {chunks}{range}", keep.sds);
        AuditEvent::new("volume.keep-replicas", format!("volume {}", keep.volume), what)
            .with_severity(Severity::Warning)
    }

    /// Drops the differences of chunks that this command deleted, and follows its PG splits.
    pub(in crate::state::apply) fn update_differences(&mut self) {
        if self.differences.is_empty() {
            return;
        }
        let changed = self.volumes.changes().filter_map(|(_, before, _)| Some(before?.vtree));
        let mut trees: BTreeSet<VtreeId> = changed.collect();
        trees.retain(|vtree| self.differences_of(*vtree).len() > 0);
        let beyond = |vtree| self.differences.range((vtree, self.chunks_of(vtree))..=(vtree, u64::MAX));
        for gone in trees.into_iter().flat_map(beyond).copied().collect::<Vec<_>>() {
            self.remove::<Difference>((gone.vtree, gone.index.0));
        }
        if self.pools.changes().any(|(_, before, now)| before.map(|it| it.pg_count) != now.map(|it| it.pg_count)) {
            for difference in self.differences.values().copied().collect::<Vec<_>>() {
                match self.pg_of_chunk(difference.pg.pool, difference.vtree, difference.index) {
                    Some(pg) => self.put(Difference { pg, ..difference }),
                    None => drop(self.remove::<Difference>((difference.vtree, difference.index.0))),
                }
            }
        }
    }

    /// Checks the bound, and that each difference is that of a volume's chunk, in its PG.
    pub(in crate::state) fn check_differences(&self) -> Result<(), String> {
        let is_stray = |it: &&Difference| {
            it.index.0 >= self.chunks_of(it.vtree) || self.pg_of_chunk(it.pg.pool, it.vtree, it.index) != Some(it.pg)
        };
        match self.differences.values().find(is_stray) {
            Some(stray) => Err(format!("the difference of chunk {} of tree {} is stray", stray.index, stray.vtree)),
            None if self.differences.len() > MAX_DIFFERENCES => Err("too many differences are recorded".to_owned()),
            None => Ok(()),
        }
    }

    fn pg_of_chunk(&self, pool: PoolId, vtree: VtreeId, index: ChunkIndex) -> Option<PgId> {
        Some(PgId { pool, index: pg_of(vtree, index, self.pool(pool)?.pg_count) })
    }

    /// Returns the number of chunks of a tree's largest volume.
    fn chunks_of(&self, vtree: VtreeId) -> u64 {
        let sizes = self.snapshots().volumes_of_tree(vtree).map(|volume| volume.size.get());
        sizes.max().unwrap_or(0).div_ceil(CHUNK_SIZE.into())
    }
}
