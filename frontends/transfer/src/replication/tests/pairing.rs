//! Which clusters are admitted to the link.

use tokio::io::AsyncWriteExt as _;

use super::*;
use crate::replication::link::message::Show;

#[tokio::test]
async fn a_token_admits_one_cluster() {
    let standby = Standby::start().await;
    let first = standby.invited();
    let second = standby.invited();
    expect_error(standby.open(&PeerAssignment { secret: b"wrong".to_vec(), ..first.clone() }).await, "bad token");
    standby.open(&first).await.unwrap();
    // The MDM refuses a reused secret even before the worker has learnt the fingerprint.
    expect_error(standby.open(&second).await, "bad token");

    let peer_fingerprint = tls::fingerprint(&first.certificate_der);
    let paired = PeerAssignment { peer_fingerprint, ..(*standby.peer.assignment()).clone() };
    standby.peer.assignment.send_replace(Arc::new(paired));
    expect_error(standby.open(&second).await, "the token has already been used");
    standby.open(&PeerAssignment { secret: Vec::new(), ..first }).await.unwrap();
}

#[tokio::test]
async fn a_client_refuses_another_certificate_and_a_server_another_pairing() {
    let standby = Standby::start().await;
    for peer_fingerprint in [vec![1; 32], Vec::new()] {
        let client = PeerAssignment { peer_fingerprint, ..standby.invited() };
        expect_error(standby.open(&client).await, "the certificate presented is not the peer's");
    }
    let client = PeerAssignment { pairing_id: vec![8; 16], ..standby.invited() };
    expect_error(standby.open(&client).await, "the peer does not know this pairing");
}

#[tokio::test]
async fn the_pinned_certificate_is_refused_without_its_private_key() {
    let real = identity();
    let other = identity();
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let key = provider.key_provider.load_private_key(other.private_key_der.try_into().unwrap()).unwrap();
    let mismatched = rustls::sign::CertifiedKey::new(vec![real.certificate_der.clone().into()], key);
    let config = rustls::ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions().unwrap();
    let resolver = Arc::new(rustls::sign::SingleCertAndKey::from(mismatched));
    let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(config.with_no_client_auth().with_cert_resolver(resolver)));
    let port = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let stream = TcpStream::connect(port.local_addr().unwrap()).await.unwrap();
    let client = PeerAssignment { peer_fingerprint: tls::fingerprint(&real.certificate_der), ..identity() };
    let (connected, _) = tokio::join!(tls::connect(stream, &client), acceptor.accept(port.accept().await.unwrap().0));
    expect_error(connected, "the certificate presented is not the peer's");
}

#[tokio::test]
async fn another_protocol_version_is_refused_by_release_and_keeps_the_token_valid() {
    let standby = Standby::start().await;
    let client = standby.invited();
    let hello = |min_version| {
        Message::Hello(Hello {
            min_version,
            max_version: 99,
            release: "9.1.0".to_owned(),
            ..Hello::new(&client, vec![])
        })
    };
    let releases = format!(
        "release {} (replication protocol 1 to 1) cannot replicate with release 9.1.0 (protocol 98 to 99)",
        env!("CARGO_PKG_VERSION")
    );
    expect_error(standby.open_with(&client, hello(98)).await, &releases);
    assert!(standby.mdm.fingerprint.lock().unwrap().is_empty());
    standby.open_with(&client, hello(1)).await.unwrap();
}

#[tokio::test]
async fn only_a_small_hello_is_accepted_first_and_later_frames_are_bounded() {
    let standby = Standby::start().await;
    let client = standby.invited();
    expect_error(standby.open_with(&client, Show::message(vec![1; 16], false)).await, "expected Hello");

    let mut stream = standby.connect(&client).await.unwrap();
    stream.write_u32(frame::MAX_HELLO_FRAME as u32 + 1).await.unwrap();
    let reply = frame::read(&mut stream, frame::MAX_FRAME).await.unwrap();
    assert!(matches!(&reply, Message::Refusal(why) if why.contains("the limit is 32768")), "{reply:?}");

    let mut connection = standby.open(&client).await.unwrap();
    assert!(matches!(connection.call(Show::message(vec![1; 16], false)).await, Ok(Message::Side(_))));
    assert!(matches!(connection.call(Show::message(vec![1; frame::MAX_FRAME], false)).await, Err(Error::Link(_))));
}

#[tokio::test]
async fn the_connections_of_a_removed_peer_are_closed() {
    let standby = Standby::start().await;
    let mut connection = standby.open(&standby.invited()).await.unwrap();
    standby.peer.ended.cancel();
    assert!(matches!(connection.inbox.receive().await, Err(Error::Link(_))));
}
