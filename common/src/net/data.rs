//! Connections of the data plane: plain inside a host, with TLS between hosts whose processes have an [`identity`].
//!
//! A storage server reads the greeting on one thread and serves the connection on another, which has a reactor of its own. So a
//! connection can change its reactor: see [`Leaving`].

use std::{
    io,
    net::IpAddr,
    str::FromStr,
    sync::{Arc, OnceLock},
    time::Duration,
};

use pflex_proto::ids::SdsId;
use rustls::crypto::{
    CryptoProvider,
    ring::cipher_suite::{TLS13_AES_128_GCM_SHA256, TLS13_AES_256_GCM_SHA384, TLS13_CHACHA20_POLY1305_SHA256},
};
use tokio::{
    io::{BufReader, Empty, ReadHalf, WriteHalf, empty},
    net::{
        TcpStream,
        tcp::{OwnedReadHalf, OwnedWriteHalf},
    },
};
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};
use tokio_util::either::Either;

use super::{
    ConnectError, Endpoint, connect_data,
    guard::TLS_HANDSHAKE,
    identity, integrity,
    plain::{Carries, Plain},
    secured::server_name,
    tune_data,
};
use crate::certificate::Member;

/// What is spoken, so that a data port is not taken for one of gRPC.
const PROTOCOL: &[u8] = b"pflex-data";
/// For the TLS handshake.
const HANDSHAKE: Duration = Duration::from_secs(2);
/// Bytes that may be encrypted ahead of the socket: a chunk with its frame. More would be memory, less would be more calls.
const AHEAD: usize = (1 << 20) + (64 << 10);

/// Bytes that are read from the socket at once: rustls itself asks for 4 KiB at a time, which costs 256 calls for a chunk.
const READ_AT_ONCE: usize = 128 << 10;

/// One end of a connection.
pub type DataStream = Either<Plain<TcpStream>, Encrypted>;
/// A connection with TLS.
pub type Encrypted = Box<TlsStream<Socket>>;
/// What is under it.
pub type Socket = BufReader<MaybeSocket>;
/// Nothing while it changes its reactor.
pub type MaybeSocket = Either<TcpStream, Empty>;
/// What comes in.
pub type DataReader = Either<Plain<OwnedReadHalf>, ReadHalf<Encrypted>>;
/// What goes out.
pub type DataWriter = Either<OwnedWriteHalf, WriteHalf<Encrypted>>;

/// Whether blocks are encrypted on their way between hosts.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub enum DataPlane {
    /// If the process has a certificate of the cluster's own authority: builds that do not know how to encrypt data have none.
    #[default]
    Auto,
    /// Also with certificates that somebody brought.
    Tls,
    /// As [`Tls`](Self::Tls), but in plain text with a code for each record: see [`integrity`]. Who does not know that gets TLS.
    Integrity,
    /// Never. Each request is signed all the same.
    Plain,
}

impl FromStr for DataPlane {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "auto" => Ok(Self::Auto),
            "tls" => Ok(Self::Tls),
            "integrity" => Ok(Self::Integrity),
            "plain" => Ok(Self::Plain),
            other => Err(format!("`{other}` is none of auto, tls, integrity, plain")),
        }
    }
}

static CHOSEN: OnceLock<DataPlane> = OnceLock::new();

/// Says it for this process, before it opens its ports.
pub fn choose(plane: DataPlane) {
    // A second choice would change nothing for connections that are there: a process has one.
    let _ = CHOSEN.set(plane);
}

fn chosen() -> DataPlane {
    CHOSEN.get().copied().unwrap_or_default()
}

/// Whether this process speaks TLS to other hosts, and takes nothing else from them.
pub(super) fn is_secured() -> bool {
    match chosen() {
        DataPlane::Auto => identity::own().is_some(),
        DataPlane::Tls | DataPlane::Integrity => true,
        DataPlane::Plain => false,
    }
}

/// The cipher suites for data, the best first: the client's order counts.
fn provider(plane: DataPlane) -> Arc<CryptoProvider> {
    let mut provider = rustls::crypto::ring::default_provider();
    // Of two that nobody can break the faster one.
    provider.cipher_suites = vec![TLS13_AES_128_GCM_SHA256, TLS13_AES_256_GCM_SHA384, TLS13_CHACHA20_POLY1305_SHA256];
    if matches!(plane, DataPlane::Integrity | DataPlane::Plain) {
        provider.cipher_suites.insert(0, integrity::suite());
    }
    Arc::new(provider)
}

/// Connects to the data port of a storage server.
///
/// # Errors
/// [`ConnectError`], also when it takes longer than a few seconds, or another one is there.
pub async fn dial_data(address: &Endpoint, server: SdsId) -> Result<DataStream, ConnectError> {
    let stream = connect_data(address).await?;
    let is_secured = is_secured() && super::peer::needs_tls(address);
    let Some(mut config) = is_secured.then(|| identity::client_config_to(server, provider(chosen()))).flatten() else {
        return Ok(plain(stream));
    };
    config.alpn_protocols = vec![PROTOCOL.to_vec()];
    let secured = async { TlsConnector::from(Arc::new(config)).connect(server_name(address)?, socket(stream)).await };
    let secured = tokio::time::timeout(HANDSHAKE, secured).await;
    let secured = secured.unwrap_or_else(|_elapsed| Err(io::ErrorKind::TimedOut.into()));
    let secured = secured.map_err(|source| ConnectError { endpoint: address.clone(), source })?;
    Ok(encrypted(secured.into()))
}

/// Takes a connection that came in on a data port, and makes the handshake if it begins one.
///
/// # Errors
/// The socket's; when the other end shows no certificate of the cluster; when it speaks plain text, is not
/// [this process's own user](super::Peer::is_our_own), and data is encrypted between hosts.
pub async fn accept_data(stream: TcpStream) -> io::Result<DataStream> {
    tune_data(&stream)?;
    let Some(mut config) = identity::server_config(provider(chosen())) else { return Ok(plain(stream)) };
    let mut first = [0];
    if stream.peek(&mut first).await? == 0 {
        // Somebody looked whether this port is open.
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    if first[0] != TLS_HANDSHAKE {
        let peer = super::Peer::new(Some(stream.peer_addr()?), stream.local_addr().ok());
        if identity::is_required() && is_secured() && !peer.is_our_own() {
            let why = "it speaks plain text from another host or as an untrusted local user, and data is encrypted between hosts";
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, why));
        }
        return Ok(plain(stream));
    }
    config.alpn_protocols = vec![PROTOCOL.to_vec()];
    let secured = TlsAcceptor::from(Arc::new(config)).accept(socket(stream)).await?;
    Ok(encrypted(secured.into()))
}

fn plain(stream: TcpStream) -> DataStream {
    Either::Left(Plain::new(stream, Carries::Blocks))
}

fn socket(stream: TcpStream) -> Socket {
    BufReader::with_capacity(READ_AT_ONCE, Either::Left(stream))
}

fn encrypted(mut stream: TlsStream<Socket>) -> DataStream {
    match &mut stream {
        TlsStream::Client(stream) => stream.get_mut().1.set_buffer_limit(Some(AHEAD)),
        TlsStream::Server(stream) => stream.get_mut().1.set_buffer_limit(Some(AHEAD)),
    }
    Either::Right(Box::new(stream))
}

/// From where a connection comes, unless it is gone.
pub fn peer_of(stream: &DataStream) -> Option<IpAddr> {
    let stream = match stream {
        Either::Left(stream) => stream.get_ref(),
        Either::Right(stream) => match stream.get_ref().0.get_ref() {
            Either::Left(stream) => stream,
            Either::Right(_) => return None,
        },
    };
    stream.peer_addr().ok().map(|address| address.ip())
}

/// Whom the certificate names that the other end has shown; none: it has shown none, or one that somebody brought.
pub fn certified(stream: &DataStream) -> Option<Member> {
    match stream {
        Either::Left(_) => None,
        Either::Right(stream) => Member::of(stream.get_ref().1.peer_certificates()?.first()?),
    }
}

/// Both directions, each with an owner of its own.
pub fn split(stream: DataStream) -> (DataReader, DataWriter) {
    match stream {
        Either::Left(stream) => {
            let (reader, writer) = stream.into_split();
            (Either::Left(reader), Either::Left(writer))
        }
        Either::Right(stream) => {
            let (reader, writer) = tokio::io::split(stream);
            (Either::Right(reader), Either::Right(writer))
        }
    }
}

/// A connection that has left the reactor it began on, and has not joined another one.
#[derive(Debug)]
pub struct Leaving {
    socket: std::net::TcpStream,
    tls: Option<Encrypted>,
}

impl Leaving {
    /// Takes a connection off the reactor of this thread.
    ///
    /// # Errors
    /// The socket's.
    pub fn new(stream: DataStream) -> io::Result<Self> {
        match stream {
            Either::Left(stream) => Ok(Self { socket: stream.into_inner().into_std()?, tls: None }),
            Either::Right(mut tls) => match std::mem::replace(socket_of(&mut tls), Either::Right(empty())) {
                Either::Left(stream) => Ok(Self { socket: stream.into_std()?, tls: Some(tls) }),
                Either::Right(_) => Err(io::ErrorKind::NotConnected.into()),
            },
        }
    }

    /// On the reactor of this thread.
    ///
    /// # Errors
    /// The socket's.
    pub fn join(self) -> io::Result<DataStream> {
        let stream = TcpStream::from_std(self.socket)?;
        let Some(mut tls) = self.tls else { return Ok(plain(stream)) };
        *socket_of(&mut tls) = Either::Left(stream);
        Ok(Either::Right(tls))
    }
}

/// One that is plain, and on no reactor yet.
impl From<std::net::TcpStream> for Leaving {
    fn from(socket: std::net::TcpStream) -> Self {
        Self { socket, tls: None }
    }
}

/// What was read from the socket and not decrypted yet stays with the connection.
fn socket_of(stream: &mut Encrypted) -> &mut MaybeSocket {
    match &mut **stream {
        TlsStream::Client(stream) => stream.get_mut().0.get_mut(),
        TlsStream::Server(stream) => stream.get_mut().0.get_mut(),
    }
}
