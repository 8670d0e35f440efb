//! Exactly-once execution (safety rule S17) while requests are retried, sent to any member, cancelled and delayed,
//! leaders change and all members restart. Also covers the error after a session has expired.
//!
//! Each client renames its own volume along a chain of names. A duplicated, lost or reordered rename breaks the chain,
//! because the next one finds no volume of that name. The audit log has one event per rename.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use pflex_common::net::{Dial as _, Endpoint, TlsContext};
use pflex_proto::{
    grpc_error_status::{self, Reason},
    pb::{
        ComponentKind, CreateDomainRequest, DrainRequest, ListEventsRequest, ListRequest, OpenClientRequest,
        RegisterRequest, RenameRequest, RequestId, TransferLeaderRequest, Volume, admin_client::AdminClient,
        cluster_client::ClusterClient, discovery_client::DiscoveryClient, insight_client::InsightClient,
        sessions_client::SessionsClient, topology_client::TopologyClient,
    },
};
use rand::{Rng, RngExt as _, SeedableRng as _, rngs::StdRng, seq::IndexedRandom as _};
use tonic::{Code, Status, transport::Channel};

use crate::testing::{
    fake_sds::FakeSds,
    mdm_cluster::{Cluster, GIB, TIMEOUT},
};

const CLIENTS: usize = 3;
const ROUNDS: usize = 6;
const LONG_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the test's random seed; set `PFLEX_SEED` to repeat a test run.
fn seed() -> u64 {
    let given = pflex_proto::test_seed::seed_from_env();
    let seed = given.unwrap_or_else(|| rand::rng().random());
    println!("PFLEX_SEED={seed}");
    seed
}

struct Client {
    name: usize,
    session: u64,
    members: Vec<AdminClient<Channel>>,
    rng: StdRng,
    /// The number of volume renames that the MDMs have acknowledged to this test client.
    done: u64,
    late: u64,
    unanswered: u64,
}

impl Client {
    fn step(&self, to: u64) -> RenameRequest {
        let name = self.name;
        let sequence = to;
        RenameRequest {
            request: Some(RequestId { client_id: self.session, sequence, low_water: sequence }),
            name: format!("c{name}-{}", to - 1),
            new_name: format!("c{name}-{to}"),
        }
    }

    /// Sends a volume rename to a random MDM, sometimes without waiting for the reply.
    async fn send(&mut self, message: RenameRequest) -> Result<Volume, Status> {
        let mut member = self.members.choose(&mut self.rng).unwrap().clone();
        let timeout = Duration::from_millis(self.rng.random_range(1..400));
        match tokio::time::timeout(timeout, member.rename_volume(message)).await {
            Ok(answer) => answer.map(tonic::Response::into_inner),
            Err(_) => Err(Status::cancelled("given up")),
        }
    }

    /// Retries a volume rename until its outcome is definite.
    async fn rename(&mut self, message: RenameRequest) -> Result<Volume, Reason> {
        let deadline = Instant::now() + LONG_TIMEOUT;
        loop {
            assert!(Instant::now() < deadline, "no answer to {message:?}");
            match self.send(message.clone()).await {
                Ok(volume) => return Ok(volume),
                Err(error) => match grpc_error_status::reason(&error) {
                    None | Some(Reason::NotLeader | Reason::UnknownOutcome | Reason::NoQuorum | Reason::Overloaded) => {
                        self.unanswered += u64::from(error.code() == Code::Cancelled);
                    }
                    Some(definite) => return Err(definite),
                },
            }
            tokio::time::sleep(Duration::from_millis(self.rng.random_range(0..20))).await;
        }
    }

    async fn run(mut self, stop: Arc<AtomicBool>) -> Self {
        while !stop.load(Ordering::Relaxed) || self.done < 2 {
            let message = self.step(self.done + 1);
            let volume = self.rename(message.clone()).await.expect("the chain holds");
            assert_eq!(volume.name, message.new_name);
            self.done += 1;
            if self.rng.random_bool(0.3) {
                // Simulate a delayed duplicate of the volume rename: it must get the same reply and have no effect.
                let again = self.rename(message.clone()).await;
                assert_eq!(again.map(|volume| volume.id), Ok(volume.id), "the first outcome");
                self.late += 1;
            }
            if self.done > 1 && self.rng.random_bool(0.3) {
                let older = self.step(self.done - 1);
                assert_eq!(self.rename(older).await.unwrap_err(), Reason::OutcomeForgotten);
                self.late += 1;
            }
        }
        self
    }
}

async fn open_session(cluster: &Cluster, name: String) -> u64 {
    let opened = cluster.client.read(TIMEOUT, |connection| {
        let request = OpenClientRequest { name: name.clone() };
        async move { SessionsClient::new(connection).open_client(request).await }
    });
    opened.await.unwrap().client_id
}

async fn volumes(cluster: &Cluster) -> Vec<Volume> {
    let listed = cluster.client.read(TIMEOUT, |connection| async move {
        AdminClient::new(connection).list_volumes(ListRequest::default()).await
    });
    listed.await.unwrap().volumes
}

/// Returns the new name of every rename in the audit log.
async fn renames(cluster: &Cluster) -> Vec<String> {
    let mut after = 0;
    let mut names = Vec::new();
    loop {
        let request = ListEventsRequest { after_revision: after, limit: 4_096, ..Default::default() };
        let listed = cluster.client.read(TIMEOUT, |connection| {
            let request = request.clone();
            async move { InsightClient::new(connection).events(request).await }
        });
        let reply = listed.await.unwrap();
        assert!(!reply.more, "the test makes fewer events than one page has");
        let renamed = reply.events.iter().filter(|event| event.kind == "volume.rename");
        names.extend(renamed.map(|event| event.object.trim_start_matches("volume ").to_owned()));
        if reply.events.is_empty() || reply.revision <= after {
            return names;
        }
        after = reply.revision;
    }
}

/// The recorded results of a run. The check uses only these, so the test can also prove that it detects bugs.
#[derive(Clone)]
struct RunResult {
    /// The number of volume renames that the MDMs acknowledged to each test client.
    answered: Vec<u64>,
    /// The name of each test client's volume after all its renames.
    names: Vec<String>,
    /// The new name of every volume rename in the audit log.
    renamed: Vec<String>,
}

impl RunResult {
    fn check(&self) -> Result<(), String> {
        let expected: Vec<String> =
            (0..).zip(&self.answered).map(|(n, done): (u64, _)| format!("c{n}-{done}")).collect();
        if self.names != expected {
            return Err(format!("the volumes are {:?}, not {expected:?}", self.names));
        }
        for (n, done) in self.answered.iter().enumerate() {
            let prefix = format!("c{n}-");
            let own: Vec<&String> = self.renamed.iter().filter(|name| name.starts_with(&prefix)).collect();
            let each: Vec<String> = (1..=*done).map(|step| format!("{prefix}{step}")).collect();
            if !own.iter().copied().eq(&each) {
                return Err(format!("client {n} had {done} answers, and these were executed: {own:?}"));
            }
        }
        Ok(())
    }

    /// Asserts that the check detects a command that was executed twice, lost, or acknowledged before it was logged.
    fn assert_mutations_are_detected(&self, rng: &mut impl Rng) {
        let at = rng.random_range(0..self.renamed.len());
        let mine = self.renamed[at].split('-').next().unwrap().to_owned();
        let mutate = |what: &str, change: &dyn Fn(&mut Self)| {
            let mut bad = self.clone();
            change(&mut bad);
            assert!(bad.check().is_err(), "{what} of {} was not found", self.renamed[at]);
        };
        mutate("a rename executed twice", &|bad| bad.renamed.insert(at + 1, bad.renamed[at].clone()));
        mutate("a rename executed again much later", &|bad| bad.renamed.push(bad.renamed[at].clone()));
        mutate("an acknowledged rename that is lost", &|bad| drop(bad.renamed.remove(at)));
        mutate("two renames out of order", &|bad| {
            let own: Vec<usize> = (0..bad.renamed.len()).filter(|n| bad.renamed[*n].starts_with(&mine)).collect();
            bad.renamed.swap(own[0], own[1]);
        });
        mutate("a volume that went back", &|bad| {
            let volume = bad.names.iter_mut().find(|name| name.starts_with(&mine)).unwrap();
            *volume = format!("{mine}-0");
        });
        mutate("a rename that nobody had an answer to", &|bad| bad.renamed.push(format!("{mine}-1000000")));
    }
}

async fn fault(cluster: &Cluster, rng: &mut impl Rng) -> &'static str {
    match rng.random_range(0..3) {
        0 => {
            let transfer = cluster.client.read(TIMEOUT, |connection| async move {
                ClusterClient::new(connection).transfer_leader(TransferLeaderRequest { to: 0 }).await
            });
            // The leadership transfer may fail because its target MDM is still starting.
            drop(transfer.await);
            "transfer"
        }
        1 => {
            let at = cluster.stop_leader().await;
            cluster.restart(at);
            "restart of the leader"
        }
        _ => {
            let mut members = std::mem::take(&mut *cluster.members.lock().unwrap());
            futures::future::join_all(members.iter_mut().map(crate::testing::mdm_cluster::Member::stop)).await;
            members.iter_mut().for_each(crate::testing::mdm_cluster::Member::start);
            *cluster.members.lock().unwrap() = members;
            "restart of all"
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_command_is_lost_or_applied_twice_under_retries() {
    let seed = seed();
    let mut rng = StdRng::seed_from_u64(seed);
    let cluster = Cluster::start(3).await;
    cluster.create_pool("p", 8).await;
    let one = FakeSds::create(&cluster, 1).await;
    let _two = FakeSds::create(&cluster, 2).await;
    one.wait_for_map(|map| map.pgs.len() == 8).await;
    let apis: Vec<Endpoint> =
        cluster.members.lock().unwrap().iter().map(crate::testing::mdm_cluster::Member::api).collect();
    let stop = Arc::new(AtomicBool::new(false));
    let mut clients = Vec::new();
    for name in 0..CLIENTS {
        cluster.create_volume(&format!("c{name}-0"), GIB).await.unwrap();
        let session = open_session(&cluster, format!("client {name}")).await;
        let members = apis.iter().map(|api| AdminClient::new(api.channel(&TlsContext::plaintext()))).collect();
        let rng = StdRng::seed_from_u64(seed.wrapping_add(1 + name as u64));
        let client = Client { name, session, members, rng, done: 0, late: 0, unanswered: 0 };
        clients.push(tokio::spawn(client.run(Arc::clone(&stop))));
    }
    for _ in 0..ROUNDS {
        println!("{}", fault(&cluster, &mut rng).await);
        tokio::time::sleep(Duration::from_millis(rng.random_range(100..700))).await;
    }
    stop.store(true, Ordering::Relaxed);
    let mut done = Vec::new();
    for client in clients {
        done.push(client.await.unwrap());
    }

    let mut names: Vec<String> = volumes(&cluster).await.into_iter().map(|volume| volume.name).collect();
    names.sort();
    let seen = RunResult {
        answered: done.iter().map(|client| client.done).collect(),
        names: names.clone(),
        renamed: renames(&cluster).await,
    };
    assert_eq!(seen.check(), Ok(()), "seed {seed}");
    for client in &done {
        println!("{}: {} renames, {} sent late, {} given up", client.name, client.done, client.late, client.unanswered);
        assert!(client.done > 1);
    }
    seen.assert_mutations_are_detected(&mut rng);

    // Advance log time past the one-hour session expiry: a retry then gets an unknown outcome and is not executed.
    let last = done[0].step(done[0].done + 1);
    let stamp = one.stamp.borrow().0;
    let goal = stamp + 3_600_001 + 60_000;
    one.behavior.send_modify(|behavior| behavior.log_time_ms = goal);
    let mut stamps = one.stamp.clone();
    let passed = tokio::time::timeout(LONG_TIMEOUT, stamps.wait_for(|stamp| stamp.0 >= goal)).await;
    passed.expect("log time goes on").unwrap();
    let client = &mut done[0];
    let answered = client.step(client.done);
    assert_eq!(client.rename(last).await.unwrap_err(), Reason::SessionExpired);
    assert_eq!(client.rename(answered).await.unwrap_err(), Reason::SessionExpired, "for good");
    let mut after: Vec<String> = volumes(&cluster).await.into_iter().map(|volume| volume.name).collect();
    after.sort();
    assert_eq!(after, names, "nothing was done in an expired session");
    cluster.stop().await;
}

/// Its successor may have acknowledged later requests, which the reply would lack.
#[tokio::test(flavor = "multi_thread")]
async fn a_leader_that_was_just_cut_off_answers_no_retry_from_its_own_state() {
    let cluster = Cluster::start(3).await;
    let request = Some(RequestId { client_id: open_session(&cluster, "c".into()).await, sequence: 1, low_water: 1 });
    let message = || CreateDomainRequest { request, name: "new".into(), if_not_exists: false };
    let create = |connection| async move { AdminClient::new(connection).create_domain(message()).await };
    let first = cluster.client.read(TIMEOUT, create).await.unwrap();
    let at = cluster.index_of(cluster.status().await.leader);
    let (api, faults) = {
        let members = cluster.members.lock().unwrap();
        (members[at].api(), members[at].fault_injector.clone())
    };

    faults.partition();
    let mut cut_off = AdminClient::new(api.channel(&TlsContext::plaintext()));
    let refusal = cut_off.create_domain(message()).await.unwrap_err();
    let reason = grpc_error_status::reason(&refusal);
    assert!(matches!(reason, Some(Reason::NotLeader | Reason::UnknownOutcome | Reason::NoQuorum)), "{refusal}");

    faults.heal();
    assert_eq!(cluster.client.read(TIMEOUT, create).await.unwrap().id, first.id);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_retried_drain_gets_its_first_outcome_although_the_measured_usage_has_changed() {
    let cluster = Cluster::start(1).await;
    let request = Some(RequestId { client_id: open_session(&cluster, "c".into()).await, sequence: 1, low_water: 1 });
    let drain = || async {
        let call = cluster.client.read(TIMEOUT, |connection| async move {
            let drain = DrainRequest { request, sds: "unknown".into(), device_id: 0, cancel: true };
            TopologyClient::new(connection).drain(drain).await
        });
        call.await.unwrap_err().reason()
    };
    assert_eq!(drain().await, Some(Reason::NotFound));
    cluster.create_pool("p", 8).await;
    assert_eq!(drain().await, Some(Reason::NotFound));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_retried_registration_gets_its_first_outcome_although_an_mdm_has_stopped() {
    let cluster = Cluster::start(3).await;
    let request = Some(RequestId { client_id: open_session(&cluster, "c".into()).await, sequence: 1, low_water: 1 });
    let register = || async {
        let call = cluster.client.read(TIMEOUT, |connection| async move {
            let kind = ComponentKind::Mgmt.into();
            let name = "console".into();
            let process_id = vec![1; 16];
            let message =
                RegisterRequest { request, kind, name, process_id, follows_layers: true, ..Default::default() };
            DiscoveryClient::new(connection).register(message).await
        });
        call.await.unwrap().revision
    };
    let first = register().await;
    cluster.take_member(3).stop().await;
    assert_eq!(register().await, first);
    cluster.stop().await;
}
