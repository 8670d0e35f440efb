//! NBD over TLS with real clients (`nbdinfo`, `nbdcopy` and `qemu-img`) and generated certificates.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

#[path = "nbd/testing/ca.rs"]
mod authority;
#[path = "nbd/testing/client.rs"]
mod nbd;

use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;

use authority::TestCa;
use pflex_common::tls_pem_files::{self, ClientCertificates};
use pflex_proto::ids::ByteCount;
use pflex_sdc::block::MemoryExports;
use pflex_sdc::nbd::{NbdServer, ServerLimits};
use tokio::net::{TcpListener, TcpStream};
use tokio::process::Command;
use tokio_util::sync::{CancellationToken, DropGuard};

const SIZE: u64 = 64 << 20;

async fn start(dir: &Path, clients: ClientCertificates) -> (u16, DropGuard) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let exports = Arc::new(MemoryExports::default().with("demo", ByteCount(SIZE), false));
    let server =
        NbdServer::new(exports, ServerLimits::default()).with_tls(tls_pem_files::server(dir, clients).unwrap());
    let shutdown = CancellationToken::new();
    tokio::spawn(server.serve_tcp(listener, shutdown.clone()));
    (port, shutdown.drop_guard())
}

async fn run(program: &str, arguments: &[&str]) -> Result<String, String> {
    let started = Command::new(program).args(arguments).stdin(Stdio::null()).kill_on_drop(true).output().await;
    let output = started.unwrap_or_else(|error| panic!("{program} cannot be run ({error}): `make deps` installs it"));
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
}

fn uri(port: u16, certificates: &Path) -> String {
    format!("nbds://localhost:{port}/demo?tls-certificates={}", certificates.display())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_with_a_certificate_are_served_and_others_are_not() {
    let dir = tempfile::tempdir().unwrap();
    let server = dir.path().join("server");
    let client = dir.path().join("client");
    let foreign_client = dir.path().join("other");
    let ca = TestCa::new();
    ca.sign(&server, "server");
    ca.sign(&client, "client");
    // This client trusts the server, but its certificate is from another CA.
    TestCa::new().sign(&foreign_client, "client");
    std::fs::copy(client.join("ca-cert.pem"), foreign_client.join("ca-cert.pem")).unwrap();
    let (port, _server) = start(&server, ClientCertificates::Required).await;

    let info = run("nbdinfo", &["--json", &uri(port, &client)]).await.unwrap();
    let info: serde_json::Value = serde_json::from_str(&info).unwrap();
    assert_eq!((&info["TLS"], &info["exports"][0]["export-size"]), (&true.into(), &SIZE.into()));
    let file = dir.path().join("file");
    let data: Vec<u8> = (0..SIZE as usize).map(|i| (i / 5 % 251) as u8).collect();
    std::fs::write(&file, &data).unwrap();
    let file = file.to_str().unwrap();
    run("nbdcopy", &["--flush", file, &uri(port, &client)]).await.unwrap();
    let tls = format!("tls-creds-x509,id=tls0,endpoint=client,dir={}", client.display());
    let image = format!("driver=nbd,host=localhost,port={port},export=demo,tls-creds=tls0");
    let compared = run(
        "qemu-img",
        &[
            "compare",
            "--object",
            &tls,
            "--image-opts",
            &format!("driver=raw,file.driver=file,file.filename={file}"),
            &image,
        ],
    )
    .await;
    assert!(compared.as_ref().is_ok_and(|said| said.contains("identical")), "{compared:?}");

    assert!(run("nbdinfo", &[&uri(port, &foreign_client)]).await.is_err(), "a certificate of somebody else");
    assert!(run("nbdinfo", &[&format!("nbd://localhost:{port}/demo")]).await.is_err(), "in plain text");
    let mut plain = nbd::Client::greet(TcpStream::connect(("127.0.0.1", port)).await.unwrap(), 3).await;
    for option in [nbd::OPT_LIST, nbd::OPT_GO] {
        assert_eq!(plain.option(option, &[]).await.last().unwrap().0, 0x8000_0005, "NBD_REP_ERR_TLS_REQD");
    }
    plain.send_option(nbd::OPT_EXPORT_NAME, b"demo").await;
    assert!(plain.try_option(nbd::OPT_LIST, &[]).await.is_none(), "the session is ended");

    // Garbage in place of a TLS handshake does not affect other clients.
    for garbage in [&b""[..], b"\x16\x03\x01", &[0x55; 4096]] {
        let mut client = nbd::Client::greet(TcpStream::connect(("127.0.0.1", port)).await.unwrap(), 3).await;
        assert_eq!(client.option(nbd::OPT_STARTTLS, &[]).await.last().unwrap().0, 1);
        tokio::io::AsyncWriteExt::write_all(&mut client.stream, garbage).await.unwrap();
    }
    run("nbdinfo", &[&uri(port, &client)]).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_verification_any_client_is_served_over_tls_alone() {
    let dir = tempfile::tempdir().unwrap();
    let server = dir.path().join("server");
    let client = dir.path().join("client");
    let ca = TestCa::new();
    ca.sign(&server, "server");
    ca.sign(&client, "client");
    for name in ["client-cert.pem", "client-key.pem"] {
        std::fs::remove_file(client.join(name)).unwrap();
    }
    let (port, guard) = start(&server, ClientCertificates::NotRequested).await;
    let written = run("nbdinfo", &["--size", &uri(port, &client)]).await.unwrap();
    assert_eq!(written.trim(), SIZE.to_string());
    assert!(run("nbdinfo", &[&format!("nbd://localhost:{port}/demo")]).await.is_err());
    drop(guard);
    let (port, _server) = start(&server, ClientCertificates::Required).await;
    assert!(run("nbdinfo", &[&uri(port, &client)]).await.is_err(), "it has no certificate");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tls_1_2_is_accepted_beside_1_3_and_nothing_older() {
    let dir = tempfile::tempdir().unwrap();
    let server = dir.path().join("server");
    let client = dir.path().join("client");
    let ca = TestCa::new();
    ca.sign(&server, "server");
    ca.sign(&client, "client");
    let (port, _server) = start(&server, ClientCertificates::Required).await;
    let image = format!("driver=nbd,host=localhost,port={port},export=demo,tls-creds=tls0");
    for (version, is_accepted) in [("1.3", true), ("1.2", true), ("1.1", false)] {
        let only = format!("priority=NORMAL:-VERS-ALL:+VERS-TLS{version}");
        let tls = format!("tls-creds-x509,id=tls0,endpoint=client,{only},dir={}", client.display());
        let opened = run("qemu-img", &["info", "--object", &tls, "--image-opts", &image]).await;
        assert_eq!(opened.is_ok(), is_accepted, "TLS {version}: {opened:?}");
    }
}
