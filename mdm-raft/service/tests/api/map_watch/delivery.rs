//! Map watch guarantees: every change arrives once and in order across leader changes, a slow or outdated watcher gets
//! an error, and the leader never waits for a watcher.

use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use pflex_common::net::{Dial as _, Endpoint, TlsContext};
use pflex_proto::{
    grpc_error_status::{self, Reason},
    pb::{
        ClusterMap, TransferLeaderRequest, WatchReply, WatchRequest, cluster_client::ClusterClient,
        map_client::MapClient, watch_reply::Event,
    },
};
use rand::{SeedableRng as _, rngs::StdRng};
use tonic::{Status, Streaming};

use crate::testing::{
    mdm_cluster::{Cluster, TIMEOUT},
    watch_history::{History, assert_mutations_are_detected, can_be_mutated, check},
};

const LONG: Duration = Duration::from_secs(60);
/// The most protection domains that a test creates: just below the cluster's limit of 1,024.
const MAX_TEST_DOMAINS: usize = 1_000;

/// Opens a cluster map watch, retrying like a real client while the MDM is behind `from_revision`.
pub(crate) async fn open_with_retry(api: &Endpoint, from_revision: u64) -> Streaming<WatchReply> {
    loop {
        match open(api, from_revision).await {
            Ok(stream) => return stream,
            Err(error) if grpc_error_status::reason(&error) == Some(Reason::Behind) => {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            Err(error) => panic!("{error:?}"),
        }
    }
}

async fn open(api: &Endpoint, from_revision: u64) -> Result<Streaming<WatchReply>, Status> {
    let request = WatchRequest { from_revision, ..Default::default() };
    MapClient::new(api.channel(&TlsContext::plaintext())).watch(request).await.map(tonic::Response::into_inner)
}

/// Watches one member into `history`, resuming after each disconnect, until revision `goal` is reached.
async fn follow(api: Endpoint, goal: Arc<AtomicU64>, history: Arc<Mutex<History>>) {
    let mut from = 0;
    let newest = || history.lock().unwrap().newest;
    let is_done = || {
        let goal = goal.load(Ordering::Acquire);
        goal > 0 && newest() >= goal
    };
    while !is_done() {
        let mut stream = match open(&api, from).await {
            Ok(stream) => stream,
            Err(error) => {
                if grpc_error_status::reason(&error) == Some(Reason::Compacted) {
                    assert!(grpc_error_status::oldest_revision(&error).unwrap().get() > from, "{error:?}");
                    from = 0;
                } else {
                    tokio::time::sleep(Duration::from_millis(20)).await;
                }
                continue;
            }
        };
        while !is_done() {
            match tokio::time::timeout(Duration::from_millis(1_500), stream.message()).await {
                Ok(Ok(Some(reply))) => history.lock().unwrap().record(reply),
                Ok(Ok(None) | Err(_)) | Err(_) => break,
            }
        }
        from = newest();
    }
}

async fn transfer(cluster: &Cluster) {
    // The leadership transfer fails if no other MDM can take over right now; the next round retries.
    drop(
        cluster
            .client
            .read(TIMEOUT, |connection| async move {
                ClusterClient::new(connection).transfer_leader(TransferLeaderRequest { to: 0 }).await
            })
            .await,
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_watchers_get_the_same_updates_once_and_in_order_across_leader_changes() {
    let cluster = Arc::new(Cluster::start(3).await);
    cluster.create_pool("p", 8).await;
    let goal = Arc::new(AtomicU64::new(0));
    let apis: Vec<Endpoint> =
        cluster.members.lock().unwrap().iter().map(crate::testing::mdm_cluster::Member::api).collect();
    let histories: Vec<Arc<Mutex<History>>> = (0..2 * apis.len()).map(|_| Arc::default()).collect();
    let watching = apis.iter().flat_map(|api| [api, api]).zip(&histories);
    let watchers: Vec<_> =
        watching.map(|(api, history)| tokio::spawn(follow(api.clone(), goal.clone(), history.clone()))).collect();
    let so_far = || histories.iter().map(|history| history.lock().unwrap().clone()).collect::<Vec<History>>();

    // Each round allows more writes, so that a fast machine does not reach the limit on domains.
    let budget = Arc::new(tokio::sync::Semaphore::new(0));
    let writers: Vec<_> = (0..3)
        .map(|writer| {
            let cluster = Arc::clone(&cluster);
            let budget = Arc::clone(&budget);
            tokio::spawn(async move {
                let mut created = Vec::new();
                for n in 0.. {
                    let Ok(permit) = budget.acquire().await else { break };
                    permit.forget();
                    let name = format!("w{writer}-{n}");
                    cluster.create_domain(&name).await.unwrap();
                    created.push(name);
                }
                created
            })
        })
        .collect();
    for round in 0..6 {
        budget.add_permits(MAX_TEST_DOMAINS / 8);
        if round % 2 == 0 {
            transfer(&cluster).await;
        } else {
            let at = cluster.stop_leader().await;
            cluster.restart(at);
        }
        tokio::time::sleep(Duration::from_millis(300)).await;
    }
    budget.close();
    let mut created = Vec::new();
    for writer in writers {
        created.extend(writer.await.unwrap());
    }
    // A freshly started MDM has few cluster map updates buffered, so a lagging watcher restarts from a full map.
    for n in 0.. {
        let name = format!("last-{n}");
        cluster.create_domain(&name).await.unwrap();
        created.push(name);
        if can_be_mutated(&so_far, &created).await {
            break;
        }
        assert!(created.len() < MAX_TEST_DOMAINS, "the watchers do not receive enough updates");
    }
    goal.store(cluster.status().await.revision, Ordering::Release);
    // Make one more map change, so that watchers pass the goal even if the last commands did not change the map.
    cluster.create_domain("after").await.unwrap();

    for watcher in watchers {
        tokio::time::timeout(LONG, watcher).await.expect("every watcher gets there").unwrap();
    }
    let all = so_far();
    let seed = pflex_proto::test_seed::seed_from_env().unwrap_or_else(rand::random);
    println!("PFLEX_SEED={seed}");
    assert_eq!(check(&all, &created), Ok(()));
    assert_mutations_are_detected(&all, &created, &mut StdRng::seed_from_u64(seed));
    let relisted: usize = all.iter().map(History::relist_count).sum();
    println!("{} changes, {} watchers, {relisted} full maps again", created.len(), all.len());
    Arc::into_inner(cluster).unwrap().stop().await;
}

fn has_domain(history: &History, name: &str) -> bool {
    history.updates().any(|update| update.domains.iter().any(|domain| domain.name == name))
}

/// Returns a client whose HTTP/2 windows fill up after a few replies.
async fn small_window_client(api: &Endpoint) -> MapClient<tonic::transport::Channel> {
    let endpoint = tonic::transport::Endpoint::from_shared(format!("http://{api}")).unwrap();
    MapClient::new(endpoint.initial_stream_window_size(1_024).connect().await.unwrap())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pending_updates_are_batched_into_one_message() {
    let cluster = Cluster::start(1).await;
    let api = cluster.members.lock().unwrap()[0].api();
    let mut history = History::default();
    let mut live = open(&api, 0).await.unwrap();
    history.record(live.message().await.unwrap().unwrap());
    let created: Vec<String> = (0..50).map(|n| format!("d{n}")).collect();
    for name in &created {
        cluster.create_domain(name).await.unwrap();
    }
    // A command is answered before its update is in the feed. Once one watcher has the last update, all are pending.
    let mut seen = history.clone();
    while !has_domain(&seen, &created[49]) {
        seen.record(live.message().await.unwrap().unwrap());
    }
    let mut again = open(&api, history.newest).await.unwrap();
    while history.messages == 0 {
        history.record(again.message().await.unwrap().unwrap());
    }
    assert_eq!(check(&[history.clone()], &created), Ok(()));
    assert_eq!(history.updates().filter(|update| !update.domains.is_empty()).count(), created.len());

    // A cluster map watcher that keeps reading also gets closely spaced updates in one message.
    let begun = history.messages;
    let more: Vec<String> = (0..200).map(|n| format!("e{n}")).collect();
    let writing = async {
        for names in more.chunks(20) {
            let all = futures::future::join_all(names.iter().map(|name| cluster.create_domain(name))).await;
            all.into_iter().for_each(|one| one.unwrap());
        }
    };
    let reading = async {
        while !has_domain(&history, &more[199]) {
            history.record(again.message().await.unwrap().unwrap());
        }
    };
    tokio::join!(writing, reading);
    println!("{} changes in {} messages", more.len(), history.messages - begun);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stalled_watcher_is_disconnected_and_resumes_without_a_gap() {
    const CHANGES: usize = 300;
    let cluster = Cluster::start(1).await;
    cluster.create_pool("p", 8).await;
    let api = cluster.members.lock().unwrap()[0].api();
    let mut stalled = small_window_client(&api).await.watch(WatchRequest::default()).await.unwrap().into_inner();
    let mut history = History::default();
    history.record(stalled.message().await.unwrap().unwrap());
    assert!(history.newest > 0);

    // The watcher reads nothing, and must not delay writes. Make enough changes to fill its window and its queue.
    let mut slowest = Duration::ZERO;
    for n in 0..CHANGES {
        let began = Instant::now();
        cluster.create_domain(&format!("d{n}-{}", "x".repeat(40))).await.unwrap();
        slowest = slowest.max(began.elapsed());
    }
    println!("slowest of {CHANGES} writes beside a stalled watcher: {} ms", slowest.as_millis());
    // Wait past the timeout after which the MDM closes the stream of a map watcher that does not read.
    tokio::time::sleep(Duration::from_secs(7)).await;
    let end = loop {
        match stalled.message().await {
            Ok(Some(reply)) => history.record(reply),
            Ok(None) => panic!("the stream ended without a status"),
            Err(end) => break end,
        }
    };
    assert_eq!(grpc_error_status::reason(&end), Some(Reason::Overloaded), "{end:?}");
    assert!(grpc_error_status::retry_after_ms(&end).is_some());
    let before = history.updates().count();
    assert!(before < CHANGES, "it never stalled");

    let mut again = open(&api, history.newest).await.unwrap();
    while history.updates().count() < CHANGES {
        history.record(again.message().await.unwrap().unwrap());
    }
    assert_eq!(history.relist_count(), 0);
    let names: Vec<&str> = history.updates().flat_map(|u| &u.domains).map(|d| d.name.as_str()).collect();
    for (n, name) in names.iter().enumerate() {
        assert!(name.starts_with(&format!("d{n}-")), "{name} in place {n}");
    }
    println!("{before} of {CHANGES} were on their way when it was cut off");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_evicted_revision_is_reported_with_the_oldest_available() {
    let cluster = Cluster::start(1).await;
    cluster.create_domain("e").await.unwrap();
    let api = cluster.members.lock().unwrap()[0].api();
    cluster.stop_leader().await;
    cluster.restart(0);
    // A restarted MDM has no cluster map updates from before its restart to resume a watch from.
    let evicted = loop {
        match open(&api, 1).await {
            Ok(_) => panic!("it cannot have what came after revision 1"),
            Err(error) if grpc_error_status::reason(&error) == Some(Reason::Compacted) => break error,
            Err(_) => tokio::time::sleep(Duration::from_millis(20)).await,
        }
    };
    let oldest = grpc_error_status::oldest_revision(&evicted).unwrap().get();
    assert!(oldest > 1 && evicted.message().contains(&oldest.to_string()), "{evicted:?}");
    assert!(open(&api, oldest).await.is_ok(), "from there it goes on");
    cluster.stop().await;
}

/// Opens a watch, and retries after every error but that the updates are no longer available.
async fn open_when_serving(api: &Endpoint, from_revision: u64) -> Result<Streaming<WatchReply>, Status> {
    loop {
        match open(api, from_revision).await {
            Err(error) if grpc_error_status::reason(&error) != Some(Reason::Compacted) => {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            opened => return opened,
        }
    }
}

async fn full_map(api: &Endpoint) -> ClusterMap {
    let first = open_when_serving(api, 0).await.unwrap().message().await.unwrap().unwrap();
    let Some(Event::Full(map)) = first.event else { panic!("a watch from revision 0 begins with {first:?}") };
    map
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restarted_mdm_resumes_a_watcher_that_has_missed_no_update() {
    let cluster = Cluster::start(1).await;
    cluster.create_domain("e").await.unwrap();
    let api = cluster.members.lock().unwrap()[0].api();
    loop {
        let known = full_map(&api).await;
        // A rejected command raises the revision, but leaves the map as it is.
        cluster.create_domain("e").await.unwrap_err();
        cluster.stop_leader().await;
        cluster.restart(0);
        let Err(error) = open_when_serving(&api, known.revision).await else { break };
        // The watcher may really have missed an update: the leader of a new cluster turns on content checks.
        let present = ClusterMap { revision: known.revision, ..full_map(&api).await };
        assert_ne!(present, known, "{error:?}");
    }
    cluster.stop().await;
}

/// Returns the CPU time in ms of the threads whose name begins with `part`, or of all other threads if `is` is false.
fn cpu_ms(part: &str, is: bool) -> u64 {
    let mut ticks = 0;
    for task in std::fs::read_dir("/proc/self/task").unwrap().flatten() {
        let Ok(stat) = std::fs::read_to_string(task.path().join("stat")) else { continue };
        let Some((name, rest)) = stat.split_once('(').and_then(|(_, rest)| rest.rsplit_once(')')) else { continue };
        if name.starts_with(part) == is {
            let fields: Vec<&str> = rest.split_whitespace().collect();
            ticks += fields[11].parse::<u64>().unwrap() + fields[12].parse::<u64>().unwrap();
        }
    }
    ticks * 10
}

/// A measurement: run with `--run-ignored all --no-capture`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "a measurement of a minute"]
async fn what_a_change_costs_with_two_thousand_watchers() {
    const WATCHERS: u64 = 2_048;
    const CHANGES: u64 = 50;
    let cluster = Cluster::start(1).await;
    cluster.create_pool("p", 8).await;
    let api = cluster.members.lock().unwrap()[0].api();
    let mut clients = tokio::runtime::Builder::new_multi_thread();
    let clients = clients.worker_threads(2).thread_name("clients").enable_all().build().unwrap();
    let seen = Arc::new(AtomicU64::new(0));
    let lists = Instant::now();
    for _ in 0..WATCHERS / 64 {
        let channel = api.channel(&TlsContext::plaintext());
        for _ in 0..64 {
            let seen = Arc::clone(&seen);
            let channel = channel.clone();
            clients.spawn(async move {
                let mut stream = MapClient::new(channel).watch(WatchRequest::default()).await.unwrap().into_inner();
                while let Some(reply) = stream.message().await.unwrap() {
                    let full = u64::from(matches!(reply.event, Some(Event::Full(_))));
                    seen.fetch_add(full + reply.updates.len() as u64, Ordering::Relaxed);
                }
            });
        }
    }
    let until = async |goal: u64| {
        while seen.load(Ordering::Relaxed) < goal {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::time::timeout(LONG, until(WATCHERS)).await.unwrap();
    println!("{WATCHERS} full maps in {} ms", lists.elapsed().as_millis());
    let idle = (cpu_ms("clients", false), Instant::now());
    tokio::time::sleep(Duration::from_secs(5)).await;
    let per_second = (cpu_ms("clients", false) - idle.0) * 1_000 / u64::try_from(idle.1.elapsed().as_millis()).unwrap();
    println!("idle: {per_second} ms of server CPU a second");
    let before = cpu_ms("clients", false);
    let began = Instant::now();
    for n in 0..CHANGES {
        cluster.create_domain(&format!("d{n}")).await.unwrap();
        tokio::time::timeout(LONG, until(WATCHERS * (n + 2))).await.unwrap();
    }
    let cpu = cpu_ms("clients", false) - before;
    let elapsed = began.elapsed();
    println!("{CHANGES} changes to all in {} ms; {} ms of server CPU each", elapsed.as_millis(), cpu / CHANGES);
    clients.shutdown_background();
    cluster.stop().await;
}
