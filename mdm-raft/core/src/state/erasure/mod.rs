//! Erasure-coded pools (`docs/dev/erasure-design.md`): their sizes here, and the holders of their PGs in `holders`.
//! The MDM knows no stripes.

pub(super) mod bugs;
mod former;
mod holders;

use std::collections::BTreeSet;

use pflex_erasure::{Scheme, UnknownScheme};
use pflex_proto::pb;

use super::{
    feature,
    limits::{MAX_PGS_PER_CODED_POOL, MAX_PGS_PER_POOL},
    model::{Pg, Pool},
};
use crate::placement;

pub(crate) fn scheme_message(scheme: Scheme) -> pb::ErasureScheme {
    pb::ErasureScheme { data_shards: scheme.data_shards() as u32, parity_shards: scheme.parity_shards() as u32 }
}

pub(super) fn scheme_of(message: Option<pb::ErasureScheme>) -> Result<Option<Scheme>, UnknownScheme> {
    message.map(|it| Scheme::new(it.data_shards as usize, it.parity_shards as usize)).transpose()
}

/// Returns the number of replicas, which survive as many failures as the stripes.
pub(super) const fn copies_of(scheme: Scheme) -> u32 {
    scheme.parity_shards() as u32 + 1
}

/// Returns the minimum of in-sync replicas that a coded pool starts with (safety rule S29).
pub(super) const fn first_min_in_sync(scheme: Scheme) -> u32 {
    scheme.parity_shards() as u32
}

/// Says how many more failures some PGs survive, given the least of their `Erasure::failures_survived`.
pub(crate) fn describe_survival(failures: Option<usize>) -> String {
    match failures {
        None => "some have too few complete holders to know that all data can be read".to_owned(),
        Some(0) => "some survive no further failure".to_owned(),
        Some(1) => "all survive another failure".to_owned(),
        Some(failures) => format!("all survive {failures} failures"),
    }
}

/// Formats a number of fault domains for people.
pub(crate) fn describe_fault_domains(count: usize) -> String {
    if count == 1 { "1 server or fault set".to_owned() } else { format!("{count} servers or fault sets") }
}

impl Pool {
    /// Returns the number of devices of each PG, and so of the fault domains that the pool needs.
    pub fn width(&self) -> usize {
        self.erasure.map_or(self.copies as usize, Scheme::total_shards)
    }

    /// Returns how many bytes of data a PG stores for each byte on one of its devices: k, or 1 if it is replicated.
    pub fn data_shards(&self) -> u64 {
        self.erasure.map_or(1, |scheme| scheme.data_shards() as u64)
    }

    /// Returns how much data fits into `raw` bytes of devices, once it is sealed.
    pub fn data_bytes(&self, raw: u64) -> u64 {
        raw / self.width() as u64 * self.data_shards()
    }

    /// Returns the bytes of devices that `data` takes, once it is sealed.
    pub fn raw_bytes(&self, data: u64) -> u64 {
        (data / self.data_shards()).saturating_mul(self.width() as u64)
    }

    /// Returns how many holders of a coded PG must be complete and in service for its primary to seal (E9).
    pub fn holders_to_seal(&self) -> usize {
        self.data_shards() as usize + self.min_in_sync as usize - 1
    }

    /// Returns the most PGs that the pool can be split into.
    pub const fn max_pg_count(&self) -> u32 {
        if self.erasure.is_some() { MAX_PGS_PER_CODED_POOL } else { MAX_PGS_PER_POOL }
    }

    /// Names what each PG keeps in distinct fault domains: "3 copies" or "4+2 shards".
    pub fn describe_redundancy(&self) -> String {
        match (self.erasure, self.copies) {
            (Some(scheme), _) => format!("{scheme} shards"),
            (None, 1) => "1 copy".to_owned(),
            (None, copies) => format!("{copies} copies"),
        }
    }

    /// Says why PGs of the pool are unavailable.
    pub(crate) fn describe_unavailability(&self) -> String {
        match self.erasure {
            None => "no in-sync replica is in service".to_owned(),
            Some(scheme) => {
                format!("no in-sync replica is in service, or fewer than {} holders of shards", scheme.data_shards())
            }
        }
    }
}

impl feature::Erasure {
    /// Returns the erasure-coded pools.
    pub fn coded_pools(&self) -> impl Iterator<Item = &Pool> {
        self.pools.values().filter(|pool| pool.erasure.is_some())
    }

    /// Returns how many more fault domains the pool's worst PG can lose; `None` if it has no PGs, or if some data is
    /// not known to be readable.
    pub(crate) fn failures_survived_by_pool(&self, pool: &Pool) -> Option<usize> {
        self.pgs_of(pool.id).map(|pg| self.failures_survived(pg)).min().flatten()
    }

    /// Returns the number of fault domains that have a device for the pool's shards now, or after a maintenance.
    pub(crate) fn fault_domains_for_rebuilds(&self, pool: &Pool) -> usize {
        placement::fault_domains(&self.candidates_after_maintenance(pool.id))
    }

    /// Returns whether the pool becomes whole again by itself. An unavailable PG has nothing to rebuild from.
    pub(crate) fn can_heal(&self, pool: &Pool) -> bool {
        self.has_domain_to_heal_in(pool) && !self.has_unavailable_pgs(pool.id)
    }

    /// Returns whether the shards of a lost fault domain have another to be rebuilt in. One that is down counts until
    /// its shards are assigned elsewhere, because it is the one being healed.
    pub(crate) fn has_domain_to_heal_in(&self, pool: &Pool) -> bool {
        let domains = self.fault_domains_for_rebuilds(pool);
        let devices = self.pgs_of(pool.id).flat_map(Pg::final_replicas).filter_map(|id| self.devices.get(id));
        let staying =
            devices.filter(|device| device.draining.is_none()).map(|device| self.rebuild().fault_domain_of(device));
        let candidates = || self.candidates_after_maintenance(pool.id).into_iter().map(|candidate| candidate.domain);
        domains > pool.width()
            || (domains == pool.width() && staying.chain(candidates()).collect::<BTreeSet<_>>().len() > domains)
    }

    pub(in crate::state) fn fault_domains_in_service(&self, pool: &Pool) -> usize {
        placement::fault_domains(&self.candidates(pool.id))
    }
}
