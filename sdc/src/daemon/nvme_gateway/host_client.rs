//! The IO engine with which a gateway acts for one NVMe host, under that host's client id.
//!
//! Each claim is like a new process of that client: it has its own tokens, sessions and write ids. So no request of an
//! earlier claim can use the tokens of a later one, even in the same gateway (safety rule S28).

use std::{
    collections::HashMap,
    sync::{Arc, PoisonError, RwLock},
    time::Duration,
};

use pflex_common::{
    map::{ClusterMap, Watcher},
    mdm::{CallTimeouts, MdmClient, MdmError},
    net::TlsContext,
    registration::Takeover,
};
use pflex_proto::{
    ids::{ClusterId, ProcessId, SdcId, VolumeId},
    pb::{ClaimHostRequest, gateways_client::GatewaysClient},
};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tracing::debug;

use crate::{
    block::{BlockBackend as _, IoError},
    daemon::{MappedVolumes, exports, mdm_requests::LeaderTokens},
    engine::{Identity, Routes, TokenKeeper, qos_and_stats_backend::MeteredBackend},
    nvme::Claim,
};

/// Outlasts an election or a slow commit. After that, another gateway may have a better connection to the MDMs.
const CLAIM_TIMEOUTS: CallTimeouts =
    CallTimeouts { deadline: Duration::from_secs(10), attempt: Duration::from_secs(3) };
const CLAIM_RETRY_DELAY: Duration = Duration::from_millis(50);
/// How long the cluster map may take to show a namespace's volume.
const MAP_TIMEOUT: Duration = Duration::from_secs(5);

/// What a gateway needs to act for hosts.
#[derive(Clone)]
pub(crate) struct HostClients {
    pub(in crate::daemon) mdm: MdmClient,
    pub(in crate::daemon) cluster: ClusterId,
    /// The gateway's own volumes.
    pub(in crate::daemon) gateway: Arc<MappedVolumes>,
    pub(in crate::daemon) map: Watcher,
    pub(in crate::daemon) tls: TlsContext,
}

/// A host's access to its volumes, until another controller claims the host.
pub(crate) struct HostClient {
    volumes: Arc<MappedVolumes>,
    /// The open volumes, each with the token that is cancelled when it is unmapped.
    backends: RwLock<HashMap<VolumeId, (Arc<MeteredBackend>, CancellationToken)>>,
    lost: CancellationToken,
}

impl HostClients {
    pub(crate) const fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// Returns once no storage server orders the requests of the host's earlier claims.
    pub(crate) async fn claim(&self, host: SdcId) -> Result<Arc<HostClient>, MdmError> {
        let process = ProcessId(uuid::Uuid::new_v4());
        let call = |connection| {
            let process_id = process.as_bytes().to_vec();
            let request = ClaimHostRequest {
                sdc_id: self.gateway.client_id().0,
                host_id: host.0,
                process_id,
                reports_disconnects: true,
            };
            async move { GatewaysClient::new(connection).claim(request).await }
        };
        loop {
            let reply = self.mdm.read(CLAIM_TIMEOUTS, call).await?;
            if reply.waiting_for.is_empty() || reply.tokens_expire_ms == 0 {
                return Ok(self.start(Identity {
                    cluster: self.cluster,
                    sdc: host,
                    process,
                    boot: reply.claims.into(),
                }));
            }
            debug!(%host, servers = ?reply.waiting_for, "waiting until the earlier path of an NVMe host is fenced");
            sleep(CLAIM_RETRY_DELAY).await;
        }
    }

    fn start(&self, identity: Identity) -> Arc<HostClient> {
        let engine = self.gateway.engine().for_host(identity, Arc::new(Routes::new(&self.tls)));
        let keeper = Arc::<TokenKeeper>::default();
        let takeover = Takeover::default();
        let lost = CancellationToken::new();
        let volumes =
            Arc::new(MappedVolumes::new(engine, Arc::clone(&keeper), identity.sdc, self.gateway.keys().clone()));
        let tokens = LeaderTokens::for_host(self.mdm.clone(), identity, takeover.clone(), Arc::clone(&volumes));
        let client =
            Arc::new(HostClient { volumes: Arc::clone(&volumes), backends: RwLock::default(), lost: lost.clone() });
        let mut map = self.map.clone();
        let mut followed = self.map.clone();
        let handle = Arc::downgrade(&client);
        volumes.apply_map(followed.borrow_and_update().as_deref());
        let active = self.gateway.hosts().clone();
        active.add(&volumes);
        tokio::spawn(async move {
            let is_superseded = |map: &Option<Arc<ClusterMap>>| {
                let role = map.as_ref().and_then(|map| map.sdcs.get(&identity.sdc)?.nvme);
                role.is_some_and(|role| u64::from(role.claims) > identity.boot)
            };
            tokio::select! {
                () = keeper.run(tokens, lost.clone()) => {}
                () = exports::follow(Arc::clone(&volumes), followed, lost.clone()) => {}
                () = takeover.declared() => {}
                _ = map.wait_for(is_superseded) => {}
            }
            lost.cancel();
            active.remove(&volumes);
            volumes.engine().close_all();
            if let Some(client) = handle.upgrade() {
                let backends = client.backends.read().unwrap_or_else(PoisonError::into_inner);
                backends.values().for_each(|(backend, _)| backend.hang_up());
            }
        });
        client
    }
}

impl HostClient {
    pub(crate) fn is_lost(&self) -> bool {
        self.lost.is_cancelled()
    }

    /// Returns the backend of a volume that is open.
    pub(crate) fn backend(&self, volume: VolumeId) -> Option<Arc<MeteredBackend>> {
        let backends = self.backends.read().unwrap_or_else(PoisonError::into_inner);
        backends.get(&volume).filter(|(_, unmapped)| !unmapped.is_cancelled()).map(|(backend, _)| Arc::clone(backend))
    }

    pub(crate) async fn open(&self, id: VolumeId) -> Result<Arc<MeteredBackend>, IoError> {
        let unmapped = || IoError::Unmapped(format!("volume {id}"));
        let mapped = self.volumes.wait_for(MAP_TIMEOUT, || self.volumes.get(id).0).await.ok_or_else(unmapped)?;
        let cipher = self.volumes.cipher_with_reload(&mapped).await.map_err(IoError::Failed)?;
        let (backend, ended) = self.volumes.backend(&mapped, cipher).ok_or_else(unmapped)?;
        if self.is_lost() {
            // Opening has created the engine's volume again.
            self.volumes.engine().close_all();
            return Err(IoError::ShuttingDown);
        }
        let mut backends = self.backends.write().unwrap_or_else(PoisonError::into_inner);
        backends.retain(|_, (_, unmapped)| !unmapped.is_cancelled());
        Ok(Arc::clone(&backends.entry(id).or_insert((Arc::new(backend.with_explicit_admission()), ended)).0))
    }
}

impl Claim for HostClient {
    async fn lost(&self) {
        self.lost.cancelled().await;
    }
}

impl Drop for HostClient {
    fn drop(&mut self) {
        self.lost.cancel();
    }
}
