//! A cluster of in-process MDM daemons on loopback ports.

use std::{sync::Mutex, time::Duration};

use pflex_common::{
    mdm::{CallTimeouts, MdmClient, MdmError},
    net::{Dial as _, Endpoint, TlsContext},
    shutdown::Shutdown,
};
use pflex_mdm::daemon::{self, DaemonError, JoinFile, Limits, MdmConfig, MdmConfigFile, MemberFile};
use pflex_mdm_raft::FaultInjector;
use pflex_proto::{
    ids::{ClusterId, MdmId, StoreUuid},
    pb::{
        ChangeSettingsRequest, ClusterStatus, ClusterStatusRequest, CreateDomainRequest, CreatePoolRequest,
        CreateSdcRequest, CreateVolumeRequest, ListRequest, MapVolumeRequest, SettingChange, Volume,
        admin_client::AdminClient, cluster_client::ClusterClient, insight_client::InsightClient,
    },
};
use tempfile::TempDir;
use tokio::task::JoinHandle;
use uuid::Uuid;

use crate::testing::ports;

pub(crate) const TIMEOUT: CallTimeouts = CallTimeouts::within(Duration::from_secs(20));
pub(crate) const GIB: u64 = 1 << 30;

pub(crate) struct Member {
    pub(crate) file: MdmConfigFile,
    /// Injects faults into this member's Raft traffic.
    pub(crate) fault_injector: FaultInjector,
    _dir: TempDir,
    running: Option<(Shutdown, JoinHandle<Result<(), DaemonError>>)>,
}

impl Member {
    pub(crate) fn start(&mut self) {
        pflex_common::net::raise_file_limit();
        let shutdown = Shutdown::new();
        let config = MdmConfig::try_from(self.file.clone()).unwrap().with_fault_injector(self.fault_injector.clone());
        // A test may end, and delete the directories, while its MDMs still run.
        let mark = self.file.data_dir.join("raft.db/synced-up-to");
        let config = config.with_fatal_hook(pflex_mdm_raft::FatalHook::new(move |reason| {
            if mark.exists() {
                pflex_mdm_raft::stop_process(reason);
            }
        }));
        let task = tokio::spawn(daemon::run(config, TlsContext::plaintext(), shutdown.clone()));
        self.running = Some((shutdown, task));
    }

    /// Stops the test MDM cleanly, transferring leadership first.
    pub(crate) async fn stop(&mut self) {
        let (shutdown, task) = self.running.take().expect("runs");
        shutdown.cancel();
        task.await.unwrap().unwrap();
    }

    pub(crate) fn api(&self) -> Endpoint {
        if let Some(join) = &self.file.join {
            return join.api.clone();
        }
        self.file.members.iter().find(|member| member.id == self.file.id).unwrap().api.clone()
    }
}

/// The in-process MDMs of a test, and a client that has all their addresses.
pub(crate) struct Cluster {
    pub(crate) id: ClusterId,
    pub(crate) members: Mutex<Vec<Member>>,
    pub(crate) client: MdmClient,
}

impl Cluster {
    /// Starts `n` MDMs and waits until the cluster is bootstrapped.
    pub(crate) async fn start(n: u64) -> Self {
        Self::start_with_limits(n, Limits::default()).await
    }

    /// Starts a test cluster of `n` MDMs with the given limits on concurrent API requests.
    pub(crate) async fn start_with_limits(n: u64, limits: Limits) -> Self {
        Self::start_first(n, n, limits).await
    }

    /// Creates a cluster of `n` MDMs, and starts only the first `running` ones.
    pub(crate) async fn start_first(running: u64, n: u64, limits: Limits) -> Self {
        let id = ClusterId(Uuid::new_v4());
        let ports: Vec<u16> = (0..2 * n).map(|_| ports::claim()).collect();
        let files: Vec<MemberFile> = (1..=n)
            .zip(ports.chunks(2))
            .map(|(id, ports)| MemberFile {
                id: MdmId(id),
                api: Endpoint::new("127.0.0.1", ports[0]),
                raft: Endpoint::new("127.0.0.1", ports[1]),
                store: StoreUuid(Uuid::new_v4()),
            })
            .collect();
        let mut members = Vec::new();
        for member in &files {
            let dir = tempfile::tempdir().unwrap();
            let file = MdmConfigFile {
                cluster: id,
                id: member.id,
                data_dir: dir.path().join("store"),
                listen_api: None,
                listen_raft: None,
                members: files.clone(),
                join: None,
                limits,
            };
            daemon::init(&MdmConfig::try_from(file.clone()).unwrap()).unwrap();
            let mut member = Member { file, fault_injector: FaultInjector::default(), _dir: dir, running: None };
            if member.file.id.get() <= running {
                member.start();
            }
            members.push(member);
        }
        let client =
            MdmClient::new("test", files.iter().map(|member| member.api.clone()).collect(), &TlsContext::plaintext());
        client.set_cluster(id);
        let cluster = Self { id, members: Mutex::new(members), client };
        cluster.create_domain("d").await.unwrap();
        for member in files.iter().filter(|member| member.id.get() <= running) {
            wait_for_domain(&member.api).await;
        }
        cluster
    }

    pub(crate) async fn create_domain(&self, name: &str) -> Result<(), MdmError> {
        let created = self.client.write(TIMEOUT, |connection, request| {
            let message = CreateDomainRequest { request: Some(request), name: name.to_owned(), if_not_exists: false };
            async move { AdminClient::new(connection).create_domain(message).await }
        });
        created.await.map(drop)
    }

    pub(crate) async fn create_pool(&self, name: &str, pg_count: u32) {
        let created = self.client.write(TIMEOUT, |connection, request| {
            let message =
                CreatePoolRequest { request: Some(request), name: name.to_owned(), pg_count, ..Default::default() };
            async move { AdminClient::new(connection).create_pool(message).await }
        });
        created.await.unwrap();
    }

    pub(crate) async fn create_sdc(&self, name: &str) -> u32 {
        let created = self.client.write(TIMEOUT, |connection, request| {
            let message = CreateSdcRequest { request: Some(request), name: name.to_owned(), if_not_exists: false };
            async move { AdminClient::new(connection).create_sdc(message).await }
        });
        created.await.unwrap().id
    }

    pub(crate) async fn create_volume(&self, name: &str, size_bytes: u64) -> Result<Volume, MdmError> {
        let created = self.client.write(TIMEOUT, |connection, request| {
            let message =
                CreateVolumeRequest { request: Some(request), name: name.to_owned(), size_bytes, ..Default::default() };
            async move { AdminClient::new(connection).create_volume(message).await }
        });
        created.await
    }

    pub(crate) async fn map_volume(&self, volume: &str, sdc: &str) -> Volume {
        let mapped = self.client.write(TIMEOUT, |connection, request| {
            let message = MapVolumeRequest {
                request: Some(request),
                volume: volume.to_owned(),
                sdc: sdc.to_owned(),
                ..Default::default()
            };
            async move { AdminClient::new(connection).map_volume(message).await }
        });
        mapped.await.unwrap().volume.unwrap()
    }

    pub(crate) async fn set(&self, key: &str, value: u64) {
        let changed = self.client.write(TIMEOUT, |connection, request| {
            let changes = vec![SettingChange { key: key.into(), value, to_default: false }];
            let message = ChangeSettingsRequest { request: Some(request), changes };
            async move { InsightClient::new(connection).change_settings(message).await }
        });
        changed.await.unwrap();
    }

    /// Balancing begins seconds after the servers start, and raises the epochs that a test compares or proposes.
    pub(crate) async fn postpone_balancing(&self) {
        self.set("lead.return_ms", 3_600_000).await;
    }

    pub(crate) async fn status(&self) -> ClusterStatus {
        let query = self.client.read(TIMEOUT, |connection| async move {
            ClusterClient::new(connection).status(ClusterStatusRequest { stale: false }).await
        });
        query.await.unwrap()
    }

    /// Stops the leader and returns its index in `members`.
    pub(crate) async fn stop_leader(&self) -> usize {
        let leader = self.status().await.leader;
        let at = usize::try_from(leader).unwrap() - 1;
        let mut member = self.members.lock().unwrap().remove(at);
        member.stop().await;
        self.members.lock().unwrap().insert(at, member);
        at
    }

    /// Starts an MDM that waits to be added, and returns its API address.
    pub(crate) fn join(&self, id: u64) -> Endpoint {
        self.start_joining(self.joining_member(id, self.client.members()))
    }

    /// Starts an MDM that waits to be added to the cluster but cannot reach any existing member.
    pub(crate) fn join_without_peers(&self, id: u64) -> Endpoint {
        self.start_joining(self.joining_member(id, vec![Endpoint::new("127.0.0.1", 1)]))
    }

    /// Starts a joining MDM that is expected to fail, and returns its error.
    pub(crate) async fn join_error(&self, id: u64) -> DaemonError {
        let member = self.joining_member(id, self.client.members());
        let config = MdmConfig::try_from(member.file.clone()).unwrap();
        daemon::run(config, TlsContext::plaintext(), Shutdown::new()).await.unwrap_err()
    }

    pub(crate) fn joining_member(&self, id: u64, mdm: Vec<Endpoint>) -> Member {
        let [api, raft] = [(); 2].map(|()| Endpoint::new("127.0.0.1", ports::claim()));
        let dir = tempfile::tempdir().unwrap();
        let file = MdmConfigFile {
            cluster: self.id,
            id: MdmId(id),
            data_dir: dir.path().join("store"),
            listen_api: None,
            listen_raft: None,
            members: vec![],
            join: Some(JoinFile { api, raft, mdm, store: None, spare: false }),
            limits: Limits::default(),
        };
        Member { file, fault_injector: FaultInjector::default(), _dir: dir, running: None }
    }

    fn start_joining(&self, mut member: Member) -> Endpoint {
        member.start();
        let api = member.api();
        self.members.lock().unwrap().push(member);
        api
    }

    /// Removes a member from the list, for the caller to stop. Dropping it deletes its directory.
    pub(crate) fn take_member(&self, id: u64) -> Member {
        let at = self.index_of(id);
        self.members.lock().unwrap().remove(at)
    }

    pub(crate) fn index_of(&self, id: u64) -> usize {
        self.members.lock().unwrap().iter().position(|member| member.file.id == MdmId(id)).unwrap()
    }

    pub(crate) fn restart(&self, at: usize) {
        self.members.lock().unwrap()[at].start();
    }

    pub(crate) async fn stop(self) {
        let members = std::mem::take(&mut *self.members.lock().unwrap());
        for mut member in members {
            if member.running.is_some() {
                member.stop().await;
            }
        }
    }
}

/// Waits until this member has caught up. A leader needs only a majority, so the last member may still be starting.
async fn wait_for_domain(api: &Endpoint) {
    let mut admin = AdminClient::new(api.channel(&TlsContext::plaintext()));
    let stale = ListRequest { stale: true, ..Default::default() };
    while admin.list_domains(stale.clone()).await.map_or(0, |reply| reply.into_inner().domains.len()) == 0 {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}
