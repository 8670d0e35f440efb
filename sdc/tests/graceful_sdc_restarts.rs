//! Graceful restarts of the SDC process under load: reconnecting clients see a pause, never an error.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

#[path = "nbd/testing/ca.rs"]
mod authority;
#[path = "engine/testing/fake_mdm.rs"]
mod fake_mdm;
#[path = "engine/testing/fake_sds/mod.rs"]
mod fake_sds;
#[path = "nbd/testing/client.rs"]
mod nbd;

use std::process::Stdio;
use std::time::Duration;

use authority::TestCa;
use fake_mdm::{FakeMdm, cluster_map, config, start_mdm};
use fake_sds::FakeCluster;
use pflex_common::net::{Dial as _, Endpoint, TlsContext};
use pflex_proto::ids::DeviceId;
use pflex_proto::pb::RegisterRequest;
use pflex_sdc::daemon::{NbdTls, SdcConfig, SdcError, run};
use tokio::process::Command;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

/// Whether the request is a real registration, not just a probe for an MDM.
fn has_registered(request: &Option<RegisterRequest>) -> bool {
    request.as_ref().is_some_and(|request| !request.introduce)
}

struct Running {
    shutdown: CancellationToken,
    task: JoinHandle<Result<(), SdcError>>,
}

impl Running {
    /// Starts an SDC, and returns it with its NBD endpoint.
    async fn start(config: SdcConfig, mdm: &FakeMdm) -> (Self, Endpoint) {
        mdm.registered.send_replace(None);
        let shutdown = CancellationToken::new();
        let task = tokio::spawn(run(config, TlsContext::plaintext(), shutdown.clone()));
        let mut registrations = mdm.registered.subscribe();
        let registered = registrations.wait_for(has_registered).await.unwrap().clone().unwrap();
        (Self { shutdown, task }, registered.addresses.unwrap().nbd.parse().unwrap())
    }

    async fn end(self) {
        self.shutdown.cancel();
        tokio::time::timeout(Duration::from_secs(20), self.task).await.unwrap().unwrap().unwrap();
    }
}

const WRITES_BETWEEN: u64 = 500;

/// Writes with a qemu client while the SDC restarts `restarts` times, each time with requests in flight.
async fn write_through_restarts(restarts: u64, with_tls: bool) {
    let cluster = FakeCluster::start(2, 1).await;
    let (mdm, endpoint) = start_mdm(&cluster).await;
    let dir = tempfile::tempdir().unwrap();
    let mut config = config(&endpoint, dir.path());
    let certificates = dir.path().join("certificates");
    if with_tls {
        let ca = TestCa::new();
        ca.sign(&certificates, "server");
        ca.sign(&certificates, "client");
        config.nbd_tls = Some(NbdTls { certificates: certificates.clone(), verify_clients: true });
    }
    // While the SDC is down, another test could take an ephemeral port.
    let port = pflex_testing::Ports::consecutive(1);
    config.nbd = Endpoint::new("127.0.0.1", port.base()).into();
    let (mut running, address) = Running::start(config.clone(), &mdm).await;
    let image = format!(
        "driver=nbd,server.type=inet,server.host={},server.port={},export=demo,reconnect-delay=60",
        address.host(),
        address.port()
    );
    let writes = (restarts + 1) * WRITES_BETWEEN;
    let mut client = if with_tls {
        // `qemu-img bench` takes no TLS credentials.
        let script = dir.path().join("script");
        let lines: String =
            (0..writes).map(|nth| format!("write -P {} {}k 4k\n", nth % 255 + 1, nth % 8000 * 4)).collect();
        std::fs::write(&script, lines).unwrap();
        let credentials = format!("tls-creds-x509,id=tls0,endpoint=client,dir={}", certificates.display());
        let mut client = Command::new("qemu-io");
        client.args(["--object", &credentials, "--image-opts", &format!("{image},tls-creds=tls0")]);
        client.stdin(std::fs::File::open(&script).unwrap());
        client
    } else {
        let mut client = Command::new("qemu-img");
        client.args(["bench", "-w", "-d", "8", "-s", "4096", "--flush-interval", "50", "-c", &writes.to_string()]);
        client.args(["--image-opts", &image]).stdin(Stdio::null());
        client
    };
    let client = client.stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true).spawn();
    let client = client.unwrap_or_else(|error| panic!("qemu's tools cannot be run ({error}): `make setup`"));
    let client = tokio::spawn(client.wait_with_output());
    for restart in 1..=restarts {
        while !client.is_finished() && (cluster.shared().writes.len() as u64) < restart * WRITES_BETWEEN {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        running.end().await;
        running = Running::start(config.clone(), &mdm).await.0;
    }
    let output = tokio::time::timeout(Duration::from_secs(60), client).await.unwrap().unwrap().unwrap();
    let printed = [output.stdout, output.stderr].map(|printed| String::from_utf8_lossy(&printed).into_owned()).concat();
    let failure = printed.lines().find(|line| line.to_lowercase().contains("failed"));
    assert!(output.status.success() && failure.is_none(), "{}: {failure:?}", output.status);
    assert!(cluster.shared().writes.len() as u64 >= writes && cluster.shared().twice.is_empty());
    running.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn qemu_writes_through_ten_orderly_restarts_without_an_error() {
    write_through_restarts(10, false).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn qemu_writes_through_orderly_restarts_over_tls_without_an_error() {
    write_through_restarts(3, true).await;
}

/// The SDC watches the map until its last request completes, because that request may need a new primary.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_in_flight_at_shutdown_survive_a_failover() {
    let mut cluster = FakeCluster::start(2, 1).await;
    let (mdm, endpoint) = start_mdm(&cluster).await;
    let dir = tempfile::tempdir().unwrap();
    let (running, address) = Running::start(config(&endpoint, dir.path()), &mdm).await;
    let stream = tokio::net::TcpStream::connect((address.host(), address.port())).await.unwrap();
    let mut client = nbd::Client::open(stream, "demo", nbd::Form::Structured).await;
    assert_eq!(client.write(0, b"before").await, 0);
    cluster.kill_device(DeviceId(1)).await;
    let sent = client.send(nbd::WRITE, 0, 0, 4, b"data").await;
    let stats = async || {
        let management = mdm.registered.borrow().clone().unwrap().addresses.unwrap().management;
        let management: Endpoint = management.parse().unwrap();
        let mut management = pflex_proto::pb::sdc_management_client::SdcManagementClient::new(
            management.channel(&TlsContext::plaintext()),
        );
        let stats = management.stats(pflex_proto::pb::SdcStatsRequest {}).await.unwrap().into_inner();
        stats.volumes.into_iter().find(|volume| volume.name == "demo").unwrap()
    };
    while stats().await.in_flight == 0 {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    running.shutdown.cancel();
    cluster.promote(Some(DeviceId(2)));
    let mut map = cluster_map(&cluster);
    map.revision = 2;
    mdm.map.send_replace(map);
    let (cookie, answer) = client.answer().await;
    assert_eq!((cookie, answer.error), (sent, 0));
    assert!(client.try_answer().await.is_none());
    running.end().await;
}
