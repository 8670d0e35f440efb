//! Registers an SDS in two steps: first its identity, then the devices that it has opened. A restored cluster gets the
//! catalog before the first step and the devices' PG configurations before the second (safety rule S19).

use std::{
    collections::BTreeSet,
    convert::Infallible,
    sync::{
        OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use pflex_common::{
    display::names::without_repeated_kind,
    host_and_process_info,
    mdm::{MdmClient, MdmError},
    registration::{self, Registered, RegistrationError},
};
use pflex_proto::{
    grpc_error_status::Reason,
    ids::{ClusterGeneration, DeviceId, DeviceUuid, Incarnation, ProcessId, Revision, SdsId},
    pb::{self, ComponentKind, KnownDevice, RegisterRequest, RegisteredDevice},
    sizes_and_chunk_to_pg::CHUNK_SIZE,
};

use super::{
    SdsConfig, SdsError,
    cluster_id_and_generation::Identity,
    devices::{Devices, MdmDeviceRecord, OpenContext, OpenDevice, RefusedDevice},
    recovery::{map_catalog, report_pg_configs::Reporter},
};
use crate::store::DeviceCatalog;

/// Delay between attempts to report to a restored cluster, or to register the devices.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Interval between offers of this server's saved cluster map (the catalog) while the MDM has not answered the first
/// registration step.
const OFFER_INTERVAL: Duration = Duration::from_secs(1);
/// Rejections that may be due to one device, such as an unknown pool. Waiting them out would hold up the other devices.
const DEVICE_REJECTIONS: &[Reason] =
    &[Reason::NotFound, Reason::AlreadyExists, Reason::InUse, Reason::Precondition, Reason::LimitReached];

/// The result of registering a server's devices with the MDM.
pub(super) struct RegisteredDevices {
    /// The ids that the MDM assigned to the devices, in the order in which the devices were passed.
    pub(super) ids: Vec<DeviceId>,
    /// The revision of the first cluster map that has the registration of this server's devices.
    pub(super) registered: Revision,
    /// The cluster generation (raised by each restore from backup) that this server has now joined.
    pub(super) generation: ClusterGeneration,
    /// The server's devices as registered with the MDM, with their assigned ids.
    pub(super) rows: Vec<RegisteredDevice>,
}

fn row(OpenDevice { file, store, opened }: &OpenDevice) -> RegisteredDevice {
    RegisteredDevice {
        uuid: opened.superblock.uuid.as_bytes().to_vec(),
        incarnation: opened.superblock.incarnation.0,
        capacity_bytes: u64::from(store.stats().units_total) * u64::from(CHUNK_SIZE),
        device_id: opened.superblock.device.0,
        path: file.path.display().to_string(),
        empty: opened.reinitialized,
        pool: file.pool.clone(),
        pg_count: opened.pg_count.map_or(0, |count| count.pg_count),
        sorted_pool_id: opened.pg_count.map_or(0, |count| count.pool.0),
    }
}

/// Whether the MDM must find the pool that the device's entry names.
fn needs_pool(device: &OpenDevice) -> bool {
    device.opened.superblock.device == DeviceId(0) && !device.file.pool.is_empty()
}

/// The server process that registers, and its MDM client.
pub(super) struct Registration<'a> {
    pub(super) config: &'a SdsConfig,
    pub(super) client: &'a MdmClient,
    pub(super) process: ProcessId,
    pub(super) addresses: pb::Addresses,
    /// The newest generation of a restored cluster that was offered this server's saved cluster map (the catalog); 0 if
    /// none.
    pub(super) offered_to: AtomicU64,
    /// Set once the devices are open, and can no longer be read by their paths.
    pub(super) open_catalogs: OnceLock<Vec<DeviceCatalog>>,
}

impl Registration<'_> {
    /// Fetches the cluster id, this server's id and the last registered incarnation of its devices, before any device
    /// is opened. Registers nothing: the cluster keeps its records of this server's devices, so that a restart does not
    /// evict their replicas (safety rule S2).
    pub(super) async fn introduce(&self, identity: &mut Identity) -> Result<OpenContext, SdsError> {
        let introduced = self.introduction(identity).await;
        let Registered { cluster, reply } = introduced.map_err(|error| self.to_sds_error(error))?;
        identity.save_cluster(cluster)?;
        let to_record = |device: KnownDevice| {
            // Device records with an invalid uuid are skipped: they match no device here.
            let mdm_records = MdmDeviceRecord {
                incarnation: Incarnation(device.incarnation),
                journal_groups: device.journal_groups,
                accept_stale: device.as_it_is,
            };
            Some((DeviceUuid::from_slice(&device.uuid).ok()?, mdm_records))
        };
        let mdm_records = reply.devices.into_iter().filter_map(to_record).collect();
        let removed_below = DeviceId(reply.removed_below);
        let removed_above = (reply.removed_above != 0).then_some(DeviceId(reply.removed_above));
        Ok(OpenContext {
            cluster,
            sds: SdsId(reply.id),
            generation: ClusterGeneration(reply.cluster_generation),
            mdm_records,
            removed_below,
            removed_above,
            other_devices: reply.other_device_ids.into_iter().map(DeviceId).collect(),
            to_reinitialize: BTreeSet::new(),
            memory: None,
            silent: Vec::new(),
        })
    }

    /// Registers the opened devices, after sending any reports that a restored cluster is waiting for. From then on the
    /// server follows that cluster generation and no older one.
    ///
    /// If the MDM rejects them, the new devices that name a pool are left to hot-add, so that the others can serve. If
    /// that is all of them, one registers first. A registration without devices would not do: it could displace an
    /// active server of the same name.
    pub(super) async fn register_devices(
        &self,
        identity: &mut Identity,
        Devices { open, refused, .. }: &mut Devices,
    ) -> Result<RegisteredDevices, SdsError> {
        self.open_catalogs.get_or_init(|| open.iter().filter_map(|device| device.store.catalog()).collect());
        let mut logged = String::new();
        loop {
            let may_defer = open.iter().any(needs_pool) && !open.iter().all(needs_pool);
            let may_choose = open.iter().all(needs_pool) && open.iter().any(|it| it.file.pool != open[0].file.pool);
            let final_reasons = if may_defer || may_choose { DEVICE_REJECTIONS } else { &[] };
            let why = match self.try_register_devices(identity, open, final_reasons).await {
                Ok(registered) => return registered,
                Err(RegistrationError::Refused { why }) if may_defer => {
                    tracing::warn!(why, "registering without the new devices that name a pool");
                    let deferred = open.extract_if(.., |device| needs_pool(device));
                    refused.extend(deferred.map(|device| RefusedDevice::rejected(device.file, &why)));
                    continue;
                }
                Err(RegistrationError::Refused { why }) if may_choose => {
                    if let Some(registered) = self.register_any(identity, open).await? {
                        tracing::warn!(why, "registered one device; the others are added one by one");
                        refused.extend(open.drain(1..).map(|device| RefusedDevice::rejected(device.file, &why)));
                        return Ok(registered);
                    }
                    why
                }
                Err(RegistrationError::ReportFirst { why }) => why,
                Err(error) => return Err(self.to_sds_error(error)),
            };
            if why != logged {
                tracing::warn!(why = without_repeated_kind(&why), "cannot register the devices yet");
                logged = why;
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Registers only the first device that the MDM accepts, if any, and moves it to the front.
    async fn register_any(
        &self,
        identity: &mut Identity,
        open: &mut [OpenDevice],
    ) -> Result<Option<RegisteredDevices>, SdsError> {
        for index in 0..open.len() {
            let outcome = self.try_register_devices(identity, &open[index..=index], DEVICE_REJECTIONS).await;
            match outcome {
                Ok(registered) => {
                    open.swap(0, index);
                    return registered.map(Some);
                }
                Err(RegistrationError::Refused { .. } | RegistrationError::ReportFirst { .. }) => {}
                Err(error) => return Err(self.to_sds_error(error)),
            }
        }
        Ok(None)
    }

    async fn try_register_devices(
        &self,
        identity: &mut Identity,
        open: &[OpenDevice],
        final_reasons: &[Reason],
    ) -> Result<Result<RegisteredDevices, SdsError>, RegistrationError> {
        let Registered { reply: introduced, .. } = self.introduction(identity).await?;
        self.prepare(&introduced, open).await?;
        let mut rows: Vec<_> = open.iter().map(row).collect();
        let Registered { cluster, reply } = self.register(identity, Some(rows.clone()), final_reasons).await?;
        if reply.device_ids.len() != open.len() {
            let why = format!("the MDM returned device ids for {} of {} devices", reply.device_ids.len(), open.len());
            return Ok(Err(SdsError::Refused { name: self.config.name.clone(), why }));
        }
        let generation = ClusterGeneration(reply.cluster_generation);
        if let Err(error) = identity.save_generation(cluster, generation) {
            return Ok(Err(error));
        }
        for (row, id) in rows.iter_mut().zip(&reply.device_ids) {
            row.device_id = *id;
        }
        let ids = reply.device_ids.into_iter().map(DeviceId).collect();
        Ok(Ok(RegisteredDevices { ids, registered: Revision(reply.revision), generation, rows }))
    }

    /// Checks that the opened devices are still this server's, and sends the reports that a restored cluster awaits.
    async fn prepare(&self, introduced: &pb::RegisterReply, open: &[OpenDevice]) -> Result<(), RegistrationError> {
        let mut ids = open.iter().map(|device| device.opened.superblock.device);
        if let Some(id) = ids.find(|id| introduced.other_device_ids.contains(&id.0)) {
            let why = format!("device {id} belongs to another server now; remove it from the configuration");
            return Err(RegistrationError::Refused { why });
        }
        if introduced.awaited {
            let generation = ClusterGeneration(introduced.cluster_generation);
            let client = self.client;
            let name = self.config.name.as_str();
            let process = self.process;
            let reporter = Reporter { client, name, process, generation };
            for device in open {
                let reported = reporter.report(device).await;
                reported.map_err(|error| RegistrationError::ReportFirst { why: error.to_string() })?;
            }
            tracing::debug!(%generation, "reported the placement groups to the restored cluster");
        }
        Ok(())
    }

    /// Registers one more device alongside those that this process has already registered.
    pub(super) async fn register_added_device(
        &self,
        identity: &Identity,
        rows: &mut Vec<RegisteredDevice>,
        open: &OpenDevice,
    ) -> Result<(DeviceId, Revision), SdsError> {
        let introduced = self.introduction(identity).await.map_err(|error| self.to_sds_error(error))?.reply;
        self.prepare(&introduced, std::slice::from_ref(open)).await.map_err(|error| self.to_sds_error(error))?;
        let all: Vec<_> = rows.iter().cloned().chain([row(open)]).collect();
        let registered = self.register(identity, Some(all.clone()), DEVICE_REJECTIONS).await;
        let Registered { reply, .. } = registered.map_err(|error| self.to_sds_error(error))?;
        let Some(id) = reply.device_ids.last().copied().filter(|_| reply.device_ids.len() == all.len()) else {
            let why = format!("the MDM returned device ids for {} of {} devices", reply.device_ids.len(), all.len());
            return Err(SdsError::Refused { name: self.config.name.clone(), why });
        };
        *rows = all;
        if let Some(row) = rows.last_mut() {
            row.device_id = id;
        }
        Ok((DeviceId(id), Revision(reply.revision)))
    }

    /// Registers devices that this process has already registered, with new capacities. Their PGs do not change.
    pub(super) async fn register_again(
        &self,
        identity: &Identity,
        rows: Vec<RegisteredDevice>,
    ) -> Result<Revision, SdsError> {
        let registered = self.register(identity, Some(rows), DEVICE_REJECTIONS).await;
        Ok(Revision(registered.map_err(|error| self.to_sds_error(error))?.reply.revision))
    }

    /// Introduces this server. A restored cluster gets the catalog first, because it may not know the server or its
    /// devices.
    async fn introduction(&self, identity: &Identity) -> Result<Registered, RegistrationError> {
        loop {
            let offered_to = self.offered_to.load(Ordering::Relaxed);
            let introduced = tokio::select! {
                biased;
                introduced = self.register(identity, None, &[]) => introduced,
                never = self.keep_offering(identity) => match never {},
            };
            let is_final = match &introduced {
                Ok(Registered { reply, .. }) => reply.cluster_generation <= identity.generation().0.max(offered_to),
                // With TLS, a cluster refuses the certificate of a server that it does not know.
                Err(error) => !matches!(error, RegistrationError::Refused { .. }),
            };
            if is_final || identity.cluster().is_none() {
                return introduced;
            }
            match self.offer_catalog(identity).await {
                Ok(()) if self.offered_to.load(Ordering::Relaxed) == offered_to => return introduced,
                Ok(()) => {}
                Err(error) => {
                    tracing::warn!(%error, "cannot send the catalog (saved cluster map) to the restored cluster yet");
                    tokio::time::sleep(RETRY_DELAY).await;
                }
            }
        }
    }

    /// Keeps offering this server's saved cluster map (the catalog) to the MDM. If a restored cluster does not know
    /// this server, registration is retried until some server's catalog has added it.
    async fn keep_offering(&self, identity: &Identity) -> Infallible {
        loop {
            tokio::time::sleep(OFFER_INTERVAL).await;
            if identity.cluster().is_some() {
                // Ignore the error: the registration that runs alongside logs why the MDMs do not answer.
                drop(self.offer_catalog(identity).await);
            }
        }
    }

    async fn offer_catalog(&self, identity: &Identity) -> Result<(), MdmError> {
        let followed = identity.generation().max(ClusterGeneration(self.offered_to.load(Ordering::Relaxed)));
        let copies = map_catalog::Copies { cluster: identity.cluster(), open: self.open_catalogs.get().cloned() };
        if let Some(generation) = map_catalog::offer(self.config, copies, self.client, self.process, followed).await? {
            self.offered_to.store(generation.0, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Registers `devices`, or only introduces the server if that is `None`. Retries until success, a permanent
    /// error, or a rejection for one of `final_reasons`.
    async fn register(
        &self,
        identity: &Identity,
        devices: Option<Vec<RegisteredDevice>>,
        final_reasons: &[Reason],
    ) -> Result<Registered, RegistrationError> {
        let request = RegisterRequest {
            request: None,
            kind: ComponentKind::Sds.into(),
            name: self.config.name.clone(),
            process_id: self.process.as_bytes().to_vec(),
            addresses: Some(self.addresses.clone()),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            introduce: devices.is_none(),
            host: Some(host_and_process_info::info()),
            registrations_seen: 0,
            devices: devices.unwrap_or_default(),
            cluster_id: Vec::new(),
            cluster_generation: 0,
            follows_doubling: true,
            follows_layers: true,
            followed_ms_ago: None,
            networks: Vec::new(),
        };
        registration::register_unless(self.client, identity.cluster(), identity.generation(), request, final_reasons)
            .await
    }

    fn to_sds_error(&self, error: RegistrationError) -> SdsError {
        let name = self.config.name.clone();
        match error {
            RegistrationError::OtherCluster { ours, theirs } => {
                let members = self.config.mdm.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
                SdsError::OtherCluster { dir: self.config.data_dir.clone(), ours, members, theirs }
            }
            RegistrationError::Refused { why } | RegistrationError::ReportFirst { why } => {
                SdsError::Refused { name, why }
            }
            RegistrationError::Superseded { why } => SdsError::Superseded { name, why },
        }
    }
}
