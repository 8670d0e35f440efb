//! Chooses the in-sync replicas of a placement group (PG) after a restore from backup (safety rule S19). Pure.
//!
//! A replica that is in sync in the backup may have left its PG since. Devices have newer information: each persists a
//! configuration *before* acting on it as primary, secondary or resync target, keeps the newest one, and loses it only
//! together with its data. Therefore:
//!
//! - the members of the newest reported configuration have every write acknowledged before it. It is chosen whether or
//!   not it was activated (PacificA: a committed configuration holds all acknowledged writes);
//! - a device that reports nothing for a PG has lost its replica (S13) and is not in sync, even if a configuration
//!   names it;
//! - a configuration whose primary reports an older one was never served (S11). That primary took part in everything
//!   served before, so a replica that is in sync in a configuration at least as new as the primary's also has every
//!   write.

use std::collections::BTreeSet;

use pflex_proto::ids::{DeviceId, Member};

use crate::state::model::{KnownConfig, PgReports};

/// Which replicas of a PG are in sync after a restore from backup, according to the devices' reports.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ReplicaChoice {
    /// The PG's newest configuration known after a restore, from the backup or from a device's report.
    pub newest: KnownConfig,
    /// Devices that reported and hold every acknowledged write, in the order of the newest configuration.
    pub valid: Vec<DeviceId>,
    /// In-sync replicas of the newest configuration whose devices have not reported since the restore. If they still
    /// exist, they hold every acknowledged write.
    pub unreported: Vec<Member>,
    /// In-sync replicas of the newest configuration whose devices reported that they no longer have the data.
    pub emptied: Vec<Member>,
}

/// Chooses a PG's in-sync replicas from what its devices reported after a restore. `reported` says which devices have
/// finished reporting. Returns `None` if no configuration is known.
pub fn choose(reports: &PgReports, reported: impl Fn(DeviceId) -> bool) -> Option<ReplicaChoice> {
    let newest = reports.base.iter().chain(reports.by.values()).max_by_key(|known| known.order())?;
    let says = |device: DeviceId| reports.by.get(&device).filter(|_| reported(device));
    let mut valid: Vec<DeviceId> =
        newest.in_sync.iter().map(|member| member.device).filter(|device| says(*device).is_some()).collect();
    if let Some(primary) = newest.primary.and_then(says)
        && primary.order() < newest.order()
    {
        let earlier = reports.by.keys().copied().filter(|device| {
            !newest.has_in_sync(*device)
                && says(*device).is_some_and(|own| own.has_in_sync(*device) && own.order() >= primary.order())
        });
        valid.extend(earlier);
    }
    let (emptied, unreported) = newest
        .in_sync
        .iter()
        .filter(|member| says(member.device).is_none())
        .partition(|member| reported(member.device));
    Some(ReplicaChoice { newest: newest.clone(), valid, unreported, emptied })
}

/// Returns whether a device that registers after the recovery is still a valid replica of a PG that kept it as a
/// member. It is, unless its own report shows that it had left the in-sync set or lost its data.
pub fn is_still_valid(reports: Option<&PgReports>, device: DeviceId) -> bool {
    let Some(reports) = reports else { return false };
    let Some(own) = reports.by.get(&device) else { return false };
    // If the device's PG configuration is older than the chosen one, the newer one named it and takes precedence.
    own.has_in_sync(device) || reports.base.as_ref().is_some_and(|chosen| own.order() < chosen.order())
}

/// Returns all devices that a PG configuration from before a restore refers to.
pub fn devices_of(known: &KnownConfig) -> BTreeSet<DeviceId> {
    known.replicas.iter().copied().chain(known.in_sync.iter().map(|member| member.device)).collect()
}
