//! The steps of scripted scenarios: a coded pool of one PG without load or random faults.
//!
//! Device n holds position n - 1, and device 1 is the first primary.

use pflex_erasure::Scheme;
use pflex_proto::ids::{ChunkId, DeviceId, LayerId, PgId, PgIndex, PoolId};

use super::super::{
    RECOVERY, settle,
    store::{BLOCK, BLOCKS, Data},
    workload,
    world::{MS, World},
};
use crate::{
    ClientRead, Event, Extent, Outcome, PgRejection, RequestId,
    erasure::{CodedEvent, SealReason, StripeKey},
};

pub(super) const PG: PgId = PgId { pool: PoolId(1), index: PgIndex(0) };

pub(super) fn chunk(index: u64) -> ChunkId {
    workload::chunk(PG, index)
}

impl World {
    pub(super) fn scripted(seed: u64, scheme: Scheme, writeback: bool) -> Result<Self, String> {
        let mut world = Self::coded(seed, writeback, scheme, 1);
        world.faulty = false;
        world.decays = false;
        world.pool_mut().page_stacks = 1;
        world.settle_shards()?;
        Ok(world)
    }

    pub(super) fn wait(&mut self, ms: u64) -> Result<(), String> {
        self.run(self.now + ms * MS, |_| false).map(drop)
    }

    pub(super) fn wait_until(&mut self, what: &str, done: impl Fn(&Self) -> bool) -> Result<(), String> {
        let is_done = self.run(self.now + RECOVERY, done)?;
        is_done.then_some(()).ok_or_else(|| format!("not recovered: waited in vain until {what}"))
    }

    /// Like `wait_until`, where waiting in vain breaks a rule.
    pub(super) fn require(&mut self, done: impl Fn(&Self) -> bool, otherwise: &str) -> Result<(), String> {
        self.run(self.now + RECOVERY, done)?.then_some(()).ok_or_else(|| otherwise.to_owned())
    }

    /// Writes a whole chunk, and returns its stripe.
    pub(super) fn write_stripe(&mut self, chunk: ChunkId) -> Result<StripeKey, String> {
        self.write(chunk, 0, BLOCKS)?;
        let primary = self.mdm.config(PG).primary.expect("it has just answered");
        self.stripes_on(primary, chunk).pop().ok_or_else(|| format!("{chunk} is not coded at once"))
    }

    /// Writes new values as a client. All blocks at once are a whole chunk.
    pub(super) fn write(&mut self, chunk: ChunkId, first: usize, blocks: usize) -> Result<(), String> {
        self.begin(0, (0, chunk), first, blocks, false);
        self.wait_until("the write is answered", Self::is_idle)
    }

    pub(super) fn head(&self) -> LayerId {
        self.head_of(0).expect("the first volume is never deleted").layer
    }

    /// Starts sealing a layer; `None` if no primary is running.
    pub(super) fn begin_seal(
        &mut self,
        chunk: ChunkId,
        layer: LayerId,
        reason: SealReason,
    ) -> Result<Option<(DeviceId, RequestId)>, String> {
        let Some(primary) = self.mdm.config(PG).primary.filter(|primary| self.nodes[primary].up) else {
            return Ok(None);
        };
        Ok(Some((primary, self.start_seal(primary, PG, (chunk, layer), reason)?)))
    }

    /// Makes one attempt to seal the head. Returns the outcome, unless the primary crashed.
    pub(super) fn try_seal(&mut self, chunk: ChunkId, reason: SealReason) -> Result<Option<Outcome<Data>>, String> {
        let Some((primary, request)) = self.begin_seal(chunk, self.head(), reason)? else { return Ok(None) };
        self.outcome(primary, request)
    }

    /// Seals the head, with as many attempts as it takes. Returns the stripe.
    pub(super) fn seal(&mut self, chunk: ChunkId, reason: SealReason) -> Result<StripeKey, String> {
        for _ in 0..100 {
            if let Some(Outcome::Written { .. }) = self.try_seal(chunk, reason)? {
                let primary = self.mdm.config(PG).primary.expect("it has just answered");
                return self.stripes_on(primary, chunk).pop().ok_or_else(|| "the seal left no stripe".to_owned());
            }
            self.wait(200)?;
        }
        Err(format!("not recovered: {chunk} cannot be sealed"))
    }

    pub(super) fn stripes_on(&self, device: DeviceId, chunk: ChunkId) -> Vec<StripeKey> {
        let stripes = self.nodes[&device].stores[&PG].applied.stripes(chunk);
        stripes.iter().map(|header| StripeKey { chunk, id: header.id() }).collect()
    }

    /// Returns the outcome of a read of a whole chunk that neither a new epoch nor a lost lease has disturbed.
    pub(super) fn try_read(&mut self, chunk: ChunkId) -> Result<Option<Outcome<Data>>, String> {
        for _ in 0..10 {
            let epoch = self.mdm.config(PG).epoch;
            let outcome = self.read_once(chunk)?;
            let has_lease = !matches!(outcome, Some(Outcome::Refused(PgRejection::NoLease { .. })));
            if has_lease && epoch == self.mdm.config(PG).epoch {
                return Ok(outcome);
            }
        }
        Err(format!("not recovered: every read of {chunk} is disturbed"))
    }

    fn read_once(&mut self, chunk: ChunkId) -> Result<Option<Outcome<Data>>, String> {
        let primary = self.mdm.config(PG).primary.expect("the PG is served");
        self.wait_until("the holders have the map and the primary its leases", |world| {
            let epoch = Some(world.mdm.config(PG).epoch);
            let is_told = world.nodes.values().all(|node| !node.up || node.pgs[&PG].epoch() == epoch);
            is_told && world.nodes[&primary].may_read(world.now + 500 * MS, PG)
        })?;
        let request = self.own_request();
        let epoch = self.mdm.config(PG).epoch;
        let head = self.head_of(0).expect("it is never deleted");
        let extent = Extent { offset: 0, length: BLOCKS as u32 * BLOCK };
        self.step(primary, PG, Event::Read(ClientRead { request, epoch, chunk, head, extent }))?;
        self.outcome(primary, request)
    }

    pub(super) fn outcome(&mut self, device: DeviceId, request: RequestId) -> Result<Option<Outcome<Data>>, String> {
        let has_ended = |world: &Self| world.pool().own_requests[&request].is_some() || !world.nodes[&device].up;
        self.wait_until("the request is answered", has_ended)?;
        Ok(self.pool().own_requests[&request].clone())
    }

    pub(super) fn audit(&mut self, verify: bool) -> Result<(), String> {
        let primary = self.mdm.config(PG).primary.expect("the PG is served");
        self.step(primary, PG, Event::Coded(Box::new(CodedEvent::Audit { verify })))
    }

    /// Resets a holder that has no replica, and withholds the permits for its audit.
    pub(super) fn reset_unaudited(&mut self, device: DeviceId) -> Result<(), String> {
        self.settle_shards()?;
        self.pool_mut().permits = 0;
        self.wipe(device, 50 * MS, true);
        self.wait(3_000)
    }

    /// Checks that the pool recovers by itself, and that the clients read what they wrote.
    pub(super) fn finish(&mut self) -> Result<(u64, u64), String> {
        settle(self, "at the end")?;
        self.settle_shards()?;
        self.read_everything();
        settle(self, "after reading everything")?;
        self.check_history()?;
        Ok(self.pool().counts)
    }
}
