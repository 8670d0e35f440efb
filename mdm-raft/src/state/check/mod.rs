//! Invariant checks, run after every apply in debug builds and simulation (I3, I5, S17 and referential consistency).
//!
//! `check` validates one state; `check_step` validates the transition from the previous state.

use std::collections::{BTreeMap, BTreeSet};

use pflex_proto::ids::{ClientId, DeviceId, Member, PgId, PgIndex};

use super::{State, name_index::NameIndex, pool_totals::PoolTotals};
use crate::{
    placement::FaultDomain,
    state::{
        limits::{
            MAX_BAD_SOURCES, MAX_CREDENTIALS, MAX_HEARTBEAT_SAMPLES, MAX_JOIN_TOKENS, MAX_METRIC_SAMPLES,
            MAX_OUTCOMES_PER_SESSION, MAX_PGS_PER_POOL, MAX_REGISTRATIONS_KEPT, MAX_TRUSTED_CAS,
        },
        model::{Component, Kind, MAX_FAILURES_KEPT, Pg, WritePolicy},
    },
};

/// Returns an error with the given message unless the condition holds.
macro_rules! hold {
    ($condition:expr, $($why:tt)+) => {
        if !$condition {
            return Err(format!($($why)+));
        }
    };
}

// Declared after `hold!`, which it uses.
mod layers;

impl State {
    /// Checks all invariants of the current state.
    ///
    /// # Errors
    /// A message that names the violated invariant and the object.
    pub fn check(&self) -> Result<(), String> {
        self.check_names()?;
        self.check_topology()?;
        self.check_pgs()?;
        self.check_recovery()?;
        self.check_volumes()?;
        self.check_components()?;
        self.check_sessions()?;
        self.check_secrets()?;
        self.check_tokens()?;
        self.check_credentials()?;
        self.check_properties()?;
        let sums = PoolTotals::compute(self);
        hold!(self.totals.missing == sums.missing, "the missing replica counts differ from the PGs");
        self.check_jobs()?;
        hold!(self.totals == sums, "the bytes of pools differ from the tables");
        Ok(())
    }

    /// Checks that one generation of the IO token secret signs, and that at most one other is pending or retiring
    /// (S21).
    fn check_secrets(&self) -> Result<(), String> {
        let Some(cluster) = self.cluster() else { return Ok(()) };
        let signing = self.secrets.get(cluster.newest_key);
        hold!(
            signing.is_some_and(|row| row.last_expiry.is_none()),
            "the signing generation of the IO token secret is missing or retired"
        );
        hold!(self.secrets.len() <= 2, "{} generations of the secret are valid", self.secrets.len());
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
        let names: BTreeSet<&str> = self.users.values().map(|user| user.name.as_str()).collect();
        hold!(names.len() == self.users.len(), "{} users share {} names", self.users.len(), names.len());
        let orphan = self.passwords.keys().find(|user| !self.users.contains(*user));
        hold!(orphan.is_none(), "a password remains for the deleted user {orphan:?}");
        let orphan = self.credentials.values().find(|one| one.user.is_some_and(|user| !self.users.contains(user)));
        hold!(orphan.is_none(), "a credential remains for a deleted user: {orphan:?}");
        hold!(self.credentials.len() <= MAX_CREDENTIALS, "too many credentials: {}", self.credentials.len());
        hold!(self.join_tokens.len() <= MAX_JOIN_TOKENS, "too many join tokens: {}", self.join_tokens.len());
        hold!(self.authorities.len() <= MAX_TRUSTED_CAS, "too many trusted CAs: {}", self.authorities.len());
        let newest = self.authorities.values().next_back().map(|authority| authority.generation);
        hold!(self.authority_keys.keys().all(|key| Some(key) == newest), "a CA that does not sign has a key");
        Ok(())
    }

    fn check_names(&self) -> Result<(), String> {
        hold!(self.names == NameIndex::build(self), "the name index differs from the tables");
        for (table, rows, names) in [
            ("domains", self.domains.len(), self.names.domains.len()),
            ("pools", self.pools.len(), self.names.pools.len()),
            ("fault sets", self.fault_sets.len(), self.names.fault_sets.len()),
            ("SDSs", self.sds.len(), self.names.sds.len()),
            ("SDCs", self.sdcs.len(), self.names.sdcs.len()),
            ("volumes", self.volumes.len(), self.names.volumes.len()),
            ("devices", self.devices.len(), self.names.devices.len()),
        ] {
            hold!(rows == names, "{rows} {table} share {names} names");
        }
        Ok(())
    }

    fn check_topology(&self) -> Result<(), String> {
        for pool in self.pools.values() {
            hold!(self.domains.contains(pool.domain), "pool {} is in no domain", pool.name);
            // A pool's placement group (PG) count can only double (S25).
            let (first, now) = (pool.first_pg_count, pool.pg_count);
            let came_so = first.is_power_of_two() && now.is_power_of_two() && first <= now && now <= MAX_PGS_PER_POOL;
            hold!(came_so, "pool {} was created with {first} PGs and has {now}", pool.name);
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
            let lent = sds.protected.is_some() && device.draining.is_some();
            hold!(
                !device.drain_is_temporary || lent,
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
            hold!(pg.replica_count() == pool.copies as usize, "pg {id} has {} replicas", pg.replicas.len());
            hold!(pg.config.in_sync.len() <= pg.replica_count(), "pg {id} has too many in-sync replicas");
            self.check_move(pg)?;

            // No two replicas of a PG share an SDS or fault set, except for the source of a replica move (I5).
            let mut domains: BTreeSet<FaultDomain> = BTreeSet::new();
            let mut servers = BTreeSet::new();
            for replica in &pg.replicas {
                let Some(device) = self.devices.get(*replica) else {
                    return Err(format!("pg {id} has a replica on device {replica}, which does not exist"));
                };
                hold!(device.pool == Some(pool.id), "pg {id} has a replica on device {replica} of another pool");
                if pg.leaving == Some(*replica) {
                    continue;
                }
                hold!(servers.insert(device.sds), "pg {id} has two replicas on sds {}", device.sds);
                let domain = self.sds.get(device.sds).map(super::model::Sds::fault_domain);
                hold!(domain.is_some_and(|d| domains.insert(d)), "pg {id} has two replicas in one fault set");
            }

            let config = &pg.config;
            hold!(config.epoch.get() > 0, "pg {id} has no epoch");
            hold!(!config.in_sync.is_empty(), "pg {id} has no in-sync replica");
            let mut members: BTreeSet<DeviceId> = BTreeSet::new();
            for member in &config.in_sync {
                hold!(members.insert(member.device), "pg {id} has device {} in sync twice", member.device);
                hold!(pg.replicas.contains(&member.device), "pg {id}: {member} is in sync but not assigned a replica");
                let device = self.devices.get(member.device);
                hold!(
                    device.is_some_and(|d| d.sds == member.sds && d.incarnation >= member.incarnation),
                    "pg {id}: {member} is an incarnation that its device never had"
                );
            }
            for holder in &pg.holders {
                hold!(
                    pg.replicas.contains(&holder.device),
                    "pg {id}: {holder} can become primary but is not assigned a replica"
                );
                let device = self.devices.get(holder.device);
                hold!(
                    device.is_some_and(|d| d.sds == holder.sds && d.incarnation >= holder.incarnation),
                    "pg {id}: {holder} is an incarnation that its device never had"
                );
            }
            hold!(
                pg.is_activated() || config.in_sync.iter().all(|member| pg.holders.contains(member)),
                "pg {id} has an in-sync replica that is not recorded as having all writes"
            );
            hold!(
                pg.is_activated() || pg.holders.len() > config.in_sync.len(),
                "pg {id} awaits an unnecessary activation"
            );
            if pool.frozen.contains_key(&id.index) {
                hold!(config.primary.is_none(), "pg {id} is frozen and has a primary");
            }
            let serves =
                |pg: &Pg, member: &Member| self.is_alive(member) && !pg.lost_unflushed.contains(&member.device);
            match config.primary {
                // The primary must be an in-sync replica whose device is in its current incarnation (I3, S2).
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
            // replica serves (S14).
            hold!(
                pg.lost_unflushed.iter().all(|device| pg.is_complete_on(*device)),
                "pg {id}: an incomplete replica is marked as having lost unflushed writes"
            );
            hold!(
                config.primary.is_none()
                    || !config.in_sync.iter().any(|member| pg.lost_unflushed.contains(&member.device)),
                "pg {id} is served and waits for unflushed writes"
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
        let there = pg.is_complete_on(move_target) || self.devices.get(move_target).is_some_and(|d| d.alive);
        hold!(there || self.is_recovering(), "pg {id} moves a replica to device {move_target}, which is down");
        hold!(
            self.is_recovering() || pg.config.primary.is_some() || pg.is_complete_on(move_target),
            "pg {id} moves a replica and has no primary"
        );
        Ok(())
    }

    /// Checks that during the recovery from a backup no PG has a primary, and that each has its baseline configuration
    /// from the backup (S19).
    fn check_recovery(&self) -> Result<(), String> {
        if self.is_recovering() {
            for pg in self.pgs.values() {
                hold!(pg.config.primary.is_none(), "pg {} has a primary during a recovery", pg.id);
                let base = self.pg_reports.get(pg.id).is_some_and(|row| row.base.is_some());
                hold!(base, "pg {} has no baseline configuration from the backup", pg.id);
            }
        }
        hold!(
            self.is_recovering() || self.reported_trees.values().all(|known| self.is_dormant(known.tree.pool)),
            "reported trees remain after the recovery has ended"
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

    /// Checks that health, metadata and history rows belong to existing components and are bounded (I10).
    fn check_components(&self) -> Result<(), String> {
        let known = |component: Component| match component.kind {
            Kind::Sds => self.sds.contains(component.id.into()),
            Kind::Sdc => self.sdcs.contains(component.id.into()),
            Kind::Mdm | Kind::Mgmt => self.nodes.contains(component),
        };
        for health in self.health.values() {
            let (component, losses) = (health.component, health.failures.times());
            hold!(known(component), "a health record remains for the deleted {} {}", component.kind, component.id);
            hold!(
                losses.len() <= MAX_FAILURES_KEPT,
                "{} {} has {} recorded failures, more than the limit",
                component.kind,
                component.id,
                losses.len()
            );
            hold!(losses.is_sorted(), "the recorded failures of {} {} are out of order", component.kind, component.id);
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
            "too much registration history is kept: {kept:?}"
        );
        hold!(self.heartbeats.len() <= MAX_HEARTBEAT_SAMPLES, "too many heartbeat samples: {}", self.heartbeats.len());
        hold!(self.metrics.len() <= MAX_METRIC_SAMPLES, "too many metric samples: {}", self.metrics.len());
        Ok(())
    }

    fn check_sessions(&self) -> Result<(), String> {
        let mut kept: BTreeMap<ClientId, (u32, u32)> = BTreeMap::new();
        for outcome in self.outcomes.values() {
            let Some(session) = self.sessions.get(outcome.client) else {
                return Err(format!("an outcome is kept for client {}, who has no session", outcome.client));
            };
            hold!(
                outcome.sequence >= session.low_water,
                "session {} still stores outcomes that its client has acknowledged",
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
                "client {} counts {} outcomes of {sum}",
                session.client,
                session.stored_weight
            );
            // A session's newest stored outcome may take it over its limit, which is checked before a command runs.
            hold!(sum - heaviest < MAX_OUTCOMES_PER_SESSION, "session {} has too many outcomes: {sum}", session.client);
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
        hold!(sources <= MAX_BAD_SOURCES + 1, "{sources} sources of refused tokens are kept");
        let untold = self.bad_tokens.values().find(|row| row.reported_at.is_none());
        hold!(untold.is_none(), "the rejected tokens of {:?} were never reported", untold.map(|row| row.source));
        Ok(())
    }

    /// Checks the transition made by the current command: counters only grow, and no in-sync data is dropped.
    pub(super) fn check_step(&self) -> Result<(), String> {
        // Adopting a server's stored cluster map replaces rows as a restore does, so the result is not a normal
        // transition (S19).
        if self.has_adopted_catalog() {
            return Ok(());
        }
        // The end of a recovery chooses new in-sync sets (S19), and a pool without volumes has no data to lose.
        let chosen = self.config.changes().any(|(key, ..)| key == super::rows::cluster::ConfigKey::Cluster);
        // The return of servers that were declared lost also chooses new in-sync sets, for PGs that have had no primary
        // since the restore.
        let had_base = self.pg_reports.changes().filter(|(_, before, _)| before.is_some_and(|it| it.base.is_some()));
        let is_released = self
            .devices
            .changes()
            .any(|(_, was, is)| was.zip(is).is_some_and(|(a, b)| a.awaited && !b.awaited && !b.alive));
        let had_base: BTreeSet<PgId> = had_base.map(|(id, ..)| id).collect();
        let is_reopened = |id: PgId| {
            is_released && (had_base.contains(&id) || self.pg_reports.get(id).is_some_and(|it| it.base.is_some()))
        };
        let holds_data =
            |id: PgId| !chosen && !is_reopened(id) && self.pools.get(id.pool).is_some_and(|pool| pool.used);
        for (id, before, now) in self.pgs.changes() {
            if let (Some(before), Some(now)) = (before, now) {
                let given_up = before.config.in_sync.iter().filter(|member| !now.replicas.contains(&member.device));
                let come = now.config.in_sync.iter().filter(|member| before.config.member(member.device).is_none());
                // When the replica count is lowered, a full in-sync set of the new size remains.
                let surplus =
                    now.replica_count() < before.replica_count() && now.config.in_sync.len() == now.replica_count();
                hold!(
                    !holds_data(id) || surplus || given_up.count() <= come.count(),
                    "pg {id} reassigned an in-sync replica"
                );
                // The source of a replica move leaves only if that does not reduce redundancy.
                let gone = before.leaving.filter(|device| !now.replicas.contains(device));
                hold!(
                    gone.is_none()
                        || !holds_data(id)
                        || now.forced
                        || now.config.in_sync.len() >= before.config.in_sync.len(),
                    "pg {id} has fewer replicas after a move"
                );
                let (old, new) = (&before.config, &now.config);
                // Without a new epoch, a PG may change only by activation of its configuration or by a restart of its
                // fallback replicas (S11).
                let same = Pg {
                    holders: before.holders.clone(),
                    lost_unflushed: before.lost_unflushed.clone(),
                    ..now.clone()
                } == *before;
                let devices = |pg: &Pg| pg.holders.iter().map(|member| member.device).collect::<Vec<_>>();
                if same && (now.is_activated() || devices(now) == devices(before)) {
                    continue;
                }
                // A replica enters the in-sync set only if it already had all acknowledged writes, or a serving primary
                // resynced it.
                let known = |member: &Member| before.is_complete_on(member.device);
                hold!(
                    !holds_data(id) || now.forced || before.is_activated() || new.in_sync.iter().all(known),
                    "pg {id} adds a replica while its configuration is not activated"
                );
                hold!(new.epoch > old.epoch, "pg {id} changed from epoch {} to {}", old.epoch, new.epoch);
                hold!(new.volatility >= old.volatility, "the volatility id of pg {id} decreased");
                // Either an in-sync replica kept its unflushed writes, or the volatility id changes to tell clients of
                // their loss (S14).
                let kept =
                    |member: &Member| old.in_sync.contains(member) && !before.lost_unflushed.contains(&member.device);
                let policy = self.pools.get(id.pool).map(|pool| pool.write_policy);
                hold!(
                    policy != Some(WritePolicy::Writeback)
                        || !holds_data(id)
                        || new.primary.is_none()
                        || new.volatility > old.volatility
                        || new.in_sync.iter().any(kept),
                    "pg {id} lost its unflushed writes and kept volatility id {}",
                    new.volatility
                );
            }
        }
        self.check_pg_split()?;
        for (id, before, now) in self.devices.changes() {
            if let (Some(before), Some(now)) = (before, now) {
                hold!(now.incarnation >= before.incarnation, "device {id} went back to an older incarnation");
                let lost = before.alive && !now.alive;
                hold!(!lost || now.down_since.is_some(), "device {id} went down without a timestamp");
                // `down_since` restarts when the SDS leaves maintenance.
                let (sds, missed) = (now.sds, Some(self.log_time()));
                let left = |sds: &super::model::Sds| sds.maintenance.is_some() && !self.is_in_maintenance(sds.id);
                let left = self.sds.changes().any(|(id, was, _)| id == sds && was.is_some_and(left));
                if left && now.down_since == missed {
                    continue;
                }
                let aged = !before.alive && !now.alive && before.down_since != now.down_since;
                hold!(!aged, "device {id} changed the time at which it went down");
            }
        }
        for (id, before, now) in self.sds.changes() {
            let maintained = |sds: Option<&super::model::Sds>| sds.is_some_and(|sds| sds.maintenance.is_some());
            if maintained(before) || !maintained(now) {
                continue;
            }
            let here = || self.pgs.values().filter(|pg| pg.config.in_sync.iter().any(|member| member.sds == id));
            for pg in here() {
                hold!(
                    !self.replicas_serving_without(pg, id).is_empty(),
                    "sds {id} entered maintenance with the only replica of pg {}",
                    pg.id
                );
            }
            for pg in here() {
                let leads = pg.config.primary.and_then(|device| self.sds_of(device)) == Some(id);
                hold!(!leads, "sds {id} entered maintenance as the primary of pg {}", pg.id);
            }
        }
        for (_, before, now) in self.jobs.changes() {
            if let (Some(before), Some(now)) = (before, now) {
                hold!(!before.is_finished(), "rebuild {} changed after it was done", now.id);
                hold!(now.pgs_done >= before.pgs_done, "the progress of rebuild {} decreased", now.id);
            }
        }
        for (id, before, now) in self.volumes.changes() {
            if let (Some(before), Some(now)) = (before, now) {
                hold!(now.epoch >= before.epoch, "volume {id} went back to an older epoch");
                hold!(now.pool == before.pool || now.vtree > before.vtree, "volume {id} changed its pool");
            }
        }
        self.check_layers_step()
    }

    /// Checks that all PGs of a pool split at once, in a new epoch, and each child has the configuration of its parent
    /// (S25).
    fn check_pg_split(&self) -> Result<(), String> {
        for (id, before, now) in self.pools.changes() {
            let (Some(before), Some(now)) = (before, now) else { continue };
            let (name, was, is) = (&now.name, before.pg_count, now.pg_count);
            hold!(before.first_pg_count == now.first_pg_count, "pool {name} changed its initial PG count");
            if was == is {
                continue;
            }
            hold!(was < is, "pool {name} went from {was} PGs to {is}");
            let opened = self.pgs.changes().filter(|(pg, before, now)| {
                pg.pool == id && before.zip(*now).is_some_and(|(before, now)| before.config.epoch < now.config.epoch)
            });
            let placed = self.pgs_of(id).filter(|pg| pg.id.index.get() < was).count();
            hold!(opened.count() == placed, "pool {name} was split and has PGs in an old epoch");
            for pg in self.pgs_of(id) {
                let whole = PgId { index: PgIndex(pg.id.index.get() & (was - 1)), ..pg.id };
                let same = self.pgs.get(whole).is_some_and(|whole| Pg { id: pg.id, ..whole.clone() } == *pg);
                hold!(same, "pg {} differs from its parent pg {whole}", pg.id);
            }
        }
        Ok(())
    }

    /// Returns whether the current command changed anything other than exactly-once sessions and the Raft log position.
    pub(super) fn has_effects(&self) -> bool {
        let config = self.config.changes().any(|(key, ..)| key != super::rows::cluster::ConfigKey::Position);
        config
            || self.secrets.changes().next().is_some()
            || self.domains.changes().next().is_some()
            || self.pools.changes().next().is_some()
            || self.fault_sets.changes().next().is_some()
            || self.sds.changes().next().is_some()
            || self.devices.changes().next().is_some()
            || self.sdcs.changes().next().is_some()
            || self.nodes.changes().next().is_some()
            || self.history.changes().next().is_some()
            || self.metadata.changes().next().is_some()
            || self.health.changes().next().is_some()
            || self.heartbeats.changes().next().is_some()
            || self.metrics.changes().next().is_some()
            || self.pgs.changes().next().is_some()
            || self.volumes.changes().next().is_some()
            || self.trees.changes().next().is_some()
            || self.barriers.changes().next().is_some()
            || self.policies.changes().next().is_some()
            || self.reported_trees.changes().next().is_some()
            || self.catalog_parts.changes().next().is_some()
            || self.mappings.changes().next().is_some()
            || self.properties.changes().next().is_some()
            || self.tokens.changes().next().is_some()
            || self.bad_tokens.changes().next().is_some()
            || self.pg_reports.changes().next().is_some()
            || self.jobs.changes().next().is_some()
            || self.users.changes().next().is_some()
            || self.passwords.changes().next().is_some()
            || self.credentials.changes().next().is_some()
    }
}
