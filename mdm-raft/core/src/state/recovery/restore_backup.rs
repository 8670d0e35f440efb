//! Turns a backup into the initial state of a new cluster generation, which cannot be mistaken for the old one (safety
//! rule S19).
//!
//! Whatever was allocated after the backup is unknown, so every counter skips far ahead and no id, epoch or revision is
//! reused. Every server is out of service until it registers again, and placement groups stay closed until the operator
//! ends the recovery.

use std::collections::BTreeMap;

use pflex_proto::ids::{
    ClusterGeneration, ClusterId, Epoch, KeyId, LogTime, MdmId, PgId, PgIndex, ProcessId, Revision, SdsId, StoreUuid,
    VolatilityId, VolumeEpoch,
};

use crate::{
    command::{ATTRIBUTES_VERSION, CATALOG_VERSION, Command},
    state::{
        LoadError, State, StoredRow, Table,
        erasure::bugs::Bug,
        model::{
            CatalogRecovery, Cluster, Counters, Event, Kind, KnownConfig, MdmStores, Moment, Pg, PgReports, Position,
            Secret, SecretRow, Severity, TrustedCa, VolumeData,
        },
        rows::config::{ConfigKey, ConfigRow},
    },
};

/// How far a restore advances 64-bit counters, so that no value is reused. It exceeds any cluster's lifetime count: a
/// million per second for twelve days.
const SKIP: u64 = 1 << 40;
/// Exceeds any cluster's command rate, so wall-clock seconds times this value give a revision above those of every
/// earlier restore.
const COMMANDS_PER_SECOND: u64 = 1 << 20;
/// How far a restore advances 32-bit ids, so that none is reused. 16 million is far above every limit and leaves room
/// for 255 restores.
const SKIP_SHORT: u32 = 1 << 24;

/// Why a backup cannot be restored.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    /// A row of the backup is not readable.
    #[error("{0}: {source}", source = .0.source)]
    Load(#[from] LoadError),
    /// The backup's state contradicts itself.
    #[error("its contents are inconsistent, so it cannot be restored: {0}; restore another backup")]
    Inconsistent(String),
    /// The backup has no bootstrap record.
    #[error("it is from a cluster that was never bootstrapped, so there is nothing to restore")]
    NotBootstrapped,
    /// The restore cannot skip enough ids: an id space is exhausted, which takes 255 restores.
    #[error("the cluster was restored too many times: each restore skips a range of object ids, and no range is left")]
    IdsExhausted,
}

/// The initial state of a restored cluster.
#[derive(Debug)]
pub struct RestoredState {
    /// The MDM state restored from the backup.
    pub state: State,
    /// The revision (Raft log index) at which the cluster restored from a backup starts.
    pub revision: Revision,
    /// The log time at which the cluster restored from a backup starts.
    pub log_time: LogTime,
    /// The cluster generation after the restore from backup, higher than the backup's.
    pub generation: ClusterGeneration,
    /// The API addresses of the MDMs before the restore.
    pub(super) registered_mdms: Vec<String>,
}

impl State {
    /// How far a restore advances 64-bit counters. The caller advances the Raft term and index by the same amount.
    pub const RESTORE_SKIP: u64 = SKIP;
    /// How far a restore from backup advances 32-bit ids, to skip those allocated after the backup.
    pub(in crate::state) const RESTORE_SKIP_SHORT: u32 = SKIP_SHORT;
    /// Covers the claims of an NVMe host since the backup, in case no server's catalog has them.
    pub(in crate::state) const RESTORE_SKIP_CLAIMS: u32 = 1 << 16;

    /// Builds the initial state of a new cluster generation from a backup's rows. `wall_seconds` makes the generations
    /// of two restores differ, and `secret` must be fresh.
    ///
    /// # Errors
    /// See [`RestoreError`].
    pub fn restored(
        rows: impl Iterator<Item = StoredRow>,
        wall_seconds: u64,
        secret: [u8; 32],
    ) -> Result<RestoredState, RestoreError> {
        Self::begin_recovery(Self::load(rows)?, wall_seconds, secret, false)
    }

    /// Builds the initial state of a cluster that has no backup and is rebuilt from its servers' catalogs. The cluster
    /// trusts the CAs in `authorities`, and requires authentication if `closed`.
    ///
    /// # Errors
    /// See [`RestoreError`].
    pub fn without_backup(
        id: ClusterId,
        closed: bool,
        authorities: Vec<TrustedCa>,
        wall_seconds: u64,
        secret: [u8; 32],
    ) -> Result<RestoredState, RestoreError> {
        let mut state = Self::default();
        state.config.put(ConfigRow::Cluster(Cluster::new(id, KeyId(1), closed)));
        state.config.put(ConfigRow::Position(Position { keeps_lineage: true, ..Position::default() }));
        authorities.into_iter().for_each(|authority| state.authorities.put(authority));
        Self::begin_recovery(state, wall_seconds, secret, true)
    }

    /// Like [`restored`](Self::restored), from the state of an MDM that has outlived its quorum. Unlike a backup, that
    /// has the passwords, API keys and the CA's key. The `survivor` has a new store, and the `abandoned` MDMs can
    /// never rejoin.
    ///
    /// `tail` is the rest of the survivor's log, whose commands may have been acknowledged. They may also have been
    /// replaced under a later leader, so they take effect, but never outrank what a server reports.
    ///
    /// # Errors
    /// See [`RestoreError`].
    pub fn into_restored(
        mut self,
        tail: &[(Revision, LogTime, Command)],
        survivor: (MdmId, StoreUuid),
        abandoned: &[MdmId],
        wall_seconds: u64,
        secret: [u8; 32],
    ) -> Result<RestoredState, RestoreError> {
        let committed = self.revision();
        let configs = self.known_configs();
        let pg_counts: BTreeMap<_, _> = self.pools.values().map(|pool| (pool.id, pool.pg_count)).collect();
        for (revision, log_time, command) in tail {
            self.apply(*revision, *log_time, command);
        }
        // The lost MDMs may have revoked IO tokens that the old secrets would verify.
        let rows = self.dump().into_iter().filter(|(table, ..)| *table != Table::Secrets);
        let mut restored = Self::restored(rows, wall_seconds, secret)?;
        for pg in restored.state.pgs.keys().collect::<Vec<_>>() {
            // The tail may have split the pool.
            let parent = pg_counts.get(&pg.pool).and_then(|count| pg.index.get().checked_rem(*count));
            if let Some(config) = parent.and_then(|index| configs.get(&PgId { index: PgIndex(index), ..pg })) {
                restored.state.pg_reports.update(pg, |reports| reports.base = Some(config.clone()));
            }
        }
        if let Some(cluster) = restored.state.cluster().cloned() {
            let revision_of_backup = cluster.revision_of_backup.min(committed);
            restored.state.config.put(ConfigRow::Cluster(Cluster { revision_of_backup, ..cluster }));
        }
        let mut former = self.mdm_stores();
        former.extend(abandoned.iter().map(|id| (*id, StoreUuid::default())));
        former.remove(&survivor.0);
        restored.state.config.put(ConfigRow::RemovedMdms(former.keys().copied().collect()));
        // No store has the nil uuid, so these ids stay taken.
        let stores = former.into_keys().map(|id| (id, StoreUuid::default())).chain([survivor]);
        restored.state.config.put(ConfigRow::MdmStores(stores.collect()));
        Ok(restored)
    }

    /// Whether a restore has forgotten which process runs this server. That process is not superseded, and must
    /// register again.
    pub fn awaits_registration(&self, id: SdsId) -> bool {
        match self.sds(id).map(|sds| &sds.registration) {
            None => self.is_recovering(),
            Some(None) => self.recovery().catalog_recovery().is_some(),
            Some(Some(registration)) => registration.is_void(),
        }
    }

    fn begin_recovery(
        mut state: Self,
        wall_seconds: u64,
        secret: [u8; 32],
        without_backup: bool,
    ) -> Result<RestoredState, RestoreError> {
        let cluster = state.cluster().cloned().ok_or(RestoreError::NotBootstrapped)?;
        // Two restores of the same backup must get different generations.
        let generation = ClusterGeneration(wall_seconds.max(cluster.generation.get() + 1));
        let before = state.position();
        // An earlier restore, from this backup or without one, may have advanced the counters by more than `SKIP`, so
        // the wall clock sets a lower bound.
        let floor = wall_seconds.saturating_mul(COMMANDS_PER_SECOND);
        // A backup that was taken after an earlier restore already has clock-based counters. Advancing them by `SKIP`
        // again would put them ahead of the next restore's.
        let follows_clock = cluster.catalogs.is_some() && before.revision.get() < floor;
        let revision = Revision(if follows_clock { floor } else { floor.max(before.revision.get() + SKIP) });
        let has_offsite = state.backups().all_backup_targets().len() + state.replications().all_peers().len() > 0;
        let version = if has_offsite { ATTRIBUTES_VERSION } else { CATALOG_VERSION };
        let position = Position { revision, command_version_used: version.max(before.command_version_used), ..before };

        let Counters { device: last_device, sds: last_server, volume: last_volume, .. } = state.counters();
        let devices_of_backup = Some(last_device);
        state.save_baseline_configs();
        state.skip_ahead(floor)?;
        let lineage = state.recovery().lineage_after_restore(last_volume);
        state.take_out_of_service();
        let registered_mdms = state.registered_mdm_addresses();
        state.drop_sessions_and_mdms();
        state.await_volume_reports();
        state.drop_barriers();
        state.snapshots_mut().skip_layers();
        let key = KeyId(cluster.newest_key.get().checked_add(SKIP_SHORT).ok_or(RestoreError::IdsExhausted)?);
        state.secrets.put(SecretRow { key, secret: Secret(secret), last_expiry: None });
        state.config.put(ConfigRow::Cluster(Cluster {
            generation,
            newest_key: key,
            recovering: true,
            devices_of_backup,
            volumes_unnamed: false,
            // A backup without devices may come from an empty cluster that was started in place of the lost one.
            revision_of_backup: if last_device.get() == 0 { Revision(0) } else { before.revision },
            catalogs: Some(CatalogRecovery { last_server, without_backup }),
            lineage,
            ..cluster
        }));
        state.config.put(ConfigRow::Position(Position { keeps_lineage: true, ..position }));
        state.events.put(Event {
            revision: position.revision,
            at: position.log_time,
            at_wall_ms: wall_seconds.saturating_mul(1_000),
            severity: Severity::Critical,
            kind: "cluster.restore".to_owned(),
            object: "cluster".to_owned(),
            what: match without_backup {
                true => {
                    "is being rebuilt from the catalogs of its servers (their saved cluster maps), without a backup"
                        .to_owned()
                }
                false => format!("restored from a backup of revision {}", before.revision),
            },
            who: "cluster restore".to_owned(),
            parts: Vec::new(),
            project: String::new(),
        });
        state.backups_mut().reset_backups_after_restore(wall_seconds.saturating_mul(1_000));
        state.refresh_names();
        state.snapshots_mut().release_unreferenced_layers(position.revision);
        state.refresh_totals();
        // No placement group has a primary, so open rebuilds become waiting.
        let revision = position.revision;
        let at = position.log_time;
        let wall_ms = wall_seconds.saturating_mul(1_000);
        state.rebuild_mut().update_jobs(Moment { revision, at, wall_ms });
        state.invariants().check().map_err(RestoreError::Inconsistent)?;
        debug_assert_eq!(state.invariants().check_projects(None), Ok(()));
        Ok(RestoredState {
            state,
            revision: position.revision,
            log_time: position.log_time,
            generation,
            registered_mdms,
        })
    }

    fn skip_ahead(&mut self, floor: u64) -> Result<(), RestoreError> {
        let short = |id: u32| id.checked_add(SKIP_SHORT).ok_or(RestoreError::IdsExhausted);
        let mut counters = self.counters();
        counters.domain.0 = short(counters.domain.0)?;
        counters.pool.0 = short(counters.pool.0)?;
        counters.fault_set.0 = short(counters.fault_set.0)?;
        counters.sds.0 = short(counters.sds.0)?;
        counters.device.0 = short(counters.device.0)?;
        counters.sdc.0 = short(counters.sdc.0)?;
        counters.node = short(counters.node)?;
        counters.volume.0 += SKIP;
        counters.token.0 = floor.max(counters.token.0 + SKIP);
        counters.client.0 = floor.max(counters.client.0 + SKIP);
        counters.barrier.0 += SKIP;
        counters.job.0 += SKIP;
        self.config.put(ConfigRow::Counters(counters));
        let pgs: Vec<_> = self.pgs.values().map(|pg| pg.id).collect();
        for id in pgs {
            self.pgs.update(id, |pg| {
                pg.config.epoch = Epoch(pg.config.epoch.get() + SKIP);
                // Never reuse a volatility id from after the backup: a client may still send it in a FLUSH (safety rule
                // S14).
                pg.config.volatility = VolatilityId(pg.config.volatility.get() + SKIP);
                pg.config.primary = None;
                pg.lost_unflushed.clear();
                // Seals since the backup may have skipped any holder (E13).
                if let Some(coding) = pg.coding.as_mut().filter(|_| !Bug::RestoreKeepsCompleteHolders.is_planted()) {
                    coding.complete.clear();
                }
            });
        }
        let pools: Vec<_> = self.pools.values().map(|pool| pool.id).collect();
        for id in pools {
            self.pools.update(id, |pool| pool.frozen.clear());
        }
        let volumes: Vec<_> = self.volumes.values().map(|volume| volume.id).collect();
        for id in volumes {
            self.volumes.update(id, |volume| volume.epoch = VolumeEpoch(volume.epoch.get() + SKIP));
        }
        Ok(())
    }

    /// Drops all open snapshot barriers and volume moves, for which servers keep no state. Their closed layers merge
    /// into the next ones.
    fn drop_barriers(&mut self) {
        let moving: Vec<_> = self.volumes().all_moves().map(|(tree, _)| tree.id).collect();
        moving.into_iter().for_each(|tree| self.volumes_mut().drop_move(tree));
        let barriers: Vec<_> = self.barriers.keys().collect();
        barriers.into_iter().for_each(|id| drop(self.barriers.remove(id)));
        let volumes: Vec<_> =
            self.volumes.values().filter(|volume| volume.barrier.is_some()).map(|row| row.id).collect();
        volumes.into_iter().for_each(|id| self.volumes.update(id, |volume| volume.barrier = None));
    }

    fn take_out_of_service(&mut self) {
        let now = self.log_time();
        let devices: Vec<_> = self.devices.values().map(|device| device.id).collect();
        for id in devices {
            self.devices.update(id, |device| {
                device.set_in_service(false, now);
                device.awaited = true;
                device.reported_by = None;
            });
        }
        let sds: Vec<_> = self.sds.values().map(|sds| sds.id).collect();
        for id in sds {
            self.sds.update(id, |sds| {
                sds.alive = false;
                sds.awaited = true;
                sds.registration.iter_mut().for_each(|registration| registration.process = ProcessId::default());
            });
        }
        // A running SDC must register again too, and no process gets its IO tokens until then.
        let sdcs: Vec<_> = self.sdcs.values().map(|sdc| sdc.id).collect();
        for id in sdcs {
            self.sdcs.update(id, |sdc| {
                sdc.registration.iter_mut().for_each(|registration| registration.process = ProcessId::default());
                if let Some(host) = &mut sdc.nvme_host {
                    host.claim = None;
                    host.claims += Self::RESTORE_SKIP_CLAIMS;
                }
            });
        }
    }

    /// Marks all volumes as awaiting data reports. A volume for which no device has chunks may have been deleted after
    /// the backup.
    fn await_volume_reports(&mut self) {
        let volumes: Vec<_> = self.volumes.keys().collect();
        for id in volumes {
            self.volumes.update(id, |volume| volume.data = VolumeData::Sought);
        }
    }

    /// Saves the backup's PG configurations as the baseline for device reports. Must run before epochs skip ahead.
    fn save_baseline_configs(&mut self) {
        let before: Vec<_> = self.pg_reports.values().map(|row| row.pg).collect();
        before.into_iter().for_each(|pg| drop(self.pg_reports.remove(pg)));
        let before: Vec<_> = self.reported_trees.keys().collect();
        before.into_iter().for_each(|tree| drop(self.reported_trees.remove(tree)));
        self.recovery_mut().take_catalog_parts();
        for (pg, base) in self.known_configs() {
            self.pg_reports.put(PgReports { pg, base: Some(base), by: BTreeMap::new() });
        }
    }

    fn known_configs(&self) -> BTreeMap<PgId, KnownConfig> {
        let generation = self.cluster().map(|cluster| cluster.generation).unwrap_or_default();
        let known = |pg: &Pg| {
            let config = KnownConfig {
                generation,
                epoch: pg.config.epoch,
                primary: pg.config.primary,
                in_sync: pg.config.in_sync.clone(),
                replicas: pg.replicas.clone(),
                volatility: pg.config.volatility,
                served: false,
                erasure: pg.scheme(),
                leaving: pg.scheme().and(pg.leaving),
            };
            (pg.id, config)
        };
        self.pgs.values().map(known).collect()
    }

    /// Drops exactly-once sessions, whose later outcomes are lost (safety rule S17), and the old MDMs, which are not in
    /// the new Raft group.
    fn drop_sessions_and_mdms(&mut self) {
        let sessions: Vec<_> = self.sessions.values().map(|session| session.client).collect();
        sessions.into_iter().for_each(|client| drop(self.sessions.remove(client)));
        let outcomes: Vec<_> = self.outcomes.values().map(|kept| (kept.client, kept.sequence)).collect();
        outcomes.into_iter().for_each(|key| drop(self.outcomes.remove(key)));
        let mdms: Vec<_> =
            self.control_daemons.values().map(|daemon| daemon.component).filter(|c| c.kind == Kind::Mdm).collect();
        for component in mdms {
            self.control_daemons.remove(component);
            self.topology_mut().remove_component_rows(component);
        }
        self.config.put(ConfigRow::MdmStores(MdmStores::new()));
        // The restored cluster's new Raft group reuses MDM ids, so forget which ones were removed.
        self.config.remove(ConfigKey::RemovedMdms);
        self.config.remove(ConfigKey::SpareMdms);
        self.config.remove(ConfigKey::MdmSuccessors);
        self.config.remove(ConfigKey::MdmHosts);
        self.nodes_mut().forget_chores_and_mdms();
        // The terms hold only within a generation. The leader makes new ones once the recovery has ended.
        self.config.remove(ConfigKey::Grace);
    }
}
