//! Deletes the replica of a coded PG in which this device has returned to a position without one. Its shards stay.
//!
//! The watermark is reset first, so a partly deleted replica is compared in full should it ever join again.

use pflex_proto::ids::{PgId, Sequence};

use super::deleted_volumes::{PURGE_BATCH, is_map_trusted};
use crate::{
    replication::{Event, RoleName},
    store::{ApplyError, OperationSnapshot, views::Purges},
    worker::{
        context::env::Env,
        pg::{replica::LocalReplica, table::PgTable},
    },
};

/// Deletes one batch of chunks. Returns whether more may be left.
pub(crate) fn purge_batch(env: &Env, store: &mut Purges, pgs: &mut PgTable) -> bool {
    let found = pgs.iter().find(|(pg, replica)| store.chunk_count(**pg) > 0 && is_former(env, replica));
    let Some(pg) = found.map(|(pg, _)| *pg).filter(|_| is_map_trusted(&env.map)) else { return false };
    pgs.push(pg, Event::ReplicaDeleted);
    remove_some(store, pg)
        .inspect_err(|error| tracing::warn!(%pg, %error, "cannot delete a former replica yet"))
        .is_ok()
}

fn is_former(env: &Env, replica: &LocalReplica) -> bool {
    let Some((config, coding)) = replica.config.as_ref().and_then(|it| Some((it, it.coding.as_ref()?))) else {
        return false;
    };
    let own = env.own.device;
    let is_spare = config.position_of(own).is_some() && !config.has_replica_on(own) && config.member(own).is_none();
    // Until all other replicas are in sync, it is an operator's last resort.
    let is_redundant = config.primary.is_some() && config.in_sync.len() > coding.scheme.parity_shards as usize;
    // The core has a configuration only once that is durable (S19).
    is_spare
        && is_redundant
        && replica.core.epoch() == Some(config.epoch)
        && replica.core.status().role == RoleName::Joiner
}

fn remove_some(store: &mut Purges, pg: PgId) -> Result<(), ApplyError> {
    if let Some((_, volatility)) = store.watermark(pg).filter(|(watermark, _)| *watermark > Sequence(0)) {
        store.replace_operations(pg, OperationSnapshot::default(), Sequence(0), volatility, Sequence(0))?;
    }
    store.remove_some(pg, PURGE_BATCH)
}
