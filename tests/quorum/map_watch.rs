//! Watchers of the cluster map receive every change once and in order while MDM leaders are killed, with real
//! processes.
//!
//! `PFLEX_SEED` reproduces the corruptions that are planted in the recorded updates to test the checker.

#[path = "../../mdm-raft/service/tests/api/testing/watch_history.rs"]
mod told;

use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use pflex_common::{
    mdm::{CallTimeouts, MdmClient},
    net::{Dial as _, Endpoint, TlsContext},
};
use pflex_proto::{
    grpc_error_status::{self, Reason},
    pb::{CreateDomainRequest, WatchRequest, admin_client::AdminClient, map_client::MapClient},
};
use rand::{SeedableRng as _, rngs::StdRng};
use told::{History, assert_mutations_are_detected, can_be_mutated, check};

use crate::kit::Cluster;

const KILLS: usize = 4;
/// How many protection domains the test may create: just below the cluster's limit of 1,024.
const MAX_DOMAINS: usize = 1_000;
const RETRY_POLICY: CallTimeouts = CallTimeouts::within(Duration::from_secs(60));
/// Timeout for an idle stream of cluster map updates. MDMs send a message every second.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3);

/// Watches the cluster map until revision `goal`, resuming after each break, and records the updates. If
/// `rotates_members`, each new stream uses the next MDM, as clients do.
async fn follow(
    members: Vec<Endpoint>,
    first: usize,
    rotates_members: bool,
    goal: Arc<AtomicU64>,
    history: Arc<Mutex<History>>,
) {
    let newest = || history.lock().expect("the lock is not poisoned").newest;
    let there = || {
        let goal = goal.load(Ordering::Acquire);
        goal > 0 && newest() >= goal
    };
    let mut from_revision = 0;
    let mut at = first;
    while !there() {
        let request = WatchRequest { from_revision, ..Default::default() };
        let opened = MapClient::new(members[at % members.len()].channel(&TlsContext::plaintext())).watch(request).await;
        at += usize::from(rotates_members);
        let mut stream = match opened {
            Ok(stream) => stream.into_inner(),
            Err(error) => {
                if grpc_error_status::reason(&error) == Some(Reason::Compacted) {
                    from_revision = 0;
                }
                tokio::time::sleep(Duration::from_millis(20)).await;
                continue;
            }
        };
        while !there() {
            match tokio::time::timeout(IDLE_TIMEOUT, stream.message()).await {
                Ok(Ok(Some(reply))) => history.lock().expect("the lock is not poisoned").record(reply),
                Ok(Ok(None) | Err(_)) | Err(_) => break,
            }
        }
        from_revision = newest();
    }
}

async fn create_domain(client: &MdmClient, name: &str) {
    let created = client.write(RETRY_POLICY, |connection, request| {
        let create = CreateDomainRequest { request: Some(request), name: name.to_owned(), if_not_exists: false };
        async move { AdminClient::new(connection).create_domain(create).await }
    });
    created.await.expect("a write waits until there is a leader");
}

/// Creates protection domains one after the other, to change the cluster map, and returns their names.
async fn write(n: usize, members: Vec<Endpoint>, stop: Arc<AtomicBool>) -> Vec<String> {
    let client = MdmClient::new(format!("writer {n}"), members, &TlsContext::plaintext());
    let mut created = Vec::new();
    while !stop.load(Ordering::Relaxed) {
        let name = format!("w{n}-{}", created.len());
        create_domain(&client, &name).await;
        created.push(name);
        // Pace the tasks that create protection domains, to stay below the cluster's limit on domains.
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    created
}

#[test]
fn watchers_receive_every_change_once_and_in_order_while_leaders_are_killed() {
    let seed = pflex_proto::test_seed::seed_from_env().unwrap_or_else(rand::random);
    println!("PFLEX_SEED={seed}");
    let cluster = Cluster::start_with("--mdm 3 --sds 2 --sdc 1");
    let members: Vec<Endpoint> = (0..3).map(|k| Endpoint::new("127.0.0.1", cluster.at(8001 + 10 * k).port())).collect();
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().expect("threads");
    let goal = Arc::new(AtomicU64::new(0));
    let stop = Arc::new(AtomicBool::new(false));
    let received: Vec<Arc<Mutex<History>>> = (0..6).map(|_| Arc::default()).collect();
    let watching = received.iter().enumerate();
    let watchers: Vec<_> = watching
        .map(|(n, received)| runtime.spawn(follow(members.clone(), n, n >= 3, goal.clone(), received.clone())))
        .collect();
    let so_far = || {
        received.iter().map(|received| received.lock().expect("the lock is not poisoned").clone()).collect::<Vec<_>>()
    };
    let writers: Vec<_> = (0..3).map(|n| runtime.spawn(write(n, members.clone(), stop.clone()))).collect();
    for round in 0..KILLS {
        let leader = cluster.json("cluster status")["leader"].as_u64().expect("there is a leader");
        cluster.kill(&format!("mdm{leader}"));
        // Commit a change under the new leader before the killed MDM returns.
        cluster.expect(0, &format!("domain create between-{round}"));
        cluster.up(0);
    }
    stop.store(true, Ordering::Relaxed);
    let histories: Vec<History> = runtime.block_on(async {
        let mut created: Vec<String> = (0..KILLS).map(|round| format!("between-{round}")).collect();
        for writer in writers {
            created.extend(writer.await.expect("the writer does not panic"));
        }
        let client = MdmClient::new("last", members, &TlsContext::plaintext());
        // A restarted MDM retains few map changes, so lagging watchers get a full map instead. Make changes until
        // enough updates are recorded for the test to corrupt some.
        for n in 0.. {
            let name = format!("last-{n}");
            create_domain(&client, &name).await;
            created.push(name);
            if can_be_mutated(&so_far, &created).await {
                break;
            }
            assert!(created.len() < MAX_DOMAINS, "no watcher received enough updates");
        }
        let revision = cluster.json("cluster status")["revision"].as_u64().expect("a number");
        // Not every Raft log entry changes the cluster map, so make one more change after the watchers' goal revision.
        goal.store(revision, Ordering::Release);
        create_domain(&client, "after").await;
        for watcher in watchers {
            watcher.await.expect("the watcher does not panic");
        }
        let histories: Vec<History> = so_far();
        assert_eq!(check(&histories, &created), Ok(()), "seed {seed}");
        assert_mutations_are_detected(&histories, &created, &mut StdRng::seed_from_u64(seed));
        histories
    });
    let relisted: Vec<usize> = histories.iter().map(History::relist_count).collect();
    let updates: Vec<usize> = histories.iter().map(|history| history.updates().count()).collect();
    println!("{KILLS} leaders killed; updates per watcher {updates:?}, full map resends {relisted:?}");
}
