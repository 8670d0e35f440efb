//! Read access to the state: lookups by id and by name, and totals.

use std::{collections::BTreeMap, ops::Bound};

use pflex_proto::ids::{
    ByteCount, DeviceId, DomainId, FaultSetId, KeyId, LogTime, Member, PgId, PgIndex, PoolId, ProcessId, Revision,
    SdcId, SdsId, TokenId, VolumeId,
};

use super::{
    State,
    limits::OVERCOMMIT_RATIO,
    model::{
        ClusterMetrics, Component, ControlDaemon, Device, Domain, Event, FaultSet, Health, HeartbeatLog, IoToken, Kind,
        Mapping, NodeMetadata, Pg, Pool, Registration, RejectedTokens, Sdc, Sds, Secret, Status, TokenChain, Volume,
    },
    tag::Tag,
};
use crate::{
    health::{Noun, Object},
    placement::Candidate,
};

/// The health of a placement group (PG).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PgState {
    /// Every replica of the PG is in sync and alive.
    Active,
    /// The PG serves IO with fewer replicas or complete holders than it should have.
    Degraded,
    /// The PG has no primary, no live in-sync replica, or fewer than k holders in service.
    Unavailable,
}

/// A pool's provisioning totals and PG counts.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct PoolUsage {
    /// The data that fits into the raw bytes of its devices. Only the over-commit limit uses this, and every release
    /// must compute that alike. CAPACITY is in `Capacity::pool_space`.
    capacity: ByteCount,
    /// Sum of the sizes of the pool's volumes.
    pub provisioned: ByteCount,
    /// Number of the pool's PGs with every replica in sync.
    pub active: u32,
    /// Number of the pool's PGs that serve IO with too few replicas.
    pub degraded: u32,
    /// Number of the pool's PGs without a primary or a live in-sync replica.
    pub unavailable: u32,
    /// Number of the pool's PGs that are not yet assigned to devices.
    pub unassigned: u32,
}

impl PoolUsage {
    /// Returns the over-commit limit: the maximum total size of the pool's volumes.
    pub fn limit(&self) -> ByteCount {
        ByteCount(self.capacity.get().saturating_mul(OVERCOMMIT_RATIO))
    }
}

/// The number of rows in each size-limited table of the MDM state.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[allow(missing_docs, reason = "each field is the table its name says")]
pub struct RowCounts {
    pub domains: usize,
    pub pools: usize,
    pub fault_sets: usize,
    pub sds: usize,
    pub devices: usize,
    pub sdcs: usize,
    pub control_daemons: usize,
    pub volumes: usize,
    pub sessions: usize,
    pub tokens: usize,
    pub bad_sources: usize,
    pub events: usize,
}

macro_rules! lookups {
    ($($one:ident, $by_name:ident, $all:ident: $row:ident by $id:ident in $table:ident;)*) => {$(
        #[doc = concat!("The ", stringify!($row), " with this id.")]
        pub fn $one(&self, id: $id) -> Option<&$row> {
            self.$table.get(id)
        }

        #[doc = concat!("The ", stringify!($row), " with this name.")]
        pub fn $by_name(&self, name: &str) -> Option<&$row> {
            self.names.$table.get(name).and_then(|id| self.$table.get(*id))
        }

        #[doc = concat!("Every ", stringify!($row), " in id order.")]
        pub fn $all(&self) -> impl ExactSizeIterator<Item = &$row> {
            self.$table.values()
        }
    )*};
}

impl State {
    lookups! {
        domain, domain_by_name, all_domains: Domain by DomainId in domains;
        pool, pool_by_name, all_pools: Pool by PoolId in pools;
        fault_set, fault_set_by_name, all_fault_sets: FaultSet by FaultSetId in fault_sets;
        sds, sds_by_name, all_sds: Sds by SdsId in sds;
        sdc, sdc_by_name, all_sdcs: Sdc by SdcId in sdcs;
        volume, volume_by_name, all_volumes: Volume by VolumeId in volumes;
    }

    /// Returns the row counts of the tables that have size limits.
    pub fn row_counts(&self) -> RowCounts {
        RowCounts {
            domains: self.domains.len(),
            pools: self.pools.len(),
            fault_sets: self.fault_sets.len(),
            sds: self.sds.len(),
            devices: self.devices.len(),
            sdcs: self.sdcs.len(),
            control_daemons: self.control_daemons.len(),
            volumes: self.volumes.len(),
            sessions: self.sessions.len(),
            tokens: self.tokens.len(),
            bad_sources: self.bad_tokens.len(),
            events: self.events.len(),
        }
    }

    pub(super) fn is_registered(&self, component: Component) -> bool {
        match component.kind {
            Kind::Sds => self.sds.contains(component.id.into()),
            Kind::Sdc => self.sdcs.contains(component.id.into()),
            Kind::Mdm | Kind::Mgmt => self.control_daemons.contains(component),
        }
    }

    /// The device with this id.
    pub fn device(&self, id: DeviceId) -> Option<&Device> {
        self.devices.get(id)
    }

    /// Every device in id order.
    pub fn all_devices(&self) -> impl ExactSizeIterator<Item = &Device> {
        self.devices.values()
    }

    /// The devices of an SDS.
    pub fn devices_of(&self, sds: SdsId) -> impl Iterator<Item = &Device> {
        self.devices.tagged(Tag::DeviceOf(sds))
    }

    /// The SDSs of a fault set.
    pub fn sds_in(&self, set: FaultSetId) -> impl Iterator<Item = &Sds> {
        self.sds.values().filter(move |sds| sds.fault_set == Some(set))
    }

    /// Finds the SDS for a registering process: by its current name, or by its former name if it was renamed since it
    /// last registered.
    pub fn sds_registering_as(&self, name: &str) -> Option<&Sds> {
        self.sds_by_name(name).or_else(|| self.sds_formerly(name))
    }

    /// Returns the client (SDC) that registers under `name`: its current name, or that from before a rename.
    pub fn sdc_registering_as(&self, name: &str) -> Option<&Sdc> {
        self.sdc_by_name(name).or_else(|| self.sdc_formerly(name))
    }

    pub(super) fn sds_formerly(&self, name: &str) -> Option<&Sds> {
        self.sds.values().find(|sds| sds.former_name.as_deref() == Some(name))
    }

    pub(super) fn sdc_formerly(&self, name: &str) -> Option<&Sdc> {
        self.sdcs.values().find(|sdc| sdc.former_name.as_deref() == Some(name))
    }

    /// Registered MDMs and consoles.
    pub fn control_daemons(&self) -> impl ExactSizeIterator<Item = &ControlDaemon> {
        self.control_daemons.values()
    }

    /// Returns the host information from the component's last registration.
    pub fn host_of(&self, component: Component) -> Option<&NodeMetadata> {
        self.metadata.get(component)
    }

    /// The process of a component that registered last.
    pub fn process_of(&self, component: Component) -> Option<ProcessId> {
        let registration = match component.kind {
            Kind::Sds => self.sds(component.id.into())?.registration.as_ref(),
            Kind::Sdc => self.sdc(component.id.into())?.registration.as_ref(),
            Kind::Mdm | Kind::Mgmt => self.control_daemons.get(component).map(|daemon| &daemon.registration),
        };
        registration.map(|registration| registration.process)
    }

    /// Returns a component's kind and name, or `None` if it does not exist.
    pub fn component_label(&self, component: Component) -> Option<Object> {
        let name = match component.kind {
            Kind::Sds => &self.sds(component.id.into())?.name,
            Kind::Sdc => &self.sdc(component.id.into())?.name,
            Kind::Mdm | Kind::Mgmt => &self.control_daemons.get(component)?.name,
        };
        Some(Noun::from(component.kind).named(name))
    }

    /// Components whose wall clock is off, and by how many milliseconds it is ahead of the leader's.
    pub fn skewed_clocks(&self) -> impl Iterator<Item = (Component, i64)> {
        self.health.values().filter_map(|health| Some((health.component, health.clock_ahead_ms?)))
    }

    /// Looks up an MDM, server, client or web console by its kind and name.
    pub fn component_named(&self, kind: Kind, name: &str) -> Option<Component> {
        let id = match kind {
            Kind::Sds => self.sds_by_name(name)?.id.get(),
            Kind::Sdc => self.sdc_by_name(name)?.id.get(),
            Kind::Mdm | Kind::Mgmt => {
                return self
                    .control_daemons()
                    .map(|n| (n.component, &n.name))
                    .find(|(c, n)| c.kind == kind && *n == name)
                    .map(|(component, _)| component);
            }
        };
        Some(Component { kind, id })
    }

    /// Returns a component's recent registrations, oldest first.
    pub fn registrations_of(&self, component: Component) -> impl Iterator<Item = &Registration> {
        self.history.range((component, 0)..=(component, u64::MAX)).map(|row| &row.registration)
    }

    /// Returns the retained samples of cluster-wide metrics, newest first.
    pub fn metrics_newest_first(&self) -> impl Iterator<Item = &ClusterMetrics> {
        self.metrics.values().rev()
    }

    /// Returns the health report statistics of the sample taken at `revision`.
    pub fn heartbeats_at(&self, revision: Revision) -> Option<&HeartbeatLog> {
        self.heartbeats.get(revision)
    }

    /// How often a component went stale or down in the minute, hour and day before `now`.
    pub fn failure_counts(&self, component: Component, now: LogTime) -> [u32; 3] {
        self.health_of(component).map(|health| health.failures.counts(now)).unwrap_or_default()
    }

    /// The last status transition of a component.
    pub fn health_of(&self, component: Component) -> Option<&Health> {
        self.health.get(component)
    }

    /// Returns why a registered server is down; `None` for any other component.
    ///
    /// A restore takes servers out of service without a status transition, so [`Self::health_of`] may still have the
    /// status from the backup, or none.
    pub fn sds_down_cause(&self, component: Component) -> Option<&str> {
        let is_down = |sds: &Sds| !sds.alive && sds.registration.is_some();
        if component.kind != Kind::Sds || !self.sds(component.id.into()).is_some_and(is_down) {
            return None;
        }
        let logged = self.health_of(component).filter(|health| health.status == Status::Down);
        Some(logged.map_or("it has not been in service since the restore", |health| health.why.as_str()))
    }

    /// Returns the pool's devices that may receive replicas: alive, not draining and not in maintenance.
    pub fn candidates(&self, pool: PoolId) -> Vec<Candidate> {
        self.candidates_if(pool, |device| device.alive && !self.topology().is_in_maintenance(device.sds))
    }

    /// Like `candidates`, but as if all maintenance had ended, so that long-term plans do not depend on it.
    pub fn candidates_after_maintenance(&self, pool: PoolId) -> Vec<Candidate> {
        self.candidates_if(pool, |device| device.alive || self.topology().is_in_maintenance(device.sds))
    }

    fn candidates_if(&self, pool: PoolId, may: impl Fn(&Device) -> bool) -> Vec<Candidate> {
        let devices = self
            .devices
            .values()
            .filter(|device| device.pool == Some(pool) && device.draining.is_none() && may(device));
        let candidate = |device: &Device| {
            let domain = self.sds.get(device.sds)?.fault_domain();
            Some(Candidate { device: device.id, domain, capacity: device.capacity })
        };
        devices.filter_map(candidate).collect()
    }

    /// Returns a placement group, or `None` if it does not exist or its pool has too few devices to be placed.
    pub fn pg(&self, id: PgId) -> Option<&Pg> {
        self.pgs.get(id)
    }

    /// Returns all PGs that are assigned to devices, ordered by pool and index.
    pub fn all_pgs(&self) -> impl ExactSizeIterator<Item = &Pg> {
        self.pgs.values()
    }

    /// Returns the PGs of a pool that are assigned to devices.
    pub fn pgs_of(&self, pool: PoolId) -> impl Iterator<Item = &Pg> {
        self.pgs.range(PgId { pool, index: PgIndex(0) }..=PgId { pool, index: PgIndex(u32::MAX) })
    }

    /// Returns whether a PG replica's device is alive and still in the same incarnation.
    pub fn is_alive(&self, member: &Member) -> bool {
        self.devices.get(member.device).is_some_and(|d| d.alive && d.incarnation == member.incarnation)
    }

    /// Returns the health of a PG.
    pub fn pg_state(&self, pg: &Pg) -> PgState {
        let alive = pg.config.in_sync.iter().filter(|member| self.is_alive(member)).count();
        if pg.config.primary.is_none() || alive == 0 || self.erasure().lacks_shards(pg) {
            PgState::Unavailable
        } else if alive < pg.replica_count() || (pg.coding.is_some() && self.erasure().is_degraded(pg)) {
            PgState::Degraded
        } else {
            PgState::Active
        }
    }

    pub(crate) fn has_unavailable_pgs(&self, pool: PoolId) -> bool {
        self.pgs_of(pool).any(|pg| self.pg_state(pg) == PgState::Unavailable)
    }

    /// Names the volumes that the loss of one PG may damage: all of its pool, because a hash spreads each over the PGs.
    /// Read-only snapshots are left out.
    pub(crate) fn volumes_at_risk(&self, pool: PoolId) -> Vec<String> {
        let volumes = self.user_volumes_in(pool).filter(|it| !it.frozen || it.is_standby());
        volumes.map(|volume| volume.name.clone()).collect()
    }

    /// Returns the devices of a PG's replicas that are alive but not in sync, and so need a resync.
    pub fn joiners<'a>(&'a self, pg: &'a Pg) -> impl Iterator<Item = &'a Device> {
        pg.replicas
            .iter()
            .filter(|device| pg.config.member(**device).is_none() && pg.has_replica_on(**device))
            .filter_map(|device| self.devices.get(*device))
            .filter(|device| device.alive)
    }

    /// Every volume and snapshot except the internal ones, in id order.
    pub fn user_volumes(&self) -> impl Iterator<Item = &Volume> {
        self.volumes.values().filter(|volume| !volume.is_internal())
    }

    /// The user's snapshots of a volume, the oldest first.
    pub fn snapshots_of(&self, volume: &Volume) -> impl Iterator<Item = &Volume> {
        let id = volume.id;
        self.snapshots()
            .volumes_of_tree(volume.vtree)
            .filter(move |snapshot| snapshot.snapshot_of == Some(id) && !snapshot.is_internal())
    }

    /// The mappings of a volume.
    pub fn mappings_of(&self, volume: VolumeId) -> impl ExactSizeIterator<Item = &Mapping> {
        self.mappings.range((volume, SdcId(0))..=(volume, SdcId(u32::MAX)))
    }

    /// The mapping of a volume to an SDC.
    pub fn mapping(&self, volume: VolumeId, sdc: SdcId) -> Option<&Mapping> {
        self.mappings.get((volume, sdc))
    }

    /// Every mapping, by volume and SDC.
    pub fn all_mappings(&self) -> impl ExactSizeIterator<Item = &Mapping> {
        self.mappings.values()
    }

    /// Returns a pool's capacity and provisioned bytes without PG counts. The cost does not depend on the number of
    /// volumes.
    pub fn space_of(&self, pool: &Pool) -> PoolUsage {
        let sum = |sums: &BTreeMap<PoolId, u64>| sums.get(&pool.id).copied().unwrap_or_default();
        PoolUsage {
            capacity: ByteCount(pool.data_bytes(sum(&self.totals.capacity))),
            provisioned: ByteCount(sum(&self.totals.provisioned)),
            ..PoolUsage::default()
        }
    }

    /// Returns a pool's provisioning totals and PG counts.
    pub fn usage_of(&self, pool: &Pool) -> PoolUsage {
        let mut usage = self.space_of(pool);
        for pg in self.pgs_of(pool.id) {
            match self.pg_state(pg) {
                PgState::Active => usage.active += 1,
                PgState::Degraded => usage.degraded += 1,
                PgState::Unavailable => usage.unavailable += 1,
            }
        }
        usage.unassigned = pool.pg_count - (usage.active + usage.degraded + usage.unavailable);
        usage
    }

    /// The retained audit events after a revision, oldest first.
    pub fn events_after(&self, revision: Revision) -> impl DoubleEndedIterator<Item = &Event> {
        self.events.range((Bound::Excluded(revision), Bound::Unbounded))
    }

    /// The audit event of a command, if it is still kept.
    pub fn event(&self, revision: Revision) -> Option<&Event> {
        self.events.get(revision)
    }

    /// A generation of the cluster secret that signs IO tokens.
    pub fn secret(&self, key: KeyId) -> Option<&Secret> {
        self.secrets.get(key).map(|row| &row.secret)
    }

    /// Every generation of the cluster secret that may still verify IO tokens.
    pub fn all_secrets(&self) -> impl ExactSizeIterator<Item = (KeyId, &Secret)> {
        self.secrets.values().map(|row| (row.key, &row.secret))
    }

    /// Returns the secret generation that verifies IO tokens but does not sign yet, if any.
    pub fn next_key(&self) -> Option<KeyId> {
        let signing = self.cluster()?.newest_key;
        self.secrets.values().next_back().map(|row| row.key).filter(|newest| *newest > signing)
    }

    /// Returns the retired secret generation, if any, and when the last IO token that it signed expires.
    pub fn retiring_key(&self) -> Option<(KeyId, LogTime)> {
        self.secrets.values().find_map(|row| Some((row.key, row.last_expiry?)))
    }

    /// Returns the live SDSs, each with its registered process.
    pub fn live_sds(&self) -> impl Iterator<Item = (&Sds, ProcessId)> {
        self.sds.values().filter(|sds| sds.alive).filter_map(|sds| Some((sds, sds.registration.as_ref()?.process)))
    }

    /// The record of an issued IO token.
    pub fn token(&self, id: TokenId) -> Option<&IoToken> {
        self.tokens.get(id)
    }

    /// Returns the senders of rejected IO tokens, most recent first.
    pub fn rejected_tokens_newest_first(&self) -> Vec<&RejectedTokens> {
        let mut rows: Vec<_> = self.bad_tokens.values().collect();
        rows.sort_by_key(|row| std::cmp::Reverse(row.last));
        rows
    }

    /// Every recorded IO token, newest first.
    pub fn tokens_newest_first(&self) -> impl Iterator<Item = &IoToken> {
        self.tokens.values().rev()
    }

    /// Returns the hash chain over IO tokens and a copy of all records, oldest first, so that the slow verification can
    /// run without the state's lock.
    pub fn token_records(&self) -> (TokenChain, Vec<IoToken>) {
        (self.token_chain(), self.tokens.values().cloned().collect())
    }

    /// Whether the IO token records still form the hash chain their links claim.
    ///
    /// # Errors
    /// See [`TokenChain::verify`].
    pub fn verify_token_chain(&self) -> Result<(), TokenId> {
        self.token_chain().verify(self.tokens.values())
    }
}
