//! Data-plane connections: plaintext within a host, TLS between hosts whose [`TlsContext`]s have certificates.
//!
//! An SDS reads the handshake on one thread and serves the connection on another, which has its own reactor.
//! [`DetachedStream`] moves a connection between reactors.

use std::{io, net::IpAddr, sync::Arc, time::Duration};

use pflex_proto::ids::SdsId;
use rustls::crypto::{
    CryptoProvider,
    ring::cipher_suite::{TLS13_AES_128_GCM_SHA256, TLS13_AES_256_GCM_SHA384, TLS13_CHACHA20_POLY1305_SHA256},
};
use tokio::{
    io::{BufReader, Empty, empty},
    net::TcpStream,
};
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};
use tokio_util::either::Either;

use super::{
    accept::TLS_HANDSHAKE,
    endpoint::{ConnectError, Endpoint, connect_data, server_name, set_data_socket_options},
    integrity_cipher_suite,
    plaintext_shutoff::{PlaintextStream, Registration, Traffic},
    tls_context::{DataPlaneMode, TlsContext},
};
use crate::{certificate::ProcessIdentity, networks::Socket};

/// ALPN protocol name, which distinguishes a data port from a gRPC port.
const ALPN_PROTOCOL: &[u8] = b"pflex-data";
/// Timeout for the TLS handshake of a data-plane connection.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(2);
/// TLS send buffer limit: one chunk plus framing. More wastes memory; less costs extra system calls.
const SEND_BUFFER_BYTES: usize = (1 << 20) + (64 << 10);

/// Socket read buffer size. Unbuffered, rustls reads 4 KiB at a time, which is 256 system calls per chunk.
const READ_BUFFER_BYTES: usize = 128 << 10;

/// One end of a data-plane connection, plaintext or TLS.
pub type DataStream = Either<PlaintextStream<Socket>, EncryptedStream>;
/// A data-plane connection with TLS.
pub type EncryptedStream = Box<TlsStream<BufferedSocket>>;
/// The buffered socket beneath the TLS layer of a data-plane connection.
pub type BufferedSocket = BufReader<MaybeSocket>;
/// A data connection's socket, or an empty placeholder while it moves between the IO reactors of two threads.
pub type MaybeSocket = Either<Socket, Empty>;

/// Returns the data-plane cipher suites in order of preference; the client's order decides.
fn provider(plane: DataPlaneMode) -> Arc<CryptoProvider> {
    let mut provider = rustls::crypto::ring::default_provider();
    // AES-128 comes first: it is secure enough, and faster than AES-256.
    provider.cipher_suites = vec![TLS13_AES_128_GCM_SHA256, TLS13_AES_256_GCM_SHA384, TLS13_CHACHA20_POLY1305_SHA256];
    if matches!(plane, DataPlaneMode::Integrity | DataPlaneMode::Plain) {
        provider.cipher_suites.insert(0, integrity_cipher_suite::suite());
    }
    Arc::new(provider)
}

/// Connects to the data port of a storage server, for a connection between the clients or devices with these ids. Their
/// sum chooses the network, which balances the networks at both ends.
///
/// # Errors
/// [`ConnectError`], including on timeout or if the certificate names a different server.
pub async fn dial_data(
    address: &Endpoint,
    server: SdsId,
    ends: [u32; 2],
    tls: &TlsContext,
) -> Result<DataStream, ConnectError> {
    let stream = connect_data(address, ends[0].wrapping_add(ends[1]) as usize, tls.networks()).await?;
    let is_secured = tls.secures_data() && tls.needs_tls(address);
    let Some(mut config) = is_secured.then(|| tls.data_client_config(server, provider(tls.data_plane()))).flatten()
    else {
        return Ok(plain(stream, tls));
    };
    config.alpn_protocols = vec![ALPN_PROTOCOL.to_vec()];
    let secured = async { TlsConnector::from(Arc::new(config)).connect(server_name(address)?, socket(stream)).await };
    let secured = tokio::time::timeout(HANDSHAKE_TIMEOUT, secured).await;
    let secured = secured.unwrap_or_else(|_elapsed| Err(io::ErrorKind::TimedOut.into()));
    let secured = secured.map_err(|source| ConnectError { endpoint: address.clone(), source })?;
    Ok(encrypted(secured.into()))
}

/// Accepts a connection on a data port, performing the TLS handshake if the client starts one.
///
/// # Errors
/// On a socket error; if a TLS client presents no cluster certificate; or if TLS is required and a plaintext client is
/// not [a trusted local user](super::Peer::is_trusted_local_user).
pub async fn accept_data(stream: TcpStream, tls: &TlsContext) -> io::Result<DataStream> {
    set_data_socket_options(&stream)?;
    let stream = Socket::from(stream);
    let Some(mut config) = tls.data_server_config(provider(tls.data_plane())) else { return Ok(plain(stream, tls)) };
    let mut first = [0];
    if stream.tcp().peek(&mut first).await? == 0 {
        // A port probe: the client closed without sending anything.
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    if first[0] != TLS_HANDSHAKE {
        let peer = tls.peer(stream.tcp().peer_addr()?, stream.tcp().local_addr().ok());
        if tls.is_required() && tls.secures_data() && !peer.is_trusted_local_user() {
            let why = "TLS is required for data, but the peer uses plaintext from another host or as an untrusted \
                 local user";
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, why));
        }
        return Ok(plain(stream, tls));
    }
    config.alpn_protocols = vec![ALPN_PROTOCOL.to_vec()];
    let secured = TlsAcceptor::from(Arc::new(config)).accept(socket(stream)).await?;
    Ok(encrypted(secured.into()))
}

fn plain(stream: Socket, tls: &TlsContext) -> DataStream {
    Either::Left(tls.track_plaintext(stream, Traffic::Blocks))
}

fn socket(stream: Socket) -> BufferedSocket {
    BufReader::with_capacity(READ_BUFFER_BYTES, Either::Left(stream))
}

fn encrypted(mut stream: TlsStream<BufferedSocket>) -> DataStream {
    match &mut stream {
        TlsStream::Client(stream) => stream.get_mut().1.set_buffer_limit(Some(SEND_BUFFER_BYTES)),
        TlsStream::Server(stream) => stream.get_mut().1.set_buffer_limit(Some(SEND_BUFFER_BYTES)),
    }
    Either::Right(Box::new(stream))
}

/// Returns the peer's IP address, or `None` if the socket is disconnected.
pub fn peer_ip(stream: &DataStream) -> Option<IpAddr> {
    let stream = match stream {
        Either::Left(stream) => stream.get_ref(),
        Either::Right(stream) => match stream.get_ref().0.get_ref() {
            Either::Left(stream) => stream,
            Either::Right(_) => return None,
        },
    };
    stream.tcp().peer_addr().ok().map(|address| address.ip())
}

/// Returns the identity in the peer's certificate; `None` if it presented none or an externally issued one.
pub fn peer_identity(stream: &DataStream) -> Option<ProcessIdentity> {
    match stream {
        Either::Left(_) => None,
        Either::Right(stream) => ProcessIdentity::from_certificate(stream.get_ref().1.peer_certificates()?.first()?),
    }
}

/// A connection in transit between the IO reactors of two threads, registered with neither.
#[derive(Debug)]
pub struct DetachedStream {
    socket: std::net::TcpStream,
    tls: Option<EncryptedStream>,
    /// Keeps a plaintext connection tracked while it moves between threads, so that it still closes once TLS is
    /// required.
    registration: Option<Registration>,
}

impl DetachedStream {
    /// Deregisters a connection from this thread's reactor.
    ///
    /// # Errors
    /// Any socket error.
    pub fn new(stream: DataStream) -> io::Result<Self> {
        match stream {
            Either::Left(stream) => {
                let (stream, registration) = stream.into_parts();
                Ok(Self { socket: stream.into_tcp().into_std()?, tls: None, registration })
            }
            Either::Right(mut tls) => match std::mem::replace(socket_mut(&mut tls), Either::Right(empty())) {
                Either::Left(stream) => {
                    Ok(Self { socket: stream.into_tcp().into_std()?, tls: Some(tls), registration: None })
                }
                Either::Right(_) => Err(io::ErrorKind::NotConnected.into()),
            },
        }
    }

    /// Registers the connection with this thread's reactor.
    ///
    /// # Errors
    /// Any socket error.
    pub fn attach(self) -> io::Result<DataStream> {
        let stream = Socket::from(TcpStream::from_std(self.socket)?);
        let Some(mut tls) = self.tls else { return Ok(Either::Left(PlaintextStream::new(stream, self.registration))) };
        *socket_mut(&mut tls) = Either::Left(stream);
        Ok(Either::Right(tls))
    }
}

/// Wraps a local plaintext socket that is not registered with a reactor. No TLS migration closes it.
impl From<std::net::TcpStream> for DetachedStream {
    fn from(socket: std::net::TcpStream) -> Self {
        Self { socket, tls: None, registration: None }
    }
}

/// Returns the socket slot beneath the read buffer, so swapping it preserves buffered ciphertext.
fn socket_mut(stream: &mut EncryptedStream) -> &mut MaybeSocket {
    match &mut **stream {
        TlsStream::Client(stream) => stream.get_mut().0.get_mut(),
        TlsStream::Server(stream) => stream.get_mut().0.get_mut(),
    }
}
