//! Floods, malformed traffic and slow connections are refused, with an error where possible, while Raft and admitted
//! clients continue.

use std::{
    io::Write as _,
    net::{SocketAddr, TcpStream},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use pflex_common::net::{Dial as _, TlsContext, raise_file_limit};
use pflex_mdm::daemon::Limits;
use pflex_proto::{
    grpc_error_status::{self, Reason},
    pb::{
        CreateDomainRequest, ListRequest, OpenClientRequest, PgProposal, ReconfigureRequest, RequestId,
        admin_client::AdminClient, placement_client::PlacementClient, sessions_client::SessionsClient,
    },
};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use tokio::io::AsyncReadExt as _;
use tonic::Code;

use crate::{requests::bad_input::raw_call, testing::mdm_cluster::Cluster};

impl Cluster {
    /// Returns the API and Raft addresses of every member.
    fn ports(&self) -> Vec<[SocketAddr; 2]> {
        let members = self.members.lock().unwrap();
        let files = &members[0].file.members;
        files.iter().map(|m| [&m.api, &m.raft].map(|endpoint| endpoint.to_string().parse().unwrap())).collect()
    }
}

/// Both ends of thousands of connections are in this process.
fn lacks_open_files() -> bool {
    pflex_testing::skip_if(raise_file_limit() < 8_192, "the hard limit on open files is below 8,192")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flood_gets_retry_delays_and_does_not_disturb_raft() {
    let limits = Limits { proposals: 4, ..Limits::default() };
    let cluster = Cluster::start_with_limits(3, limits).await;
    let before = cluster.status().await;
    let leader = cluster.ports()[usize::try_from(before.leader).unwrap() - 1][0];
    let stop = Arc::new(AtomicBool::new(false));
    let done = Arc::new(AtomicU64::new(0));
    let refused = Arc::new(AtomicU64::new(0));
    let channel = pflex_common::net::Endpoint::new("127.0.0.1", leader.port()).channel(&TlsContext::plaintext());
    let flood: Vec<_> = (0..64)
        .map(|_| {
            let stop = stop.clone();
            let done = done.clone();
            let refused = refused.clone();
            let channel = channel.clone();
            tokio::spawn(async move {
                let mut sessions = SessionsClient::new(channel);
                while !stop.load(Ordering::Relaxed) {
                    match sessions.open_client(OpenClientRequest { name: "flood".into() }).await {
                        Ok(_) => done.fetch_add(1, Ordering::Relaxed),
                        Err(error) => {
                            assert_eq!(error.code(), Code::ResourceExhausted, "{error:?}");
                            assert!(grpc_error_status::retry_after_ms(&error).is_some_and(|ms| ms > 0), "{error:?}");
                            refused.fetch_add(1, Ordering::Relaxed)
                        }
                    };
                }
            })
        })
        .collect();
    // A client that honors the overloaded MDM's retry delay gets its requests through.
    for n in 0..10 {
        cluster.create_domain(&format!("d{n}")).await.unwrap();
    }
    stop.store(true, Ordering::Relaxed);
    for client in flood {
        client.await.unwrap();
    }
    let done = done.load(Ordering::Relaxed);
    let refused = refused.load(Ordering::Relaxed);
    println!("{done} admitted, {refused} refused");
    assert!(done > 0 && refused > 0);
    let after = cluster.status().await;
    assert_eq!((after.leader, after.term), (before.leader, before.term), "heartbeats went on");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connections_without_a_handshake_are_limited_and_time_out() {
    const SLOTS: usize = 40;
    if lacks_open_files() {
        return;
    }
    let limits = Limits { connections: SLOTS, ..Limits::default() };
    let cluster = Cluster::start_with_limits(3, limits).await;
    let before = cluster.status().await;
    let mut silent = Vec::new();
    for [api, raft] in cluster.ports() {
        for n in 0..3 * SLOTS {
            let mut connection = tokio::net::TcpStream::connect(api).await.unwrap();
            if n % 2 == 0 {
                // Send only part of the HTTP/2 preface, like a slowloris client.
                drop(tokio::io::AsyncWriteExt::write_all(&mut connection, b"PRI * HTTP/2.0").await);
            }
            silent.push(connection);
            silent.push(tokio::net::TcpStream::connect(raft).await.unwrap());
        }
    }
    // The MDM still serves existing connections while many silent ones are open.
    cluster.create_domain("meanwhile").await.unwrap();
    let began = Instant::now();
    for mut connection in silent {
        let ended = tokio::time::timeout(Duration::from_secs(20), connection.read_to_end(&mut Vec::new())).await;
        drop(ended.expect("every silent connection is ended"));
    }
    println!("the last silent connection was ended after {} ms", began.elapsed().as_millis());
    let mut fresh = AdminClient::connect(format!("http://{}", cluster.ports()[0][0])).await.unwrap();
    fresh.list_domains(ListRequest { stale: true, ..Default::default() }).await.unwrap();
    let after = cluster.status().await;
    assert_eq!((after.leader, after.term), (before.leader, before.term), "Raft has its own connection limit");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_connections_are_evicted_for_active_callers() {
    const SLOTS: usize = 20;
    let cluster = Cluster::start_with_limits(1, Limits { connections: SLOTS, ..Limits::default() }).await;
    let api = cluster.ports()[0][0];
    // A real client answers pings, so the server's keepalive never ends it.
    let connect = async || AdminClient::connect(format!("http://{api}")).await.unwrap();
    let mut idle = Vec::new();
    for _ in 0..3 * SLOTS {
        idle.push(connect().await);
    }
    connect().await.list_domains(ListRequest { stale: true, ..Default::default() }).await.unwrap();
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn thousands_of_idle_connections_and_garbage_on_every_port_disturb_nobody() {
    if lacks_open_files() {
        return;
    }
    let cluster = Cluster::start(3).await;
    let before = cluster.status().await;
    let seed = pflex_proto::test_seed::seed_from_env().unwrap_or_else(rand::random);
    println!("PFLEX_SEED={seed}");
    let mut rng = StdRng::seed_from_u64(seed);
    let mut idle = Vec::new();
    // The HTTP/2 connection preface, and an empty SETTINGS frame.
    let greeting = [b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".as_slice(), &[0, 0, 0, 4, 0, 0, 0, 0, 0]].concat();
    for [api, raft] in cluster.ports() {
        for _ in 0..700 {
            let mut connection = TcpStream::connect(api).unwrap();
            connection.write_all(&greeting).unwrap();
            idle.push(connection);
        }
        for port in [api, raft] {
            for n in 0..20 {
                let mut garbage = match n % 4 {
                    0 => b"GET / HTTP/1.1\r\nHost: x\r\n\r\n".to_vec(),
                    // Garbage for a plain-text port: the first bytes of a TLS client hello.
                    1 => vec![0x16, 0x03, 0x01, 0x02, 0x00, 0x01, 0x00, 0x01, 0xfc, 0x03, 0x03],
                    2 => greeting.clone(),
                    _ => Vec::new(),
                };
                garbage.extend((0..rng.random_range(1..4_096)).map(|_| rng.random::<u8>()));
                // The MDM may close the connection before all of the garbage is written.
                drop(TcpStream::connect(port).unwrap().write_all(&garbage));
            }
        }
    }
    println!("{} idle connections", idle.len());
    for n in 0..5 {
        cluster.create_domain(&format!("d{n}")).await.unwrap();
    }
    let after = cluster.status().await;
    assert_eq!((after.leader, after.term, after.health.as_str()), (before.leader, before.term, "ok"));
    drop(idle);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn oversized_malformed_and_late_requests_never_reach_the_log() {
    let cluster = Cluster::start(1).await;
    let api = cluster.members.lock().unwrap()[0].api();
    let session = SessionsClient::new(api.channel(&TlsContext::plaintext()))
        .open_client(OpenClientRequest { name: "x".into() })
        .await
        .unwrap();
    let request = RequestId { client_id: session.into_inner().client_id, sequence: 1, low_water: 1 };
    let mut admin = AdminClient::new(api.channel(&TlsContext::plaintext()));

    let name = "x".repeat(1 << 20);
    let message = CreateDomainRequest { request: Some(request), name, if_not_exists: false };
    let large = admin.create_domain(message).await.unwrap_err();
    assert_eq!(grpc_error_status::reason(&large), Some(Reason::Invalid), "{large:?}");
    let proposals = vec![PgProposal::default(); 3 << 20];
    let message = ReconfigureRequest { proposals, ..Default::default() };
    let large = PlacementClient::new(api.channel(&TlsContext::plaintext())).reconfigure(message).await.unwrap_err();
    assert_eq!(grpc_error_status::reason(&large), Some(Reason::Invalid), "{large:?}");
    let many = ReconfigureRequest { proposals: vec![PgProposal::default(); 20_000], ..Default::default() };
    let many = PlacementClient::new(api.channel(&TlsContext::plaintext())).reconfigure(many).await.unwrap_err();
    assert!(matches!(grpc_error_status::reason(&many), Some(Reason::LimitReached | Reason::Invalid)), "{many:?}");

    for path in ["/pflex.v1.Admin/CreateVolume", "/pflex.v1.Map/Watch", "/pflex.v1.Tokens/Issue"] {
        let malformed = raw_call(&api, path, b"\x0a\xff\xff\xff\xff\x0f no such field").await.unwrap_err();
        assert_eq!(grpc_error_status::reason(&malformed), Some(Reason::Invalid), "{path}: {malformed:?}");
    }

    let message = CreateDomainRequest { request: Some(request), name: "late".into(), if_not_exists: false };
    let mut late = tonic::Request::new(message.clone());
    late.set_timeout(Duration::from_nanos(1));
    // The client's own timeout may end the late request instead; either way no Raft command may be proposed.
    drop(admin.create_domain(late).await.unwrap_err());
    let domains = admin.list_domains(ListRequest::default()).await.unwrap().into_inner().domains;
    assert_eq!(domains.len(), 1, "{domains:?}");
    assert_eq!(admin.create_domain(message).await.unwrap().into_inner().name, "late");
    cluster.stop().await;
}
