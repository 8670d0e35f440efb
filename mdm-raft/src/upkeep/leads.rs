//! Rebalances primaries. A device that is new, or back after a failure, restart or maintenance, starts without any.
//!
//! Each poll plans from the state, plus how long this leader has seen each device up. A device gets primaries only
//! after a waiting time that grows with its server's failures in the last hour. An imbalance of one is tolerated and
//! plans converge, so primaries never oscillate. Moving primaries off servers that clients cannot reach takes priority
//! (`client_reachability`). Each move pauses its placement group (PG) while leases are handed back, so only a few move
//! at a time.

use std::collections::{BTreeMap, BTreeSet};

use pflex_proto::ids::{DeviceId, Incarnation, LogTime, Member, PoolId, Revision};

use super::{moves::Shape, reach::Reach};
use crate::{
    command::{Body, proto},
    placement::{self, Copies, Missed},
    raft::RaftGroup,
    state::{
        State,
        model::{Device, Pg, Pool, Setting},
    },
};

/// The maximum number of primary moves per pool and poll, or one in `PART_AT_ONCE` of its PGs if that is more.
const AT_ONCE: usize = 16;
const PART_AT_ONCE: usize = 32;

/// The planning state that a leader keeps between polls.
#[derive(Debug, Default)]
pub(crate) struct Looks {
    /// Since when each device has been up in its current incarnation.
    since: BTreeMap<DeviceId, (Incarnation, LogTime)>,
    /// The devices that were eligible for new primaries at the last poll.
    able: BTreeSet<DeviceId>,
    /// The pools whose primaries are balanced, with the revision of their last PG change.
    even: BTreeMap<PoolId, Revision>,
    /// The pools whose replicas are balanced, with their shape at that time.
    level: BTreeMap<PoolId, Shape>,
    /// Servers that clients cannot reach.
    reach: Reach,
}

impl Looks {
    /// Returns the devices that have been up long enough to receive primaries or replicas.
    pub(crate) fn settled(&mut self, state: &State, now: LogTime) -> BTreeSet<DeviceId> {
        let serves = |device: &&Device| device.alive && !state.is_in_maintenance(device.sds);
        self.since
            .retain(|id, (life, _)| state.device(*id).filter(serves).is_some_and(|device| device.incarnation == *life));
        let wait = state.settings().get(Setting::LeadReturn);
        let settled = |device: &&Device| {
            let (_, since) = *self.since.entry(device.id).or_insert((device.incarnation, now));
            let stayed = now.get().saturating_sub(since.get());
            stayed >= wait.saturating_mul(1 + u64::from(state.losses_of(device.sds)[1]))
        };
        state.all_devices().filter(serves).filter(settled).map(|device| device.id).collect()
    }

    /// Returns whether the device had been up long enough at the last poll.
    pub(super) fn has_settled(&self, device: DeviceId) -> bool {
        self.able.contains(&device)
    }

    /// Returns whether the pool's replicas are known to be balanced for this shape.
    pub(super) fn is_even(&self, pool: PoolId, shape: &Shape) -> bool {
        self.level.get(&pool) == Some(shape)
    }

    pub(crate) fn found_even(&mut self, pool: PoolId, shape: Shape) {
        self.level.insert(pool, shape);
    }

    /// Refreshes device eligibility and reachability. A change to either invalidates the cached primary balance.
    pub(crate) fn look(&mut self, state: &State, now: LogTime) {
        let able = self.settled(state, now);
        if able != self.able {
            self.even.clear();
            self.able = able;
        }
        if self.reach.look(state, now) {
            self.even.clear();
        }
    }

    /// Returns the primary moves to propose now.
    pub(crate) fn commands(&mut self, state: &State, now: LogTime) -> Vec<Body> {
        self.look(state, now);
        if state.is_recovering() || state.eviction_hold().is_some_and(|hold| hold.is_recent(now)) {
            return Vec::new();
        }
        let mut commands = Vec::new();
        // L4: moving a primary voids a barrier attempt, so wait for a pause between attempts.
        for pool in state.all_pools().filter(|pool| pool.used && pool.copies > 1 && !state.is_cutting(pool.id)) {
            let changed = state.pgs_of(pool.id).map(|pg| pg.since).max().unwrap_or_default();
            if self.even.get(&pool.id) == Some(&changed) {
                continue;
            }
            let missed = self.reach.missed(state, pool.id);
            let (moves, into_reach) = match into_reach(state, pool, &missed) {
                moves if moves.is_empty() => (moves_to_even(state, pool, &self.able, &missed), false),
                moves => (moves, true),
            };
            if moves.is_empty() {
                self.even.insert(pool.id, changed);
                continue;
            }
            commands.push(Body::MoveLeads(proto::MoveLeads { pool_id: pool.id.get(), moves, into_reach }));
        }
        commands
    }
}

fn moves_to_even(state: &State, pool: &Pool, able: &BTreeSet<DeviceId>, missed: &Missed) -> Vec<proto::LeadMove> {
    let missing = |device: &DeviceId| missed.get(device).copied().unwrap_or_default();
    plan(state, pool, placement::even_leads, |pg| {
        let mut copies = may_lead(state, pg, able);
        // Never move a primary, just for balance, to a device that fewer clients can reach.
        let most = copies.first().map_or_else(Default::default, missing);
        copies.retain(|device| missing(device) <= most);
        copies
    })
}

/// Plans moves of primaries to servers that clients can reach. IO is at stake, so this waits neither for resyncs nor
/// for device uptime.
fn into_reach(state: &State, pool: &Pool, missed: &Missed) -> Vec<proto::LeadMove> {
    if missed.is_empty() {
        return Vec::new();
    }
    let in_reach = |groups: &[Copies], most| placement::leads_in_reach(groups, missed, most);
    plan(state, pool, in_reach, |pg| {
        let serves = |member: &&Member| {
            state.is_alive(member) && !state.is_in_maintenance(member.sds) && !state.is_draining(member.device)
        };
        let others = pg.config.in_sync.iter().filter(|member| Some(member.device) != pg.config.primary);
        pg.config.primary.into_iter().chain(others.filter(serves).map(|member| member.device)).collect()
    })
}

/// Runs `plan` over the PGs that have a primary. `copies` lists a PG's primary, followed by the candidates to replace
/// it.
fn plan(
    state: &State,
    pool: &Pool,
    plan: impl Fn(&[Copies], usize) -> Vec<(usize, DeviceId)>,
    copies: impl Fn(&Pg) -> Copies,
) -> Vec<proto::LeadMove> {
    let pgs: Vec<&Pg> = state.pgs_of(pool.id).filter(|pg| pg.config.primary.is_some()).collect();
    let groups: Vec<Copies> = pgs.iter().map(|pg| copies(pg)).collect();
    let most = AT_ONCE.max(pgs.len() / PART_AT_ONCE);
    let step = |(at, to): (usize, DeviceId)| proto::LeadMove {
        index: pgs[at].id.index.get(),
        expected_epoch: pgs[at].config.epoch.get(),
        to_device_id: to.get(),
    };
    plan(&groups, most).into_iter().map(step).collect()
}

/// Returns a PG's primary, followed by the candidates to replace it. There are none during a resync, which a move would
/// restart.
fn may_lead(state: &State, pg: &Pg, able: &BTreeSet<DeviceId>) -> Copies {
    let primary = pg.config.primary;
    let others = pg.config.in_sync.iter().filter(|member| Some(member.device) != primary);
    let takes =
        |device: &DeviceId| able.contains(device) && !state.is_draining(*device) && state.joiners(pg).next().is_none();
    primary.into_iter().chain(others.map(|member| member.device).filter(takes)).collect()
}

/// Returns the primary moves to propose now.
pub(super) fn commands(group: &RaftGroup, looks: &mut Looks) -> Vec<Body> {
    let now = group.log_time();
    group.read_stale(|state| looks.commands(state, now)).1
}
