//! The client workload: issuing operations, routing them to a primary, and checking the replies.

use pflex_proto::ids::{ChunkId, ChunkIndex, DeviceId, Epoch, LayerId, OperationId, PgId, VtreeId};

use super::{
    client::{Action, Pending},
    pg_split::PgLayout,
    store::{BLOCKS, Data, ZEROS},
    world::{Item, MS, SimEvent, World},
};
use crate::{
    ClientFlush, ClientRead, ClientWrite, CoreConfig, Event, Extent, Outcome, PgRejection, RequestId, WriteKind,
};

pub(super) const CHUNKS_PER_PG: u64 = 3;

/// A simulated client's request on its way to a PG's primary.
#[derive(Clone, Debug)]
pub(super) struct SimRequest {
    client: usize,
    pending: u64,
    epoch: Epoch,
    body: Pending,
    low_water: OperationId,
}

impl World {
    pub(super) fn call(&mut self, client: usize) {
        if !self.faulty {
            return;
        }
        let wholes = self.parent_pgs();
        let pg = *self.rng.pick(&wholes);
        if self.mdm.writeback && self.rng.percent(12) {
            let in_child = self.layout.is_split && self.rng.percent(50);
            return self.begin_flush(client, if in_child { self.layout.child(pg) } else { pg });
        }
        let mut chunk = chunk(pg, self.rng.below(CHUNKS_PER_PG));
        let mut block = self.rng.below(BLOCKS as u64) as usize;
        let mut blocks = self.rng.between(1, (BLOCKS - block) as u64) as usize;
        if self.targets_hot_stack() {
            chunk = self::chunk(wholes[0], 0);
            block = 0;
            blocks = BLOCKS;
        }
        let reads = self.rng.percent(50);
        let (volume, frozen) = self.pick_volume();
        self.begin(client, (volume, chunk), block, blocks, reads || frozen);
    }

    /// Returns the PGs from before the split, from which chunk ids are derived.
    fn parent_pgs(&self) -> Vec<PgId> {
        self.mdm.pgs().into_iter().filter(|pg| !self.layout.is_child(*pg)).collect()
    }

    pub(super) fn begin(
        &mut self,
        client: usize,
        (volume, chunk): (u32, ChunkId),
        mut block: usize,
        mut blocks: usize,
        reads: bool,
    ) {
        self.next += 1;
        let called = self.next;
        let fua = !reads && self.mdm.writeback && self.rng.percent(15);
        let action = if reads {
            Action::Read
        } else {
            let kind = if self.zeroes() { ZEROS } else { 0 };
            (block, blocks) = if kind == ZEROS { (0, BLOCKS) } else { (block, blocks) };
            let values: Data = (0..blocks)
                .map(|block| (self.next_value + 1 + block as u64) | kind | u64::from(volume) << 42)
                .collect();
            self.next_value += blocks as u64;
            for (index, value) in values.iter().enumerate() {
                let register = ChunkId { layer: LayerId(volume), ..chunk };
                self.history.write_called((register, block + index), *value, called);
            }
            Action::Write(self.clients[client].next_operation(), values)
        };
        let pg = self.layout.pg_of(chunk);
        let pending = Pending { pg, chunk, volume, block, blocks, action, called, tries: 0, fua };
        let pending = self.clients[client].call(pending);
        self.resend(client, pending, 0);
    }

    /// Issues a FLUSH as an SDC does (safety rule S14): with the volatility id of the unflushed writes, or the current
    /// id if there are none.
    fn begin_flush(&mut self, client: usize, pg: PgId) {
        self.next += 1;
        let called = self.next;
        let (volatility, chunks) = match self.clients[client].dirty.get(&pg) {
            Some(dirty) => (dirty.volatility, dirty.chunks.clone()),
            None => (self.mdm.config(pg).volatility, Default::default()),
        };
        let action = Action::Flush(volatility, chunks);
        let chunk = chunk(pg, 0);
        let pending = Pending { pg, chunk, volume: 0, block: 0, blocks: 1, action, called, tries: 0, fua: false };
        let pending = self.clients[client].call(pending);
        self.resend(client, pending, 0);
    }

    pub(super) fn flush_everything(&mut self) {
        for pg in self.mdm.pgs() {
            for client in 0..self.clients.len() {
                self.begin_flush(client, pg);
            }
        }
    }

    /// Updates the history for the PGs in which, according to the MDM, all replicas lost their memory (safety rule
    /// S14).
    pub(super) fn memory_lost(&mut self) -> Result<(), String> {
        for pg in std::mem::take(&mut self.mdm.forgotten) {
            self.check_history()?;
            self.memory_losses += 1;
            self.next += 1;
            let layout = self.layout;
            self.history.lose_unflushed(self.next, |of| layout.pg_of(of) == pg);
        }
        Ok(())
    }

    /// Reads every block in the simulation, to check which writes survived the faults.
    pub(super) fn read_everything(&mut self) {
        for pg in self.parent_pgs() {
            for index in 0..CHUNKS_PER_PG {
                let chunk = chunk(pg, index);
                for volume in self.all_volumes() {
                    self.begin(0, (volume, chunk), 0, BLOCKS, true);
                }
            }
        }
    }

    /// Issues writes that would create a chunk and cancels them during their space reservation (safety rules S4, S9).
    pub(super) fn write_and_discard(&mut self) -> Result<(), String> {
        for chunk in self.parent_pgs().into_iter().map(|pg| chunk(pg, CHUNKS_PER_PG)) {
            let pg = self.layout.pg_of(chunk);
            let config = self.mdm.config(pg).clone();
            // A newly appointed primary may not know the PG yet.
            let Some(device) = config.primary.filter(|device| self.nodes[device].pgs.contains_key(&pg)) else {
                continue;
            };
            self.next += 1;
            let request = RequestId(self.next);
            let client = 0;
            let operation = self.clients[client].next_operation();
            // No simulated client waits for the reply to this verification read.
            self.requests.insert((device, request), (client, u64::MAX, chunk));
            let write = ClientWrite {
                request,
                epoch: config.epoch,
                client: self.clients[client].key,
                operation,
                low_water: OperationId(0),
                chunk,
                head: self.head_of(0).expect("the first volume is never deleted"),
                extent: Extent::block(0),
                kind: WriteKind::Data(vec![1]),
                merge: false,
                creates_chunk: true,
                spare: false,
                fua: false,
                trace: None,
            };
            self.step(device, pg, Event::Write(write))?;
            self.step(device, pg, Event::Cancel { request })?;
        }
        Ok(())
    }

    /// Force-promotes a replica of each PG that has no live in-sync one, accepting the data loss (safety rule S12).
    /// Returns the number of PGs promoted and of partly copied chunks in them.
    pub(super) fn force_promotions(&mut self) -> Result<(u64, u64), String> {
        // Check linearizability now, because recording the data loss weakens the check.
        self.check_history()?;
        let mut promoted = 0;
        let mut partial = 0;
        for pg in self.mdm.pgs() {
            // Skip PGs whose old replicas still run: real IO tokens would have expired by now, but they are not
            // modelled.
            if self.mdm.complete(pg).iter().any(|member| self.nodes[&member.device].up) {
                continue;
            }
            let Some(device) = self.mdm.force(pg) else { continue };
            promoted += 1;
            let store = &self.nodes[&device].stores[&pg].applied;
            partial += store.chunks.values().filter(|chunk| chunk.version.is_none()).count() as u64;
            self.abandon_writes(pg);
            self.history.lose(|of| (0..CHUNKS_PER_PG).any(|index| chunk(pg, index) == of));
            self.oracle.forget_operations();
        }
        Ok((promoted, partial))
    }

    /// Abandons a PG's pending writes and FLUSHes. A partly resynced replica may have a write's data without its
    /// operation id, so a resend would run twice: a forced promotion also gives up that part of S7.
    fn abandon_writes(&mut self, pg: PgId) {
        for client in 0..self.clients.len() {
            let pending = &mut self.clients[client].pending;
            let before = pending.len();
            pending.retain(|_, pending| pending.pg != pg || matches!(pending.action, Action::Read));
            for _ in pending.len()..before {
                self.after(MS, SimEvent::Call(client));
            }
        }
    }

    pub(super) fn resend(&mut self, client: usize, pending: u64, tries: u64) {
        let Some(body) = self.clients[client].pending.get_mut(&pending).filter(|body| body.tries == tries) else {
            return;
        };
        body.tries += 1;
        if !matches!(body.action, Action::Flush(..)) {
            body.pg = self.layout.pg_of(body.chunk);
        }
        let body = body.clone();
        let low_water = self.clients[client].low_water();
        let config: CoreConfig = self.mdm.config(body.pg).clone();
        // Usually send to the primary, and sometimes to a random replica, such as a former primary.
        let replicas = self.mdm.replicas(body.pg).to_vec();
        let to = match config.primary {
            Some(primary) if self.rng.percent(95) => primary,
            Some(_) | None => *self.rng.pick(&replicas),
        };
        let epoch = config.epoch;
        let tries = body.tries;
        let request = SimRequest { client, pending, epoch, body, low_water };
        let copies = if self.rng.percent(5) { 2 } else { 1 };
        for _ in 0..copies {
            if self.reaches(client, to) && (!self.faulty || !self.rng.percent(3)) {
                let delay = self.client_delay();
                self.node_after(delay, to, Item::Request(request.clone()));
            }
        }
        let timeout = self.rng.between(100, 600) * MS;
        self.after(timeout, SimEvent::Resend(client, pending, tries));
    }

    /// Gives a client's requests to their primaries at once, past the network's losses and delays.
    pub(super) fn serve_pending(&mut self, client: usize) -> Result<(), String> {
        let low_water = self.clients[client].low_water();
        for (pending, body) in self.clients[client].pending.clone() {
            let config = self.mdm.config(body.pg);
            let primary = config.primary.expect("the PG is served");
            self.serve(primary, SimRequest { client, pending, epoch: config.epoch, body, low_water })?;
        }
        Ok(())
    }

    pub(super) fn client_delay(&mut self) -> u64 {
        if self.rng.percent(3) { self.rng.below(900 * MS) } else { self.rng.between(MS / 20, 2 * MS) }
    }

    pub(super) fn serve(&mut self, device: DeviceId, request: SimRequest) -> Result<(), String> {
        self.next += 1;
        let id = RequestId(self.next);
        let SimRequest { client, pending, epoch, body, low_water } = request;
        let pg = body.pg;
        let chunk = body.chunk;
        let extent = body.extent();
        let node = &self.nodes[&device];
        // If client and device disagree about the split, the request never reaches a state machine.
        let layout = PgLayout { is_split: node.is_split, ..self.layout };
        if layout.pg_of(chunk) != pg && !matches!(body.action, Action::Flush(..)) {
            return Ok(());
        }
        if !matches!(body.action, Action::Flush(..)) {
            self.query_zeros(device, pg, chunk)?;
        }
        let Some(store) = self.nodes[&device].stores.get(&pg) else { return Ok(()) };
        let Some(head) = self.head_of(body.volume) else { return Ok(()) };
        let stored = store.applied.chunks.get(&chunk);
        let creates_chunk = match head.is_upper_layer() {
            true => stored.is_none_or(|stored| !stored.is_allocated(head.layer, extent)),
            false => stored.is_none(),
        };
        let creates_chunk = creates_chunk || self.pretends_to_create();
        self.requests.insert((device, id), (client, pending, chunk));
        if matches!(body.action, Action::Write(..)) {
            self.open_write(device, pg, id);
        }
        super::faults::media_errors::corrupt_before_request(self, device, pg, chunk);
        let event = match body.action {
            Action::Read => Event::Read(ClientRead { request: id, epoch, chunk, head, extent }),
            Action::Write(operation, data) => Event::Write(ClientWrite {
                request: id,
                epoch,
                client: self.clients[client].key,
                operation,
                low_water,
                chunk,
                head,
                extent,
                kind: WriteKind::Data(data),
                merge: self.has_partial_writes && self.rng.percent(5),
                creates_chunk,
                spare: false,
                fua: body.fua,
                trace: None,
            }),
            Action::Flush(volatility, _) => Event::Flush(ClientFlush { request: id, epoch, volatility }),
        };
        self.step(device, pg, event)
    }

    pub(super) fn answer(
        &mut self,
        device: DeviceId,
        pg: PgId,
        request: RequestId,
        outcome: Outcome<Data>,
    ) -> Result<(), String> {
        let Some(outcome) = self.answer_coded(device, request, outcome) else { return Ok(()) };
        let Some((client, pending, chunk)) = self.requests.remove(&(device, request)) else {
            return Err(format!("request {request:?} was answered twice"));
        };
        let operation = self.clients[client].pending.get(&pending);
        self.oracle.check_reply(self.now, &self.nodes, device, (pg, chunk), &outcome, operation)?;
        if let (Outcome::Flushed { .. }, Some(Action::Flush(named, _))) =
            (&outcome, operation.map(|operation| &operation.action))
            && self.nodes[&device].pgs[&pg].config().is_none_or(|config| config.volatility != *named)
        {
            // Compare with the replica's id, not the MDM's: a past epoch may still reply. The writes that it covers
            // were ordered no later than that epoch and are durable on all its members, so later losses do not affect
            // them.
            return Err(format!("S14: pg {pg}: a flush of {named} succeeded although its writes were lost"));
        }
        if !self.faulty || !self.rng.percent(3) {
            let delay = self.client_delay();
            self.after(delay, SimEvent::Reply(client, pending, outcome));
        }
        Ok(())
    }

    pub(super) fn reply(&mut self, client: usize, pending: u64, outcome: Outcome<Data>) -> Result<(), String> {
        self.next += 1;
        let returned = self.next;
        let Some(body) = self.clients[client].pending.get(&pending).cloned() else { return Ok(()) };
        match (outcome, &body.action) {
            (Outcome::Written { version, volatility }, Action::Write(operation, values)) => {
                self.oracle.check_executed(self.clients[client].key, *operation, version)?;
                for (index, value) in values.iter().enumerate() {
                    let register = (body.register(), body.block + index);
                    self.history.write_returned(register, *value, returned);
                    self.history.write_versioned(register, *value, version);
                    if body.fua {
                        self.history.flushed(register, *value);
                    }
                }
                let written = values.iter().enumerate();
                let written = written.map(|(index, value)| ((body.register(), body.block + index), *value));
                let pg = self.layout.pg_of(body.chunk);
                self.clients[client].acknowledged(pg, body.chunk, volatility, version, written);
            }
            (Outcome::Read { data }, Action::Read) => {
                for (index, value) in data.iter().enumerate() {
                    self.record_read(&body, body.block + index, *value, returned)?;
                }
            }
            (Outcome::Refused(PgRejection::OldOperation), Action::Write(operation, _)) => {
                return Err(format!("{operation:?} was forgotten while its client still waits"));
            }
            (Outcome::Flushed { .. }, Action::Flush(_, covered)) => {
                if let Some(dirty) = self.clients[client].dirty.get_mut(&body.pg) {
                    // Writes acknowledged after the client issued its FLUSH still count as unflushed.
                    let is_covered = |of: &ChunkId, version| {
                        let stack = ChunkId { layer: LayerId(0), ..*of };
                        covered.get(&stack).is_some_and(|to| version <= *to)
                    };
                    for (register, value) in &dirty.values {
                        if self
                            .history
                            .version(*register, *value)
                            .is_some_and(|version| is_covered(&register.0, version))
                        {
                            self.history.flushed(*register, *value);
                        }
                    }
                    let history = &self.history;
                    dirty.values.retain(|(register, value)| {
                        history.version(*register, *value).is_some_and(|version| !is_covered(&register.0, version))
                    });
                    dirty.chunks.retain(|of, version| !is_covered(of, *version));
                    if dirty.chunks.is_empty() {
                        self.clients[client].dirty.remove(&body.pg);
                    }
                }
            }
            (Outcome::Refused(PgRejection::LostMemory { named, .. }), Action::Flush(..)) => {
                if named == self.mdm.config(body.pg).volatility {
                    return Err(format!(
                        "S14: pg {}: a flush of {named} was refused although no write was lost",
                        body.pg
                    ));
                }
                // The failed FLUSH has told the application that its unflushed writes may be lost.
                self.clients[client].dirty.remove(&body.pg);
            }
            (Outcome::Refused(_), _) => {
                let pause = self.rng.between(5, 40) * MS;
                self.after(pause, SimEvent::Resend(client, pending, body.tries));
                return Ok(());
            }
            (outcome, action) => return Err(format!("{action:?} was answered with {outcome:?}")),
        }
        self.clients[client].pending.remove(&pending);
        self.finished_operations += 1;
        let pause = self.rng.between(0, 50) * MS;
        self.after(pause, SimEvent::Call(client));
        Ok(())
    }

    pub(super) fn is_idle(&self) -> bool {
        self.clients.iter().all(|client| client.pending.is_empty())
    }
}

pub(super) fn chunk(pg: PgId, index: u64) -> ChunkId {
    ChunkId {
        vtree: VtreeId(1),
        layer: LayerId(0),
        index: ChunkIndex(u64::from(pg.index.0) * (CHUNKS_PER_PG + 1) + index),
    }
}
