//! Executes a PG split (safety rule S25) once the PGs have paused: in the store first, then in the components.

use std::{collections::BTreeSet, time::Instant};

use pflex_proto::ids::PgId;

use super::configs::ConfigStager;
use crate::{
    store::{self, PersistedConfig, PoolPgCount, Store, views::Splits},
    worker::{context::env::Env, recovery::configs::PersistedConfigs, scrub::ScrubScheduler},
};

/// A PG split that this device is executing.
pub(crate) struct SplitPlan {
    into: PoolPgCount,
    /// The PG count before the split.
    from: u32,
    /// PGs that already exist here. They are not children of this split, and keep their own state.
    existing: BTreeSet<PgId>,
    child_rows: Vec<(PgId, PersistedConfig)>,
    begun: Instant,
    chunks: u64,
}

impl SplitPlan {
    pub(crate) fn new(env: &Env, store: &Store, configs: &PersistedConfigs, into: PoolPgCount) -> Self {
        let existing = store.pg_ids().chain(configs.rows().map(|(pg, _)| pg)).collect();
        // A store without a recorded PG count has the count that the pool was created with.
        let first = env.map.pools.get(&into.pool).map_or(into.pg_count, |pool| pool.first_pg_count);
        let from = store.pg_count_of(into.pool).map_or(first, |known| known.pg_count);
        let child_rows = configs.child_rows(into, from);
        Self { into, from, existing, child_rows, begun: Instant::now(), chunks: store.stats().chunks }
    }

    /// Reassigns the store's chunks and persists the children's configuration rows, in one commit.
    pub(crate) async fn split_store(&self, store: &mut Splits) -> Result<Vec<store::Durable>, store::Poison> {
        store.split_pgs(self.into, self.from, &self.child_rows).await
    }

    /// Gives each child PG its parent's state, after the store has been split.
    pub(crate) fn split_pgs(self, scrub: &mut ScrubScheduler, placement: ConfigStager<'_>) {
        let Self { into, from, existing, child_rows, begun, chunks } = self;
        let ConfigStager { env, store, links, pgs, configs, stale_replicas, .. } = placement;
        configs.add_persisted_rows(child_rows);
        let parents = pgs.ids().chain(pgs.recovered_ids()).copied().chain(stale_replicas.pgs());
        let parents: BTreeSet<PgId> = parents.filter(|pg| pg.pool == into.pool && pg.index.0 < from).collect();
        for pg in parents {
            for child in into.children(pg, from).filter(|child| !existing.contains(child)) {
                pgs.split_off(store, links.connected(), pg, child, into);
                // A partially deleted replica splits into partially deleted children, which have no row. This includes
                // a parent whose data is all gone but whose replication core has not been told yet.
                if !configs.has_row(child) && (store.report(child).is_some() || stale_replicas.is_partially_deleted(pg))
                {
                    stale_replicas.mark_partially_deleted(child);
                }
            }
            pgs.reload_recovered(store, pg);
        }
        scrub.on_pg_split(into, from);
        if from < into.pg_count {
            let took_ms = begun.elapsed().as_millis();
            tracing::info!(
                device = %env.own.device, pool = %into.pool, from, into = into.pg_count, chunks, took_ms,
                "PG split finished"
            );
        }
    }
}
