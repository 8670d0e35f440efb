//! The quorum keeps its strength, and each member says only what it knows about it.

use std::time::{Duration, Instant};

use pflex_common::{
    mdm::MdmError,
    net::{Dial as _, Endpoint, TlsContext},
};
use pflex_proto::{
    grpc_error_status::Reason,
    health::Code,
    ids::MdmId,
    pb::{
        AddNodeRequest, ClusterStatus, ClusterStatusRequest, ComponentKind, RemoveNodeRequest,
        cluster_client::ClusterClient,
    },
};

use crate::{
    membership::wait_until_reachable,
    testing::mdm_cluster::{Cluster, TIMEOUT},
};

impl Cluster {
    async fn add_spare(&self, id: u64) {
        let api = self.join(id);
        wait_until_reachable(&api).await;
        let request = AddNodeRequest { id, api_address: api.to_string(), spare: true, ..Default::default() };
        let step = async || {
            let call = self.client.read(TIMEOUT, |connection| {
                let request = request.clone();
                async move { ClusterClient::new(connection).add_node(request).await }
            });
            call.await
        };
        self.repeat_until_done(step).await.unwrap();
    }

    async fn shrink(&self, id: u64) -> Result<(), MdmError> {
        self.repeat_until_done(async || {
            let call = self.client.read(TIMEOUT, |connection| async move {
                ClusterClient::new(connection).remove_node(RemoveNodeRequest { id, force: false, shrink: true }).await
            });
            call.await
        })
        .await
    }

    fn api_of(&self, id: u64) -> Endpoint {
        let at = self.index_of(id);
        self.members.lock().unwrap()[at].api()
    }

    fn cut(&self, a: u64, b: u64) {
        let at = self.index_of(a);
        self.members.lock().unwrap()[at].fault_injector.reject(MdmId(b));
    }

    async fn stop_member(&self, id: u64) {
        let mut member = self.take_member(id);
        member.stop().await;
        self.members.lock().unwrap().push(member);
    }

    /// Returns the leader and the two followers of a group that began with three voters.
    async fn roles(&self) -> [u64; 3] {
        let leader = self.status().await.leader;
        [leader, leader % 3 + 1, (leader + 1) % 3 + 1]
    }

    /// Waits until the status of member `id`, or else of the leader, meets a condition.
    async fn status_when(&self, id: Option<u64>, condition: impl Fn(&ClusterStatus) -> bool) -> ClusterStatus {
        let deadline = Instant::now() + Duration::from_secs(60);
        loop {
            let status = match id.map(|id| self.api_of(id).channel(&TlsContext::plaintext())) {
                Some(channel) => {
                    let reply = ClusterClient::new(channel).status(ClusterStatusRequest { stale: true }).await;
                    reply.ok().map(tonic::Response::into_inner)
                }
                None => Some(self.status().await),
            };
            match status {
                Some(status) if condition(&status) => return status,
                status => assert!(Instant::now() < deadline, "{status:?}"),
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }
}

fn is_spare(status: &ClusterStatus, id: u64) -> bool {
    status.members.iter().any(|member| member.id == id && member.spare)
}

fn starts(status: &ClusterStatus, id: u64) -> u64 {
    let mut mdms = status.components.iter().filter(|row| row.kind() == ComponentKind::Mdm);
    mdms.find(|row| row.name == format!("mdm{id}")).map_or(0, |row| row.registrations)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_spare_takes_the_vote_of_a_removed_member_unless_the_group_is_to_shrink() {
    let cluster = Cluster::start(3).await;
    let [leader, first, second] = cluster.roles().await;
    let refused = cluster.replace(first, second, &cluster.api_of(second)).await.unwrap_err();
    assert_eq!(refused.reason(), Some(Reason::Precondition), "a voter cannot replace a voter: {refused}");
    let refused = cluster.replace(9, second, &cluster.api_of(second)).await.unwrap_err();
    assert_eq!(refused.reason(), Some(Reason::NotFound), "MDM 9 never existed: {refused}");
    cluster.add_spare(4).await;
    cluster.add_spare(5).await;

    cluster.stop_member(first).await;
    let refused = cluster.replace(first, second, &cluster.api_of(second)).await.unwrap_err();
    assert!(refused.to_string().contains("has a vote already"), "nor one that is down: {refused}");
    cluster.remove(first, false).await.unwrap();
    assert_eq!(cluster.voters().await, [leader, second, 4].into());

    cluster.shrink(4).await.unwrap();
    let status = cluster.status_when(None, |status| status.health == "ok").await;
    assert_eq!((cluster.voters().await.len(), status.members.len()), (1, 3));
    assert_eq!(status.members.iter().filter(|member| member.spare).count(), 2);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_spare_that_comes_later_takes_the_free_vote() {
    let cluster = Cluster::start(2).await;
    cluster.set("mdm.replace_after_ms", 0).await;
    cluster.add_spare(3).await;
    let status = cluster.status().await;
    assert!(status.has(Code::VotersMissing) && status.health == "degraded", "{:?}", status.reasons);
    cluster.set("mdm.replace_after_ms", 100).await;
    cluster.status_when(None, |status| status.failures_survived == Some(1) && status.health == "ok").await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cut_links_count_against_the_quorum_and_against_a_new_voter() {
    let cluster = Cluster::start(3).await;
    cluster.set("mdm.replace_after_ms", 0).await;
    cluster.add_spare(4).await;
    let [_, first, second] = cluster.roles().await;
    cluster.cut(4, first);
    cluster.status_when(None, |status| status.has(Code::MdmLinkDown) && status.failures_survived == Some(1)).await;
    let refused = cluster.replace(second, 4, &cluster.api_of(4)).await.unwrap_err();
    assert!(refused.to_string().contains("repair the link"), "{refused}");

    cluster.cut(second, first);
    let status = cluster.status_when(None, |status| status.has(Code::QuorumAtRisk) && !status.has(Code::MdmDown)).await;
    assert_eq!(status.failures_survived, Some(0));
    cluster.set("mdm.replace_after_ms", 500).await;
    cluster.status_when(None, |status| is_spare(status, first) && status.failures_survived == Some(1)).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_leader_is_not_removed_while_the_others_do_not_reach_each_other() {
    let cluster = Cluster::start(3).await;
    let [leader, first, second] = cluster.roles().await;
    cluster.cut(second, first);
    cluster.status_when(None, |status| status.has(Code::MdmLinkDown)).await;
    let refused = cluster.remove(leader, false).await.unwrap_err();
    assert!(refused.to_string().contains("repair the link"), "{refused}");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_voter_that_keeps_restarting_becomes_a_spare() {
    let cluster = Cluster::start(3).await;
    cluster.add_spare(4).await;
    let [_, victim, _] = cluster.roles().await;
    for start in 1..=5 {
        cluster.status_when(None, |status| starts(status, victim) == start).await;
        cluster.stop_member(victim).await;
        cluster.restart(cluster.index_of(victim));
    }
    cluster.status_when(None, |status| is_spare(status, victim) && status.has(Code::MdmUnstable)).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_that_is_cut_from_the_leader_names_it_and_raises_no_alarm() {
    let cluster = Cluster::start(3).await;
    let [leader, follower, _] = cluster.roles().await;
    cluster.cut(follower, leader);
    let status = cluster.status_when(Some(follower), |status| status.has(Code::MdmLinkDown)).await;
    assert_eq!((status.leader, status.health.as_str()), (leader, "degraded"), "{:?}", status.reasons);
    cluster.status_when(None, |status| status.has(Code::MdmLinkDown)).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarted_members_count_nothing_down_and_agree_on_the_best_survivor() {
    let cluster = Cluster::start(3).await;
    cluster.add_spare(4).await;
    cluster.status_when(Some(4), |status| is_spare(status, 4)).await;
    cluster.stop_member(4).await;
    cluster.create_domain("missed-by-the-spare").await.unwrap();
    let revision = cluster.status().await.revision;
    cluster.status_when(Some(3), |status| status.revision >= revision).await;
    for id in 1..=3 {
        cluster.stop_member(id).await;
    }
    [3, 4].into_iter().for_each(|id| cluster.restart(cluster.index_of(id)));
    for id in [3, 4] {
        let both_run = |status: &ClusterStatus| status.members.iter().filter(|it| it.state == "up").count() == 2;
        let status = cluster.status_when(Some(id), both_run).await;
        assert!(status.has(Code::IoUnknown) && !status.has(Code::IoStopping), "{:?}", status.reasons);
        let lost = status.reasons.iter().find(|reason| reason.known_code() == Some(Code::NoQuorum)).unwrap();
        assert!(lost.remedy.contains("`pflex mdm recover mdm3`"), "MDM {id} says: {}", lost.remedy);
    }
    cluster.stop().await;
}
