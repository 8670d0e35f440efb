//! Accepts the connections of peers on one address, and authenticates them.
//!
//! A connection gets no further than `Hello` until the MDMs have confirmed its certificate or its secret.

use std::{io, sync::Arc, time::Duration};

use pflex_common::net::{ConnectionSlot, ConnectionSlots, Endpoint, ListenError, listen};
use tokio::{
    io::AsyncWriteExt as _,
    net::{TcpListener, TcpStream},
    sync::{Semaphore, watch},
    task::JoinSet,
};
use tokio_rustls::{LazyConfigAcceptor, server::TlsStream};

use super::{
    error::Error,
    link::{connection::Connection, frame, message::Message, tls},
    peer::{HANDSHAKE_TIMEOUT, Peer, within},
    standby,
};

/// Connections that are not authenticated yet. A further one evicts one of the address that has the most.
const MAX_HANDSHAKES: usize = 256;
/// Authenticated connections: one for each replication and each worker of a peer.
const MAX_CONNECTIONS: usize = 4_096;
const REBIND_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a failed `accept`, most likely for lack of file descriptors.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);

/// The worker's current peers.
pub(super) type Peers = watch::Receiver<Vec<Arc<Peer>>>;

/// Listens on `address` for ever. `problem` says why it cannot yet.
pub(super) async fn run(address: String, peers: Peers, problem: watch::Sender<Option<String>>) {
    loop {
        match bind(&address).await {
            Ok(listener) => {
                problem.send_replace(None);
                return serve(listener, peers).await;
            }
            Err(why) => drop(problem.send_replace(Some(why))),
        }
        tokio::time::sleep(REBIND_INTERVAL).await;
    }
}

pub(super) async fn serve(listener: TcpListener, peers: Peers) {
    let handshakes = ConnectionSlots::new(MAX_HANDSHAKES);
    let connections = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    let mut tasks = JoinSet::new();
    loop {
        let Ok((stream, from)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_BACKOFF).await;
            continue;
        };
        while tasks.try_join_next().is_some() {}
        let Some(slot) = handshakes.acquire(from.ip().to_canonical()) else { continue };
        let peers = peers.clone();
        let connections = Arc::clone(&connections);
        tasks.spawn(async move {
            if let Err(error) = serve_connection(stream, slot, &peers, &connections).await {
                tracing::debug!(%from, "a replication connection ended: {error}");
            }
        });
    }
}

/// An address that is not local, as behind NAT, stands for its port on all interfaces.
async fn bind(address: &str) -> Result<TcpListener, String> {
    let endpoint = address.parse::<Endpoint>().map_err(|error| format!("cannot listen on {address}: {error}"))?;
    let mut bound = listen("replication", &endpoint).await;
    if matches!(&bound, Err(ListenError::Failed { source, .. }) if source.kind() == io::ErrorKind::AddrNotAvailable) {
        let wildcard = if endpoint.host().contains(':') { "[::]" } else { "0.0.0.0" };
        bound = listen("replication", &Endpoint::new(wildcard, endpoint.port())).await;
    }
    bound.map_err(|error| match &error {
        ListenError::InUse { .. } => error.to_string(),
        ListenError::Failed { source, .. } => format!("{error}: {source}"),
    })
}

async fn serve_connection(
    stream: TcpStream,
    slot: ConnectionSlot,
    peers: &Peers,
    connections: &Semaphore,
) -> Result<(), Error> {
    let (peer, fingerprint, stream) = tokio::select! {
        authenticated = within(HANDSHAKE_TIMEOUT, authenticate(stream, peers)) => authenticated?,
        () = slot.ended() => return Err(Error::Other("too many handshakes are in progress".to_owned())),
    };
    drop(slot);
    let _permit = connections.try_acquire().map_err(|_| Error::Other("too many connections are open".to_owned()))?;
    let session = standby::serve(&peer, &fingerprint, Connection::new(stream));
    peer.ended.run_until_cancelled(session).await.unwrap_or(Ok(()))
}

/// Returns the peer of a new connection and the fingerprint of its certificate.
async fn authenticate(stream: TcpStream, peers: &Peers) -> Result<(Arc<Peer>, Vec<u8>, TlsStream<TcpStream>), Error> {
    // A failure to set `TCP_NODELAY` only costs latency.
    drop(stream.set_nodelay(true));
    let start = LazyConfigAcceptor::new(rustls::server::Acceptor::default(), stream).await;
    let start = start.map_err(|error| Error::link(&error))?;
    let name = start.client_hello().server_name().unwrap_or_default().to_owned();
    let peer = peers.borrow().iter().find(|peer| tls::server_name(&peer.assignment()) == name).cloned();
    let config = tls::server_config(peer.as_ref().map(|peer| peer.assignment()).as_deref())?;
    let mut stream = match start.into_stream(config).into_fallible().await {
        Ok(stream) => stream,
        Err((error, mut stream)) => {
            // Closing with the client's `Hello` unread would reset the connection, and could discard the alert.
            drop(stream.shutdown().await);
            drop(tokio::io::copy(&mut stream, &mut tokio::io::sink()).await);
            return Err(Error::link(&error));
        }
    };
    let certificate = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
    let (Some(peer), Some(fingerprint)) = (peer, certificate.map(|certificate| tls::fingerprint(certificate))) else {
        return Err(Error::protocol("expected a client certificate"));
    };
    let reply = match frame::read(&mut stream, frame::MAX_HELLO_FRAME).await {
        Ok(Message::Hello(hello)) => peer.answer_hello(&fingerprint, hello).await,
        Ok(other) => Err(other.unexpected("Hello")),
        Err(error) => Err(error),
    };
    match reply {
        Ok(reply) => frame::write(&mut stream, reply).await.map(|()| (peer, fingerprint, stream)),
        Err(error) => {
            let why = match &error {
                // The details name this cluster's MDMs, and the client is not authenticated.
                Error::Mdm(error) if error.code().is_none() => "its MDMs have no leader".to_owned(),
                other => other.to_string(),
            };
            frame::write(&mut stream, Message::Refusal(why)).await?;
            Err(error)
        }
    }
}
