//! Whatever can commit is answered, however slow the disks are.

use std::time::Duration;

use pflex_common::mdm::CallTimeouts;
use pflex_proto::{
    pb::{CreateDomainRequest, OpenClientRequest, admin_client::AdminClient},
    rpc,
};

use crate::testing::mdm_cluster::{Cluster, TIMEOUT};

fn delay_syncs(cluster: &Cluster, delay: Duration) {
    cluster.members.lock().unwrap().iter().for_each(|member| member.fault_injector.delay_syncs(delay));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_retry_is_answered_when_its_first_attempt_commits() {
    create_with_short_attempts(Cluster::start(1).await).await;
}

/// The leader first has to hear from a follower, whose disk is slow too.
#[tokio::test(flavor = "multi_thread")]
async fn a_quorum_answers_a_retry_when_its_first_attempt_commits() {
    create_with_short_attempts(Cluster::start(3).await).await;
}

async fn create_with_short_attempts(cluster: Cluster) {
    // The attempts of a write grow to four times the first, so none outlasts a commit.
    let timeouts = CallTimeouts { attempt: Duration::from_millis(50), ..TIMEOUT };
    delay_syncs(&cluster, timeouts.attempt * 8);
    let created = cluster.client.write(timeouts, |connection, request| async move {
        let message = CreateDomainRequest { request: Some(request), name: "slow".into(), if_not_exists: false };
        AdminClient::new(connection).create_domain(message).await
    });
    assert_eq!(created.await.unwrap().name, "slow");
    delay_syncs(&cluster, Duration::ZERO);
    cluster.stop().await;
}

/// A proposal times out after 5 s without a commit. One that arrives during a sync of 3 s takes up to 6 s.
#[tokio::test(flavor = "multi_thread")]
async fn a_proposal_waits_as_long_as_the_log_advances() {
    let cluster = Cluster::start(1).await;
    delay_syncs(&cluster, Duration::from_secs(3));
    let connection = cluster.client.leader_guess().1;
    let request = OpenClientRequest::default();
    let mut sessions = pflex_proto::pb::sessions_client::SessionsClient::new(connection);
    let first = cluster.client.call(
        CallTimeouts { attempt: TIMEOUT.deadline, ..TIMEOUT },
        rpc::Sessions::open_client,
        &request,
    );
    let second = async {
        // Shapes the load: the first sync has just begun.
        tokio::time::sleep(Duration::from_millis(200)).await;
        sessions.open_client(request.clone()).await
    };
    let (first, second) = tokio::join!(first, second);
    assert_ne!(first.unwrap().client_id, second.unwrap().into_inner().client_id);
    delay_syncs(&cluster, Duration::ZERO);
    cluster.stop().await;
}
