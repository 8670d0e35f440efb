//! Runs the NVMe target while the MDMs have this client as a gateway.

mod active_hosts;
mod host_client;

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use pflex_common::{
    map::ClusterMap,
    mdm::CallTimeouts,
    net::{self, Endpoint},
    shutdown::Shutdown,
};
use pflex_proto::{
    ids::{Revision, VolumeId},
    nvme::MAX_LOCKED_VOLUMES,
    pb::{GatewayAssignment, GatewayPoll, NvmeGateway, gateways_client::GatewaysClient},
};
use tracing::{debug, info, warn};

pub(super) use self::active_hosts::ActiveHosts;
pub(crate) use self::host_client::{HostClient, HostClients};
use crate::nvme::Target;

/// A poll is held for a second.
const POLL_TIMEOUTS: CallTimeouts = CallTimeouts { deadline: Duration::from_secs(10), attempt: Duration::from_secs(3) };
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// Room for the most hosts with the most namespaces.
const MAX_ASSIGNMENT_BYTES: usize = 64 << 20;

struct Gateway {
    clients: HostClients,
    busy_poll: Duration,
    assignment: Arc<GatewayAssignment>,
    /// When the last poll was sent that the MDMs answered.
    polled_at: Option<Instant>,
    /// The target, and the settings with which it was started.
    running: Option<(NvmeGateway, Arc<Target>)>,
    /// Why the target is not running.
    problem: String,
    /// The assignment's digest, the map's revision and the keys with which `locked` was found.
    keys_checked: Option<(u64, Revision, Vec<u64>)>,
    /// The hosts' volumes that this gateway cannot open, each with a description.
    locked: BTreeMap<u64, String>,
}

/// Must run on the runtime of block IO. At the shutdown, the hosts are first moved to other gateways.
pub(super) async fn run(clients: HostClients, busy_poll: Duration, shutdown: Shutdown) {
    let (assignment, polled_at, problem, locked) = Default::default();
    let mut gateway =
        Gateway { clients, busy_poll, assignment, polled_at, running: None, problem, keys_checked: None, locked };
    while shutdown.run_until_cancelled(gateway.poll()).await.is_some() {
        gateway.check_keys().await;
        gateway.apply().await;
    }
    gateway.stop().await;
}

impl Gateway {
    /// Updates the assignment. Without the MDMs the last one stays, and so do the hosts' connections.
    async fn poll(&mut self) {
        let sdc = self.clients.gateway.client_id();
        let mut map = self.clients.map.clone();
        let is_gateway = |map: &Option<Arc<ClusterMap>>| {
            map.as_ref().and_then(|map| map.sdcs.get(&sdc)?.nvme).is_some_and(|role| role.is_gateway)
        };
        if self.running.is_none() && map.wait_for(is_gateway).await.is_err() {
            return std::future::pending().await;
        }
        let poll = GatewayPoll {
            sdc_id: sdc.0,
            digest: self.assignment.digest,
            connected_hosts: self.running.as_ref().map(|(_, target)| target.connected_hosts()).unwrap_or_default(),
            disconnected_hosts: self
                .running
                .as_ref()
                .map(|(_, target)| target.disconnected_hosts())
                .unwrap_or_default(),
            is_listening: self.running.is_some(),
            knows_host_options: true,
            refusals: self.running.as_ref().map(|(_, target)| target.refusals()).unwrap_or_default(),
            locked_volumes: self.locked.keys().copied().take(MAX_LOCKED_VOLUMES).collect(),
            problem: Some(self.problem.clone())
                .filter(|it| !it.is_empty())
                .or_else(|| self.locked.values().next().cloned())
                .unwrap_or_default(),
        };
        let call = |connection| {
            let poll = poll.clone();
            async move { GatewaysClient::new(connection).max_decoding_message_size(MAX_ASSIGNMENT_BYTES).poll(poll).await }
        };
        let sent = Some(Instant::now());
        match self.clients.mdm.read(POLL_TIMEOUTS, call).await {
            Ok(GatewayAssignment { digest, listening_gateways, .. }) if digest == poll.digest => {
                if listening_gateways != self.assignment.listening_gateways {
                    Arc::make_mut(&mut self.assignment).listening_gateways = listening_gateways;
                }
                self.polled_at = sent;
            }
            Ok(assignment) => (self.assignment, self.polled_at) = (Arc::new(assignment), sent),
            Err(error) => {
                debug!(%error, "cannot get the NVMe hosts from the MDM");
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }

    /// Marks the namespaces whose key this gateway lacks, before any host sees them.
    async fn check_keys(&mut self) {
        let namespaces = || self.assignment.hosts.iter().flat_map(|host| &host.namespaces);
        if self.keys_checked.as_ref().is_none_or(|(digest, ..)| *digest != self.assignment.digest) {
            let has_all = |map: &Option<Arc<ClusterMap>>| {
                map.as_ref().is_some_and(|map| namespaces().all(|it| map.volumes.contains_key(&VolumeId(it.volume_id))))
            };
            drop(tokio::time::timeout(RETRY_DELAY, self.clients.map.clone().wait_for(has_all)).await);
        }
        let (Some(map), keys) = (self.clients.map.borrow().clone(), self.clients.gateway.keys()) else { return };
        let inputs = Some((self.assignment.digest, map.revision, keys.fingerprints()));
        if self.keys_checked == inputs {
            return;
        }
        let locked = namespaces().filter_map(|namespace| {
            let volume = map.volumes.get(&VolumeId(namespace.volume_id)).filter(|it| !it.wrapped_key.is_empty())?;
            let why = keys.unwrap(&volume.wrapped_key).err()?;
            Some((namespace.volume_id, format!("it cannot open volume {} for its hosts: {why}", volume.name)))
        });
        self.locked = locked.collect();
        self.keys_checked = inputs;
        if namespaces().any(|it| it.lacks_key != self.locked.contains_key(&it.volume_id)) {
            let namespaces = Arc::make_mut(&mut self.assignment).hosts.iter_mut().flat_map(|host| &mut host.namespaces);
            namespaces.for_each(|it| it.lacks_key = self.locked.contains_key(&it.volume_id));
        }
    }

    async fn apply(&mut self) {
        let own = self.assignment.gateways.iter().find(|gateway| gateway.sdc_id == self.clients.gateway.client_id().0);
        let wanted = own.map(|own| NvmeGateway { client: String::new(), ..own.clone() });
        if self.running.as_ref().map(|(settings, _)| settings) != wanted.as_ref() {
            self.stop().await;
            let started = match wanted {
                Some(settings) => self.start(settings).await,
                None => Ok(()),
            };
            let problem = started.err().map(|error| format!("{error:#}")).unwrap_or_default();
            if problem != self.problem && !problem.is_empty() {
                warn!(problem, "cannot start the NVMe gateway");
            }
            self.problem = problem;
        } else if let Some((_, target)) = &self.running {
            target.update(Arc::clone(&self.assignment), self.polled_at);
        }
    }

    async fn start(&mut self, settings: NvmeGateway) -> anyhow::Result<()> {
        let address: Endpoint = settings.address.parse()?;
        let discovery = Endpoint::new(address.host(), settings.discovery_port.try_into()?);
        let mut listeners = vec![net::listen("NVMe", &address).await?];
        if discovery != address {
            listeners.push(net::listen("NVMe discovery", &discovery).await?);
        }
        let target = Target::new(self.clients.clone(), settings.index.try_into()?, self.busy_poll);
        target.update(Arc::clone(&self.assignment), self.polled_at);
        listeners.into_iter().for_each(|listener| target.listen(listener));
        info!(%address, %discovery, "NVMe gateway started");
        self.running = Some((settings, target));
        Ok(())
    }

    async fn stop(&mut self) {
        if let Some((_, target)) = self.running.take() {
            target.stop().await;
            info!("NVMe gateway stopped");
        }
    }
}
