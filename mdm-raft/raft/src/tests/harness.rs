//! What the tests share: identities, commands, and a group of members on loopback sockets.

use std::{collections::BTreeMap, net::SocketAddr, time::Duration};

use openraft::{
    EntryPayload,
    storage::{IOFlushed, RaftLogStorage as _},
    type_config::TypeConfigExt as _,
};
use pflex_common::net::TlsContext;
use pflex_mdm_core::{
    command::{Body, Command, proto},
    state::State,
};
use pflex_proto::ids::{ClusterId, LogTime, MdmId, Revision, StoreUuid};
use tempfile::TempDir;
use tokio::net::TcpSocket;
use uuid::Uuid;

use crate::{
    FatalHook, FaultInjector, GroupConfig, MemberRecord, RaftGroup, StoreIdentity,
    log_store::LogStore,
    openraft_types::{Entry, Proposal, TypeConfig, log_id},
};

pub(super) const CLUSTER: ClusterId = ClusterId(Uuid::from_u128(0xc105));
const TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) fn identity(node: u64) -> StoreIdentity {
    StoreIdentity { cluster: CLUSTER, node: MdmId(node), store: StoreUuid(Uuid::from_u128(u128::from(node))) }
}

/// A fatal-error handler for tests in which no store may fail.
pub(super) fn no_failure() -> FatalHook {
    FatalHook::new(|reason| panic!("the store failed: {reason}"))
}

pub(super) fn bootstrap() -> Command {
    let cluster_id = CLUSTER.as_bytes().to_vec();
    Command::internal(
        0,
        Body::BootstrapCluster(proto::BootstrapCluster { cluster_id, secret: vec![7; 32], key_id: 1, founding: None }),
    )
}

pub(super) fn domain(name: &str) -> Command {
    Command::internal(0, Body::CreateDomain(proto::CreateDomain { name: name.into(), if_not_exists: true }))
}

pub(crate) fn entry(term: u64, index: u64) -> Entry {
    let proposal = Proposal { log_time: LogTime(index), command: domain(&format!("d{index}")).into() };
    Entry { log_id: log_id(term, index), payload: EntryPayload::Normal(proposal) }
}

/// Resolves when appended Raft log entries are synced to disk.
pub(super) type Synced = tokio::sync::oneshot::Receiver<Result<(), std::io::Error>>;

/// Appends entries to the Raft log without waiting for the disk sync.
pub(super) async fn append(store: &mut LogStore, entries: impl IntoIterator<Item = Entry>) -> std::io::Result<Synced> {
    let (sender, synced) = TypeConfig::oneshot();
    let entries: Vec<Entry> = entries.into_iter().collect();
    store.append(entries, IOFlushed::signal(sender)).await?;
    Ok(synced)
}

/// One member of a test Raft group, running or not.
pub(super) struct Member {
    pub(super) dir: TempDir,
    pub(super) identity: StoreIdentity,
    pub(super) address: SocketAddr,
    pub(super) fault_injector: FaultInjector,
    pub(super) group: Option<RaftGroup>,
    snapshot_after: u64,
    extra_election_ms: u64,
    /// Bound but not listening, so that the kernel does not reassign the port while the member is down.
    _port: TcpSocket,
}

impl Member {
    pub(super) async fn new(node: u64, snapshot_after: u64) -> Self {
        Self::create(node, snapshot_after, 0).await
    }

    /// Creates a Raft member that is slow to start elections, for [`Cluster::with_stable_leader`].
    pub(super) async fn with_long_election_timeout(node: u64, snapshot_after: u64) -> Self {
        Self::create(node, snapshot_after, 60_000).await
    }

    async fn create(node: u64, snapshot_after: u64, extra_election_ms: u64) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let identity = identity(node);
        RaftGroup::create_store(dir.path(), identity).unwrap();
        let port = TcpSocket::new_v4().unwrap();
        port.set_reuseaddr(true).unwrap();
        port.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let address = port.local_addr().unwrap();
        let fault_injector = FaultInjector::default();
        let mut member = Self {
            dir,
            identity,
            address,
            fault_injector,
            group: None,
            snapshot_after,
            extra_election_ms,
            _port: port,
        };
        member.start().await;
        member
    }

    pub(super) async fn start(&mut self) {
        let mut config = GroupConfig::new(CLUSTER, self.identity.node, self.address, &TlsContext::plaintext());
        config.fatal = no_failure();
        config.fault_injector = self.fault_injector.clone();
        config.snapshot_after = self.snapshot_after;
        config.extra_election_ms = self.extra_election_ms;
        config.propose_timeout = Duration::from_secs(3);
        // A killed member may still be closing its databases in the background, unlike a killed process.
        let deadline = std::time::Instant::now() + TIMEOUT;
        self.group = loop {
            match RaftGroup::open(self.dir.path(), config.clone()).await {
                Err(error) if format!("{error:?}").contains("InUse") && std::time::Instant::now() < deadline => {
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
                opened => break Some(opened.unwrap()),
            }
        };
    }

    /// Stops the member without a leadership transfer, which looks like a crash to the others.
    pub(super) async fn kill(&mut self) {
        self.group.take().expect("runs").stop().await;
    }

    pub(super) fn group(&self) -> &RaftGroup {
        self.group.as_ref().expect("runs")
    }

    pub(super) fn node(&self) -> MemberRecord {
        MemberRecord {
            raft_address: self.address.to_string(),
            api_address: format!("api-of-{}", self.identity.node),
            store: self.identity.store,
        }
    }
}

/// A Raft group whose members all run in the test process.
pub(super) struct Cluster(pub(super) Vec<Member>);

impl Cluster {
    /// Starts a Raft group and applies the cluster's bootstrap command.
    pub(super) async fn start(members: u64, snapshot_after: u64) -> Self {
        let mut cluster = Self(Vec::new());
        for node in 1..=members {
            cluster.0.push(Member::new(node, snapshot_after).await);
        }
        let first: BTreeMap<_, _> = cluster.0.iter().map(|member| (member.identity.node, member.node())).collect();
        cluster.0[0].group().bootstrap(first).await.unwrap();
        cluster.propose(bootstrap()).await;
        cluster
    }

    /// Starts three members with long election timeouts, so that the first stays leader. With default timeouts a stall
    /// of half a second can cause an election.
    pub(super) async fn with_stable_leader(snapshot_after: u64) -> Self {
        Self::with_stable_leader_of(3, snapshot_after).await
    }

    /// Like [`with_stable_leader`](Self::with_stable_leader), for any number of members.
    pub(super) async fn with_stable_leader_of(members: u64, snapshot_after: u64) -> Self {
        // Grow from one member: a first election among three may fail, and would be repeated only after a minute.
        let first = Member::with_long_election_timeout(1, snapshot_after).await;
        let group = first.group().clone();
        group.bootstrap([(MdmId(1), first.node())].into()).await.unwrap();
        let mut cluster = Self(vec![first]);
        cluster.propose(bootstrap()).await;
        for node in 2..=members {
            let member = Member::with_long_election_timeout(node, snapshot_after).await;
            group.add_learner(MdmId(node), member.node(), Some(TIMEOUT)).await.unwrap();
            cluster.0.push(member);
        }
        group.change_voters((1..=members).map(MdmId).collect()).await.unwrap();
        cluster
    }

    pub(super) fn running(&self) -> impl Iterator<Item = &RaftGroup> {
        self.0.iter().filter_map(|member| member.group.as_ref())
    }

    /// Waits until a running, reachable member is the leader, and returns its index.
    pub(super) async fn leader(&self) -> usize {
        until("a leader", || self.0.iter().position(|member| member.is_leader())).await
    }

    /// Retries `command` until a leader applies it. The command must be idempotent.
    pub(super) async fn propose(&self, command: Command) {
        let deadline = tokio::time::Instant::now() + TIMEOUT;
        loop {
            let leader = self.leader().await;
            match self.0[leader].group().propose(command.clone()).await {
                Ok(outcome) => {
                    assert_eq!(outcome.error(), None);
                    return;
                }
                Err(error) => assert!(tokio::time::Instant::now() < deadline, "no outcome: {error}"),
            }
        }
    }

    /// Retries a linearizable read until it succeeds. Also returns the index of the member that served it.
    pub(super) async fn read<T>(&self, query: impl Fn(&State) -> T) -> (usize, (Revision, T)) {
        let deadline = tokio::time::Instant::now() + TIMEOUT;
        loop {
            let leader = self.leader().await;
            match self.0[leader].group().read(&query).await {
                Ok(read) => return (leader, read),
                Err(error) => assert!(tokio::time::Instant::now() < deadline, "no read: {error}"),
            }
        }
    }

    pub(super) async fn propose_domains(&self, names: impl IntoIterator<Item = u64>) {
        for name in names {
            self.propose(domain(&format!("d{name}"))).await;
        }
    }

    /// Waits until every running member has the protection domain `name` in its state.
    pub(super) async fn wait_for_domain(&self, name: &str) {
        let all = || self.running().all(|group| has_domain(group, name)).then_some(());
        until(&format!("{name} everywhere"), all).await;
    }

    pub(super) async fn stop(&mut self) {
        for member in &mut self.0 {
            if let Some(group) = member.group.take() {
                group.stop().await;
            }
        }
    }
}

impl Member {
    fn is_leader(&self) -> bool {
        !self.fault_injector.is_partitioned() && self.group.as_ref().is_some_and(|group| group.leader().get().is_leader)
    }
}

pub(super) fn has_domain(group: &RaftGroup, name: &str) -> bool {
    group.read_stale(|state| state.domain_by_name(name).is_some()).1
}

/// Polls `probe` until it returns a value, and panics on timeout.
pub(super) async fn until<T>(what: &str, mut probe: impl FnMut() -> Option<T>) -> T {
    let deadline = tokio::time::Instant::now() + TIMEOUT;
    loop {
        if let Some(found) = probe() {
            return found;
        }
        assert!(tokio::time::Instant::now() < deadline, "still waiting for {what}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// Waits until all members have the same revision, and returns how many states differ from the first member's.
pub(super) async fn states_differing(cluster: &Cluster) -> usize {
    let same = || {
        let mut revisions: Vec<_> = cluster.running().map(|group| group.read_stale(|_| ()).0).collect();
        revisions.dedup();
        (revisions.len() == 1).then_some(())
    };
    until("equal revisions", same).await;
    let dumps: Vec<_> = cluster.running().map(|group| group.read_stale(|state| state.dump()).1).collect();
    dumps.iter().filter(|dump| **dump != dumps[0]).count()
}
