//! Adopts the catalog of a server after a restore (S19). A catalog is the cluster map that the server stored last; one
//! that is newer than the backup replaces the backup's topology, volumes and mappings.
//!
//! During the recovery a catalog replaces everything. Afterwards it replaces only the pools that have not served IO
//! since the restore.
//!
//! **Invariant:** a catalog is adopted whole or not at all, and only if the result passes `Invariants::check`.

mod topology;
mod volumes;

use std::collections::BTreeSet;

use pflex_base::certificate::{ProcessIdentity, ProcessRole};
use pflex_proto::{
    ids::{ClusterGeneration, DeviceId, PoolId, Revision, SdsId, VolumeId},
    pb,
};
use prost::Message as _;

use crate::{
    command::{ErrorCode, proto},
    state::{
        State,
        apply::{
            CommandRejection, Context, Effect,
            audit::{AuditEvent, object_names::counted},
            done,
            pg::split::listed,
            validate,
        },
        feature,
        limits::MAX_CATALOG_PARTS,
        model::{CatalogPart, CatalogRecovery, Cluster, LossCause, Severity},
        rows::config::ConfigRow,
    },
};

/// A catalog upload that is idle for this long may be replaced by the upload of an older catalog.
const UPLOAD_TIMEOUT_MS: u64 = 30_000;

/// A server's catalog (its stored cluster map) that a restored cluster is adopting, and the scope of what it may
/// replace.
struct Adoption<'a> {
    catalog: &'a pb::ClusterMap,
    /// The recovery after the restore from backup has not ended.
    recovering: bool,
    /// The pools that the server's catalog (its stored cluster map) replaces, adds or removes.
    pools: BTreeSet<PoolId>,
    /// How often the cluster had been restored from a backup when the catalog was written. Each restore starts a new id
    /// range.
    restores: u32,
}

impl Adoption<'_> {
    /// Returns whether `id` was allocated before this restore from backup, so that the server's stored cluster map
    /// would list the object if it still existed.
    fn predates(&self, id: u32) -> bool {
        id / State::RESTORE_SKIP_SHORT <= self.restores
    }

    /// Returns an object's project. The `known` one stays if the catalog is from a server that drops projects, and
    /// after the recovery, when an administrator may have assigned the object again.
    fn project(&self, listed: &str, known: Option<&String>) -> String {
        known.filter(|_| !self.recovering || self.catalog.projects.is_none()).map_or(listed, String::as_str).to_owned()
    }
}

impl feature::Recovery {
    /// Returns the state for adopting the servers' catalogs (stored cluster maps), or `None` unless the cluster was
    /// restored from a backup by a release that has catalogs.
    pub fn catalog_recovery(&self) -> Option<CatalogRecovery> {
        self.cluster()?.catalogs
    }

    /// Returns a count of registrations above any that a client has had, if a restore has forgotten the true one.
    /// A repeated count would repeat the ids of writes, which the servers would take for retries (safety rule S7).
    pub fn count_above_forgotten_registrations(&self, client: &str) -> Option<u64> {
        let sdc = self.sdc_registering_as(client)?;
        let restores = self.counters().sdc.get() / State::RESTORE_SKIP_SHORT;
        let is_forgotten = sdc.id.get() / State::RESTORE_SKIP_SHORT < restores
            && sdc.registration.as_ref().is_none_or(|registration| registration.is_void());
        let known = sdc.registration.as_ref().map_or(0, |registration| registration.count);
        is_forgotten.then(|| {
            let skipped = skipped_registrations(restores);
            skipped.max(known + skipped - skipped_registrations(restores - 1))
        })
    }

    /// Returns whether the backup may have been restored before, which only a server's catalog would show.
    pub fn may_have_forgotten_restores(&self) -> bool {
        self.is_recovering()
            && self.catalog_recovery().is_some_and(|recovery| !recovery.without_backup)
            && self.devices.values().all(|device| device.awaited && device.reported_by.is_none())
    }

    /// Returns whether an unknown server may have been added after the backup and may still upload its catalog (its
    /// stored cluster map).
    pub fn may_be_newer_than_backup(&self, sds: SdsId) -> bool {
        let predates_restore =
            sds.get() / State::RESTORE_SKIP_SHORT < self.counters().sds.get() / State::RESTORE_SKIP_SHORT;
        self.catalog_recovery().is_some_and(|recovery| sds > recovery.last_server)
            && (self.is_recovering() || (predates_restore && self.devices.values().any(|device| device.awaited)))
    }

    /// Returns whether the catalog on a disk of this server counts. That of a removed server does not.
    pub fn accepts_catalog_of(&self, sds: SdsId) -> bool {
        self.catalog_recovery().is_some() && (self.sds.contains(sds) || self.may_be_newer_than_backup(sds))
    }

    /// Returns whether a cluster without a backup still waits for servers, whose catalogs may have more names.
    pub fn awaits_catalogs(&self) -> bool {
        self.is_recovering()
            && self.catalog_recovery().is_some_and(|recovery| recovery.without_backup)
            && !self.awaited_sds().is_empty()
    }

    /// Returns a provisional name for a certificate holder that may be a server added after the backup that the cluster
    /// was restored from.
    pub fn name_of_newer_server(&self, member: &ProcessIdentity) -> Option<String> {
        let id = SdsId(member.id.try_into().ok()?);
        (member.role == ProcessRole::Sds && self.may_be_newer_than_backup(id)).then(|| format!("#{id}"))
    }

    /// Stores one part of the catalog (stored cluster map) that a server uploads after a restore, and adopts the
    /// catalog with its last part.
    pub(in crate::state::apply) fn report_catalog(&mut self, context: Context, part: &proto::ReportCatalog) -> Effect {
        let object = format!("sds {}", validate::name("sds", &part.sds)?);
        let process = validate::process(&object, &part.process_id)?;
        let is_for_this = |it: &&Cluster| it.catalogs.is_some() && it.generation == ClusterGeneration(part.generation);
        let Some(cluster) = self.cluster().filter(is_for_this) else {
            let what = format!(
                "the cluster does not accept catalogs (saved cluster maps) for restore generation {}",
                part.generation
            );
            return Err(CommandRejection::new(ErrorCode::Precondition, object, what));
        };
        let revision = Revision(part.revision);
        let index = part.index;
        if revision <= cluster.revision_of_backup {
            return done(0_u64);
        }
        if revision >= context.revision {
            return Err(validate::invalid(
                object,
                format!("its catalog (saved cluster map) has revision {revision}, which is not before the restore"),
            ));
        }
        if index as usize >= MAX_CATALOG_PARTS {
            return Err(validate::limit(object, MAX_CATALOG_PARTS, "parts of a catalog (saved cluster map)"));
        }
        let newest = self.catalog_parts.values().next_back();
        let continues = newest.is_some_and(|it| it.process == process && it.revision == revision);
        let is_taken = newest.is_some_and(|it| {
            !continues && it.revision >= revision && context.log_time.get() < it.at.get() + UPLOAD_TIMEOUT_MS
        });
        let received = if continues { self.catalog_parts.len() } else { 0 };
        if is_taken || index as usize > received {
            let what = "another server is uploading its catalog (saved cluster map); try again later";
            return Err(CommandRejection::new(ErrorCode::InUse, object, what));
        }
        if !continues {
            self.take_catalog_parts();
        }
        self.put(CatalogPart { index, process, revision, at: context.log_time, bytes: part.bytes.clone() });
        if part.last {
            let bytes = self.take_catalog_parts();
            let (what, severity) = self.adopt_catalog(context, &part.sds, revision, &bytes).unwrap_or_else(|why| {
                let what = format!(
                    "its catalog (saved cluster map) cannot be used: {why}; changes since the backup may be missing"
                );
                (what, Severity::Critical)
            });
            self.audit_mut().put_event(
                context,
                AuditEvent::new("cluster.catalog", object.clone(), what).by(object).with_severity(severity),
            );
        }
        done(0_u64)
    }

    /// Removes the uploaded parts of a server's catalog from the state and returns their bytes.
    pub(in crate::state) fn take_catalog_parts(&mut self) -> Vec<u8> {
        let indexes: Vec<u32> = self.catalog_parts.keys().collect();
        indexes.into_iter().filter_map(|index| self.remove::<CatalogPart>(index)).flat_map(|part| part.bytes).collect()
    }

    /// Validates and adopts the catalog (stored cluster map) that a server uploaded. Returns the text and severity of
    /// the audit event.
    fn adopt_catalog(
        &mut self,
        context: Context,
        sds: &str,
        revision: Revision,
        bytes: &[u8],
    ) -> Result<(String, Severity), String> {
        let catalog = pb::ClusterMap::decode(bytes).map_err(|why| why.to_string())?;
        let is_ours =
            |it: &Cluster| catalog.cluster_id == it.id.as_bytes() && catalog.cluster_generation < it.generation.0;
        if !self.cluster().is_some_and(is_ours) || catalog.revision != revision.get() {
            return Err("it was not written by this cluster before the restore".to_owned());
        }
        let mut trial = self.clone();
        trial.recovery_mut().merge_catalog(context, &catalog)?;
        trial.update_derived_state(context);
        trial.invariants().check()?;
        let too_late = self.merge_catalog(context, &catalog)?;
        let pools = counted(catalog.pools.len(), "pool");
        let volumes = counted(catalog.volumes.len(), "volume");
        let what = format!(
            "its catalog (saved cluster map) of revision {revision} is the newest so far, with {pools} and {volumes}"
        );
        if too_late.is_empty() {
            return Ok((what, Severity::Info));
        }
        self.health_mut().record_loss(LossCause::LateServer, sds, &too_late);
        let names = listed(&too_late);
        let what = format!("{what}; it arrived after its pools resumed service, so writes may be missing from {names}");
        Ok((what, Severity::Critical))
    }

    /// Merges a server's catalog (its stored cluster map) into the restored state. Returns the volumes that changed
    /// after the backup in pools that have already served IO without this catalog.
    fn merge_catalog(&mut self, context: Context, catalog: &pb::ClusterMap) -> Result<Vec<String>, String> {
        let recovering = self.is_recovering();
        let is_open = |pool: &PoolId| recovering || self.pgs_of(*pool).next().is_none() || self.is_dormant(*pool);
        let pools = self.pools.keys().chain(catalog.pools.iter().map(|pool| PoolId(pool.id))).filter(is_open).collect();
        let adoption = Adoption { catalog, recovering, pools, restores: restores_before(catalog)? };
        self.raise_counters(adoption.restores);
        if catalog.content_checks {
            self.verification_mut().set_content_checks();
        }
        if let Some(list) = catalog.projects.as_ref().filter(|_| recovering) {
            self.projects_mut().adopt(&list.projects);
        }
        self.adopt_topology(context, &adoption)?;
        catalog.sdcs.iter().try_for_each(|sdc| self.nvme_mut().adopt_host(sdc, recovering))?;
        let too_late = self.adopt_volumes(context, &adoption)?;
        catalog.sdcs.iter().for_each(|sdc| self.nvme_mut().adopt_namespaces(sdc, recovering));
        let last_device = catalog.devices.iter().map(|device| DeviceId(device.id)).max().filter(|_| recovering);
        if let Some(cluster) = self.cluster().cloned() {
            let devices_of_backup = cluster.devices_of_backup.max(last_device);
            let revision_of_backup = Revision(catalog.revision);
            let last_server =
                catalog.sds.iter().map(|sds| SdsId(sds.id)).max().filter(|_| recovering).unwrap_or_default();
            let catalogs =
                cluster.catalogs.map(|it| CatalogRecovery { last_server: it.last_server.max(last_server), ..it });
            self.put(ConfigRow::Cluster(Cluster { devices_of_backup, revision_of_backup, catalogs, ..cluster }));
        }
        Ok(too_late)
    }

    /// Raises the id counters. The lost cluster may have been restored again after the backup, and then used higher id
    /// ranges.
    fn raise_counters(&mut self, restores: u32) {
        let short = (restores + 1) * State::RESTORE_SKIP_SHORT;
        let long = u64::from(restores + 1) * State::RESTORE_SKIP;
        let mut counters = self.counters();
        let skipped = (counters.volume.next(), VolumeId(long));
        let ids = &mut counters;
        for id in [
            &mut ids.domain.0,
            &mut ids.pool.0,
            &mut ids.fault_set.0,
            &mut ids.sds.0,
            &mut ids.device.0,
            &mut ids.sdc.0,
        ] {
            *id = short.max(*id);
        }
        for id in [&mut ids.volume.0, &mut ids.barrier.0] {
            *id = long.max(*id);
        }
        self.put(ConfigRow::Counters(counters));
        self.update_unaccounted(Vec::new(), vec![skipped]);
    }
}

/// The first restores skip far. The later ones share the remaining counts.
fn skipped_registrations(restores: u32) -> u64 {
    let far = restores.min(8);
    u64::from((far << 16) + ((restores - far) << 11))
}

fn restores_before(catalog: &pb::ClusterMap) -> Result<u32, String> {
    let volumes = catalog.volumes.iter().flat_map(|volume| [volume.id, volume.vtree_id]).chain(catalog.last_volume_id);
    let others = (catalog.domains.iter().map(|it| it.id))
        .chain(catalog.pools.iter().map(|it| it.id))
        .chain(catalog.sds.iter().flat_map(|it| [it.id, it.fault_set_id]))
        .chain(catalog.devices.iter().map(|it| it.id))
        .chain(catalog.sdcs.iter().map(|it| it.id));
    let restores = volumes.map(|id| id / State::RESTORE_SKIP);
    let restores = restores.chain(others.map(|id| (id / State::RESTORE_SKIP_SHORT).into())).max().unwrap_or(0);
    let fits = |restores: &u32| *restores < u32::MAX / State::RESTORE_SKIP_SHORT;
    u32::try_from(restores).ok().filter(fits).ok_or_else(|| {
        "its object ids leave no range for another restore: the cluster was restored too many times".to_owned()
    })
}

/// Reserves and returns `wanted` if that name is free, and otherwise a name derived from the id.
fn claim_name(taken: &mut BTreeSet<String>, wanted: &str, id: impl Into<u64>) -> String {
    let mut names = std::iter::once(wanted.to_owned()).chain((id.into()..).map(|number| format!("restored-{number}")));
    names.find(|name| taken.insert(name.clone())).expect("the sequence of names is unbounded")
}
