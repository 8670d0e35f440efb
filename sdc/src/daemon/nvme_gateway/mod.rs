//! Runs the NVMe target while the MDMs have this client as a gateway.

mod active_hosts;
mod host_client;

use std::{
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
    /// The assignment's digest, the map's revision and the keys with which all volumes could last be opened.
    keys_checked: Option<(u64, Revision, Vec<u64>)>,
}

/// Must run on the runtime of block IO. At the shutdown, the hosts are first moved to other gateways.
pub(super) async fn run(clients: HostClients, busy_poll: Duration, shutdown: Shutdown) {
    let (assignment, polled_at, problem) = Default::default();
    let mut gateway = Gateway { clients, busy_poll, assignment, polled_at, running: None, problem, keys_checked: None };
    while shutdown.run_until_cancelled(gateway.poll()).await.is_some() {
        gateway.apply().await;
    }
    gateway.stop().await;
}

impl Gateway {
    /// Updates the assignment. Without the MDMs the last one stays, and so do the hosts' connections.
    async fn poll(&mut self) {
        let (sdc, mut map) = (self.clients.gateway.client_id(), self.clients.map.clone());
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
            problem: Some(self.problem.clone())
                .filter(|it| !it.is_empty())
                .or_else(|| self.missing_key())
                .unwrap_or_default(),
        };
        let call = |connection| {
            let poll = poll.clone();
            async move { GatewaysClient::new(connection).max_decoding_message_size(MAX_ASSIGNMENT_BYTES).poll(poll).await }
        };
        let sent = Some(Instant::now());
        match self.clients.mdm.read(POLL_TIMEOUTS, call).await {
            Ok(assignment) if assignment.digest == poll.digest => self.polled_at = sent,
            Ok(assignment) => (self.assignment, self.polled_at) = (Arc::new(assignment), sent),
            Err(error) => {
                debug!(%error, "cannot get the NVMe hosts from the MDM");
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }

    /// Describes a host's encrypted volume that this gateway cannot open. A standby must report it before it is needed.
    fn missing_key(&mut self) -> Option<String> {
        let map = self.clients.map.borrow().clone()?;
        let inputs = Some((self.assignment.digest, map.revision, self.clients.gateway.keys().fingerprints()));
        if self.keys_checked == inputs {
            return None;
        }
        let mut namespaces = self.assignment.hosts.iter().flat_map(|host| &host.namespaces);
        let problem = namespaces.find_map(|namespace| {
            let volume = map.volumes.get(&VolumeId(namespace.volume_id)).filter(|it| !it.wrapped_key.is_empty())?;
            let why = self.clients.gateway.keys().unwrap(&volume.wrapped_key).err()?;
            Some(format!("it cannot open volume {} for its hosts: {why}", volume.name))
        });
        self.keys_checked = inputs.filter(|_| problem.is_none());
        problem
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
