//! Adding, removing and replacing MDMs while clients keep writing.

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use pflex_common::{
    map,
    mdm::MdmError,
    net::{Dial as _, Endpoint, TlsContext},
    shutdown::Shutdown,
};
use pflex_mdm::daemon::DaemonError;
use pflex_proto::{
    grpc_error_status::Reason,
    ids::StoreUuid,
    pb::{
        AddNodeRequest, ChangeMembersReply, ClusterStatusRequest, ComponentKind, IdentifyRequest, RemoveNodeRequest,
        ReplaceNodeRequest, TransferLeaderRequest, cluster_client::ClusterClient,
    },
};

use super::testing::mdm_cluster::{Cluster, TIMEOUT};

impl Cluster {
    pub(crate) async fn add(&self, id: u64, api: &Endpoint) -> Result<(), MdmError> {
        let request = AddNodeRequest { id, api_address: api.to_string(), ..Default::default() };
        self.repeat_until_done(async || {
            let call = self.client.read(TIMEOUT, |connection| {
                let request = request.clone();
                async move { ClusterClient::new(connection).add_node(request).await }
            });
            call.await
        })
        .await
    }

    pub(crate) async fn remove(&self, id: u64, force: bool) -> Result<(), MdmError> {
        self.repeat_until_done(async || {
            let call = self.client.read(TIMEOUT, |connection| async move {
                ClusterClient::new(connection).remove_node(RemoveNodeRequest { id, force, shrink: false }).await
            });
            call.await
        })
        .await
    }

    pub(crate) async fn replace(&self, old: u64, id: u64, api: &Endpoint) -> Result<(), MdmError> {
        let new = AddNodeRequest { id, api_address: api.to_string(), ..Default::default() };
        let request = ReplaceNodeRequest { old, new: Some(new) };
        self.repeat_until_done(async || {
            let call = self.client.read(TIMEOUT, |connection| {
                let request = request.clone();
                async move { ClusterClient::new(connection).replace_node(request).await }
            });
            call.await
        })
        .await
    }

    pub(crate) async fn repeat_until_done(
        &self,
        call: impl AsyncFn() -> Result<ChangeMembersReply, MdmError>,
    ) -> Result<(), MdmError> {
        let deadline = Instant::now() + Duration::from_secs(30);
        loop {
            let reply = call().await?;
            if reply.done {
                return Ok(());
            }
            assert!(Instant::now() < deadline, "not done: {}", reply.step);
        }
    }

    /// Returns the ids of the voting MDMs according to the Raft leader.
    pub(crate) async fn voters(&self) -> BTreeSet<u64> {
        let members = self.status().await.members;
        members.into_iter().filter(|member| member.role != "learner").map(|member| member.id).collect()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_cannot_be_added_again_at_another_address() {
    let cluster = Cluster::start(3).await;
    let members = cluster.status().await.members;
    let api = |id: u64| members.iter().find(|member| member.id == id).unwrap().addresses.clone().unwrap().api;
    let endpoint = |address: String| address.parse::<Endpoint>().unwrap();
    cluster.add(2, &endpoint(api(2))).await.expect("it votes already");
    let elsewhere = cluster.add(2, &endpoint(api(3))).await.unwrap_err();
    assert_eq!(elsewhere.reason(), Some(Reason::Precondition), "{elsewhere}");
    let unreachable = Endpoint::new("127.0.0.1", crate::testing::ports::claim());
    let unreachable = cluster.add(2, &unreachable).await.unwrap_err();
    assert!(unreachable.to_string().contains("no MDM responds"), "{unreachable}");
}

/// A background task that changes metadata while MDMs are added and removed; every write must succeed.
struct Writer {
    should_stop: Arc<AtomicBool>,
    written: Arc<AtomicU64>,
    task: tokio::task::JoinHandle<Duration>,
}

impl Writer {
    fn start(cluster: &Arc<Cluster>) -> Self {
        let should_stop = Arc::new(AtomicBool::new(false));
        let written = Arc::new(AtomicU64::new(0));
        let task = tokio::spawn({
            let cluster = Arc::clone(cluster);
            let should_stop = should_stop.clone();
            let written = written.clone();
            async move {
                let mut longest = Duration::ZERO;
                for number in 0.. {
                    if should_stop.load(Ordering::Relaxed) {
                        break;
                    }
                    let began = Instant::now();
                    let name = format!("w{number}");
                    cluster.small_write(&name).await.unwrap();
                    longest = longest.max(began.elapsed());
                    written.fetch_add(1, Ordering::Relaxed);
                }
                longest
            }
        });
        Self { should_stop, written, task }
    }

    async fn stop(self) -> (u64, Duration) {
        self.should_stop.store(true, Ordering::Relaxed);
        let longest = self.task.await.unwrap();
        (self.written.load(Ordering::Relaxed), longest)
    }
}

impl Cluster {
    /// Makes a small metadata write: opens an unused client session, which expires by itself.
    async fn small_write(&self, name: &str) -> Result<(), MdmError> {
        use pflex_proto::pb::{OpenClientRequest, sessions_client::SessionsClient};
        let opened = self.client.read(TIMEOUT, |connection| {
            let request = OpenClientRequest { name: name.to_owned() };
            async move { SessionsClient::new(connection).open_client(request).await }
        });
        opened.await.map(drop)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_become_five_and_three_again_while_a_client_writes() {
    let cluster = Arc::new(Cluster::start(3).await);
    let writer = Writer::start(&cluster);
    for id in [4, 5] {
        let api = cluster.join(id);
        wait_until_reachable(&api).await;
        cluster.add(id, &api).await.unwrap();
        // Adding the same MDM again, as after a lost reply, changes nothing.
        cluster.add(id, &api).await.unwrap();
    }
    assert_eq!(cluster.voters().await, [1, 2, 3, 4, 5].into());

    // Remove two MDMs from the cluster: first the Raft leader, then a follower.
    let leader = cluster.status().await.leader;
    cluster.remove(leader, false).await.unwrap();
    let other = (1..=5).find(|id| *id != leader).unwrap();
    cluster.remove(other, false).await.unwrap();
    let left: BTreeSet<u64> = (1..=5).filter(|id| *id != leader && *id != other).collect();
    let status = cluster.status().await;
    assert_eq!(cluster.voters().await, left);
    assert_ne!(status.leader, leader);
    assert_eq!(status.health, "ok", "{:?}", status.reasons);
    let (written, longest) = writer.stop().await;
    println!("{written} writes, the longest took {} ms", longest.as_millis());
    assert!(written > 0);
    Arc::into_inner(cluster).unwrap().stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_lost_its_store_comes_back_under_a_new_id_only() {
    let cluster = Cluster::start(3).await;
    let lost = cluster.status().await.leader % 3 + 1;
    cluster.take_member(lost).stop().await;

    // An MDM with a recreated directory and the old id is refused at startup.
    let error = cluster.join_error(lost).await;
    assert!(matches!(error, DaemonError::IdTaken { .. }), "{error}");

    // An MDM that cannot reach the cluster at startup does start, but the leader refuses its unknown store.
    let foreign = cluster.join_without_peers(lost);
    wait_until_reachable(&foreign).await;
    let refused = cluster.add(lost, &foreign).await.unwrap_err();
    assert_eq!(refused.reason(), Some(Reason::AlreadyExists), "{refused}");
    cluster.take_member(lost).stop().await;

    let api = cluster.join(4);
    wait_until_reachable(&api).await;
    cluster.replace(lost, 4, &api).await.unwrap();
    let expected: BTreeSet<u64> = (1..=4).filter(|id| *id != lost).collect();
    assert_eq!(cluster.voters().await, expected);
    // Repeating the replacement of the MDM, as after a lost reply, succeeds.
    cluster.replace(lost, 4, &api).await.unwrap();
    cluster.create_domain("after").await.unwrap();
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removed_member_is_notified_and_does_not_disrupt_the_cluster() {
    let cluster = Cluster::start(3).await;
    let leader = cluster.status().await.leader;
    let removed_id = leader % 3 + 1;
    cluster.remove(removed_id, false).await.unwrap();
    let term = cluster.status().await.term;
    let removed = cluster.take_member(removed_id);
    let mut client = ClusterClient::new(removed.api().channel(&TlsContext::plaintext()));
    let deadline = Instant::now() + Duration::from_secs(20);
    loop {
        let identity = client.identify(IdentifyRequest {}).await.unwrap().into_inner();
        if identity.standing == "removed" {
            break;
        }
        assert!(Instant::now() < deadline, "its status is still {}", identity.standing);
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    for name in ["x", "y"] {
        cluster.create_domain(name).await.unwrap();
    }
    let status = cluster.status().await;
    assert_eq!((status.leader, status.term), (leader, term), "nobody was elected meanwhile");
    // The removed MDM no longer serves the map, and its stale status does not claim a quorum.
    let stale = client.status(ClusterStatusRequest { stale: true }).await.unwrap().into_inner();
    assert_ne!(stale.health, "ok", "{stale:?}");
    cluster.stop().await;
    let mut removed = removed;
    removed.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_membership_changes_are_refused_and_change_nothing() {
    let cluster = Cluster::start(3).await;
    let unreachable = Endpoint::new("127.0.0.1", 1);
    let reason = |outcome: Result<(), MdmError>| outcome.unwrap_err().reason().unwrap();
    assert_eq!(reason(cluster.add(4, &unreachable).await), Reason::Precondition);
    assert_eq!(reason(cluster.add(0, &unreachable).await), Reason::Invalid);
    let api = cluster.join(4);
    wait_until_reachable(&api).await;
    assert_eq!(reason(cluster.add(5, &api).await), Reason::Precondition, "it is mdm 4");
    assert_eq!(reason(cluster.replace(9, 4, &api).await), Reason::NotFound);
    assert_eq!(reason(cluster.replace(4, 4, &api).await), Reason::Invalid);
    let of_another_cluster = Cluster::start(1).await;
    let strange = of_another_cluster.members.lock().unwrap()[0].api();
    assert_eq!(reason(cluster.add(1, &strange).await), Reason::WrongCluster);
    assert_eq!(reason(of_another_cluster.remove(1, false).await), Reason::Precondition, "the only one");
    of_another_cluster.stop().await;

    // With one of three MDMs down, removing another would leave two members and no quorum.
    let leader = cluster.status().await.leader;
    let down = leader % 3 + 1;
    let up = (leader + 1) % 3 + 1;
    cluster.take_member(down).stop().await;
    assert_eq!(reason(cluster.remove(up, false).await), Reason::Precondition);
    assert_eq!(cluster.voters().await, [1, 2, 3].into());
    cluster.remove(down, false).await.unwrap();
    assert_eq!(cluster.voters().await.len(), 2);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_follow_the_members() {
    let cluster = Cluster::start(3).await;
    let shutdown = Shutdown::new();
    let configured: BTreeSet<Endpoint> = cluster.client.members().into_iter().collect();
    let watcher = map::watch(cluster.client.clone(), ComponentKind::Sdc, 1, shutdown.clone());
    for id in [4, 5, 6] {
        let api = cluster.join(id);
        wait_until_reachable(&api).await;
        cluster.replace(id - 3, id, &api).await.unwrap();
        cluster.take_member(id - 3).stop().await;
    }
    let deadline = Instant::now() + Duration::from_secs(20);
    while cluster.client.members().iter().any(|member| configured.contains(member)) {
        assert!(Instant::now() < deadline, "still {:?}", cluster.client.members());
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    cluster.create_domain("after").await.unwrap();
    assert!(watcher.borrow().is_some());
    shutdown.cancel();
    cluster.stop().await;
}

pub(crate) async fn wait_until_reachable(api: &Endpoint) {
    let mut client = ClusterClient::new(api.channel(&TlsContext::plaintext()));
    let deadline = Instant::now() + Duration::from_secs(20);
    while client.identify(IdentifyRequest {}).await.is_err() {
        assert!(Instant::now() < deadline, "{api} does not answer");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// The longest pause is printed but not asserted, because it depends on the machine's load.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_clean_shutdown_of_the_leader_fails_no_request() {
    let cluster = Arc::new(Cluster::start(3).await);
    for round in 0..3 {
        let writers: Vec<Writer> = (0..4).map(|_| Writer::start(&cluster)).collect();
        let began = Instant::now();
        while writers.iter().any(|writer| writer.written.load(Ordering::Relaxed) < 20) {
            assert!(began.elapsed() < Duration::from_secs(30), "no writes");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        let mut usual = Duration::ZERO;
        for writer in writers {
            usual = usual.max(writer.stop().await.1);
        }
        let writers: Vec<Writer> = (0..4).map(|_| Writer::start(&cluster)).collect();
        let at = cluster.stop_leader().await;
        let before: Vec<u64> = writers.iter().map(|writer| writer.written.load(Ordering::Relaxed)).collect();
        for (writer, before) in writers.iter().zip(before) {
            while writer.written.load(Ordering::Relaxed) < before + 20 {
                assert!(!writer.task.is_finished(), "a write failed");
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        }
        let mut gap = Duration::ZERO;
        for writer in writers {
            gap = gap.max(writer.stop().await.1);
        }
        println!("round {round}: the longest write took {} ms, before {} ms", gap.as_millis(), usual.as_millis());
        cluster.restart(at);
    }
    Arc::into_inner(cluster).unwrap().stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_id_belongs_to_one_store_for_ever() {
    let cluster = Cluster::start(3).await;
    let leader = cluster.status().await.leader;
    let removed_id = leader % 3 + 1;
    cluster.remove(removed_id, false).await.unwrap();
    let kept = cluster.take_member(removed_id);
    // An MDM with a different store cannot join under the id of a removed MDM.
    let foreign = cluster.join(removed_id);
    wait_until_reachable(&foreign).await;
    assert_eq!(cluster.add(removed_id, &foreign).await.unwrap_err().reason(), Some(Reason::AlreadyExists));
    cluster.take_member(removed_id).stop().await;
    // The removed MDM can rejoin under its old id with its original store.
    cluster.add(removed_id, &kept.api()).await.unwrap();
    assert_eq!(cluster.voters().await, [1, 2, 3].into());
    cluster.members.lock().unwrap().push(kept);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn five_survive_the_loss_of_any_two() {
    let cluster = Cluster::start(5).await;
    for pair in [[0, 1], [2, 3], [4, 0]] {
        for at in pair {
            let mut member = cluster.members.lock().unwrap().remove(at);
            member.stop().await;
            cluster.members.lock().unwrap().insert(at, member);
        }
        cluster.create_domain(&format!("without-{}-{}", pair[0], pair[1])).await.unwrap();
        let status = cluster.status().await;
        assert_eq!(status.health, "degraded", "{:?}", status.reasons);
        assert_eq!(status.members.iter().filter(|member| member.state != "up").count(), 2);
        pair.iter().for_each(|at| cluster.restart(*at));
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transfer_to_the_leader_itself_changes_nothing() {
    let cluster = Cluster::start(1).await;
    let before = cluster.status().await;
    let transfer = cluster.client.read(TIMEOUT, |connection| async move {
        ClusterClient::new(connection).transfer_leader(TransferLeaderRequest { to: before.leader }).await
    });
    assert_eq!(transfer.await.unwrap().term, before.term);
    cluster.create_domain("still-writable").await.unwrap();
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reinstalled_host_takes_its_old_place_by_joining() {
    let cluster = Cluster::start(3).await;
    let mut lost = cluster.take_member(3);
    lost.stop().await;
    let mut new = cluster.joining_member(4, cluster.client.members());
    let join = new.file.join.as_mut().unwrap();
    let old = lost.file.members[2].clone();
    // An MDM that has joined with a token knows its store's uuid, and adds itself.
    join.api = old.api;
    join.raft = old.raft;
    join.store = Some(StoreUuid(uuid::Uuid::new_v4()));
    new.start();
    let replaced = async {
        while !cluster
            .status()
            .await
            .members
            .iter()
            .map(|it| (it.id, it.role == "learner"))
            .eq([1, 2, 4].map(|id| (id, false)))
        {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(TIMEOUT.deadline, replaced).await.expect("MDM 4 replaces MDM 3");
    new.stop().await;
    cluster.stop().await;
}
