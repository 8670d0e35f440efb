//! Invariant checks, run after every apply in debug builds and simulation (I3, I5, S17 and referential consistency).
//!
//! `check` validates one state; `check_step` validates the transition from the previous state.

use std::collections::{BTreeMap, BTreeSet};

use pflex_proto::ids::{ClientId, DeviceId, Member, PgId, PgIndex};

use super::{feature, name_index::NameIndex, pool_totals::PoolTotals};
use crate::state::{
    limits::{
        MAX_CREDENTIALS, MAX_HEARTBEAT_SAMPLES, MAX_JOIN_TOKENS, MAX_METRIC_SAMPLES, MAX_OUTCOMES_PER_SESSION,
        MAX_PGS_PER_POOL, MAX_REGISTRATIONS_KEPT, MAX_REJECTION_SOURCES, MAX_TRUSTED_CAS,
    },
    model::{Component, MAX_FAILURES_KEPT, Pg, WritePolicy},
};

/// Returns an error with the given message unless the condition holds.
macro_rules! hold {
    ($condition:expr, $($why:tt)+) => {
        if !$condition {
            return Err(format!($($why)+));
        }
    };
}

// These invariant checks are declared after the `hold!` macro, which they use.
mod backup_invariants;
mod erasure_invariants;
mod projects;
mod replication_invariants;
mod snapshot_invariants;
mod transition_invariants;

impl feature::Invariants {
    /// Checks all invariants of the current state.
    ///
    /// # Errors
    /// A message that names the violated invariant and the object.
    pub fn check(&self) -> Result<(), String> {
        self.check_names()?;
        self.check_indexes()?;
        self.check_topology()?;
        self.check_pgs()?;
        self.check_coded_pools()?;
        self.check_recovery()?;
        self.check_volumes()?;
        self.check_components()?;
        self.check_sessions()?;
        self.check_secrets()?;
        self.check_tokens()?;
        self.check_credentials()?;
        self.check_properties()?;
        self.check_backups()?;
        self.check_replications()?;
        self.verification().check_differences()?;
        let sums = PoolTotals::compute(self);
        hold!(self.totals.missing == sums.missing, "the missing replica counts differ from the PGs");
        self.rebuild().check_jobs()?;
        hold!(self.totals == sums, "the cached byte totals of pools differ from the tables");
        Ok(())
    }

    /// Checks that one generation of the IO token secret signs, and that at most one other is pending or retiring
    /// (safety rule S21).
    fn check_secrets(&self) -> Result<(), String> {
        let Some(cluster) = self.cluster() else { return Ok(()) };
        let signing = self.secrets.get(cluster.newest_key);
        hold!(
            signing.is_some_and(|row| row.last_expiry.is_none()),
            "the signing generation of the IO token secret is missing or retired"
        );
        hold!(
            self.secrets.len() <= 2,
            "{} generations of the IO token secret are valid, which is too many",
            self.secrets.len()
        );
        for row in self.secrets.values() {
            let retiring = row.key < cluster.newest_key;
            hold!(
                retiring == row.last_expiry.is_some(),
                "generation {} of the IO token secret is in an invalid state",
                row.key
            );
        }
        let retiring = self.retiring_key();
        let orphan = self
            .tokens
            .values()
            .find(|token| retiring.is_some_and(|(key, until)| token.key == key && token.expires > until));
        hold!(orphan.is_none(), "IO token {} outlives its secret", orphan.map_or(0, |token| token.id.get()));
        Ok(())
    }

    /// Checks that no credential outlives its user, and that the authentication tables are bounded.
    fn check_credentials(&self) -> Result<(), String> {
        let names: BTreeSet<&str> = self.accounts.users().values().map(|user| user.name.as_str()).collect();
        hold!(
            names.len() == self.accounts.users().len(),
            "{} users share {} names",
            self.accounts.users().len(),
            names.len()
        );
        let orphan = self.accounts.passwords().keys().find(|user| !self.accounts.users().contains(*user));
        hold!(orphan.is_none(), "a password remains for the deleted user {}", orphan.map_or(0, |user| user.0));
        let orphan = self
            .accounts
            .credentials()
            .values()
            .find(|one| one.user.is_some_and(|user| !self.accounts.users().contains(user)));
        hold!(
            orphan.is_none(),
            "a credential remains for the deleted user {}",
            orphan.and_then(|one| one.user).map_or(0, |user| user.0)
        );
        hold!(
            self.accounts.credentials().len() <= MAX_CREDENTIALS,
            "too many credentials: {}",
            self.accounts.credentials().len()
        );
        hold!(self.join_tokens.len() <= MAX_JOIN_TOKENS, "too many join tokens: {}", self.join_tokens.len());
        hold!(self.authorities.len() <= MAX_TRUSTED_CAS, "too many trusted CAs: {}", self.authorities.len());
        let newest = self.authorities.values().next_back().map(|authority| authority.generation);
        hold!(
            self.authority_keys.keys().all(|key| Some(key) == newest),
            "a CA that no longer signs still has its private key"
        );
        Ok(())
    }

    fn check_indexes(&self) -> Result<(), String> {
        hold!(self.volumes.has_correct_index(), "the index of volumes differs from the table");
        hold!(self.sdcs.has_correct_index(), "the index of clients differs from the table");
        hold!(self.trees.has_correct_index(), "the index of trees differs from the table");
        hold!(self.mappings.has_correct_index(), "the index of mappings differs from the table");
        hold!(self.properties.has_correct_index(), "the index of properties differs from the table");
        hold!(self.backups.volumes().has_correct_index(), "the index of backups differs from the table");
        // The logs grow with every command, so comparing them each time would make long tests quadratic.
        if self.revision().get().is_power_of_two() {
            hold!(self.tokens.has_correct_index(), "the index of IO tokens differs from the table");
            hold!(self.events.has_correct_index(), "the index of events differs from the table");
        }
        self.volumes().check_resting_bases()
    }

    fn check_names(&self) -> Result<(), String> {
        hold!(self.names == NameIndex::build(self), "the name index differs from the tables");
        for (table, rows, names) in [
            ("domains", self.domains.len(), self.names.domains.len()),
            ("pools", self.pools.len(), self.names.pools.len()),
            ("fault sets", self.fault_sets.len(), self.names.fault_sets.len()),
            ("SDSs", self.sds.len(), self.names.sds.len()),
            ("SDCs", self.sdcs.len(), self.names.sdcs.len()),
            ("volumes", self.volumes.len(), self.names.volumes.len() + self.names.internal.len()),
            ("devices", self.devices.len(), self.names.devices.len()),
        ] {
            hold!(rows == names, "{rows} {table} share {names} names");
        }
        Ok(())
    }

    fn check_topology(&self) -> Result<(), String> {
        for pool in self.pools.values() {
            hold!(self.domains.contains(pool.domain), "pool {} is in no domain", pool.name);
            hold!((1..=pool.copies).contains(&pool.min_in_sync), "pool {} has an impossible minimum", pool.name);
            // A pool's placement group (PG) count can only double (safety rule S25).
            let first = pool.first_pg_count;
            let now = pool.pg_count;
            let is_valid_count =
                first.is_power_of_two() && now.is_power_of_two() && first <= now && now <= MAX_PGS_PER_POOL;
            hold!(is_valid_count, "pool {} was created with {first} PGs and has {now}", pool.name);
        }
        for set in self.fault_sets.values() {
            hold!(self.domains.contains(set.domain), "fault set {} is in no domain", set.name);
        }
        // Build sets instead of searching per row: tests run this check after every apply.
        let former_sds: BTreeSet<&str> = self.sds.values().filter_map(|sds| sds.former_name.as_deref()).collect();
        let former_sdcs: BTreeSet<&str> = self.sdcs.values().filter_map(|sdc| sdc.former_name.as_deref()).collect();
        for sds in self.sds.values() {
            let free = !former_sds.contains(sds.name.as_str());
            hold!(free, "sds {} uses the reserved former name of another", sds.name);
            hold!(self.domains.contains(sds.domain), "sds {} is in no domain", sds.name);
            if let Some(set) = sds.fault_set {
                let set = self.fault_sets.get(set);
                hold!(set.is_some_and(|set| set.domain == sds.domain), "sds {} is in an invalid fault set", sds.name);
            }
            hold!(!sds.alive || sds.registration.is_some(), "sds {} is active but has never registered", sds.name);
        }
        for sdc in self.sdcs.values() {
            let free = !former_sdcs.contains(sdc.name.as_str());
            hold!(free, "sdc {} uses the reserved former name of another", sdc.name);
        }
        for device in self.devices.values() {
            let Some(sds) = self.sds.get(device.sds) else {
                return Err(format!("device {} is on no SDS", device.id));
            };
            hold!(!device.alive || sds.alive, "device {} is in service on a server that is down", device.id);
            hold!(
                !device.alive || device.down_since.is_none(),
                "device {} is in service but marked as down",
                device.id
            );
            let for_maintenance = sds.protected.is_some() && device.draining.is_some();
            hold!(
                !device.drain_is_temporary || for_maintenance,
                "device {} drains temporarily without a protected maintenance",
                device.id
            );
            if let Some(pool) = device.pool {
                let pool = self.pools.get(pool);
                hold!(pool.is_some_and(|p| p.domain == sds.domain), "device {} is in an invalid pool", device.id);
            }
        }
        Ok(())
    }

    fn check_pgs(&self) -> Result<(), String> {
        let mut placed: BTreeMap<_, u32> = BTreeMap::new();
        for pg in self.pgs.values() {
            let id = pg.id;
            let Some(pool) = self.pools.get(id.pool) else { return Err(format!("pg {id} is in no pool")) };
            *placed.entry(id.pool).or_default() += 1;
            hold!(id.index.get() < pool.pg_count, "pg {id} has an index beyond its pool's PG count");
            hold!(pg.width() == pool.width(), "pg {id} has {} replicas", pg.replicas.len());
            // In a coded PG, the target of a move may be in sync long before it has its shards.
            let most = pg.replica_count() + usize::from(pg.coding.is_some() && pg.leaving.is_some());
            hold!(pg.config.in_sync.len() <= most, "pg {id} has too many in-sync replicas");
            self.check_move(pg)?;

            // A moved disk can put replicas in one fault domain, so `check_step` checks invariant I5.
            let mut devices = BTreeSet::new();
            for replica in &pg.replicas {
                let Some(device) = self.devices.get(*replica) else {
                    return Err(format!("pg {id} has a replica on device {replica}, which does not exist"));
                };
                hold!(device.pool == Some(pool.id), "pg {id} has a replica on device {replica} of another pool");
                hold!(devices.insert(device.id), "pg {id} has two replicas on device {replica}");
            }

            let config = &pg.config;
            hold!(config.epoch.get() > 0, "pg {id} has no epoch");
            hold!(!config.in_sync.is_empty(), "pg {id} has no in-sync replica");
            let mut members: BTreeSet<DeviceId> = BTreeSet::new();
            for member in &config.in_sync {
                hold!(members.insert(member.device), "pg {id} has device {} in sync twice", member.device);
                hold!(pg.has_replica_on(member.device), "pg {id}: {member} is in sync but not assigned a replica");
                let device = self.devices.get(member.device);
                hold!(
                    device.is_some_and(|d| d.sds == member.sds && d.incarnation >= member.incarnation),
                    "pg {id}: {member} is an incarnation that its device never had"
                );
            }
            for fallback in &pg.fallbacks {
                hold!(
                    pg.has_replica_on(fallback.device),
                    "pg {id}: {fallback} can become primary but is not assigned a replica"
                );
                let device = self.devices.get(fallback.device);
                hold!(
                    device.is_some_and(|d| d.sds == fallback.sds && d.incarnation >= fallback.incarnation),
                    "pg {id}: {fallback} is an incarnation that its device never had"
                );
            }
            hold!(
                pg.is_activated() || config.in_sync.iter().all(|member| pg.fallbacks.contains(member)),
                "pg {id} has an in-sync replica that is not recorded as having all writes"
            );
            hold!(
                pg.is_activated() || pg.fallbacks.len() > config.in_sync.len(),
                "pg {id} awaits an unnecessary activation of its epoch"
            );
            if pool.frozen.contains_key(&id.index) {
                hold!(config.primary.is_none(), "pg {id} has a primary during a forced promotion");
            }
            let serves =
                |pg: &Pg, member: &Member| self.is_alive(member) && !pg.lost_unflushed.contains(&member.device);
            match config.primary {
                // The primary must be an in-sync replica whose device is in its current incarnation (rules I3, S2).
                Some(primary) => hold!(
                    config.member(primary).is_some_and(|member| self.is_alive(member)),
                    "pg {id}: primary {primary} is not a live in-sync replica"
                ),
                None => hold!(
                    self.is_recovering() || !pg.complete_replicas().iter().any(|member| serves(pg, member)),
                    "pg {id} is unavailable although an in-sync replica is alive"
                ),
            }
            // Only replicas that otherwise have all writes are marked as having lost unflushed ones, and no marked
            // replica serves (safety rule S14).
            hold!(
                pg.lost_unflushed.iter().all(|device| pg.is_complete_on(*device)),
                "pg {id}: an incomplete replica is marked as having lost unflushed writes"
            );
            hold!(
                config.primary.is_none()
                    || !config.in_sync.iter().any(|member| pg.lost_unflushed.contains(&member.device)),
                "pg {id} serves IO although it waits for a replica with unflushed writes"
            );
        }
        for (pool, count) in placed {
            let all = self.pools.get(pool).map_or(0, |pool| pool.pg_count);
            hold!(count == all, "pool {pool} has {count} of {all} PGs placed");
        }
        Ok(())
    }

    /// Checks that a replica move has a valid target that can be resynced.
    fn check_move(&self, pg: &Pg) -> Result<(), String> {
        let (Some(leaving), Some(move_target)) = (pg.leaving, pg.move_target()) else { return Ok(()) };
        let id = pg.id;
        hold!(leaving != move_target, "pg {id} moves a replica to its own device");
        hold!(pg.replicas.contains(&leaving), "pg {id} moves a replica from device {leaving}, which has none");
        let others = pg.replicas.iter().filter(|device| **device == move_target).count();
        hold!(others == 1, "pg {id} moves a replica to a device that has one");
        let must_stay = pg.is_complete_on(move_target) || self.erasure().needs_holder(pg, move_target);
        let there = must_stay || self.devices.get(move_target).is_some_and(|d| d.alive);
        hold!(there || self.is_recovering(), "pg {id} moves a replica to device {move_target}, which is down");
        hold!(
            self.is_recovering() || pg.config.primary.is_some() || must_stay,
            "pg {id} moves a replica and has no primary"
        );
        Ok(())
    }

    /// Checks that during the recovery from a backup no PG has a primary, and that each has its baseline configuration
    /// from the backup (safety rule S19).
    fn check_recovery(&self) -> Result<(), String> {
        if self.is_recovering() {
            for pg in self.pgs.values() {
                hold!(pg.config.primary.is_none(), "pg {} has a primary during a recovery", pg.id);
                let base = self.pg_reports.get(pg.id).is_some_and(|row| row.base.is_some());
                hold!(base, "pg {} has no baseline configuration from the backup", pg.id);
            }
        }
        hold!(
            self.is_recovering()
                || self.reported_trees.values().all(|known| self.recovery().is_dormant(known.tree.pool)),
            "volume trees reported by servers remain after the recovery has ended"
        );
        for device in self.devices.values().filter(|device| device.awaited) {
            hold!(!device.alive, "device {} is alive and has not reported since the restore", device.id);
        }
        for sds in self.sds.values().filter(|sds| sds.awaited) {
            hold!(!sds.alive, "sds {} is alive and has not registered since the restore", sds.name);
        }
        Ok(())
    }

    fn check_volumes(&self) -> Result<(), String> {
        for volume in self.volumes.values() {
            let Some(pool) = self.pools.get(volume.pool) else {
                return Err(format!("volume {} is in no pool", volume.name));
            };
            hold!(pool.used, "pool {} has a volume but is not marked as used", pool.name);
            hold!(volume.size.get() > 0 && volume.size.get() % 4096 == 0, "volume {} has a bad size", volume.name);
        }
        for mapping in self.mappings.values() {
            hold!(self.volumes.contains(mapping.volume), "volume {} is mapped but does not exist", mapping.volume);
            hold!(self.sdcs.contains(mapping.sdc), "sdc {} has a mapping but does not exist", mapping.sdc);
        }
        self.check_layers()
    }

    /// Checks that health, metadata and history rows belong to existing components and are bounded (invariant I10).
    fn check_components(&self) -> Result<(), String> {
        let known = |component| self.is_registered(component);
        for health in self.health.values() {
            let component = health.component;
            let failures = health.failures.times();
            hold!(known(component), "a health record remains for the deleted {} {}", component.kind, component.id);
            hold!(
                failures.len() <= MAX_FAILURES_KEPT,
                "{} {} has {} recorded failures, more than the limit",
                component.kind,
                component.id,
                failures.len()
            );
            hold!(
                failures.is_sorted(),
                "the recorded failures of {} {} are out of order",
                component.kind,
                component.id
            );
        }
        for metadata in self.metadata.values() {
            let component = metadata.component;
            hold!(known(component), "host metadata remains for the deleted {} {}", component.kind, component.id);
        }
        let mut kept: BTreeMap<Component, usize> = BTreeMap::new();
        for row in self.history.values() {
            hold!(
                known(row.component),
                "registration history remains for the deleted {} {}",
                row.component.kind,
                row.component.id
            );
            *kept.entry(row.component).or_default() += 1;
        }
        hold!(
            kept.values().all(|count| *count <= MAX_REGISTRATIONS_KEPT),
            "too much registration history is kept: {} entries for one component",
            kept.values().max().copied().unwrap_or_default()
        );
        hold!(self.heartbeats.len() <= MAX_HEARTBEAT_SAMPLES, "too many heartbeat samples: {}", self.heartbeats.len());
        hold!(self.metrics.len() <= MAX_METRIC_SAMPLES, "too many metric samples: {}", self.metrics.len());
        Ok(())
    }

    fn check_sessions(&self) -> Result<(), String> {
        let mut kept: BTreeMap<ClientId, (u32, u32)> = BTreeMap::new();
        for outcome in self.outcomes.values() {
            let Some(session) = self.sessions.get(outcome.client) else {
                return Err(format!(
                    "a request result is kept for API client {}, which has no session",
                    outcome.client
                ));
            };
            hold!(
                outcome.sequence >= session.low_water,
                "API session {} still stores request results that its client has acknowledged",
                session.client
            );
            let (sum, heaviest) = kept.entry(outcome.client).or_default();
            *sum += outcome.weight();
            *heaviest = outcome.weight().max(*heaviest);
        }
        for session in self.sessions.values() {
            let (sum, heaviest) = kept.get(&session.client).copied().unwrap_or_default();
            hold!(
                session.stored_weight == sum,
                "API client {} counts {} stored request results, but has {sum}",
                session.client,
                session.stored_weight
            );
            // A session's newest stored outcome may take it over its limit, which is checked before a command runs.
            hold!(
                sum - heaviest < MAX_OUTCOMES_PER_SESSION,
                "API session {} stores too many request results: {sum}",
                session.client
            );
        }
        Ok(())
    }

    /// Checks only the newest link of the hash chain over IO token records. The token audit verifies the whole chain.
    fn check_tokens(&self) -> Result<(), String> {
        let mut newest = self.tokens.values().rev();
        let chain = self.token_chain();
        if let Some(last) = newest.next() {
            let before = newest.next().map_or(chain.anchor, |token| token.link);
            hold!(last.link == last.link_after(before), "IO token {} breaks the hash chain", last.id);
            hold!(last.link == chain.head, "the hash chain does not end at IO token {}", last.id);
        }
        // One extra row aggregates the senders of rejected IO tokens that did not fit.
        let sources = self.bad_tokens.len();
        hold!(
            sources <= MAX_REJECTION_SOURCES + 1,
            "{sources} sources of rejected IO tokens are kept, more than the limit"
        );
        let unreported = self.bad_tokens.values().find(|row| row.reported_at.is_none());
        hold!(
            unreported.is_none(),
            "the rejected IO tokens from {} were never reported",
            unreported.map(|row| format!("client {} at {}", row.source.sdc.0, row.source.address)).unwrap_or_default()
        );
        Ok(())
    }
}
