//! A volume in per-io token mode, with real processes: each operation has its own token, and faults only pause IO, as
//! in lease mode (safety rule S21).

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use pflex_proto::{
    auth::io_token::{Plan, Rights, Secret, SessionKey, Token, TokenMode},
    data::{IoHeader, OpenSession, ReadRequest, RefusalCode, WithToken},
    ids::{
        ByteOffset, ChunkId, ChunkIndex, DeviceId, Epoch, Generation, Incarnation, KeyId, LayerId, LogTime,
        OperationId, PgId, PoolId, ProcessId, SdcId, SessionId, TokenId, VolumeEpoch, VolumeId, VtreeId,
    },
    sizes_and_chunk_to_pg::pg_of,
};

use crate::kit::{
    Cluster,
    forger::Forger,
    io::{BLOCK, MIB, block, disk_of, eventually, expect_block, number},
    secrets::FakeServer,
};

const VOLUME: &str = "single";

/// Writes blocks to the test volume and reads each one back, until `stop` is set.
fn io_until(stop: &AtomicBool, done: &AtomicU64, cluster: &Cluster) {
    let mut disk = disk_of(cluster, VOLUME);
    for n in 0_u64.. {
        if stop.load(Ordering::Relaxed) {
            return;
        }
        let offset = n % 64 * MIB + n % 256 * BLOCK;
        disk.write(offset, &block(n), false).unwrap_or_else(|error| panic!("write {n}: {error}"));
        expect_block(&mut disk, offset, n);
        done.fetch_add(1, Ordering::Relaxed);
    }
}

#[test]
fn each_operation_of_a_per_io_volume_has_its_own_token_through_faults() {
    let cluster = Cluster::start_with("--mdm 3 --sds 3 --sdc 1");
    cluster.expect(0, "volume create single --size 64MiB --token-mode per-io");
    cluster.expect(0, "volume map single sdc1 --wait");
    let mut first = disk_of(&cluster, VOLUME);
    // An unaligned write that crosses chunk boundaries.
    let across: Vec<u8> = (0..3 * MIB).map(|at| (at / 977) as u8).collect();
    first.write(MIB / 2 + 123, &across, true).expect("a write of four chunks");
    let mut read = vec![0; across.len()];
    first.read(MIB / 2 + 123, &mut read).expect("the read succeeds");
    assert!(read == across, "the data reads back");
    first.flush().expect("a flush needs no token");
    drop(first);

    let of_a_write = |token: &&serde_json::Value| number(token, "operation_id") != 0 && number(token, "writes") <= 1;
    let tokens = cluster.json("token list --volume single -o json");
    let writes = tokens.as_array().expect("a list").iter().filter(of_a_write).count();
    assert!(writes >= 4, "each part of a write has its own token: {tokens}");

    let stop = AtomicBool::new(false);
    let done = AtomicU64::new(0);
    std::thread::scope(|scope| {
        let io = scope.spawn(|| io_until(&stop, &done, &cluster));
        let wait_for_io = |what: &str| {
            let before = done.load(Ordering::Relaxed);
            eventually(what, || {
                assert!(!io.is_finished(), "an operation failed");
                (done.load(Ordering::Relaxed) > before + 20).then_some(())
            });
        };
        wait_for_io("IO");
        cluster.kill("sds2");
        wait_for_io("IO without a server");
        cluster.up(0);
        wait_for_io("IO with a server that forgot which tokens it had seen");
        let status = cluster.json("status -o json");
        let leader = status["leader"]["id"].as_u64().or_else(|| status["leader"].as_u64()).unwrap_or(1);
        cluster.kill(&format!("mdm{leader}"));
        wait_for_io("IO after the leader died");
        stop.store(true, Ordering::Relaxed);
    });
    cluster.up(0);
    let audit = cluster.expect(0, "token audit");
    assert!(audit.contains("intact"), "{audit}");
}

/// A test client that signs its own IO tokens, with one connection to the device of server sds1.
struct Client {
    forger: Forger,
    secret: Secret,
    session: SessionId,
    key: SessionKey,
    sequence: u64,
    token: Token,
    device: DeviceId,
}

impl Client {
    /// Connects the test client. `boot` counts its simulated restarts, and must increase with each call.
    fn open(cluster: &Cluster, fake_server: &FakeServer, boot: u64) -> Self {
        let (key, bytes) = fake_server.secrets()[0];
        let secret = Secret::new(KeyId(key), &bytes);
        let sdc = SdcId(77);
        let process = ProcessId::from_bytes([3; 16]);
        let token = Token {
            cluster: fake_server.cluster,
            key: KeyId(key),
            id: TokenId(1 << 40),
            sdc,
            process,
            volume: VolumeId(2),
            rights: Rights::ReadWrite,
            from: ByteOffset(0),
            to: ByteOffset(64 * MIB),
            volume_epoch: VolumeEpoch(1),
            issued: LogTime(0),
            expires: LogTime(u64::MAX),
            mode: TokenMode::PerIo,
            plan: None,
        };
        let device = number(&cluster.json("device list --sds sds1 -o json")[0], "id");
        let device = DeviceId(device.try_into().expect("small"));
        let mut forger = Forger::connect(cluster.at(9_700), fake_server.cluster, device, (sdc, process));
        let generation = Generation { boot, counter: 1, process };
        let (signed, token_key) = secret.sign(&token);
        let request = OpenSession { volume: token.volume, generation, token: signed, renews: None };
        let opened = eventually("the server knows the log time and the volume", || forger.open(&request).ok());
        let key = token_key.session_key(&opened.nonce, &generation, device);
        Self { forger, secret, session: opened.session, key, sequence: 0, token, device }
    }

    /// Signs a single-use IO token for reading the first block of a chunk.
    fn sign(&self, id: u64, chunk: u64, incarnation: u64) -> Vec<u8> {
        let plan = Plan { device: self.device, incarnation: Incarnation(incarnation), operation: OperationId(0) };
        let token = Token {
            id: TokenId(id),
            rights: Rights::Read,
            from: ByteOffset(chunk * MIB),
            to: ByteOffset(chunk * MIB + BLOCK),
            plan: Some(plan),
            ..self.token.clone()
        };
        self.secret.sign(&token).0
    }

    fn read(&mut self, pg_epochs: &[u64], chunk: u64, token: &[u8]) -> Result<(), RefusalCode> {
        self.sequence += 1;
        let vtree = VtreeId(2);
        let index = ChunkIndex(chunk);
        let pg = PgId { pool: PoolId(1), index: pg_of(vtree, index, pg_epochs.len().try_into().expect("few")) };
        let io = IoHeader {
            session: self.session,
            session_sequence: self.sequence,
            volume: self.token.volume,
            pg,
            epoch: Epoch(pg_epochs[pg.index.0 as usize]),
            chunk: ChunkId { vtree, layer: LayerId(0), index },
            offset: 0,
            length: BLOCK.try_into().expect("a block"),
        };
        let request = WithToken { token: token.to_vec(), request: ReadRequest { io } };
        self.forger.read_hole(&request, &self.key).map(drop)
    }
}

/// Returns each placement group's epoch, the version of its replica configuration.
fn epochs(cluster: &Cluster) -> Vec<u64> {
    let pg_epochs = cluster.json("pg list -o json");
    pg_epochs.as_array().expect("a list").iter().map(|group| number(group, "epoch")).collect()
}

/// A server's restart invalidates all earlier single-use IO tokens, so it need not persist which were used (safety rule
/// S21).
#[test]
fn a_token_is_accepted_once_and_not_by_the_next_incarnation_of_its_device() {
    let cluster = Cluster::start_with("--mdm 3 --sds 3 --sdc 1");
    cluster.expect(0, "volume create single --size 64MiB --token-mode per-io");
    let fake_server = FakeServer::register(&cluster);
    let before = cluster.incarnation("sds1");
    let mut client = Client::open(&cluster, &fake_server, 1);
    let mut ids = 1 << 41..;
    let (chunk, used) = eventually("a chunk that sds1 serves", || {
        let pg_epochs = epochs(&cluster);
        (0..64).find_map(|chunk| {
            let token = client.sign(ids.next()?, chunk, before);
            client.read(&pg_epochs, chunk, &token).ok().map(|()| (chunk, token))
        })
    });
    let pg_epochs = epochs(&cluster);
    assert_eq!(client.read(&pg_epochs, chunk, &used), Err(RefusalCode::NotAllowed), "used");
    let spare = client.sign(ids.next().expect("enough"), chunk, before);

    cluster.kill("sds1");
    // Start the server directly: `pflex up` would wait for a healthy cluster, but the test's fake server never sends
    // heartbeats.
    let _back = cluster.start_daemon("sds1");
    let now = eventually("the server has restarted", || Some(cluster.incarnation("sds1")).filter(|now| *now > before));
    let mut client = Client::open(&cluster, &fake_server, 2);
    for (token, what) in [(&used, "already used"), (&spare, "issued before the restart")] {
        assert_eq!(client.read(&pg_epochs, chunk, token), Err(RefusalCode::NotReady), "{what}");
    }
    // An IO token issued for the restarted device is accepted, whichever replica is the primary by now.
    let fresh = client.sign(ids.next().expect("enough"), chunk, now);
    let taken = client.read(&pg_epochs, chunk, &fresh);
    assert_ne!(taken, Err(RefusalCode::NotAllowed));
    assert_eq!(client.read(&pg_epochs, chunk, &fresh), Err(RefusalCode::NotAllowed), "used");
}
