//! The attach socket of a running SDC, used as the attach service and the kernel use it.

use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;

use pflex_common::attach::{MAX_CONNECTIONS, SOCKET_FILE, encode};
use pflex_common::net::Dial as _;
use pflex_proto::ids::DeviceId;
use pflex_proto::pb::{AttachmentState, attach_refusal::Kind, attach_socket_request::Request};
use prost::Message as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;
use tokio::time::timeout;

use super::*;

const DEMO: u64 = 9;
const SIZE: u64 = 32 << 20;
/// How long a test waits for something that must happen.
const LIMIT: Duration = Duration::from_secs(60);

type Device = nbd::Client<UnixStream>;

/// An SDC with its fake cluster. Its default IO deadline is short.
struct Host {
    cluster: FakeCluster,
    mdm: fake_mdm::FakeMdm,
    config: pflex_sdc::daemon::SdcConfig,
    shutdown: CancellationToken,
    running: Option<tokio::task::JoinHandle<Result<(), SdcError>>>,
    _dir: tempfile::TempDir,
}

impl Host {
    async fn start() -> Self {
        let cluster = FakeCluster::start(1, 1).await;
        let (mdm, endpoint) = start_mdm(&cluster).await;
        let dir = tempfile::tempdir().unwrap();
        let mut config = config(&endpoint, dir.path());
        config.io_deadline = Duration::from_millis(200);
        config.nbd_max_connections = 2;
        let mut host = Self { cluster, mdm, config, shutdown: CancellationToken::new(), running: None, _dir: dir };
        host.restart(|_| {}).await;
        host
    }

    /// Stops the SDC if it runs, changes the map, and starts the SDC.
    async fn restart(&mut self, change: impl FnOnce(&mut pb::ClusterMap)) {
        std::mem::take(&mut self.shutdown).cancel();
        if let Some(running) = self.running.take() {
            timeout(LIMIT, running).await.unwrap().unwrap().unwrap();
        }
        // Without the offline-start cache the start does not depend on how soon the MDM answers.
        let _ = std::fs::remove_file(self.config.data_dir.join("kept-map"));
        self.change_map(change);
        self.running = Some(tokio::spawn(run(self.config.clone(), TlsContext::plaintext(), self.shutdown.clone())));
        until("the socket listens", async || UnixStream::connect(self.socket()).await.is_ok()).await;
        self.call(Request::Identify(pb::IdentifyClient {})).await;
    }

    fn change_map(&self, change: impl FnOnce(&mut pb::ClusterMap)) {
        self.mdm.map.send_modify(|map| {
            map.revision += 1;
            change(map);
        });
    }

    fn socket(&self) -> PathBuf {
        self.config.data_dir.join(SOCKET_FILE)
    }

    fn has_record(&self) -> bool {
        self.config.data_dir.join(format!("attachment-{DEMO}.json")).exists()
    }

    async fn send(&self, bytes: &[u8]) -> (pb::AttachSocketReply, UnixStream) {
        let mut stream = UnixStream::connect(self.socket()).await.unwrap();
        stream.write_all(bytes).await.unwrap();
        let mut reply = vec![0; timeout(LIMIT, stream.read_u32()).await.unwrap().unwrap() as usize];
        stream.read_exact(&mut reply).await.unwrap();
        let reply = pb::AttachSocketReply::decode(&reply[..]).unwrap();
        assert_eq!((reply.client.as_str(), &reply.cluster_id), ("sdc1", &reference("any").cluster_id));
        (reply, stream)
    }

    async fn call(&self, request: Request) -> (pb::AttachSocketReply, UnixStream) {
        self.send(&encode(&pb::AttachSocketRequest { request: Some(request) })).await
    }

    async fn try_open(&self, of: &pb::AttachmentRef, group: u64) -> Result<Device, pb::AttachRefusal> {
        let (reply, stream) =
            self.call(Request::Open(pb::OpenAttachment { of: Some(of.clone()), group, ..Default::default() })).await;
        reply.refusal.map_or_else(|| Ok(Device::without_handshake(stream, reply.volume.unwrap().size_bytes)), Err)
    }

    async fn open(&self, of: &pb::AttachmentRef, group: u64) -> Device {
        self.try_open(of, group).await.unwrap()
    }

    async fn assert_refused(&self, of: &pb::AttachmentRef, group: u64, kind: Kind, message: &str) {
        let refusal = self.try_open(of, group).await.err().expect("the open is refused");
        assert!(refusal.kind() == kind && refusal.message.contains(message), "{refusal:?}");
    }

    async fn lookup(&self, volume: &str) -> pb::AttachSocketReply {
        self.call(Request::Lookup(volume.to_owned())).await.0
    }

    async fn stats(&self) -> pb::SdcStats {
        let addresses = self.mdm.registered.borrow().clone().unwrap().addresses.unwrap();
        let channel = addresses.management.parse::<Endpoint>().unwrap().channel(&TlsContext::plaintext());
        let mut client = pb::sdc_management_client::SdcManagementClient::new(channel);
        client.stats(pb::SdcStatsRequest {}).await.unwrap().into_inner()
    }

    async fn demo(&self) -> pb::VolumeStats {
        self.stats().await.volumes.into_iter().find(|volume| volume.volume_id == DEMO).unwrap()
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        self.shutdown.cancel();
    }
}

fn reference(id: &str) -> pb::AttachmentRef {
    reference_with(id, |_| {})
}

fn reference_with(id: &str, change: impl FnOnce(&mut pb::Attachment)) -> pb::AttachmentRef {
    let mut attachment = pb::Attachment { volume: "demo".into(), volume_id: DEMO, ..Default::default() };
    change(&mut attachment);
    let cluster_id = ClusterId::from_bytes(fake_mdm::CLUSTER).to_string();
    pb::AttachmentRef { id: id.to_owned(), cluster_id, attachment: Some(attachment) }
}

async fn until(what: &str, reached: impl AsyncFn() -> bool) {
    let polling = async {
        while !reached().await {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(LIMIT, polling).await.unwrap_or_else(|_| panic!("timed out until {what}"));
}

async fn assert_closed(mut device: Device) {
    let read = timeout(LIMIT, device.stream.read_u8()).await.expect("the connection is closed");
    assert!(read.is_err(), "no reply is sent");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_attachment_is_served_reported_and_released() {
    let host = Host::start().await;
    assert_eq!(std::fs::metadata(host.socket()).unwrap().permissions().mode() & 0o777, 0o600);
    host.change_map(|map| {
        let mut fresh = volume(11, "fresh", POOL.0);
        fresh.mappings.push(pb::Mapping { sdc_id: SDC + 1, ..fresh.mappings[0] });
        map.volumes.push(fresh);
    });
    until("the new volume is found", async || host.lookup("fresh").await.volume.is_some()).await;
    let fresh = host.lookup("id:11").await.volume.unwrap();
    assert_eq!(
        (fresh.name.as_str(), fresh.size_bytes, fresh.other_readers, fresh.other_writers),
        ("fresh", SIZE, 0, 1)
    );
    assert_eq!(host.lookup("nothing").await.refusal.unwrap().kind(), Kind::NotMapped);

    let a = reference("a");
    let mut devices = Vec::new();
    for _ in 0..MAX_CONNECTIONS {
        devices.push(host.open(&a, 1).await);
    }
    host.assert_refused(&a, 1, Kind::Retry, "already has").await;
    assert_eq!(devices[0].write(0, b"data").await, 0);
    assert_eq!(devices[3].read(0, 4).await, b"data");
    host.call(Request::Describe(reference_with("a", |described| described.device = "/dev/nbd0".into()))).await;
    let stats = host.stats().await;
    let demo = host.demo().await;
    assert_eq!((stats.connections, stats.max_connections, demo.connections), (0, 2, 1));
    let attachment = demo.attachment.unwrap();
    assert_eq!((attachment.state(), attachment.device.as_str()), (AttachmentState::Active, "/dev/nbd0"));

    devices.pop();
    until("it is paused", async || host.demo().await.attachment.unwrap().reason.contains("pflex-attach")).await;
    let device = host.open(&a, 2).await;
    until("the record is written", async || host.has_record()).await;
    host.call(Request::Release(reference("another"))).await;
    assert!(host.demo().await.attachment.is_some());
    host.call(Request::Release(a)).await;
    assert_closed(device).await;
    assert!(host.demo().await.attachment.is_none() && !host.has_record());
    until("the volume is not in use", async || host.demo().await.connections == 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_group_or_attachment_ends_the_previous_one() {
    let mut host = Host::start().await;
    let a = reference("a");
    host.cluster.kill_device(DeviceId(1)).await;
    let mut first = host.open(&a, 1).await;
    first.send(nbd::WRITE, 0, 0, 3, b"old").await;
    until("the write waits", async || host.demo().await.in_flight == 1).await;
    let mut second = host.open(&a, 2).await;
    assert_closed(first).await;
    host.assert_refused(&a, 1, Kind::Retry, "has ended").await;
    host.cluster.start_device(DeviceId(1)).await;
    assert_eq!(second.write(0, b"new").await, 0);
    assert_eq!(second.read(0, 3).await, b"new");
    assert_eq!(host.cluster.shared().writes.len(), 1, "the old write never runs");

    let mut reader = host.open(&reference_with("b", |attachment| attachment.read_only = true), 2).await;
    assert_closed(second).await;
    assert_eq!(reader.write(0, b"not").await, nbd::EPERM);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn io_without_a_deadline_outlasts_the_default_deadline() {
    let mut host = Host::start().await;
    host.cluster.kill_device(DeviceId(1)).await;
    let mut device = host.open(&reference("a"), 1).await;
    device.send(nbd::WRITE, 0, 0, 4, b"data").await;
    device.send(nbd::READ, 0, 4096, 4, b"").await;
    device.send(nbd::WRITE_ZEROES, 0, 8192, 4096, b"").await;
    let stream = UnixStream::connect(host.config.nbd_socket.as_ref().unwrap()).await.unwrap();
    let mut export = nbd::Client::open(stream, "demo", nbd::Form::Simple).await;
    assert_eq!(export.ask(nbd::READ, 0, 0, 4).await.error, nbd::EIO);
    until("it is paused", async || host.demo().await.attachment.unwrap().state() == AttachmentState::Paused).await;
    host.cluster.start_device(DeviceId(1)).await;
    for _ in 0..3 {
        assert_eq!(device.answer().await.1.error, 0);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_deadline_of_a_resent_request_keeps_running() {
    let mut host = Host::start().await;
    host.cluster.kill_device(DeviceId(1)).await;
    let a = reference_with("a", |attachment| attachment.io_deadline_ms = 2_000);
    let began = tokio::time::Instant::now();
    for group in 1.. {
        let mut device = host.open(&a, group).await;
        if let Ok(error) = timeout(Duration::from_millis(100), device.write(0, b"data")).await {
            assert_eq!(error, nbd::EIO);
            break;
        }
        assert!(began.elapsed() < LIMIT, "each copy of the request starts anew");
    }
    assert!(began.elapsed() >= Duration::from_secs(2));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_size_or_access_mode_ends_the_group() {
    let host = Host::start().await;
    let a = reference("a");
    let device = host.open(&a, 1).await;
    host.change_map(|map| map.volumes[0].size_bytes *= 2);
    assert_closed(device).await;
    host.assert_refused(&a, 1, Kind::Retry, "has ended").await;
    let mut device = host.open(&a, 2).await;
    assert_eq!((device.size, device.write(SIZE, b"beyond").await), (2 * SIZE, 0));
    host.change_map(|map| map.volumes[0].mappings[0].access = pb::Access::ReadOnly.into());
    assert_closed(device).await;
    host.assert_refused(&a, 3, Kind::Permanent, "write access was revoked").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unmap_ends_waiting_io_and_outlasts_a_new_mapping() {
    let mut host = Host::start().await;
    let a = reference("a");
    let b = reference("b");
    host.cluster.kill_device(DeviceId(1)).await;
    let mut device = host.open(&a, 1).await;
    device.send(nbd::WRITE, 0, 0, 4, b"data").await;
    until("the write waits", async || host.demo().await.in_flight == 1).await;
    host.change_map(|map| map.volumes[0].mappings.clear());
    let _ = timeout(LIMIT, device.stream.read_to_end(&mut Vec::new())).await.expect("the connection is closed");
    host.assert_refused(&b, 1, Kind::NotMapped, "not mapped").await;
    host.change_map(|map| map.volumes[0] = volume(DEMO, "demo", POOL.0));
    until("it is mapped again", async || host.lookup("demo").await.volume.is_some()).await;
    host.assert_refused(&a, 2, Kind::Permanent, "was unmapped").await;
    assert_eq!(host.demo().await.attachment.unwrap().state(), AttachmentState::Failed);

    host.open(&b, 1).await;
    host.restart(|map| map.volumes[0].mappings.clear()).await;
    host.restart(|map| map.volumes[0] = volume(DEMO, "demo", POOL.0)).await;
    host.assert_refused(&b, 2, Kind::Permanent, "was unmapped").await;
    host.restart(|map| map.volumes.clear()).await;
    host.assert_refused(&b, 3, Kind::Permanent, "was unmapped").await;
    host.restart(|_| {}).await;
    assert!(host.has_record(), "the deleted volume's device may still be mounted");
    host.call(Request::Release(b)).await;
    assert!(!host.has_record());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_device_that_the_previous_release_stored_is_failed() {
    let mut host = Host::start().await;
    host.open(&reference("a"), 1).await;
    let file = host.config.data_dir.join(format!("attachment-{DEMO}.json"));
    host.restart(|_| {
        let mut record: serde_json::Value = serde_json::from_slice(&std::fs::read(&file).unwrap()).unwrap();
        record["reference"] = reference_with("a", |it| it.set_state(AttachmentState::Failed)).encode_to_vec().into();
        std::fs::write(&file, record.to_string()).unwrap();
    })
    .await;
    host.assert_refused(&reference("a"), 2, Kind::Permanent, "the device of volume demo has failed").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_missed_unmap_fails_the_attachment_whether_the_map_or_a_token_reports_it() {
    for is_in_map in [true, false] {
        let mut host = Host::start().await;
        let a = reference("a");
        host.cluster.kill_device(DeviceId(1)).await;
        let mut device = host.open(&a, 1).await;
        device.send(nbd::WRITE, 0, 0, 3, b"old").await;
        until("the write waits", async || host.demo().await.in_flight == 1).await;
        if is_in_map {
            host.change_map(|map| map.volumes[0].mappings[0].mapped_epoch = 2);
        } else {
            host.mdm.mapped_epoch.store(2, Ordering::Relaxed);
            // A new epoch makes the SDC ask for a token.
            host.change_map(|map| map.volumes[0].epoch = 2);
        }
        assert_closed(device).await;
        host.cluster.start_device(DeviceId(1)).await;
        host.assert_refused(&a, 2, Kind::Permanent, "was unmapped").await;
        assert!(host.cluster.shared().writes.is_empty());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restored_identity_fails_no_attachment_and_new_write_access_no_reader() {
    let mut host = Host::start().await;
    let writer = reference("a");
    let reader = reference_with("b", |attachment| attachment.read_only = true);
    let identity = |mapped_epoch, writable_epoch| {
        move |map: &mut pb::ClusterMap| {
            let mapping = &mut map.volumes[0].mappings[0];
            mapping.mapped_epoch = mapped_epoch;
            mapping.writable_epoch = writable_epoch;
        }
    };
    host.restart(identity(5, 6)).await;
    for (group, (mapped, writable)) in (1..).zip([(3, 0), (0, 0), (5, 6), (5, 7)]) {
        host.open(&writer, group).await;
        host.restart(identity(mapped, writable)).await;
    }
    host.assert_refused(&writer, 5, Kind::Permanent, "write access was revoked").await;
    host.open(&reader, 1).await;
    host.restart(identity(5, 8)).await;
    host.open(&reader, 2).await;
    host.restart(identity(9, 0)).await;
    host.assert_refused(&reader, 3, Kind::Permanent, "was unmapped").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_map_that_is_being_recovered_fails_no_attachment() {
    let mut host = Host::start().await;
    let a = reference("a");
    host.open(&a, 1).await;
    host.restart(|map| (map.recovering, map.volumes) = (true, Vec::new())).await;
    host.assert_refused(&a, 2, Kind::Retry, "cannot be confirmed").await;
    host.change_map(|map| (map.recovering, map.volumes) = (false, vec![volume(DEMO, "demo", POOL.0)]));
    until("it opens again", async || host.try_open(&a, 2).await.is_ok()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_writes_fail_the_attachment_across_a_restart() {
    let mut host = Host::start().await;
    host.restart(|map| map.pools[0].write_policy = pb::WritePolicy::Writeback.into()).await;
    let a = reference("a");
    let mut device = host.open(&a, 1).await;
    assert_eq!(device.write(0, b"data").await, 0);
    host.cluster.lose_unflushed_writes();
    device.send(nbd::FLUSH, 0, 0, 0, b"").await;
    let _ = timeout(LIMIT, device.stream.read_to_end(&mut Vec::new())).await.expect("the connection is closed");
    host.assert_refused(&a, 2, Kind::Permanent, "check its file system").await;
    host.restart(|_| {}).await;
    host.assert_refused(&a, 3, Kind::Permanent, "check its file system").await;
    assert_eq!(host.demo().await.attachment.unwrap().state(), AttachmentState::Failed);
    assert_eq!(host.open(&reference("b"), 1).await.write(0, b"data").await, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bad_requests_are_refused_and_leave_nothing() {
    let host = Host::start().await;
    let mut silent = UnixStream::connect(host.socket()).await.unwrap();
    silent.write_all(&[0, 0, 0, 9, 1]).await.unwrap();
    let without_reference = encode(&pb::AttachSocketRequest { request: Some(Request::Open(Default::default())) });
    for bytes in [&[0xff; 4][..], &[0, 0, 0, 2, 0xff, 0xff], &[0; 4], &without_reference] {
        let (reply, stream) = host.send(bytes).await;
        assert_eq!(reply.refusal.unwrap().kind(), Kind::Permanent, "{bytes:?}");
        assert_closed(Device::without_handshake(stream, 0)).await;
    }
    let foreign = pb::AttachmentRef { cluster_id: "another".into(), ..reference("a") };
    host.assert_refused(&foreign, 1, Kind::Permanent, "belongs to cluster another").await;
    host.assert_refused(&reference_with("a", |unknown| unknown.volume_id = 99), 1, Kind::NotMapped, "demo").await;
    assert!(host.demo().await.attachment.is_none() && !host.has_record());
    assert_closed(Device::without_handshake(silent, 0)).await;

    // The bytes after the request belong to NBD, even if they arrive with it.
    let open = Request::Open(pb::OpenAttachment { of: Some(reference("a")), group: 1, ..Default::default() });
    let (reply, stream) =
        host.send(&[encode(&pb::AttachSocketRequest { request: Some(open) }), vec![0; 4]].concat()).await;
    assert_eq!(reply.refusal, None);
    assert_closed(Device::without_handshake(stream, 0)).await;
}
