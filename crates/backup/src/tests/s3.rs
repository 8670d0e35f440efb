//! The S3 store against a fake server. The tests in `tests/backups/` use a real one.

use std::sync::Arc;

use pflex_proto::pb;
use tokio::{
    io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader},
    net::{TcpListener, TcpStream},
};

use crate::{
    Cleanup, ErrorKind, Options, Repository, Result, store,
    testing::{fake_s3::*, *},
};

fn open(location: &pb::BackupLocation) -> Result<Repository> {
    open_with(location, tuning())
}

fn open_with(location: &pb::BackupLocation, tuning: crate::repository::Tuning) -> Result<Repository> {
    let secrets = pb::BackupSecrets {
        access_key_id: "SECRET-ID".into(),
        secret_access_key: "SECRET-KEY".into(),
        session_token: "SECRET-TOKEN".into(),
        encryption_key: Vec::new(),
    };
    Repository::with_store(&location.url, store::open(location, &secrets, None)?, &[], Options::default(), tuning)
}

async fn round_trip(repository: &Repository) {
    let volume = ModelVolume::new(GIB).with(0..600, 2);
    repository.check().await.unwrap();
    back_up(repository, "a", &volume, None).await.unwrap();
    check_restore(repository, "a", "v", &volume).await.unwrap();
}

#[tokio::test]
async fn every_transient_fault_is_retried() {
    let server = FakeS3::start(None).await;
    let repository = open(&server.location).unwrap();
    for fault in [
        S3Fault::Answer(503, "", "SlowDown"),
        S3Fault::Answer(500, "", "InternalError"),
        S3Fault::Answer(429, "", ""),
        S3Fault::Answer(400, "", "RequestTimeout"),
        S3Fault::CutBeforeRequest,
        S3Fault::CutAfterEffect,
        S3Fault::TruncatedBody,
        S3Fault::CorruptUpload,
    ] {
        // The requests are sequential, so each meets the fault twice.
        server.state().faults = [fault.clone(), fault.clone(), S3Fault::None].into();
        let content = store::Content::new(vec![vec![1; 1 << 20].into(), "end".into()]);
        repository.put("x/y", &content).await.unwrap();
        assert_eq!(repository.get("x/y", Some((1 << 20) - 1..2 << 20)).await.unwrap().unwrap(), b"\x01end"[..]);
        assert_eq!(repository.get("x/y", Some(2 << 20..3 << 20)).await.unwrap().unwrap(), b""[..]);
        let mut sizes = Vec::new();
        repository.scan("x/", |object| sizes.push(object.bytes)).await.unwrap();
        assert_eq!(sizes, [(1 << 20) + 3], "{fault:?}");
        repository.remove(vec!["x/y".into()]).await.unwrap();
        assert_eq!(repository.get("x/y", None).await.unwrap(), None);
    }
}

#[tokio::test]
async fn backups_survive_a_mix_of_faults_and_long_listings() {
    let server = FakeS3::start(None).await;
    let repository = open(&server.location).unwrap();
    for fault in [S3Fault::Answer(503, "", "SlowDown"), S3Fault::CutAfterEffect, S3Fault::TruncatedBody] {
        server.state().faults.extend(std::iter::repeat_n(S3Fault::None, 8).chain([fault]));
    }
    round_trip(&repository).await;
    server.state().faults.clear();
    let garbage = (0..2100).map(|number| (format!("some/prefix/packs/old/{:016x}-{number:08x}", 1), vec![0]));
    server.state().objects.extend(garbage);
    server.state().connections = 0;
    assert_eq!(repository.delete("old", &Cleanup::default()).await.unwrap().freed_bytes, 2100);
    assert!(server.state().connections < 500, "connections are reused");
    verify(&repository, "a").await.unwrap();
}

#[tokio::test]
async fn failures_name_their_cause_and_no_secret() {
    let server = FakeS3::start(None).await;
    let repository = open(&server.location).unwrap();
    for (fault, attempts, message) in [
        (S3Fault::Answer(403, "", "InvalidAccessKeyId"), 1, "does not know the access key id"),
        (S3Fault::Answer(403, "", "SignatureDoesNotMatch"), 1, "secret access key is wrong"),
        (S3Fault::Answer(403, "", "AccessDenied"), 1, "access is denied"),
        (S3Fault::Answer(403, "date: Mon, 01 Jan 2001 00:00:00 GMT\r\n", "AccessDenied"), 1, "clock differs"),
        (S3Fault::Answer(404, "", "NoSuchBucket"), 1, "bucket does not exist"),
        (S3Fault::Answer(404, "", ""), 1, "not that of an S3 server"),
        (S3Fault::Answer(301, "x-amz-bucket-region: eu-west-1\r\n", "PermanentRedirect"), 1, "in region eu-west-1"),
        (S3Fault::Answer(307, "location: /bucket/elsewhere?a\r\n", ""), 1, "redirects"),
        (S3Fault::Oversized, 1, "larger than the format allows"),
        (S3Fault::Answer(503, "", "SlowDown"), 7, "throttling"),
        (S3Fault::Answer(400, "", "ExpiredToken"), 7, "renew the credentials"),
        (S3Fault::CutBeforeRequest, 7, "connection was lost"),
    ] {
        server.state().faults = [fault].into();
        server.state().requests = 0;
        let error = repository.check().await.unwrap_err();
        let text = format!("{error:?}");
        assert!(text.contains(message) && !text.contains("SECRET") && !text.contains("X-Amz"), "{text}");
        assert_eq!((server.state().requests, error.is_retryable()), (attempts, attempts > 1), "{text}");
    }
}

#[tokio::test]
async fn read_only_credentials_can_use_a_repository_but_not_create_one() {
    let server = FakeS3::start(None).await;
    let repository = open(&server.location).unwrap();
    server.state().read_only = true;
    assert!(repository.check().await.unwrap_err().to_string().contains("cannot write"));
    server.state().read_only = false;
    round_trip(&repository).await;
    server.state().read_only = true;
    repository.check().await.unwrap();
    verify(&repository, "a").await.unwrap();
}

#[tokio::test]
async fn listings_may_have_any_namespace() {
    for namespace in [" xmlns='http://doc.s3.amazonaws.com/2006-03-01'", ""] {
        let server = FakeS3::start(None).await;
        server.state().namespace = Some(namespace);
        round_trip(&open(&server.location).unwrap()).await;
    }
}

#[tokio::test]
async fn no_backup_builds_on_archived_packs() {
    let server = FakeS3::start(None).await;
    let repository = open(&server.location).unwrap();
    let volume = ModelVolume::new(GIB).with(0..20, 2);
    repository.check().await.unwrap();
    back_up(&repository, "a", &volume, None).await.unwrap();
    let cleanup = Cleanup { cluster_id: CLUSTER.into(), ..Cleanup::default() };
    for (id, is_archived) in [("b", false), ("c", true)] {
        server.state().is_archived = is_archived;
        let made = back_up(&repository, id, &volume, Some(("a", &volume))).await.unwrap();
        assert_eq!(made.volumes[0].incremental, !is_archived);
        repository.audit(&cleanup).await.unwrap();
        let found = repository.inventory(&cleanup).await.unwrap();
        assert_eq!(
            (found.backups.is_empty(), found.problems.concat().contains("archived")),
            (is_archived, is_archived)
        );
        assert_eq!(repository.list(&Default::default()).await.unwrap().backups[0].damage.is_empty(), !is_archived);
    }
    // Any of the incomplete backups may be the only one that can be repaired.
    let keep = pb::BackupRetention { last: 1, ..Default::default() };
    let selector = pb::Backup { cluster_id: CLUSTER.into(), taken_at_ms: u64::MAX, ..Default::default() };
    assert!(repository.prune(&selector, &keep, &cleanup).await.unwrap().backups.is_empty());
    server.state().is_archived = false;
    back_up(&repository, "d", &volume, None).await.unwrap();
    assert_eq!(repository.prune(&selector, &keep, &cleanup).await.unwrap().backups.len(), 3);
}

async fn https_server(certificate: &rcgen::Certificate, key: &rcgen::KeyPair) -> FakeS3 {
    let key = rustls::pki_types::PrivatePkcs8KeyDer::from(key.serialize_der());
    let config = rustls::ServerConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()));
    let config = config.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
    let config = config.with_single_cert(vec![certificate.der().clone()], key.into()).unwrap();
    FakeS3::start(Some(Arc::new(config).into())).await
}

#[tokio::test]
async fn a_self_signed_ca_may_be_the_server_if_it_is_given_current_and_for_that_host() {
    let other = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap().cert;
    for (host, year, is_given, is_trusted) in [
        ("127.0.0.1", 4000, true, true),
        ("127.0.0.2", 4000, true, false),
        ("127.0.0.1", 2000, true, false),
        ("127.0.0.1", 4000, false, false),
    ] {
        let mut params = rcgen::CertificateParams::new([host.to_owned()]).unwrap();
        let key = rcgen::KeyPair::generate().unwrap();
        params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        params.not_after = rcgen::date_time_ymd(year, 1, 1);
        let own = params.self_signed(&key).unwrap();
        let server = https_server(&own, &key).await;
        let ca_pem = if is_given { own.pem() } else { other.pem() };
        let result = open(&pb::BackupLocation { ca_pem, ..server.location.clone() }).unwrap().check().await;
        assert_eq!(result.is_ok(), is_trusted, "{host} {year} {is_given}: {result:?}");
    }
}

#[tokio::test]
async fn https_trusts_only_the_given_ca() {
    let [own, other] = [(); 2].map(|()| rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap());
    let server = https_server(&own.cert, &own.signing_key).await;
    let trusting = |ca_pem: String| open(&pb::BackupLocation { ca_pem, ..server.location.clone() });
    round_trip(&trusting(own.cert.pem()).unwrap()).await;
    let error = trusting(other.cert.pem()).unwrap().check().await.unwrap_err();
    assert!(error.kind() == ErrorKind::Permanent && error.to_string().contains("not trusted"), "{error}");
    assert!(trusting("junk".into()).err().unwrap().to_string().contains("no usable certificate"));
}

#[test]
fn invalid_locations_are_refused() {
    let local = "http://127.0.0.1:1";
    for (url, endpoint, message) in [
        ("relative/directory", "", "must be s3://"),
        ("s3://", local, "must be s3://"),
        ("s3://../other", local, "must be s3://"),
        ("s3://bucket/a/../../other", local, "cannot contain"),
        ("s3://bucket", "", "needs an endpoint"),
        ("s3://bucket", "127.0.0.1:1", "needs an endpoint"),
        ("s3://bucket", "http://user:SECRET@127.0.0.1:1", "needs an endpoint"),
    ] {
        let location = pb::BackupLocation { url: url.into(), endpoint: endpoint.into(), ..Default::default() };
        let error = open(&location).err().unwrap().to_string();
        assert!(error.contains(message) && !error.contains("SECRET"), "{url} {endpoint}: {error}");
    }
}

#[tokio::test]
async fn a_cancelled_upload_stops() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = format!("http://{}", listener.local_addr().unwrap());
    let repository = open(&pb::BackupLocation { url: "s3://bucket".into(), endpoint, ..Default::default() }).unwrap();
    // More than the sockets' buffers hold.
    let content = store::Content::new(vec![vec![1; 32 << 20].into()]);
    let started = async {
        let stream = listener.accept().await.unwrap().0;
        stream.peek(&mut [0]).await.unwrap();
        stream
    };
    let mut stream = tokio::select! {
        stream = started => stream,
        result = repository.put("x/y", &content) => panic!("{result:?}"),
    };
    assert!(tokio::io::copy(&mut stream, &mut tokio::io::sink()).await.unwrap() < 32 << 20);
}

#[tokio::test]
async fn a_backup_needs_no_overwrite_and_no_crc32c_header() {
    let server = FakeS3::start(None).await;
    server.state().write_once = true;
    server.state().lacks_crc32c = true;
    round_trip(&open_with(&server.location, checkpointing()).unwrap()).await;
    assert!(server.state().objects.keys().filter(|key| key.contains(".checkpoint")).count() > 1);
}

#[tokio::test]
async fn a_proxy_forwards_plain_requests_and_tunnels_tls() {
    // Only the proxies can reach port 0.
    let plain = FakeS3::start(None).await;
    let endpoint = "http://127.0.0.1:0".into();
    let proxy = plain.location.endpoint.clone();
    round_trip(&open(&pb::BackupLocation { endpoint, proxy, ..plain.location.clone() }).unwrap()).await;

    let own = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    let server = https_server(&own.cert, &own.signing_key).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = "https://127.0.0.1:0".into();
    let proxy = format!("http://{}", listener.local_addr().unwrap());
    let address = server.location.endpoint.replace("https://", "");
    tokio::spawn(async move {
        loop {
            let mut client = BufReader::new(listener.accept().await.unwrap().0);
            let mut head = String::new();
            while client.read_line(&mut head).await.unwrap() > 2 {}
            assert!(head.starts_with("CONNECT 127.0.0.1:0 "), "{head}");
            client.write_all(b"HTTP/1.1 200 Connection established\r\n\r\n").await.unwrap();
            let mut server = TcpStream::connect(&address).await.unwrap();
            tokio::spawn(async move { tokio::io::copy_bidirectional(&mut client, &mut server).await });
        }
    });
    round_trip(
        &open(&pb::BackupLocation { endpoint, proxy, ca_pem: own.cert.pem(), ..server.location.clone() }).unwrap(),
    )
    .await;
}
