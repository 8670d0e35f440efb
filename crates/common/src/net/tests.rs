//! TLS contexts, listeners and channels together, over real sockets.

use std::{fs, io, path::Path};

use crate::net::Dial as _;
use pflex_proto::{
    ids::{ClusterId, SdsId},
    pb::{ComponentKind, LogFilterRequest, process_client::ProcessClient},
};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair, SanType, string::Ia5String};
use tempfile::TempDir;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
};
use tonic::{
    Code,
    transport::{Channel, Server},
};
use uuid::Uuid;

use super::{
    Endpoint, ExpectedPeer, TlsContext,
    data_connection::{accept_data, dial_data, peer_identity},
    incoming, listen,
    plaintext_shutoff::{PlaintextStream, Traffic},
    tls_context::{DataPlaneMode, TlsMode},
};
use crate::{
    certificate::{ProcessIdentity, ProcessRole},
    telemetry::logs,
    tls_pem_files::{CA_CERTIFICATE, SERVER_CERTIFICATE, SERVER_KEY},
};

struct TestCa(CertifiedIssuer<'static, KeyPair>);

impl TestCa {
    fn new() -> Self {
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        Self(CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap())
    }

    /// Creates a directory with the test CA's certificate and a server certificate for these names.
    fn issue(&self, names: Vec<SanType>) -> TempDir {
        let dir = tempfile::tempdir().unwrap();
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.subject_alt_names = names;
        let certificate = params.signed_by(&key, &self.0).unwrap();
        fs::write(dir.path().join(CA_CERTIFICATE), self.0.pem()).unwrap();
        fs::write(dir.path().join(SERVER_CERTIFICATE), certificate.pem()).unwrap();
        fs::write(dir.path().join(SERVER_KEY), key.serialize_pem()).unwrap();
        dir
    }
}

fn host(address: &str) -> Vec<SanType> {
    vec![SanType::IpAddress(address.parse().unwrap())]
}

fn identity_names(cluster: u128, role: ProcessRole, id: u64) -> Vec<SanType> {
    let member = ProcessIdentity { cluster: ClusterId(Uuid::from_u128(cluster)), role, id };
    vec![SanType::URI(Ia5String::try_from(member.to_string()).unwrap())]
}

/// A context without loopback trust, which therefore uses TLS with the local test servers.
fn tls_only_context(dir: &TempDir) -> TlsContext {
    let tls = TlsContext::new(DataPlaneMode::Auto, false);
    tls.install(dir.path(), TlsMode::Require).unwrap();
    tls
}

async fn serve(tls: &TlsContext) -> Endpoint {
    let listener = listen("test", &Endpoint::new("127.0.0.1", 0)).await.unwrap();
    let address = Endpoint::new("127.0.0.1", listener.local_addr().unwrap().port());
    let service = logs::service(logs::Reporter::new(
        ComponentKind::Sds,
        String::new(),
        crate::mdm::MdmClient::new("", Vec::new(), tls),
    ));
    tokio::spawn(Server::builder().add_service(service).serve_with_incoming(incoming(listener, tls)));
    address
}

async fn call(address: &Endpoint, tls: &TlsContext, expected: ExpectedPeer) -> Result<(), String> {
    call_over(address.channel_to(expected, tls)).await
}

/// Sends a gRPC request over `channel`; succeeds if it reaches the service, whatever the reply.
async fn call_over(channel: Channel) -> Result<(), String> {
    match ProcessClient::new(channel).log_filter(LogFilterRequest::default()).await {
        Err(status) if status.code() != Code::FailedPrecondition => Err(format!("{status:?}")),
        Ok(_) | Err(_) => Ok(()),
    }
}

/// Returns both ends of a local connection that poses as a plaintext connection to `remote`.
async fn plaintext_pair(tls: &TlsContext, remote: &str, traffic: Traffic) -> (PlaintextStream<TcpStream>, TcpStream) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let near = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    (
        PlaintextStream::new(near, tls.register_plaintext(remote.parse().ok(), traffic)),
        listener.accept().await.unwrap().0,
    )
}

async fn read_byte(connection: &mut (PlaintextStream<TcpStream>, TcpStream)) -> Result<u8, io::ErrorKind> {
    connection.1.write_all(b"x").await.unwrap();
    connection.0.read_u8().await.map_err(|error| error.kind())
}

/// Runs all steps of the migration to TLS. Only the last one closes existing plaintext connections.
async fn migrate_to_tls(tls: &TlsContext, own: &Path) {
    let ended = Err(io::ErrorKind::ConnectionAborted);
    let mut open = [
        plaintext_pair(tls, "192.0.2.1:1", Traffic::Requests).await,
        plaintext_pair(tls, "192.0.2.1:1", Traffic::Blocks).await,
        plaintext_pair(tls, "127.0.0.1:1", Traffic::Requests).await,
    ];
    for mode in [TlsMode::Accept, TlsMode::Use] {
        tls.install(own, mode).unwrap();
        assert_eq!(tls.mode(), Some(mode));
        for connection in &mut open {
            assert_eq!(read_byte(connection).await, Ok(b'x'), "{mode:?}");
        }
    }
    // Closing a plaintext connection also wakes a reader that is blocked on it.
    let (mut waiting, _peer) = plaintext_pair(tls, "192.0.2.1:1", Traffic::Requests).await;
    let blocked_read = tokio::spawn(async move { waiting.read_u8().await.map_err(|error| error.kind()) });
    tokio::task::yield_now().await;
    tls.install(own, TlsMode::Require).unwrap();
    assert_eq!(blocked_read.await.unwrap(), ended);
    let [requests, blocks, inside] = &mut open;
    assert_eq!(read_byte(requests).await, ended);
    assert_eq!(read_byte(inside).await, Ok(b'x'), "loopback connections stay open");
    // With external certificates, the data plane is encrypted only if configured.
    assert_eq!(read_byte(blocks).await, Ok(b'x'));
    assert_eq!(
        read_byte(&mut plaintext_pair(tls, "192.0.2.1:1", Traffic::Requests).await).await,
        ended,
        "a connection registered after the migration is closed too"
    );
}

#[tokio::test]
async fn a_port_accepts_only_its_own_ca_and_local_plaintext() {
    let ours = TestCa::new();
    let theirs = TestCa::new();
    let own = ours.issue(host("127.0.0.1"));
    let tls = TlsContext::plaintext();
    migrate_to_tls(&tls, own.path()).await;
    let address = serve(&tls).await;

    call(&address, &tls_only_context(&own).anonymous(), ExpectedPeer::ANYONE).await.unwrap();
    call(&address, &tls_only_context(&own), ExpectedPeer::role(ProcessRole::Mdm)).await.unwrap();
    let foreign_client = tls_only_context(&theirs.issue(host("127.0.0.1")));
    let refused = call(&address, &foreign_client, ExpectedPeer::ANYONE).await.unwrap_err();
    assert!(refused.contains("InvalidCertificate"), "{refused}");
    let foreign = theirs.issue(host("127.0.0.1"));
    fs::copy(own.path().join(CA_CERTIFICATE), foreign.path().join(CA_CERTIFICATE)).unwrap();
    let foreign = call(&address, &tls_only_context(&foreign), ExpectedPeer::ANYONE).await;
    assert!(foreign.is_err(), "a certificate from another CA is rejected");
    // A plaintext call from the same host still works on a port that uses TLS.
    call_over(address.channel(&tls)).await.unwrap();

    // A certificate from the same CA but for another host fails host name verification.
    fs::copy(ours.issue(host("192.0.2.1")).path().join(SERVER_KEY), own.path().join(SERVER_KEY)).unwrap();
    assert!(tls.reload(own.path()).is_err(), "a mismatched certificate and key are not loaded");
    call(&address, &tls_only_context(&ours.issue(host("127.0.0.1"))), ExpectedPeer::ANYONE).await.unwrap();
    let replace = |names: Vec<SanType>| {
        let new = ours.issue(names);
        for file in [SERVER_CERTIFICATE, SERVER_KEY] {
            fs::copy(new.path().join(file), own.path().join(file)).unwrap();
        }
        tls.reload(own.path()).unwrap();
    };
    replace(host("192.0.2.1"));
    let client = tls_only_context(&ours.issue(identity_names(1, ProcessRole::Sds, 4)));
    let refused = call(&address, &client, ExpectedPeer::ANYONE).await.unwrap_err();
    assert!(refused.contains("NotValidForName"), "{refused}");

    // A built-in-CA certificate is valid at any address, but only for the process that it names.
    replace(identity_names(1, ProcessRole::Mdm, 2));
    assert_eq!(tls.process_identity().map(|own| (own.role, own.id)), Some((ProcessRole::Mdm, 2)));
    for expected in
        [ExpectedPeer::ANYONE, ExpectedPeer::role(ProcessRole::Mdm), ExpectedPeer::exactly(ProcessRole::Mdm, 2)]
    {
        call(&address, &client, expected).await.unwrap();
    }
    for wrong in [ExpectedPeer::role(ProcessRole::Sds), ExpectedPeer::exactly(ProcessRole::Mdm, 1)] {
        let refused = call(&address, &client, wrong).await.unwrap_err();
        assert!(refused.contains("mdm/2, expected "), "{refused}");
    }
    // Local connections verify the server's identity only if they present the certificate.
    call_over(address.channel_to(ExpectedPeer::exactly(ProcessRole::Mdm, 1), &tls)).await.unwrap();
    let shown = |id| address.channel_to(ExpectedPeer::exactly(ProcessRole::Mdm, id), &tls.presenting_certificate());
    call_over(shown(2)).await.unwrap();
    let refused = call_over(shown(1)).await.unwrap_err();
    assert!(refused.contains("mdm/2, expected "), "{refused}");
    let elsewhere = tls_only_context(&ours.issue(identity_names(2, ProcessRole::Sds, 4)));
    assert!(call(&address, &elsewhere, ExpectedPeer::ANYONE).await.is_err(), "of another cluster");
}

#[tokio::test]
async fn two_contexts_in_one_process_each_reach_only_their_own_cluster() {
    let cas = [TestCa::new(), TestCa::new()];
    // Both CAs issue certificates with the same cluster id, so that only the CA tells them apart.
    let dirs = |role| cas.each_ref().map(|ca| ca.issue(identity_names(1, role, 1)));
    let servers = dirs(ProcessRole::Sds).each_ref().map(tls_only_context);
    let clients = dirs(ProcessRole::Sdc).each_ref().map(tls_only_context);
    let addresses = [serve(&servers[0]).await, serve(&servers[1]).await];
    for (own, other) in [(0, 1), (1, 0)] {
        let client = &clients[own];
        call(&addresses[own], client, ExpectedPeer::ANYONE).await.unwrap();
        let refused = call(&addresses[other], client, ExpectedPeer::ANYONE).await.unwrap_err();
        assert!(refused.contains("InvalidCertificate"), "{refused}");
        assert!(client.certificate_problem(&addresses[other..=other]).is_some());
        assert_eq!(clients[other].certificate_problem(&addresses[other..=other]), None, "problems are per context");

        assert_eq!(data_client_seen_by(&servers[own], client).await.map(|member| member.role), Some(ProcessRole::Sdc));
        assert_eq!(data_client_seen_by(&servers[other], client).await, None);

        // Trusting the other cluster's CA does not help: that cluster's server rejects the client's certificate.
        let mixed = cas[own].issue(identity_names(1, ProcessRole::Sdc, 1));
        fs::write(mixed.path().join(CA_CERTIFICATE), cas[other].0.pem()).unwrap();
        assert!(call(&addresses[other], &tls_only_context(&mixed), ExpectedPeer::ANYONE).await.is_err());
        assert_eq!(data_client_seen_by(&servers[other], &tls_only_context(&mixed)).await, None);
    }
}

/// Opens a data connection, and returns the identity that the server has verified.
async fn data_client_seen_by(server: &TlsContext, client: &TlsContext) -> Option<ProcessIdentity> {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = Endpoint::new("127.0.0.1", listener.local_addr().unwrap().port());
    let accepting = async { accept_data(listener.accept().await.unwrap().0, server).await };
    let (accepted, _dialed) = tokio::join!(accepting, dial_data(&address, SdsId(1), [1, 1], client));
    peer_identity(&accepted.ok()?)
}

#[tokio::test]
async fn requiring_tls_closes_the_plaintext_connections_of_that_context_only() {
    let migrated = TlsContext::plaintext();
    let other = TlsContext::plaintext();
    let mut closed = plaintext_pair(&migrated, "192.0.2.1:1", Traffic::Requests).await;
    let mut open = plaintext_pair(&other, "192.0.2.1:1", Traffic::Requests).await;
    migrated.clone().install(TestCa::new().issue(host("127.0.0.1")).path(), TlsMode::Require).unwrap();
    assert_eq!((migrated.mode(), other.mode()), (Some(TlsMode::Require), None));
    assert_eq!(read_byte(&mut closed).await, Err(io::ErrorKind::ConnectionAborted));
    assert_eq!(read_byte(&mut open).await, Ok(b'x'));
}

#[test]
fn the_error_names_a_missing_ca_file() {
    let dir = TestCa::new().issue(host("127.0.0.1"));
    fs::remove_file(dir.path().join(CA_CERTIFICATE)).unwrap();
    let tls = TlsContext::plaintext();
    for error in [tls.install(dir.path(), TlsMode::Use).unwrap_err(), tls.trust_ca(dir.path()).unwrap_err()] {
        assert!(error.to_string().contains(CA_CERTIFICATE), "{error}");
    }
    assert!("often".parse::<TlsMode>().unwrap_err().contains("accept, use, require"));
}
