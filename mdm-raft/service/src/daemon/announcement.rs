//! Registers this MDM as a component with the current leader, and sends health reports while it is a Raft member.

use std::{collections::BTreeSet, time::Duration};

use pflex_common::{
    clock::wall_ms,
    host_and_process_info,
    links::{Prober, Target},
    mdm::{CallTimeouts, MdmClient},
    net::{Dial as _, Endpoint},
    program,
    shutdown::Shutdown,
    telemetry::export_failure,
};
use pflex_links::{Candidate, LinkEnd, Report};
use pflex_mdm_raft::{MemberStatus, RaftGroup, SpaceLevel};
use pflex_proto::{
    ids::{ClusterId, MdmId, ProcessId},
    pb::{Addresses, ComponentKind, DiskShortage, HealthReport, RegisterRequest, liveness_client::LivenessClient},
    rpc,
};
use uuid::Uuid;

/// The interval at which this MDM sends its health report to the leader.
const REPORT_EVERY: Duration = Duration::from_secs(10);
/// The delay before this MDM retries its registration with the leader.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// How often an MDM checks whether it has become a member. `pflex up` waits for the registration that follows.
const MEMBERSHIP_POLL: Duration = Duration::from_millis(100);

/// What this MDM needs to register with the leader: its identity, and the MDMs to contact.
pub(super) struct Announcement {
    pub(super) cluster: ClusterId,
    pub(super) name: String,
    pub(super) addresses: Addresses,
    pub(super) members: Vec<Endpoint>,
}

/// Registers, then sends health reports until `shutdown`. Failures are only logged, because an MDM works without being
/// registered.
pub(super) async fn announce(announcement: Announcement, group: RaftGroup, shutdown: Shutdown) {
    let members: BTreeSet<Endpoint> = announcement.members.into_iter().collect();
    let client = MdmClient::new(announcement.name.clone(), members.into_iter().collect(), group.tls());
    client.set_cluster(announcement.cluster);
    let process_id = ProcessId(Uuid::new_v4()).as_bytes().to_vec();
    let networks = group.tls().networks();
    let register = RegisterRequest {
        networks: networks.own().to_texts(),
        kind: ComponentKind::Mdm.into(),
        name: announcement.name.clone(),
        process_id: process_id.clone(),
        addresses: Some(announcement.addresses),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        host: Some(host_and_process_info::info()),
        cluster_id: announcement.cluster.as_bytes().to_vec(),
        ..RegisterRequest::default()
    };
    let report = HealthReport {
        kind: ComponentKind::Mdm.into(),
        name: announcement.name,
        process_id,
        ..HealthReport::default()
    };
    let timeouts = CallTimeouts::within(Duration::from_secs(5));
    let links = Prober::new(networks);
    let mut paths = networks.changes();
    let work = async {
        wait_for_membership(&group, &client).await;
        // Registering this MDM twice is harmless, so the retries need no exactly-once session.
        loop {
            match client.call(timeouts, rpc::Discovery::register, &register).await {
                Ok(_) => break,
                Err(error) => tracing::debug!(%error, "cannot register this MDM with the leader yet; retrying"),
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
        loop {
            wait_for_membership(&group, &client).await;
            let disk = disk_shortage(&group).await;
            let installed = program::report().await;
            paths.mark_unchanged();
            let sent = client.read(timeouts, |connection| {
                let report = HealthReport {
                    metrics: host_and_process_info::process_metrics(),
                    wall_ms: wall_ms(),
                    disk,
                    export_failure: export_failure(),
                    links: links.messages(),
                    paths: networks.reports(),
                    program: installed.clone(),
                    ..report.clone()
                };
                async move { LivenessClient::new(connection).report(report).await }
            });
            match sent.await {
                Ok(reply) => program::follow(&reply),
                Err(error) => tracing::debug!(%error, "cannot send a health report to the leader"),
            }
            // Report a disk space shortage or a bad link every second, so that the leader, also a new one, learns
            // promptly of its start and end.
            let has_bad_link = || links.reports().iter().any(Report::is_bad);
            let had_bad_link = has_bad_link();
            let term = group.leader().get().term;
            for _ in 0..program::report_interval(REPORT_EVERY).as_secs() {
                tokio::time::sleep(Duration::from_secs(1)).await;
                let has_news = had_bad_link || has_bad_link() || group.leader().get().term != term;
                let has_news = has_news || paths.has_changed().unwrap_or(false);
                if has_news || disk.is_some() || disk_shortage(&group).await.is_some() {
                    break;
                }
            }
        }
    };
    tokio::select! {
        () = shutdown.cancelled() => {}
        () = work => {}
        () = follow_members(&group, &links) => {}
        () = links.run() => {}
    }
}

async fn disk_shortage(group: &RaftGroup) -> Option<DiskShortage> {
    let space = group.disk_space().await?;
    let full = match space.level() {
        SpaceLevel::Enough => return None,
        SpaceLevel::Low => false,
        SpaceLevel::Full => true,
    };
    Some(DiskShortage { free_bytes: space.free_bytes, total_bytes: space.total_bytes, full })
}

/// Gives the other members to the prober, and resolves them ahead of need. Their APIs are first needed in an outage,
/// when DNS may be down too.
async fn follow_members(group: &RaftGroup, links: &Prober) {
    let mut changes = group.members();
    loop {
        changes.get_and_update();
        let members = group.status().members;
        let others = members.iter().filter(|(id, _)| **id != group.identity().node);
        links.set_targets(others.filter_map(|(id, node)| target(*id, &node.raft_address)).collect());
        let addresses: Vec<String> =
            members.into_values().flat_map(|node| [node.raft_address, node.api_address]).collect();
        for address in addresses {
            if let Ok(endpoint) = address.parse::<Endpoint>() {
                endpoint.prefetch().await;
            }
        }
        if let Ok(Err(_closed)) = tokio::time::timeout(RETRY_DELAY, changes.changed()).await {
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}

/// A Raft port on the loopback is not probed, because it warns of each connection whose user it cannot find.
fn target(id: MdmId, raft_address: &str) -> Option<Target> {
    let address = raft_address.parse::<Endpoint>().ok().filter(|address| !address.is_local())?;
    let candidate = Candidate { peer: LinkEnd::Mdm(id), life: 0, is_down: false, is_local: false };
    Some(Target { candidate, name: format!("mdm{id}"), address })
}

/// Waits until this MDM is a Raft member, then gives `client` the current member list.
async fn wait_for_membership(group: &RaftGroup, client: &MdmClient) {
    while group.member_status() != MemberStatus::Member {
        tokio::time::sleep(MEMBERSHIP_POLL).await;
    }
    let members = group.members().get();
    client.learn_members(members.as_of, members.apis.iter().filter_map(|api| api.parse().ok()).collect()).await;
}
