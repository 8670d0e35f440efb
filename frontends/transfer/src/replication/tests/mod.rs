//! A real listener on the loopback, in front of a mock MDM.

mod mock_mdm;
mod pairing;
mod transfers;

use std::sync::Arc;

use pflex_common::{
    mdm::MdmClient,
    net::{self, Endpoint, TlsContext},
};
use pflex_proto::{
    ids::{ClusterId, SdcId},
    pb::{PeerAssignment, replication_workers_server::ReplicationWorkersServer},
};
use tokio::{
    net::{TcpListener, TcpStream},
    sync::watch,
};
use tokio_rustls::client::TlsStream;
use tokio_util::task::AbortOnDropHandle;

use self::mock_mdm::{MockMdm, SECRET};
use super::{
    error::Error,
    link::{
        connection::Connection,
        frame,
        message::{Hello, Message},
        tls,
    },
    listener,
    peer::Peer,
    spawn,
};
use crate::context::Context;

/// A worker whose cluster has invited a peer.
struct Standby {
    mdm: MockMdm,
    peer: Arc<Peer>,
    address: std::net::SocketAddr,
    _tasks: [AbortOnDropHandle<()>; 2],
}

/// Returns an assignment with a new certificate.
fn identity() -> PeerAssignment {
    let made = rcgen::generate_simple_self_signed(["peer".to_owned()]).unwrap();
    let certificate_der = made.cert.der().to_vec();
    let private_key_der = made.signing_key.serialize_der();
    PeerAssignment { id: 1, pairing_id: vec![7; 16], certificate_der, private_key_der, ..PeerAssignment::default() }
}

impl Standby {
    async fn start() -> Self {
        let mdm = MockMdm::default();
        let plaintext = TlsContext::plaintext();
        let mdm_port = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = Endpoint::new("127.0.0.1", mdm_port.local_addr().unwrap().port());
        let server = tonic::transport::Server::builder()
            .serve_with_incoming(ReplicationWorkersServer::new(mdm.clone()), net::incoming(mdm_port, &plaintext));
        let context = Context {
            mdm: MdmClient::new("worker", vec![endpoint], &plaintext),
            sdc: SdcId(1),
            cluster: ClusterId(Default::default()),
            assignments: watch::channel(Arc::default()).1,
            status: Default::default(),
            volumes: mdm.volumes.volumes(),
        };
        let peer = Arc::new(Peer::new(&context, identity()));
        let port = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = port.local_addr().unwrap();
        let listening = listener::serve(port, watch::channel(vec![Arc::clone(&peer)]).1);
        Self { mdm, peer, address, _tasks: [spawn(async { server.await.unwrap() }), spawn(listening)] }
    }

    /// Returns the assignment of a new cluster that has added this one's token.
    fn invited(&self) -> PeerAssignment {
        let peer_fingerprint = tls::fingerprint(&self.peer.assignment().certificate_der);
        PeerAssignment { peer_fingerprint, secret: SECRET.to_vec(), ..identity() }
    }

    async fn connect(&self, client: &PeerAssignment) -> Result<TlsStream<TcpStream>, Error> {
        tls::connect(TcpStream::connect(self.address).await.unwrap(), client).await
    }

    /// Connects with this first message, and expects `Hello`.
    async fn open_with(&self, client: &PeerAssignment, first: Message) -> Result<Connection, Error> {
        let mut stream = self.connect(client).await?;
        frame::write(&mut stream, first).await?;
        match frame::read(&mut stream, frame::MAX_FRAME).await? {
            Message::Hello(_) => Ok(Connection::new(stream)),
            other => Err(other.unexpected("Hello")),
        }
    }

    async fn open(&self, client: &PeerAssignment) -> Result<Connection, Error> {
        self.open_with(client, Message::Hello(Hello::new(client, Vec::new()))).await
    }
}

#[track_caller]
fn expect_error<T>(outcome: Result<T, Error>, part: &str) {
    let error = outcome.err().map(|error| error.to_string());
    assert!(error.as_ref().is_some_and(|error| error.contains(part)), "expected {part:?}, got {error:?}");
}
