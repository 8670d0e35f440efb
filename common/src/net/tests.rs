//! TLS contexts, listeners and channels together, over real sockets.

use std::{fs, io, path::Path};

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
    Endpoint, Expected, TlsContext,
    data::{accept_data, certified, dial_data},
    identity::{DataPlane, Encryption},
    incoming, listen,
    plain::{Carries, Plain},
};
use crate::{
    certificate::{Member, Part},
    telemetry::logs,
    tls::{AUTHORITY, SERVER_CERTIFICATE, SERVER_KEY},
};

struct Authority(CertifiedIssuer<'static, KeyPair>);

impl Authority {
    fn new() -> Self {
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        Self(CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap())
    }

    /// Creates a directory with the CA and a certificate for these names.
    fn signs(&self, names: Vec<SanType>) -> TempDir {
        let (dir, key) = (tempfile::tempdir().unwrap(), KeyPair::generate().unwrap());
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.subject_alt_names = names;
        let certificate = params.signed_by(&key, &self.0).unwrap();
        fs::write(dir.path().join(AUTHORITY), self.0.pem()).unwrap();
        fs::write(dir.path().join(SERVER_CERTIFICATE), certificate.pem()).unwrap();
        fs::write(dir.path().join(SERVER_KEY), key.serialize_pem()).unwrap();
        dir
    }
}

fn host(address: &str) -> Vec<SanType> {
    vec![SanType::IpAddress(address.parse().unwrap())]
}

fn member(cluster: u128, part: Part, id: u64) -> Vec<SanType> {
    let member = Member { cluster: ClusterId(Uuid::from_u128(cluster)), part, id };
    vec![SanType::URI(Ia5String::try_from(member.to_string()).unwrap())]
}

/// A context without loopback trust, which therefore uses TLS with the local test servers.
fn of(dir: &TempDir) -> TlsContext {
    let tls = TlsContext::new(DataPlane::Auto, false);
    tls.install(dir.path(), Encryption::Require).unwrap();
    tls
}

async fn serve(tls: &TlsContext) -> Endpoint {
    let listener = listen("test", &Endpoint::new("127.0.0.1", 0)).await.unwrap();
    let address = Endpoint::new("127.0.0.1", listener.local_addr().unwrap().port());
    let service = logs::service(logs::Reporter::new(ComponentKind::Sds, String::new(), Vec::new(), tls));
    tokio::spawn(Server::builder().add_service(service).serve_with_incoming(incoming(listener, tls)));
    address
}

async fn asks(address: &Endpoint, tls: &TlsContext, expected: Expected) -> Result<(), String> {
    answered(address.channel_to(expected, tls)).await
}

/// Succeeds if the request reaches the service, whatever the reply.
async fn answered(channel: Channel) -> Result<(), String> {
    match ProcessClient::new(channel).log_filter(LogFilterRequest::default()).await {
        Err(status) if status.code() != Code::FailedPrecondition => Err(format!("{status:?}")),
        Ok(_) | Err(_) => Ok(()),
    }
}

/// Returns both ends of a local connection that poses as a plaintext connection to `remote`.
async fn in_plain_text(tls: &TlsContext, remote: &str, carries: Carries) -> (Plain<TcpStream>, TcpStream) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let near = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    (Plain::new(near, tls.register_plaintext(remote.parse().ok(), carries)), listener.accept().await.unwrap().0)
}

async fn reads(connection: &mut (Plain<TcpStream>, TcpStream)) -> Result<u8, io::ErrorKind> {
    connection.1.write_all(b"x").await.unwrap();
    connection.0.read_u8().await.map_err(|error| error.kind())
}

/// Only the last migration step closes existing plaintext connections.
async fn goes_over_while_it_runs(tls: &TlsContext, own: &Path) {
    let ended = Err(io::ErrorKind::ConnectionAborted);
    let mut open = [
        in_plain_text(tls, "192.0.2.1:1", Carries::Requests).await,
        in_plain_text(tls, "192.0.2.1:1", Carries::Blocks).await,
        in_plain_text(tls, "127.0.0.1:1", Carries::Requests).await,
    ];
    for encryption in [Encryption::Accept, Encryption::Use] {
        tls.install(own, encryption).unwrap();
        assert_eq!(tls.encryption(), Some(encryption));
        for connection in &mut open {
            assert_eq!(reads(connection).await, Ok(b'x'), "{encryption:?}");
        }
    }
    // A blocked reader is woken by the closure too.
    let (mut waiting, _peer) = in_plain_text(tls, "192.0.2.1:1", Carries::Requests).await;
    let waits = tokio::spawn(async move { waiting.read_u8().await.map_err(|error| error.kind()) });
    tokio::task::yield_now().await;
    tls.install(own, Encryption::Require).unwrap();
    assert_eq!(waits.await.unwrap(), ended);
    let [requests, blocks, inside] = &mut open;
    assert_eq!(reads(requests).await, ended);
    assert_eq!(reads(inside).await, Ok(b'x'), "inside the host nobody listens in");
    // With external certificates, the data plane is encrypted only if configured.
    assert_eq!(reads(blocks).await, Ok(b'x'));
    assert_eq!(reads(&mut in_plain_text(tls, "192.0.2.1:1", Carries::Requests).await).await, ended, "it came too late");
}

#[tokio::test]
async fn a_port_takes_tls_of_its_own_authority_and_no_other_beside_plain_text_of_its_host() {
    let (ours, theirs) = (Authority::new(), Authority::new());
    let (own, tls) = (ours.signs(host("127.0.0.1")), TlsContext::plaintext());
    goes_over_while_it_runs(&tls, own.path()).await;
    let address = serve(&tls).await;

    asks(&address, &of(&own).anonymous(), Expected::ANYONE).await.unwrap();
    asks(&address, &of(&own), Expected::part(Part::Mdm)).await.unwrap();
    let stranger = of(&theirs.signs(host("127.0.0.1")));
    let refused = asks(&address, &stranger, Expected::ANYONE).await.unwrap_err();
    assert!(refused.contains("InvalidCertificate"), "{refused}");
    let strange = theirs.signs(host("127.0.0.1"));
    fs::copy(own.path().join(AUTHORITY), strange.path().join(AUTHORITY)).unwrap();
    let strange = asks(&address, &of(&strange), Expected::ANYONE).await;
    assert!(strange.is_err(), "a certificate of another authority is worse than none");
    // Local plaintext still works.
    answered(address.channel(&tls)).await.unwrap();

    // A certificate from the same CA but for another host fails host name verification.
    fs::copy(ours.signs(host("192.0.2.1")).path().join(SERVER_KEY), own.path().join(SERVER_KEY)).unwrap();
    assert!(tls.reload(own.path()).is_err(), "half of a pair changes nothing");
    asks(&address, &of(&ours.signs(host("127.0.0.1"))), Expected::ANYONE).await.unwrap();
    let replace = |names: Vec<SanType>| {
        let new = ours.signs(names);
        for file in [SERVER_CERTIFICATE, SERVER_KEY] {
            fs::copy(new.path().join(file), own.path().join(file)).unwrap();
        }
        tls.reload(own.path()).unwrap();
    };
    replace(host("192.0.2.1"));
    let client = of(&ours.signs(member(1, Part::Sds, 4)));
    let refused = asks(&address, &client, Expected::ANYONE).await.unwrap_err();
    assert!(refused.contains("NotValidForName"), "{refused}");

    // A built-in-CA certificate is valid at any address, but only for the member that it names.
    replace(member(1, Part::Mdm, 2));
    assert_eq!(tls.member().map(|own| (own.part, own.id)), Some((Part::Mdm, 2)));
    for expected in [Expected::ANYONE, Expected::part(Part::Mdm), Expected::exactly(Part::Mdm, 2)] {
        asks(&address, &client, expected).await.unwrap();
    }
    for wrong in [Expected::part(Part::Sds), Expected::exactly(Part::Mdm, 1)] {
        let refused = asks(&address, &client, wrong).await.unwrap_err();
        assert!(refused.contains("mdm/2, expected "), "{refused}");
    }
    // Local connections verify the server's identity only if they present the certificate.
    answered(address.channel_to(Expected::exactly(Part::Mdm, 1), &tls)).await.unwrap();
    let shown = |id| address.channel_to(Expected::exactly(Part::Mdm, id), &tls.presenting_certificate());
    answered(shown(2)).await.unwrap();
    let refused = answered(shown(1)).await.unwrap_err();
    assert!(refused.contains("mdm/2, expected "), "{refused}");
    let elsewhere = of(&ours.signs(member(2, Part::Sds, 4)));
    assert!(asks(&address, &elsewhere, Expected::ANYONE).await.is_err(), "of another cluster");
}

#[tokio::test]
async fn two_contexts_in_one_process_each_reach_only_their_own_cluster() {
    let cas = [Authority::new(), Authority::new()];
    // The same cluster id in both, so that only the CA tells them apart.
    let dirs = |part| cas.each_ref().map(|ca| ca.signs(member(1, part, 1)));
    let (servers, clients) = (dirs(Part::Sds).each_ref().map(of), dirs(Part::Sdc).each_ref().map(of));
    let addresses = [serve(&servers[0]).await, serve(&servers[1]).await];
    for (own, other) in [(0, 1), (1, 0)] {
        let client = &clients[own];
        asks(&addresses[own], client, Expected::ANYONE).await.unwrap();
        let refused = asks(&addresses[other], client, Expected::ANYONE).await.unwrap_err();
        assert!(refused.contains("InvalidCertificate"), "{refused}");
        assert!(client.certificate_problem(&addresses[other..=other]).is_some());
        assert_eq!(clients[other].certificate_problem(&addresses[other..=other]), None, "problems are per context");

        assert_eq!(data_client_seen_by(&servers[own], client).await.map(|member| member.part), Some(Part::Sdc));
        assert_eq!(data_client_seen_by(&servers[other], client).await, None);

        // Trusting the other CA does not help: that server rejects the client's certificate.
        let mixed = cas[own].signs(member(1, Part::Sdc, 1));
        fs::write(mixed.path().join(AUTHORITY), cas[other].0.pem()).unwrap();
        assert!(asks(&addresses[other], &of(&mixed), Expected::ANYONE).await.is_err());
        assert_eq!(data_client_seen_by(&servers[other], &of(&mixed)).await, None);
    }
}

/// Opens a data connection, and returns the identity that the server has verified.
async fn data_client_seen_by(server: &TlsContext, client: &TlsContext) -> Option<Member> {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = Endpoint::new("127.0.0.1", listener.local_addr().unwrap().port());
    let accepting = async { accept_data(listener.accept().await.unwrap().0, server).await };
    let (accepted, _dialed) = tokio::join!(accepting, dial_data(&address, SdsId(1), client));
    certified(&accepted.ok()?)
}

#[tokio::test]
async fn requiring_tls_closes_the_plaintext_connections_of_that_context_only() {
    let (migrated, other) = (TlsContext::plaintext(), TlsContext::plaintext());
    let mut closed = in_plain_text(&migrated, "192.0.2.1:1", Carries::Requests).await;
    let mut open = in_plain_text(&other, "192.0.2.1:1", Carries::Requests).await;
    migrated.clone().install(Authority::new().signs(host("127.0.0.1")).path(), Encryption::Require).unwrap();
    assert_eq!((migrated.encryption(), other.encryption()), (Some(Encryption::Require), None));
    assert_eq!(reads(&mut closed).await, Err(io::ErrorKind::ConnectionAborted));
    assert_eq!(reads(&mut open).await, Ok(b'x'));
}

#[test]
fn what_is_missing_is_named() {
    let dir = Authority::new().signs(host("127.0.0.1"));
    fs::remove_file(dir.path().join(AUTHORITY)).unwrap();
    let tls = TlsContext::plaintext();
    for error in [tls.install(dir.path(), Encryption::Use).unwrap_err(), tls.trust_ca(dir.path()).unwrap_err()] {
        assert!(error.to_string().contains(AUTHORITY), "{error}");
    }
    assert!("often".parse::<Encryption>().unwrap_err().contains("accept, use, require"));
}
