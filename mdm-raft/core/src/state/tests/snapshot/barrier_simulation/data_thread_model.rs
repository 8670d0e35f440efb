//! A model of one device's data thread for snapshot barriers: its map, its write gate, its current head layers, and
//! replicas that are identical once a primary serves (safety rule S1). Data blocks are represented by write numbers.

use std::{
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
};

use pflex_proto::ids::{DeviceId, Epoch, LayerId, Member, PgId, Revision, SdsId, VolumeId};

use crate::{
    planner::barrier::{AttemptId, AttemptInput},
    state::{State, model::OpenBarrier},
};

/// Microseconds after which a simulated server ends a snapshot barrier's write pause by itself.
const GATE_TIMEOUT_US: u64 = 40_000;

/// The part of the cluster map that describes placement groups (PGs) and volumes.
pub(super) struct Map {
    revision: Revision,
    pub(super) pgs: BTreeMap<PgId, PgView>,
    volumes: BTreeMap<VolumeId, (LayerId, Option<OpenBarrier>)>,
}

pub(super) struct PgView {
    epoch: Epoch,
    pub(super) primary: Option<Member>,
    in_sync: Vec<Member>,
}

impl Map {
    pub(super) fn of(state: &State) -> Self {
        let group = |pg: &crate::state::model::Pg| {
            let config = &pg.config;
            let primary = config.primary.and_then(|device| config.member(device)).copied();
            (pg.id, PgView { epoch: config.epoch, primary, in_sync: config.in_sync.clone() })
        };
        Self {
            revision: state.revision(),
            pgs: state.all_pgs().map(group).collect(),
            volumes: state
                .all_volumes()
                .map(|row| (row.id, (row.head, state.snapshots().open_barrier_of(row))))
                .collect(),
        }
    }

    /// Returns the volumes and new head layers of a snapshot barrier attempt, or nothing if it can no longer succeed.
    fn attempt(&self, id: AttemptId) -> BTreeMap<VolumeId, LayerId> {
        let open = |barrier: &OpenBarrier| barrier.id == id.barrier && barrier.attempt == id.attempt && !barrier.void;
        let volumes = self.volumes.iter().filter(|(_, (_, barrier))| barrier.as_ref().is_some_and(open));
        volumes.map(|(volume, (head, _))| (*volume, *head)).collect()
    }
}

pub(super) type Replica = BTreeMap<usize, LayerId>;

#[derive(Clone)]
pub(super) enum Message {
    Write {
        client: usize,
        write: usize,
        volume: VolumeId,
        pg: PgId,
    },
    /// A primary replicates a write.
    Order {
        from: DeviceId,
        pg: PgId,
        epoch: Epoch,
        write: usize,
        layer: LayerId,
    },
    Ordered {
        by: DeviceId,
        pg: PgId,
        epoch: Epoch,
        write: usize,
    },
    /// A new primary makes all replicas identical to its own before it serves.
    Reconcile {
        from: DeviceId,
        pg: PgId,
        epoch: Epoch,
        copy: Replica,
    },
    Reconciled {
        by: DeviceId,
        pg: PgId,
        epoch: Epoch,
    },
    /// The write pause of this snapshot barrier attempt timed out.
    Expired(AttemptId),
}

/// The pending output of a simulated server's data thread.
#[derive(Default)]
pub(super) struct Out {
    pub(super) messages: Vec<(DeviceId, Message)>,
    pub(super) answers: Vec<(AttemptId, AttemptInput)>,
    pub(super) timers: Vec<(AttemptId, u64)>,
    pub(super) acknowledged: Vec<(usize, usize)>,
}

/// A PG for which this device is the primary.
struct PrimaryPg {
    epoch: Epoch,
    others: Vec<DeviceId>,
    /// The PG's secondaries that the new primary has not yet made identical to its own replica.
    opening: BTreeSet<DeviceId>,
    /// Writes in flight, each with its client and the secondaries that have not acknowledged it.
    pending: BTreeMap<usize, (usize, BTreeSet<DeviceId>)>,
}

/// Writes ordered before the gate closed for an attempt that are not on every replica yet.
struct Settling {
    id: AttemptId,
    me: Member,
    waits: BTreeSet<(PgId, usize)>,
}

pub(super) struct Thread {
    device: DeviceId,
    no_gate: bool,
    map: Option<Rc<Map>>,
    /// The simulated device's replica contents. They and `newest` survive a restart.
    replicas: BTreeMap<PgId, Replica>,
    newest: BTreeMap<PgId, Epoch>,
    heads: BTreeMap<VolumeId, LayerId>,
    primary_pgs: BTreeMap<PgId, PrimaryPg>,
    gate: Option<(AttemptId, BTreeSet<VolumeId>)>,
    /// The last snapshot barrier attempt for which writes were paused, which happens once per attempt.
    last_closed: Option<AttemptId>,
    held: Vec<Message>,
    prepares: Vec<(AttemptId, Revision)>,
    /// Writes that must reach every replica before the snapshot barrier attempt is reported as settled.
    settling: Option<Settling>,
    pub(super) out: Out,
}

impl Thread {
    pub(super) fn new(device: DeviceId, no_gate: bool) -> Self {
        Self {
            device,
            no_gate,
            map: None,
            replicas: BTreeMap::new(),
            newest: BTreeMap::new(),
            heads: BTreeMap::new(),
            primary_pgs: BTreeMap::new(),
            gate: None,
            last_closed: None,
            held: Vec::new(),
            prepares: Vec::new(),
            settling: None,
            out: Out::default(),
        }
    }

    /// Returns the layer in which this device stores a write.
    pub(super) fn has(&self, pg: PgId, write: usize) -> Option<LayerId> {
        self.replicas.get(&pg)?.get(&write).copied()
    }

    /// Restarts the simulated data thread in a new incarnation, with the cluster map that names it.
    pub(super) fn restart(&mut self, map: Rc<Map>) {
        let replicas = std::mem::take(&mut self.replicas);
        let newest = std::mem::take(&mut self.newest);
        *self = Self { replicas, newest, ..Self::new(self.device, self.no_gate) };
        self.apply_map(map);
    }

    /// Applies a cluster map to the simulated data thread, unless it is not newer than the current one.
    pub(super) fn apply_map(&mut self, map: Rc<Map>) {
        if self.map.as_ref().is_some_and(|mine| mine.revision >= map.revision) {
            return;
        }
        for (volume, (head, barrier)) in &map.volumes {
            // During a snapshot barrier attempt that can still succeed, only `close` switches to the new head layer
            // (layer rule L5).
            let least = barrier.as_ref().filter(|barrier| !barrier.void).map_or(*head, |barrier| barrier.from);
            let mine = self.heads.entry(*volume).or_insert(least);
            *mine = least.max(*mine);
        }
        for (pg, group) in &map.pgs {
            let newest = self.newest.entry(*pg).or_default();
            *newest = group.epoch.max(*newest);
            if self.primary_pgs.get(pg).is_some_and(|primary_pg| primary_pg.epoch == group.epoch) {
                continue;
            }
            self.primary_pgs.remove(pg);
            if group.primary.is_some_and(|primary| primary.device == self.device) && *newest == group.epoch {
                let others = group.in_sync.iter().map(|member| member.device).filter(|device| *device != self.device);
                let others: Vec<DeviceId> = others.collect();
                let copy = self.replicas.entry(*pg).or_default();
                for to in &others {
                    let from = self.device;
                    let pg = *pg;
                    let epoch = group.epoch;
                    let copy = copy.clone();
                    self.out.messages.push((*to, Message::Reconcile { from, pg, epoch, copy }));
                }
                let opening = others.iter().copied().collect();
                self.primary_pgs
                    .insert(*pg, PrimaryPg { epoch: group.epoch, others, opening, pending: BTreeMap::new() });
            }
        }
        let over = |id: &AttemptId| map.attempt(*id).is_empty();
        let opens = self.gate.as_ref().is_some_and(|(id, _)| over(id));
        let prepared = self.prepares.extract_if(.., |(_, since)| *since <= map.revision);
        // Each server has one device, with the same number.
        let sds = SdsId(self.device.get());
        self.out.answers.extend(prepared.map(|(id, _)| (id, AttemptInput::Prepared(sds))));
        self.map = Some(map);
        if opens {
            self.release_writes();
        }
        self.settle();
    }

    pub(super) fn prepare(&mut self, id: AttemptId, since: Revision) {
        match &self.map {
            Some(map) if map.revision >= since => {
                self.out.answers.push((id, AttemptInput::Prepared(SdsId(self.device.get()))));
            }
            Some(_) | None => self.prepares.push((id, since)),
        }
    }

    pub(super) fn close(&mut self, id: AttemptId, me: Member, any_map: bool) {
        let volumes = self.map.as_ref().map(|map| map.attempt(id)).unwrap_or_default();
        if (volumes.is_empty() && !any_map) || self.last_closed == Some(id) {
            return;
        }
        self.last_closed = Some(id);
        for (volume, head) in &volumes {
            let mine = self.heads.entry(*volume).or_insert(*head);
            *mine = (*head).max(*mine);
        }
        let pending =
            self.primary_pgs.iter().flat_map(|(pg, primary_pg)| primary_pg.pending.keys().map(|write| (*pg, *write)));
        self.settling = Some(Settling { id, me, waits: pending.collect() });
        self.gate = Some((id, volumes.into_keys().collect()));
        self.out.timers.push((id, GATE_TIMEOUT_US));
        self.out.answers.push((id, AttemptInput::Closed(me)));
    }

    pub(super) fn open(&mut self, id: AttemptId, me: Member, lies: bool) {
        let unbroken = self.gate.as_ref().is_some_and(|(closed, _)| *closed == id);
        if unbroken {
            self.release_writes();
        }
        self.out.answers.push((id, AttemptInput::Opened(me, unbroken || lies)));
        self.settle();
    }

    fn release_writes(&mut self) {
        self.gate = None;
        std::mem::take(&mut self.held).into_iter().for_each(|write| self.receive(write));
    }

    pub(super) fn receive(&mut self, message: Message) {
        match message {
            Message::Write { client, write, volume, pg } => self.write(client, write, volume, pg),
            Message::Order { from, pg, epoch, write, layer } => {
                if self.newest.get(&pg).is_none_or(|newest| *newest <= epoch) {
                    self.replicas.entry(pg).or_default().insert(write, layer);
                    self.out.messages.push((from, Message::Ordered { by: self.device, pg, epoch, write }));
                }
            }
            Message::Ordered { by, pg, epoch, write } => {
                let Some(primary_pg) = self.primary_pgs.get_mut(&pg).filter(|primary_pg| primary_pg.epoch == epoch)
                else {
                    return;
                };
                let Some((client, waits)) = primary_pg.pending.get_mut(&write) else { return };
                waits.remove(&by);
                if waits.is_empty() {
                    self.out.acknowledged.push((*client, write));
                    primary_pg.pending.remove(&write);
                }
                self.settle();
            }
            Message::Reconcile { from, pg, epoch, copy } => {
                let newest = self.newest.entry(pg).or_default();
                if *newest <= epoch {
                    // A newer epoch ends this device's primary role.
                    if *newest < epoch {
                        self.primary_pgs.remove(&pg);
                    }
                    *newest = epoch;
                    self.replicas.insert(pg, copy);
                    self.out.messages.push((from, Message::Reconciled { by: self.device, pg, epoch }));
                }
            }
            Message::Reconciled { by, pg, epoch } => {
                if let Some(primary_pg) = self.primary_pgs.get_mut(&pg).filter(|primary_pg| primary_pg.epoch == epoch) {
                    primary_pg.opening.remove(&by);
                }
                self.settle();
            }
            Message::Expired(id) => {
                if self.gate.as_ref().is_some_and(|(closed, _)| *closed == id) {
                    self.release_writes();
                }
            }
        }
    }

    fn write(&mut self, client: usize, write: usize, volume: VolumeId, pg: PgId) {
        let serves = self.primary_pgs.get(&pg).is_some_and(|primary_pg| primary_pg.opening.is_empty());
        if !serves {
            // Drop the write; the simulated client will retry it.
            return;
        }
        if !self.no_gate && self.gate.as_ref().is_some_and(|(_, volumes)| volumes.contains(&volume)) {
            self.held.push(Message::Write { client, write, volume, pg });
            return;
        }
        let Some(primary_pg) = self.primary_pgs.get_mut(&pg) else { return };
        // A retried write stays in its original layer (safety rule S7).
        let layer = *self.replicas.entry(pg).or_default().entry(write).or_insert(self.heads[&volume]);
        if primary_pg.others.is_empty() {
            self.out.acknowledged.push((client, write));
            return;
        }
        primary_pg.pending.insert(write, (client, primary_pg.others.iter().copied().collect()));
        for to in &primary_pg.others {
            let from = self.device;
            let epoch = primary_pg.epoch;
            self.out.messages.push((*to, Message::Order { from, pg, epoch, write, layer }));
        }
    }

    /// Reports `Settled` once all writes ordered before the gate closed are on every replica and all its PGs are
    /// reconciled (layer rule L7).
    fn settle(&mut self) {
        let Some(Settling { id, me, waits }) = &mut self.settling else { return };
        waits.retain(|(pg, write)| {
            self.primary_pgs.get(pg).is_some_and(|primary_pg| primary_pg.pending.contains_key(write))
        });
        if waits.is_empty() && self.primary_pgs.values().all(|primary_pg| primary_pg.opening.is_empty()) {
            self.out.answers.push((*id, AttemptInput::Settled(*me, None)));
            self.settling = None;
        }
    }
}
