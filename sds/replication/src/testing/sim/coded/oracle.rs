//! What must hold for the shards after every event, and once a coded pool has settled.

use std::collections::BTreeSet;

use pflex_proto::ids::{ChunkId, DeviceId, PgId};

use super::super::{
    RECOVERY,
    world::{MS, World},
};
use crate::{
    Event,
    erasure::{CodedEvent, StripeKey},
};

impl World {
    /// Runs the oracle on what has changed, and the crash that a scenario has planned.
    pub(crate) fn after_coded_event(&mut self) -> Result<(), String> {
        let Some(pool) = &mut self.coded else { return Ok(()) };
        let mut changed = std::mem::take(&mut pool.changed);
        if std::mem::replace(&mut pool.checked_epochs, self.mdm.epochs()) != pool.checked_epochs {
            let stores = self.nodes.values().flat_map(|node| node.stores.values());
            changed.extend(stores.flat_map(|store| store.applied.chunks.keys()));
        }
        let victims = pool.crash_in.take_if(|(steps, _)| *steps == 0).map(|(_, devices)| devices);
        if !pool.expects_loss {
            changed.into_iter().try_for_each(|chunk| self.check_shards(chunk))?;
        }
        victims.into_iter().flatten().for_each(|device| self.crash(device, 100 * MS));
        Ok(())
    }

    /// Checks that every complete holder durably has its shard of each stripe that a possible primary has in use, now
    /// or after a crash (E1, E2, E6 to E9). Such a replica serves only by a map that is at least as new as the present.
    fn check_shards(&self, chunk: ChunkId) -> Result<(), String> {
        let pool = self.pool();
        let pg = self.layout.pg_of(chunk);
        let volumes = self.volumes.as_ref().expect("a coded volume has a tree");
        let lacking = |key: StripeKey| {
            self.mdm.holders(pg).iter().find(|holder| {
                let shard = pool.holders[&holder.device].durable(key, self.now);
                let has_it = shard.is_some_and(|shard| shard.position == holder.position);
                holder.is_complete && !has_it && !pool.destroyed.contains(&(holder.device, key))
            })
        };
        for replica in self.mdm.complete(pg) {
            let Some(store) = self.nodes[&replica.device].store_with(chunk, self.layout) else { continue };
            for (state, image) in [("applied", &store.applied), ("durable", &store.durable)] {
                for header in image.stripes(chunk) {
                    let Some(holder) = lacking(StripeKey { chunk, id: header.id() }) else { continue };
                    if image.stripes_in_use(chunk, volumes.tree_at(volumes.newest())).contains(&header) {
                        let id = header.id();
                        let holder = holder.device;
                        return Err(format!(
                            "E1, E2, E6 to E9: pg {pg}: the {state} row of {chunk} on {replica} uses stripe {id}, \
                             which the complete holder {holder} lacks"
                        ));
                    }
                }
            }
        }
        Ok(())
    }

    pub(super) fn check_loss(&self, device: DeviceId, stripe: StripeKey) -> Result<(), String> {
        if self.pool().expects_loss {
            return Ok(());
        }
        Err(format!("E8, E11: {device} reports stripe {} of {} as lost", stripe.id, stripe.chunk))
    }

    /// Has every holder read its shards, which finds the defects that no read has met, and then waits like
    /// `settle_shards`.
    pub(super) fn scrub_shards(&mut self) -> Result<(), String> {
        self.pool_mut().holders.values_mut().for_each(|holder| holder.capacity = None);
        self.retry_until("the audits do not end", |world| {
            world.mdm.pgs().into_iter().try_for_each(|pg| world.check_idle(pg))
        })?;
        for pg in self.mdm.pgs() {
            let primary = self.mdm.config(pg).primary.expect("the PG is idle");
            self.step(primary, pg, Event::Coded(Box::new(CodedEvent::Audit { verify: true })))?;
        }
        self.settle_shards()
    }

    /// Liveness: runs until every holder is complete, has a good shard of each stripe in use, and has no orphans.
    pub(super) fn settle_shards(&mut self) -> Result<(), String> {
        self.retry_until("the shards do not settle", |world| {
            world.mdm.pgs().into_iter().try_for_each(|pg| world.check_idle(pg).and_then(|()| world.check_exact(pg)))
        })
    }

    fn retry_until(&mut self, what: &str, check: impl Fn(&Self) -> Result<(), String>) -> Result<(), String> {
        let end = self.now + 2 * RECOVERY;
        while let Err(why) = check(self) {
            if self.now > end {
                return Err(format!("not recovered: {what}: {why}"));
            }
            self.run(self.now + 50 * MS, |_| false)?;
        }
        Ok(())
    }

    fn check_idle(&self, pg: PgId) -> Result<(), String> {
        let config = self.mdm.config(pg);
        let core = config.primary.and_then(|primary| self.nodes[&primary].pgs.get(&pg));
        let core = core.filter(|core| core.is_serving() && core.epoch() == Some(config.epoch));
        let status = core.and_then(|core| core.coded_status()).ok_or_else(|| format!("pg {pg} is not served"))?;
        let is_busy = status.seals + status.rebuilds > 0 || status.is_auditing || status.is_deleting;
        if is_busy || status.is_sealing_blocked || self.mdm.holders(pg).iter().any(|holder| !holder.is_complete) {
            return Err(format!("pg {pg} has {status:?} and {:?}", self.mdm.coding(pg)));
        }
        Ok(())
    }

    fn check_exact(&self, pg: PgId) -> Result<(), String> {
        let primary = self.mdm.config(pg).primary.expect("the PG is idle");
        let image = &self.nodes[&primary].stores[&pg].applied;
        let tree = self.tree().expect("a coded volume has a tree");
        let mut named = BTreeSet::new();
        let mut in_use = BTreeSet::new();
        for &chunk in image.chunks.keys() {
            named.extend(image.stripes(chunk).iter().map(|header| StripeKey { chunk, id: header.id() }));
            in_use.extend(image.stripes_in_use(chunk, &tree).iter().map(|header| StripeKey { chunk, id: header.id() }));
        }
        for device in self.mdm.holders(pg).iter().map(|holder| holder.device) {
            let holder = &self.pool().holders[&device];
            if let Some(key) = in_use.iter().find(|key| !holder.has_good(**key, self.now)) {
                return Err(format!("pg {pg}: {device} lacks a good shard of {key:?}"));
            }
            let is_orphan = |key: &&StripeKey| self.layout.pg_of(key.chunk) == pg && !named.contains(*key);
            if let Some(key) = holder.shards.keys().find(is_orphan) {
                return Err(format!("pg {pg}: {device} keeps the orphan {key:?}"));
            }
        }
        Ok(())
    }
}
