//! Connects the components of erasure coding to the cores' effects, the tick and the loop's iterations.

use std::{collections::HashMap, sync::atomic::Ordering::Relaxed};

use pflex_erasure::{BlockBitmap, Compression, ParityCheck, StripeId};
use pflex_proto::ids::{DeviceId, PgId};

use super::Worker;
use crate::{
    checksummed_payload::Payload,
    replication::{
        ListCursor, Round,
        erasure::{Assembled, CodedEffect, CodedEvent, ShardRequest, StripeKey},
    },
    worker::{
        disk::reader::ReadCompletion,
        erasure::{
            Erasure, codec,
            holder::HolderContext,
            sealer::{Repair, SealContext},
        },
        io::space::SpaceContext,
        peers::space_report::SpaceReport,
        pg::coding::{coded_event, holders_of, policy_of},
    },
};

impl Worker {
    /// Follows the scheme and the compression of the device's pool.
    pub(super) fn follow_coding(&mut self) {
        let Self { env, erasure, resync, store, .. } = self;
        let pool = env.map.devices.get(&env.own.device).and_then(|device| device.pool);
        erasure.policy = pool.and_then(|pool| policy_of(&env.map, pool));
        erasure.space.set_scheme(erasure.policy.map(|policy| policy.scheme));
        resync.set_coded(erasure.policy.is_some());
        if erasure.policy.is_some() {
            store.count_usage();
        } else {
            env.counters.erasure.pgs().clear();
            erasure.audits.clear();
            erasure.audits.update_throttle(resync);
        }
    }

    pub(super) fn execute_coded(&mut self, pg: PgId, effect: CodedEffect<Payload>) {
        let Self { env, erasure, store, pgs, scrub, .. } = self;
        match effect {
            CodedEffect::ReadLayer(id, chunk, layer) => self.disk_reader().read_for_seal(pg, id, chunk, layer),
            CodedEffect::Encode { id, stripe, blocks, data } => self.encode(pg, (id, stripe), blocks, data),
            CodedEffect::Assemble { id, layout, local, stripes } => {
                env.counters.erasure.degraded_reads.fetch_add(codec::is_degraded(&stripes).into(), Relaxed);
                let assembled = codec::assemble(env.checksum_kind(), layout, local, &stripes);
                pgs.push(pg, coded_event(CodedEvent::Assembled(id, assembled)));
            }
            CodedEffect::RebuildShard { id, header, position, pieces } => {
                let shard = codec::rebuild_shard(&header, position, &pieces);
                if matches!(shard, Assembled::Verified(..)) {
                    erasure.audits.on_computed(pg, header.id());
                }
                pgs.push(pg, coded_event(CodedEvent::Assembled(id, shard)));
            }
            CodedEffect::CheckParity(id, header, pieces) => {
                let check = codec::check_parity(&header, &pieces);
                if matches!(check, ParityCheck::Wrong(..)) {
                    erasure.audits.on_computed(pg, header.id());
                }
                pgs.push(pg, coded_event(CodedEvent::ParityChecked(id, check)));
            }
            CodedEffect::ReadRow(id, chunk) => erasure.rows.read_row(env, store.narrow(), pgs, (pg, id, chunk)),
            CodedEffect::ListRows(id, range) => {
                let page = erasure.rows.list_rows(store, pg, id, range);
                erasure.audits.on_page(pg, range.from == ListCursor::Start, page);
            }
            CodedEffect::Serve(caller, request) => {
                self.count_rebuilt_shard(pg, self.env.own.device, &request);
                let (erasure, mut cx) = self.holder_io();
                erasure.holder.serve(&mut cx, pg, caller, request);
            }
            CodedEffect::Lost(stripe) => {
                env.counters.unreadable_blocks.fetch_add(1, Relaxed);
                if scrub.lost.insert(pg, stripe) {
                    tracing::error!(
                        %pg, device = %env.own.device, chunk = %stripe.chunk, stripe = %stripe.id,
                        "critical: too few shards of a stripe are left to read it; restore its data from a backup"
                    );
                }
            }
            CodedEffect::Inconsistent(stripe) => {
                tracing::error!(
                    %pg, device = %env.own.device, chunk = %stripe.chunk, stripe = %stripe.id,
                    "critical: a stripe's parity does not match its data; sealing it again"
                );
                scrub.record_inconsistent_stripe(env);
                erasure.sealer.repair(Repair::Reseal(stripe));
            }
            CodedEffect::Undecided(stripe) => {
                tracing::error!(
                    %pg, device = %env.own.device, chunk = %stripe.chunk, stripe = %stripe.id,
                    "critical: a stripe's parity does not match its data, and any shard may be the wrong one; check \
                     the chunk's data and write it again"
                );
                scrub.record_inconsistent_stripe(env);
            }
            CodedEffect::Salvage(salvage) => erasure.sealer.repair(Repair::Salvage(salvage)),
        }
    }

    /// Counts a request of a primary here if it carries a rebuilt shard.
    pub(super) fn count_rebuilt_shard(&mut self, pg: PgId, holder: DeviceId, request: &ShardRequest<Payload>) {
        let ShardRequest::Put { chunk, header, data, .. } = request else { return };
        if !self.erasure.audits.take_computed(pg, header.id()) {
            return;
        }
        let counters = &self.env.counters;
        let bytes = data.data.len() as u64;
        counters.erasure.rebuilt_shards.fetch_add(1, Relaxed);
        counters.resync_sent_bytes.fetch_add(bytes, Relaxed);
        self.resync.charge(bytes);
        self.scrub.lost.remove(StripeKey { chunk: *chunk, id: header.id() });
        let holders = self.pgs.get(&pg).map_or(&[][..], |replica| holders_of(&replica.core));
        if holders.iter().any(|known| known.device == holder && known.is_complete) {
            tracing::warn!(%pg, device = %holder, %chunk, stripe = %header.id(), "replacing a bad or missing shard");
            counters.repaired_blocks.fetch_add(1, Relaxed);
            self.scrub.record_bad_shard(&self.env, pg);
        }
    }

    /// Returns the reports of space that are due.
    pub(crate) fn tick_erasure(&mut self) -> HashMap<DeviceId, SpaceReport> {
        let Self { env, erasure, store, pgs, links, resync, requests, scrub, .. } = self;
        let Some(policy) = erasure.policy else { return HashMap::new() };
        let cx = SpaceContext { env, store, pgs, links, resync, pending: requests.pending(), scheme: policy.scheme };
        let reports = erasure.space.tick(&cx, erasure.sealer.outlook());
        erasure.sealer.tick(env, pgs, &erasure.space);
        erasure.audits.tick(env, pgs, &erasure.space, scrub.shard_rate());
        reports
    }

    /// Runs in every loop iteration. Returns whether the writes that wait for space should be tried again.
    pub(super) fn advance_erasure(&mut self) -> bool {
        let Some(policy) = self.erasure.policy else { return false };
        let (erasure, mut cx) = self.holder_io();
        erasure.holder.advance(&mut cx);
        self.report_dropped_stripes();
        let Self { env, erasure, store, pgs, requests, scrub, split, .. } = self;
        erasure.rows.advance(env, store.narrow(), pgs);
        // Seals would only add to the wait for journal space, or for a PG split.
        if split.allows_background_work(store) {
            let space = &erasure.space;
            let lost = &scrub.lost;
            let permits = scrub.comparisons.seal_permits();
            let store = store.narrow();
            erasure.sealer.advance(&mut SealContext { env, store, pgs, requests, space, lost, permits, policy });
        }
        erasure.space.take_retry()
    }

    pub(super) fn has_erasure_work(&self) -> bool {
        let Self { erasure, store, split, .. } = self;
        let seals = || erasure.sealer.has_work() && split.allows_background_work(store);
        erasure.policy.is_some() && (seals() || erasure.rows.has_work(store))
    }

    /// Lets an audit list or verify. If none may, tells the throttle what they want to rebuild, and returns `false`.
    pub(super) fn grant_audit_permit(&mut self) -> bool {
        let Some(policy) = self.erasure.policy else { return false };
        let granted = self.erasure.audits.grant(&self.env, &self.store, policy.scheme);
        match granted {
            Some(pg) => self.pgs.push(pg, coded_event(CodedEvent::Permit)),
            None => self.erasure.audits.update_throttle(&mut self.resync),
        }
        granted.is_some()
    }

    /// Forgets what names a chunk's PG from before a split. The audits of the new primaries find the dropped stripes.
    pub(super) fn split_erasure(&mut self) {
        self.store.take_dropped_stripes();
        self.erasure.rows.clear();
        self.erasure.audits.clear();
        self.erasure.sealer.on_pg_split();
    }

    /// Compression takes milliseconds, so it runs on another thread.
    fn encode(&mut self, pg: PgId, (id, stripe): (Round, StripeId), blocks: BlockBitmap, data: Payload) {
        let policy = policy_of(&self.env.map, pg.pool);
        let kind = self.env.checksum_kind();
        let encode = move || {
            coded_event(CodedEvent::Encoded(id, policy.and_then(|it| codec::encode(it, kind, stripe, blocks, &data))))
        };
        if policy.is_none_or(|policy| policy.compression == Compression::None) {
            return self.pgs.push(pg, encode());
        }
        let completions = self.read_completions.clone();
        // Sending fails only if the device's event loop has ended.
        tokio::task::spawn_blocking(move || drop(completions.send(ReadCompletion::Event { pg, found: encode() })));
    }

    /// Has the primaries delete the stripes that have left their rows (E6).
    fn report_dropped_stripes(&mut self) {
        let dropped = self.store.take_dropped_stripes();
        if dropped.is_incomplete {
            self.pgs.broadcast(|| coded_event(CodedEvent::Audit { verify: false }));
        }
        for of_stack in dropped.stripes.chunk_by(|one, next| one.stack == next.stack) {
            let pg = of_stack[0].pg;
            let chunk = of_stack[0].stack;
            of_stack.iter().for_each(|stripe| self.scrub.lost.remove(StripeKey { chunk, id: stripe.id }));
            self.pgs.push(pg, coded_event(CodedEvent::Released(chunk, of_stack.iter().map(|it| it.id).collect())));
        }
    }

    fn holder_io(&mut self) -> (&mut Erasure, HolderContext<'_>) {
        let Self { erasure, env, store, pgs, resync, read_completions, .. } = self;
        (erasure, HolderContext { env, store: store.narrow(), pgs, resync, completions: read_completions })
    }
}
