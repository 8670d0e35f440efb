//! A gRPC connector that chooses TLS or plaintext for each connection from the process's current identity, so an
//! existing channel migrates to TLS when it reconnects. tonic's own connector supports neither this, nor certificate
//! reloading, nor certificates that name a process instead of a host.

use std::{
    io,
    net::SocketAddr,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use futures::{StreamExt as _, stream::FuturesUnordered};
use hyper_util::rt::TokioIo;
use rustls::{ClientConfig, pki_types::ServerName};
use tokio::net::TcpStream;
use tokio_rustls::{TlsConnector, client::TlsStream};
use tokio_util::either::Either;
use tonic::codegen::{Service, http::Uri};

use super::{
    Endpoint,
    plain::{Carries, Plain},
};

/// Delay before also trying a name's next address (RFC 8305 recommends 250 ms).
const NEXT_ADDRESS: Duration = Duration::from_millis(250);

/// Connects to one address. `way` supplies the TLS configuration for each connection; `None` means plaintext.
#[derive(Clone)]
pub(super) struct Connector<W> {
    address: Endpoint,
    way: W,
}

impl<W: Fn() -> Option<ClientConfig>> Connector<W> {
    pub(super) const fn new(address: Endpoint, way: W) -> Self {
        Self { address, way }
    }
}

impl<W: Fn() -> Option<ClientConfig>> Service<Uri> for Connector<W> {
    type Response = TokioIo<Either<Plain<TcpStream>, TlsStream<TcpStream>>>;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = io::Result<Self::Response>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        let (address, config) = (self.address.clone(), (self.way)());
        Box::pin(async move {
            let stream = address.connect().await?;
            stream.set_nodelay(true)?;
            let Some(mut config) = config else {
                return Ok(TokioIo::new(Either::Left(Plain::new(stream, Carries::Requests))));
            };
            config.alpn_protocols = vec![b"h2".to_vec()];
            let connector = TlsConnector::from(Arc::new(config));
            Ok(TokioIo::new(Either::Right(connector.connect(server_name(&address)?, stream).await?)))
        })
    }
}

/// Connects to the first address that responds. Attempts are staggered and overlap, since some addresses of a name may
/// be unreachable.
pub(super) async fn connect(addresses: impl Iterator<Item = SocketAddr>) -> io::Result<TcpStream> {
    let (mut addresses, mut trying) = (addresses.fuse().peekable(), FuturesUnordered::new());
    let mut last = io::Error::new(io::ErrorKind::NotFound, "the name has no address");
    loop {
        if let Some(address) = addresses.next() {
            trying.push(TcpStream::connect(address));
        }
        let has_more = addresses.peek().is_some();
        tokio::select! {
            tried = trying.next() => match tried {
                Some(Ok(stream)) => return Ok(stream),
                Some(Err(error)) => last = error,
                None => return Err(last),
            },
            () = tokio::time::sleep(NEXT_ADDRESS), if has_more => {}
        }
    }
}

/// Returns the name to verify in a certificate that carries no cluster identity.
///
/// # Errors
/// When no certificate can name this address.
pub fn server_name(address: &Endpoint) -> io::Result<ServerName<'static>> {
    let host = address.host().trim_start_matches('[').trim_end_matches(']');
    ServerName::try_from(host.to_owned()).map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn one_address_that_answers_is_enough() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (good, closed) = (listener.local_addr().unwrap(), TcpListener::bind("127.0.0.1:0").await.unwrap());
        let refuses = closed.local_addr().unwrap();
        drop(closed);
        // With a full accept queue, the kernel ignores the next connection attempt.
        let deaf = socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None).unwrap();
        deaf.bind(&SocketAddr::from(([127, 0, 0, 1], 0)).into()).unwrap();
        deaf.listen(0).unwrap();
        let silent = deaf.local_addr().unwrap().as_socket().unwrap();
        let _fills = std::net::TcpStream::connect(silent).unwrap();
        let connected = connect([refuses, silent, good].into_iter()).await.unwrap();
        assert_eq!(connected.peer_addr().unwrap(), good);
        assert_eq!(connect([refuses].into_iter()).await.unwrap_err().kind(), io::ErrorKind::ConnectionRefused);
        assert_eq!(connect([].into_iter()).await.unwrap_err().kind(), io::ErrorKind::NotFound);
    }
}
