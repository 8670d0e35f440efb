//! MDMs that restart with outdated files, as after reverting a VM snapshot or restoring a disk.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use pflex_common::{
    map,
    mdm::{CallTimeouts, MdmClient, MdmError},
    net::TlsContext,
    shutdown::Shutdown,
};
use pflex_proto::{
    grpc_error_status::{self, Reason},
    pb::{ClusterStatus, ClusterStatusRequest, ComponentKind, cluster_client::ClusterClient},
};

use crate::{
    membership::wait_until_reachable,
    testing::{fake_sds::FakeSds, mdm_cluster::Cluster},
};

fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap().map(Result::unwrap) {
        let to = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy(&entry.path(), &to);
        } else {
            fs::copy(entry.path(), to).unwrap();
        }
    }
}

/// Copies the files of a running but idle MDM, as a VM snapshot would.
fn copy_running(from: &Path, to: &Path) {
    fn sizes(dir: &Path) -> Vec<(PathBuf, u64)> {
        let entries = fs::read_dir(dir).unwrap().map(Result::unwrap).map(|entry| entry.path());
        let size = |path: PathBuf| {
            if path.is_dir() { sizes(&path) } else { vec![(path.clone(), path.metadata().unwrap().len())] }
        };
        entries.flat_map(size).collect()
    }
    loop {
        let before = sizes(from);
        copy(from, to);
        if sizes(from) == before {
            return;
        }
        fs::remove_dir_all(to).unwrap();
    }
}

/// Stops all MDMs and runs `change` on each one's data directory.
async fn while_stopped(cluster: &Cluster, change: impl Fn(&Path)) {
    let mut members = std::mem::take(&mut *cluster.members.lock().unwrap());
    for member in &mut members {
        member.stop().await;
    }
    for member in &mut members {
        change(&member.file.data_dir);
        member.start();
    }
    *cluster.members.lock().unwrap() = members;
}

/// Returns an MDM client that identifies as a storage server and persists its state in `dir`.
fn server(cluster: &Cluster, dir: &Path) -> MdmClient {
    let client =
        MdmClient::with_members_file("sds s1", cluster.client.members(), dir.join("mdms"), &TlsContext::plaintext());
    client.set_cluster(cluster.id);
    client
}

async fn query_status(client: &MdmClient) -> Result<ClusterStatus, MdmError> {
    let timeouts = CallTimeouts::within(Duration::from_secs(3));
    let call =
        |connection| async move { ClusterClient::new(connection).status(ClusterStatusRequest { stale: false }).await };
    client.read(timeouts, call).await
}

/// Waits until the server has persisted that it saw metadata revision `revision`.
async fn wait_for_persisted_revision(dir: &Path, revision: u64) {
    let followed = || {
        let line = fs::read_to_string(dir.join("followed")).unwrap_or_default();
        line.split('.').nth(1).and_then(|revision| revision.parse::<u64>().ok()).unwrap_or(0)
    };
    while followed() < revision {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn callers_with_newer_history_reject_rolled_back_mdms_until_the_files_are_restored() {
    let cluster = Cluster::start(3).await;
    let dir = tempfile::tempdir().unwrap();
    while_stopped(&cluster, |files| copy(files, &files.with_extension("old"))).await;

    cluster.create_domain("newer").await.unwrap();
    let newest = cluster.status().await.revision;
    let following = Shutdown::new();
    let client = server(&cluster, dir.path());
    let watcher = map::watch(client, ComponentKind::Sds, 1, following.clone());
    wait_for_persisted_revision(dir.path(), newest).await;
    following.cancel();
    drop(watcher);

    while_stopped(&cluster, |files| {
        fs::rename(files, files.with_extension("right")).unwrap();
        fs::rename(files.with_extension("old"), files).unwrap();
    })
    .await;
    // The rolled-back MDMs keep committing, and soon reach the same revision number with a different history.
    for n in 0.. {
        cluster.create_domain(&format!("other{n}")).await.unwrap();
        if cluster.status().await.revision > newest + 3 {
            break;
        }
    }
    let later = server(&cluster, dir.path());
    let MdmError::NoLeader { last: Some(last), .. } = query_status(&later).await.unwrap_err() else {
        panic!("another error")
    };
    assert_eq!(grpc_error_status::reason(&last), Some(Reason::OlderHistory), "{last}");
    assert!(last.message().contains("sds s1") && last.message().contains("cluster restore"), "{last}");
    let status = cluster.status().await;
    let why =
        |status: &ClusterStatus| status.reasons.iter().find(|r| r.why.contains("older than the cluster")).cloned();
    assert_eq!((status.health.as_str(), why(&status).unwrap().severity.as_str()), ("critical", "critical"));
    let following = Shutdown::new();
    let watcher = map::watch(later.clone(), ComponentKind::Sds, 1, following.clone());
    assert!(query_status(&later).await.is_err());
    assert!(watcher.borrow().is_none(), "no member shows it an older map");

    while_stopped(&cluster, |files| {
        fs::remove_dir_all(files).unwrap();
        fs::rename(files.with_extension("right"), files).unwrap();
    })
    .await;
    let status = loop {
        if let Ok(status) = query_status(&later).await {
            break status;
        }
    };
    assert_eq!(why(&status), None, "nothing had to be done");
    let mut watcher = watcher;
    watcher.wait_for(Option::is_some).await.unwrap();
    following.cancel();
    cluster.stop().await;
}

/// Rolled-back members keep appending, so for a moment their log has an entry at the index that a server has seen, not
/// yet applied. It must not be mistaken for the original entry, even if both histories end in the same leadership.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rolled_back_mdms_serve_no_server_at_any_point_of_startup() {
    let cluster = Cluster::start(3).await;
    let dir = tempfile::tempdir().unwrap();
    let mut older = [1, 2, 3].map(|id| cluster.take_member(id));
    for member in &older {
        copy_running(&member.file.data_dir, &member.file.data_dir.with_extension("old"));
    }
    cluster.create_domain("newer").await.unwrap();
    let following = Shutdown::new();
    let client = server(&cluster, dir.path());
    let watcher = map::watch(client, ComponentKind::Sds, 1, following.clone());
    wait_for_persisted_revision(dir.path(), cluster.status().await.revision).await;
    following.cancel();
    drop(watcher);

    for member in &mut older {
        member.stop().await;
    }
    for member in &older {
        fs::remove_dir_all(&member.file.data_dir).unwrap();
        fs::rename(member.file.data_dir.with_extension("old"), &member.file.data_dir).unwrap();
    }
    let stop = Shutdown::new();
    let callers = older.each_ref().map(|member| {
        let caller = MdmClient::with_members_file(
            "sds s1",
            vec![member.api()],
            dir.path().join("mdms-of-one"),
            &TlsContext::plaintext(),
        );
        caller.set_cluster(cluster.id);
        let stop = stop.clone();
        tokio::spawn(async move {
            let mut refused = 0;
            while !stop.is_cancelled() {
                match stale_status(&caller).await {
                    Ok(status) => panic!("served at revision {}", status.revision),
                    Err(error) => {
                        refused += usize::from(grpc_error_status::reason(&error) == Some(Reason::OlderHistory))
                    }
                }
            }
            refused
        })
    });
    older.iter_mut().for_each(crate::testing::mdm_cluster::Member::start);
    for n in 0..5 {
        cluster.create_domain(&format!("other{n}")).await.unwrap();
    }
    tokio::time::sleep(Duration::from_millis(500)).await;
    stop.cancel();
    for caller in callers {
        assert!(caller.await.unwrap() > 0, "it was refused as older");
    }
    for member in &mut older {
        member.stop().await;
    }
    cluster.stop().await;
}

/// Two members form a majority, but neither has the committed entries: one was stopped and the other rolled back. Only
/// the servers have seen those entries.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rolled_back_member_elects_no_leader_that_lacks_committed_entries() {
    let cluster = Cluster::start(3).await;
    let dir = tempfile::tempdir().unwrap();
    let sds = FakeSds::create(&cluster, 1).await;
    let mut members = std::mem::take(&mut *cluster.members.lock().unwrap());
    members[0].stop().await;
    copy(&members[0].file.data_dir, &members[0].file.data_dir.with_extension("old"));
    members[0].start();
    members[2].stop().await;

    cluster.create_domain("newer").await.unwrap();
    let following = Shutdown::new();
    let server = server(&cluster, dir.path());
    let watcher = map::watch(server, ComponentKind::Sds, sds.id, following.clone());
    wait_for_persisted_revision(dir.path(), cluster.status().await.revision).await;
    members[0].stop().await;
    members[1].stop().await;
    fs::remove_dir_all(&members[0].file.data_dir).unwrap();
    fs::rename(members[0].file.data_dir.with_extension("old"), &members[0].file.data_dir).unwrap();

    members[0].start();
    members[2].start();
    for member in [&members[0], &members[2]] {
        let alone = MdmClient::new("operator", vec![member.api()], &TlsContext::plaintext());
        let knows = |status: ClusterStatus| status.reasons.iter().any(|reason| reason.why.contains("log entry"));
        while !stale_status(&alone).await.is_ok_and(knows) {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
    members[1].start();
    cluster.create_domain("newest").await.unwrap();
    let taken = cluster.create_domain("newer").await.unwrap_err();
    assert_eq!(taken.reason(), Some(Reason::AlreadyExists), "what was acknowledged is there: {taken}");

    following.cancel();
    drop(watcher);
    *cluster.members.lock().unwrap() = members;
    cluster.stop().await;
}

/// The follower's host is rolled back while the leader keeps running and relies on its earlier acknowledgements.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rolled_back_follower_catches_up_from_the_same_leader() {
    let cluster = Cluster::start(3).await;
    let leader = cluster.status().await.leader;
    let mut back = cluster.take_member(leader % 3 + 1);
    let mut off = cluster.take_member((leader + 1) % 3 + 1);
    back.stop().await;
    copy(&back.file.data_dir, &back.file.data_dir.with_extension("old"));
    back.start();
    cluster.create_domain("newer").await.unwrap();
    let newest = cluster.status().await.revision;
    let alone = MdmClient::new("operator", vec![back.api()], &TlsContext::plaintext());
    wait_for_revision(&alone, newest).await;

    back.stop().await;
    fs::remove_dir_all(&back.file.data_dir).unwrap();
    fs::rename(back.file.data_dir.with_extension("old"), &back.file.data_dir).unwrap();
    back.start();
    wait_for_revision(&alone, newest).await;
    off.stop().await;
    cluster.create_domain("newest").await.unwrap();
    let taken = cluster.create_domain("newer").await.unwrap_err();
    assert_eq!(taken.reason(), Some(Reason::AlreadyExists), "what was acknowledged is there: {taken}");
    back.stop().await;
    cluster.stop().await;
}

/// According to its outdated files, the MDM is the only member.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_mdm_rolled_back_to_a_single_member_cluster_does_not_lead_alone() {
    let cluster = Cluster::start(1).await;
    FakeSds::create(&cluster, 1).await;
    while_stopped(&cluster, |files| copy(files, &files.with_extension("old"))).await;
    for id in [2, 3] {
        let api = cluster.join(id);
        wait_until_reachable(&api).await;
        cluster.add(id, &api).await.unwrap();
    }
    cluster.create_domain("newer").await.unwrap();
    let newest = cluster.status().await.revision;

    let mut first = cluster.take_member(1);
    first.stop().await;
    fs::remove_dir_all(&first.file.data_dir).unwrap();
    fs::rename(first.file.data_dir.with_extension("old"), &first.file.data_dir).unwrap();
    first.start();
    let alone = MdmClient::new("operator", vec![first.api()], &TlsContext::plaintext());
    wait_for_revision(&alone, newest).await;
    let taken = cluster.create_domain("newer").await.unwrap_err();
    assert_eq!(taken.reason(), Some(Reason::AlreadyExists), "what was acknowledged is there: {taken}");
    first.stop().await;
    cluster.stop().await;
}

async fn wait_for_revision(member: &MdmClient, revision: u64) {
    while !stale_status(member).await.is_ok_and(|status| status.revision >= revision) {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Returns the cluster status as the contacted MDM itself knows it, possibly stale.
async fn stale_status(client: &MdmClient) -> Result<ClusterStatus, tonic::Status> {
    let (_, connection) = client.any_member();
    let answer = ClusterClient::new(connection).status(ClusterStatusRequest { stale: true }).await?;
    Ok(answer.into_inner())
}
