//! IO tokens in a real cluster: invalid ones are refused, counted and reported, and no client ever has the secret that
//! signs them.

use std::time::Instant;

use pflex_proto::{
    auth::io_token::{Rights, Secret, SessionKey, Token, TokenMode},
    data::{FlushRequest, IoHeader, OpenSession, RefusalCode},
    ids::{
        ByteOffset, ChunkId, ChunkIndex, DeviceId, Epoch, Generation, KeyId, LayerId, LogTime, PgId, PoolId, ProcessId,
        SdcId, TokenId, VolatilityId, VolumeEpoch, VolumeId, VtreeId,
    },
};
use serde_json::Value;

use crate::kit::{
    Cluster,
    byte_search::{encodings, in_files, in_memory},
    forger::Forger,
    io::{block, disk, eventually, expect_block, number, wait_for_json},
    secrets::FakeServer,
};

/// The client id in this test's IO tokens; no real storage client has registered it.
const SDC: SdcId = SdcId(77);
const VOLUME: VolumeId = VolumeId(1);

fn process() -> ProcessId {
    ProcessId::from_bytes([3; 16])
}

fn open(token: Vec<u8>) -> OpenSession {
    let generation = Generation { boot: 1, counter: 1, process: process() };
    OpenSession { volume: VOLUME, generation, token, renews: None }
}

/// Returns how many of this test's IO tokens the servers refused, by reason.
fn counts(cluster: &Cluster) -> Option<[u64; 6]> {
    let rows = cluster.json("token refused -o json");
    let row = rows.as_array()?.iter().find(|row| row["sdc"] == "#77" && row["address"] == "127.0.0.1")?.clone();
    let kinds = ["forged", "replayed", "foreign", "unknown_key", "expired", "revoked"];
    Some(kinds.map(|kind| row[kind].as_u64().expect("a number")))
}

fn events(cluster: &Cluster) -> Vec<Value> {
    let events = cluster.json("event list --limit 1000 -o json");
    let of_tokens = |event: &&Value| event["kind"] == "token.refused";
    events.as_array().expect("a list").iter().filter(of_tokens).cloned().collect()
}

#[test]
fn invalid_tokens_are_refused_counted_and_reported_once_a_minute() {
    let cluster = Cluster::start();
    let fake_server = FakeServer::register(&cluster);
    let (key, bytes) = fake_server.secrets()[0];
    let secret = Secret::new(KeyId(key), &bytes);
    let token = Token {
        cluster: fake_server.cluster,
        key: KeyId(key),
        id: TokenId(1 << 40),
        sdc: SDC,
        process: process(),
        volume: VOLUME,
        rights: Rights::ReadWrite,
        from: ByteOffset(0),
        to: ByteOffset(1 << 20),
        volume_epoch: VolumeEpoch(1),
        issued: LogTime(0),
        expires: LogTime(u64::MAX),
        mode: TokenMode::Lease,
        plan: None,
    };
    let started = Instant::now();
    let mut expected = [0; 6];
    for (sds, port) in [("sds1", 9_700), ("sds2", 9_701)] {
        let device = cluster.json(&format!("device list --sds {sds} -o json"))[0]["id"]
            .as_u64()
            .expect("the server has a device");
        let device = DeviceId(device.try_into().expect("small"));
        let mut forger = Forger::connect(cluster.at(port), fake_server.cluster, device, (SDC, process()));
        // The server accepts the unaltered IO token, so each later refusal is due to the alteration alone.
        let (signed, token_key) = secret.sign(&token);
        let opened =
            eventually("the server knows the log time and the volume", || forger.open(&open(signed.clone())).ok());
        let altered = {
            let mut altered = signed.clone();
            altered[30] ^= 1;
            altered
        };
        let signed_as = |token: &Token| secret.sign(token).0;
        for (bad, code) in [
            (altered, RefusalCode::NotAuthentic),
            (b"no token at all".to_vec(), RefusalCode::NotAuthentic),
            (Secret::new(KeyId(key), &[1; 32]).sign(&token).0, RefusalCode::NotAuthentic),
            (
                Secret::new(KeyId(99), &[1; 32]).sign(&Token { key: KeyId(99), ..token.clone() }).0,
                RefusalCode::NotReady,
            ),
            (signed_as(&Token { sdc: SdcId(1), ..token.clone() }), RefusalCode::NotAllowed),
            (signed_as(&Token { process: ProcessId::from_bytes([4; 16]), ..token.clone() }), RefusalCode::NotAllowed),
            (signed_as(&Token { volume: VolumeId(2), ..token.clone() }), RefusalCode::NotAllowed),
            (signed_as(&Token { expires: LogTime(1), ..token.clone() }), RefusalCode::TokenExpired),
            (signed_as(&Token { volume_epoch: VolumeEpoch(0), ..token.clone() }), RefusalCode::TokenExpired),
        ] {
            assert_eq!(forger.open(&open(bad)), Err(code), "{sds}");
        }
        let generation = open(Vec::new()).generation;
        let key = token_key.session_key(&opened.nonce, &generation, device);
        let other_session_key = token_key.session_key(&[0; 16], &generation, device);
        let mut flush = |sequence, key: &SessionKey| {
            let io = IoHeader {
                session: opened.session,
                session_sequence: sequence,
                volume: VOLUME,
                pg: PgId { pool: PoolId(1), index: Default::default() },
                epoch: Epoch(1),
                chunk: ChunkId { vtree: VtreeId(1), layer: LayerId(0), index: ChunkIndex(0) },
                offset: 0,
                length: 0,
            };
            forger.flush(&FlushRequest { io, volatility: VolatilityId::default() }, key).map(drop)
        };
        assert_eq!(flush(1, &key), Ok(()));
        assert_eq!(flush(1, &key), Err(RefusalCode::NotAuthentic), "replayed");
        assert_eq!(flush(2, &other_session_key), Err(RefusalCode::NotAuthentic), "another session's key");
        for (sum, more) in expected.iter_mut().zip([4, 1, 3, 1, 1, 1]) {
            *sum += more;
        }
    }
    eventually("every refused token is counted", || (counts(&cluster)? == expected).then_some(()));
    let reported = events(&cluster);
    let minutes = usize::try_from(started.elapsed().as_secs() / 60).expect("few");
    assert!(
        (1..=1 + minutes).contains(&reported.len()),
        "expected one event per minute and source, across all servers: {reported:?}"
    );
    assert_eq!(reported[0]["severity"], "warning", "{reported:?}");
    assert!(reported.iter().any(|event| event["object"] == "sdc #77"), "{reported:?}");
    // The real client's IO is unaffected, and only this test is reported as a sender of bad IO tokens.
    let mut disk = disk(&cluster);
    disk.write(0, &block(7), false).expect("the real client's IO succeeds");
    expect_block(&mut disk, 0, 7);
    let rows = cluster.json("token refused -o json");
    let accused = |row: &&Value| ["forged", "replayed", "foreign"].iter().any(|kind| row[kind].as_u64() != Some(0));
    assert_eq!(rows.as_array().expect("a list").iter().filter(accused).count(), 1, "{rows}");
}

#[test]
fn the_search_finds_every_encoding_across_read_boundaries() {
    let secret: Vec<u8> = (1..=32).collect();
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("deep/in/it");
    std::fs::create_dir_all(file.parent().expect("the path has a parent")).expect("a directory");
    for (form, before) in encodings(&secret).into_iter().flat_map(|form| [(form.clone(), 0), (form, (1 << 20) - 7)]) {
        std::fs::write(&file, [vec![0xab; before], form, b"tail".to_vec()].concat()).expect("the file is written");
        assert!(in_files(dir.path(), &encodings(&secret)), "after {before} bytes");
    }
    std::fs::write(&file, &secret[..31]).expect("the file is written");
    assert!(!in_files(dir.path(), &encodings(&secret)), "a partial secret does not match");
}

#[test]
fn servers_report_the_last_token_usage_when_they_stop() {
    let cluster = Cluster::start();
    let mut disk = disk(&cluster);
    disk.write(0, &block(1), false).expect("the client's IO succeeds");
    (0..40).for_each(|_| expect_block(&mut disk, 0, 1));
    for server in cluster.json("sds list -o json").as_array().expect("a list") {
        let name = server["name"].as_str().expect("a name");
        cluster.signal(name, rustix::process::Signal::TERM);
        cluster.wait_until_dead(name);
    }
    let reads = |tokens: &Value| tokens.as_array().into_iter().flatten().map(|it| number(it, "reads")).sum::<u64>();
    wait_for_json(&cluster, "token list", |tokens| reads(tokens) == 40);
}

/// The cluster's secret can sign any IO token, so a client gets only tokens, and keys derived from a single one
/// (invariant I7).
#[test]
fn a_client_has_no_secret_in_its_memory_or_files() {
    let cluster = Cluster::start();
    // Restart the MDM and the client as children of the test, so that it may read their memory.
    let [mdm, sdc] = ["mdm1", "sdc1"].map(|process| {
        cluster.kill(process);
        cluster.start_daemon(process)
    });
    let fake_server = FakeServer::register(&cluster);
    let mut disk = disk(&cluster);
    disk.write(0, &block(1), false).expect("the client's IO succeeds");
    let mut secrets = fake_server.secrets();
    let rotated = || cluster.run("cluster rotate-secret", &[]).status.success().then_some(());
    eventually("the secret is rotated", rotated);
    eventually("the client uses a token of the new generation", || {
        disk.write(0, &block(2), false).expect("IO continues after a rotation");
        let tokens = cluster.json("token list -o json");
        tokens.as_array()?.iter().any(|token| token["key_id"] == 2 && token["writes"].as_u64() > Some(0)).then_some(())
    });
    secrets.extend(fake_server.secrets());
    secrets.sort_unstable();
    secrets.dedup();
    assert_eq!(secrets.iter().map(|(key, _)| *key).collect::<Vec<_>>(), [1, 2]);
    let of_sdc = cluster.dir().join("sdc1");
    for (key, secret) in &secrets {
        assert!(!in_memory(sdc.pid(), &encodings(secret)), "the client has secret {key} in its memory");
        assert!(!in_files(&of_sdc, &encodings(secret)), "the client has secret {key} in a file");
        // Positive control: the search finds the secret in the MDM. An SDS keeps only the derived HMAC state.
        assert!(
            in_memory(mdm.pid(), &encodings(secret)),
            "positive control failed: secret {key} was not found in the MDM"
        );
    }
    let cluster_id_forms = encodings(fake_server.cluster.as_bytes());
    assert!(
        in_memory(sdc.pid(), &cluster_id_forms),
        "positive control failed: the cluster id was not found in the client"
    );
    expect_block(&mut disk, 0, 2);
}
