//! gRPC channels that choose TLS or plaintext for each connection from the current state of their [`TlsContext`], so an
//! existing channel migrates to TLS when it reconnects. tonic's own connector supports neither this, nor certificate
//! reloading, nor certificates that name a process instead of a host.

use std::{
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use hyper_util::rt::TokioIo;
use tokio_rustls::{TlsConnector, client::TlsStream};
use tokio_util::either::Either;
use tonic::{
    codegen::{Service, http::Uri},
    transport::{self, Channel},
};

use super::{
    certificate_problem::ObservedConnector,
    endpoint::{CONNECT_TIMEOUT, Dial, Endpoint, server_name},
    plaintext_shutoff::{PlaintextStream, Traffic},
    tls_context::TlsContext,
    trust_store_and_verifiers::ExpectedPeer,
};
use crate::networks::Socket;

/// HTTP/2 pings find a peer that vanished without a FIN.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) fn channel_to(address: &Endpoint, expected: ExpectedPeer, tls: &TlsContext) -> Channel {
    let endpoint = address.http().unwrap_or_else(|error| {
        tracing::error!(endpoint = %address, %error, "invalid gRPC address");
        transport::Endpoint::from_static("http://0.0.0.0:0")
    });
    let endpoint = endpoint
        .connect_timeout(CONNECT_TIMEOUT)
        .http2_keep_alive_interval(KEEPALIVE_INTERVAL)
        .keep_alive_timeout(KEEPALIVE_TIMEOUT)
        .tcp_nodelay(true);
    connect_lazy(&endpoint, address, expected, tls)
}

/// Returns a gRPC channel like [`Dial::channel_to`], with the timeouts and keepalives of `endpoint`.
pub fn connect_lazy(
    endpoint: &transport::Endpoint,
    address: &Endpoint,
    expected: ExpectedPeer,
    tls: &TlsContext,
) -> Channel {
    let connector = Connector { address: address.clone(), expected, tls: tls.clone() };
    let problems = tls.problems().clone();
    endpoint.connect_with_connector_lazy(ObservedConnector { connector, address: address.clone(), problems })
}

#[derive(Clone)]
struct Connector {
    address: Endpoint,
    expected: ExpectedPeer,
    tls: TlsContext,
}

impl Service<Uri> for Connector {
    type Response = TokioIo<Either<PlaintextStream<Socket>, TlsStream<Socket>>>;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = io::Result<Self::Response>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        let Self { address, expected, tls } = self.clone();
        let config = tls.client_config_for(&address, expected);
        Box::pin(async move {
            let stream = tls.networks().connect(&address, None).await?;
            stream.tcp().set_nodelay(true)?;
            let Some(mut config) = config else {
                return Ok(TokioIo::new(Either::Left(tls.track_plaintext(stream, Traffic::Requests))));
            };
            config.alpn_protocols = vec![b"h2".to_vec()];
            let connector = TlsConnector::from(Arc::new(config));
            Ok(TokioIo::new(Either::Right(connector.connect(server_name(&address)?, stream).await?)))
        })
    }
}
