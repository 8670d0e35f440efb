//! Decides which lost replicas get a new target device, when, and what prevents it. Shared by the planner
//! (`upkeep::homes`) and by `pflex why` and `pflex rebuild list`.

use std::{collections::BTreeSet, fmt};

use pflex_common::display::format_ms;
use pflex_proto::ids::{DeviceId, LogTime, PoolId};

use super::{
    State,
    model::{Device, NoPlace, Pg, Pool, Setting},
};
use crate::placement::{Candidate, FaultDomain};

/// What will happen to a missing replica whose device is out of service or full.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Outlook {
    /// The leader assigns a new target at its next scan.
    Due,
    /// A new target is due, but all moves are suspended.
    Held(Hold),
    /// A new target is assigned in this many milliseconds, unless the device returns first.
    Later(u64),
    /// The replica stays assigned because its SDS is in maintenance.
    Maintenance,
    /// No device in service is outside the fault domains of the placement group's (PG's) other replicas (I5).
    NoDomain,
    /// All eligible devices recently ran out of space. A target is assigned once one has space.
    NoRoomElsewhere,
    /// The PG is not being served, so no primary can resync a new replica.
    Unserved,
    /// The replica's device is in service but recently ran out of space. A new target is assigned once another device
    /// has space.
    NoRoom,
}

/// Why all replica moves are suspended.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Hold {
    /// A recovery is in progress, and replica locations are known only when it ends (S19).
    Recovery,
    /// The mass-failure guard triggered recently (S23): the silent servers may all be alive.
    Brake,
}

impl fmt::Display for Hold {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Recovery => "the cluster is recovering from a backup",
            Self::Brake => {
                "the mass-failure guard is on: over half of the servers stopped sending heartbeats within the last \
                 minute"
            }
        })
    }
}

/// Formats the end of a sentence about the replicas on a device.
impl fmt::Display for Outlook {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Due => f.write_str("rebuild on other devices is starting"),
            Self::Held(hold) => write!(f, "rebuild is suspended: {hold}"),
            Self::Later(ms) => {
                write!(
                    f,
                    "rebuild on other devices starts in {} (rebuild.delay_ms)",
                    format_ms(ms.next_multiple_of(1_000))
                )
            }
            Self::Maintenance => f.write_str("not rebuilt while its server is in maintenance"),
            Self::NoDomain => f.write_str("no other fault domain has a device in service"),
            Self::NoRoomElsewhere => f.write_str("no other device has free space"),
            Self::Unserved => f.write_str("its placement group has no primary"),
            Self::NoRoom => f.write_str("its device recently ran out of space, and no other eligible device has any"),
        }
    }
}

/// The devices that can receive a pool's replicas.
#[derive(Clone, Debug)]
pub struct Places {
    /// The pool's eligible devices in service.
    pub candidates: Vec<Candidate>,
    /// Candidates that receive no replicas for now, because they recently ran out of space.
    pub without_room: BTreeSet<DeviceId>,
    /// The fault domains that have a candidate with space.
    domains: BTreeSet<FaultDomain>,
    all_domains: BTreeSet<FaultDomain>,
    hold: Option<Hold>,
    now: LogTime,
    delay_ms: u64,
}

impl State {
    /// Returns the devices that can receive a pool's replicas at `now`.
    pub fn places_of(&self, pool: PoolId, now: LogTime) -> Places {
        let candidates = self.candidates(pool);
        let brake = self.eviction_hold().filter(|hold| hold.is_recent(now)).map(|_| Hold::Brake);
        let full = |device: &DeviceId| self.devices.get(*device).is_some_and(|row| row.without_room(now).is_some());
        let without_room: BTreeSet<DeviceId> =
            candidates.iter().map(|candidate| candidate.device).filter(full).collect();
        let has_room = |candidate: &&Candidate| !without_room.contains(&candidate.device);
        Places {
            domains: candidates.iter().filter(has_room).map(|candidate| candidate.domain).collect(),
            all_domains: candidates.iter().map(|candidate| candidate.domain).collect(),
            candidates,
            without_room,
            hold: if self.is_recovering() { Some(Hold::Recovery) } else { brake },
            now,
            delay_ms: self.settings().get(Setting::RebuildDelay),
        }
    }

    /// Returns what will happen to a PG's replica on `device`, or `None` if the replica needs no new target.
    pub fn outlook(&self, pg: &Pg, device: DeviceId, places: &Places) -> Option<Outlook> {
        let lost = self.devices.get(device)?;
        if lost.alive {
            let missing = pg.missing().any(|missing| missing == device);
            let full = missing && places.without_room.contains(&device) && !self.has_another_domain(pg, device, places);
            return full.then_some(Outlook::NoRoom);
        }
        // The source of a move already has a target that is being resynced.
        if pg.config.member(device).is_some() || pg.leaving == Some(device) {
            return None;
        }
        Some(if pg.config.primary.is_none() {
            Outlook::Unserved
        } else if self.is_in_maintenance(lost.sds) {
            Outlook::Maintenance
        } else if !self.has_another_domain(pg, device, places) {
            match self.has_another_of(pg, device, &places.all_domains) {
                true => Outlook::NoRoomElsewhere,
                false => Outlook::NoDomain,
            }
        } else {
            match (places.wait_ms(lost), places.hold) {
                (0, Some(hold)) => Outlook::Held(hold),
                // S11: a holder stays assigned until activation, and the primary serves nothing before that.
                (0, None) if pg.is_complete_on(device) => Outlook::Unserved,
                (0, None) => Outlook::Due,
                (wait, _) => Outlook::Later(wait),
            }
        })
    }

    pub(super) fn has_another_domain(&self, pg: &Pg, device: DeviceId, places: &Places) -> bool {
        self.has_another_of(pg, device, &places.domains)
    }

    fn has_another_of(&self, pg: &Pg, device: DeviceId, domains: &BTreeSet<FaultDomain>) -> bool {
        let others = pg.replicas.iter().filter(|other| **other != device).filter_map(|other| self.devices.get(*other));
        let taken: BTreeSet<FaultDomain> =
            others.map(|other| self.domain_of(other)).filter(|domain| domains.contains(domain)).collect();
        taken.len() < domains.len()
    }

    /// Returns what a pool lacks to rebuild its missing replicas, and how many replicas wait for it. The warning stays
    /// until no replica is missing, so that retrying a full device does not clear it. Replicas within the rebuild delay
    /// are not counted.
    pub fn no_place(&self, pool: &Pool, now: LogTime) -> Option<(NoPlace, u64)> {
        let missing = self.missing_in(pool.id)?;
        let known = pool.no_place.map(|no_place| (no_place, 0));
        let asks =
            |id: &DeviceId| self.devices.get(*id).is_some_and(|row| !row.alive || row.without_room(now).is_some());
        if self.is_recovering() || !missing.copies.keys().any(asks) {
            return known;
        }
        let places = self.places_of(pool.id, now);
        let (mut domain, mut room) = (0, 0);
        for pg in self.pgs_of(pool.id) {
            for device in pg.missing() {
                let due = self.devices.get(device).is_some_and(|row| row.alive || places.wait_ms(row) == 0);
                match self.outlook(pg, device, &places).filter(|_| due) {
                    Some(Outlook::NoDomain) => domain += 1,
                    Some(Outlook::NoRoom | Outlook::NoRoomElsewhere) => room += 1,
                    Some(
                        Outlook::Due | Outlook::Held(_) | Outlook::Later(_) | Outlook::Maintenance | Outlook::Unserved,
                    )
                    | None => {}
                }
            }
        }
        match (domain, room) {
            (0, 0) => known,
            (0, room) => Some((NoPlace::Room, room)),
            (domain, room) => Some((NoPlace::Domain, domain + room)),
        }
    }
}

impl NoPlace {
    /// Returns the message for the pool: why replicas stay missing, and the remedy.
    pub const fn words(self) -> &'static str {
        match self {
            Self::Domain => {
                "missing replicas have no target: no other fault domain has a device in service; restart the \
                     servers that are down, or add a server"
            }
            Self::Room => {
                "missing replicas have no target: no eligible device has free space; add devices or servers, \
                     delete volumes, or run fstrim on the clients"
            }
        }
    }
}

impl Places {
    /// Returns the candidates that can receive replicas now.
    pub fn with_room(&self) -> Vec<Candidate> {
        let has_room = |candidate: &&Candidate| !self.without_room.contains(&candidate.device);
        self.candidates.iter().filter(has_room).copied().collect()
    }

    /// Returns why moves are suspended, if they are.
    pub const fn hold(&self) -> Option<Hold> {
        self.hold
    }

    /// Returns the remaining rebuild delay for a lost device. It is 0 for a draining device, and for rows without
    /// `lost_at`.
    fn wait_ms(&self, lost: &Device) -> u64 {
        if lost.draining.is_some() {
            return 0;
        }
        let due = lost.lost_at.map_or(0, |at| at.get().saturating_add(self.delay_ms));
        due.saturating_sub(self.now.get())
    }
}
