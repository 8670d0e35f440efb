//! The console's HTTP security headers, connection limits and client address resolution.

use std::{
    convert::Infallible,
    future::poll_fn,
    net::{IpAddr, SocketAddr},
    pin::Pin,
    sync::Arc,
};

use axum::{
    extract::{ConnectInfo, FromRequestParts, connect_info::Connected},
    http::{Extensions, HeaderMap, HeaderValue, header, request::Parts},
    response::Response,
    serve::{IncomingStream, Listener},
};
use futures::Stream as _;
use pflex_common::net::{
    AcceptedConnection, ConnectionLimits, Https, Incoming, Peer, TlsContext, incoming_with_limits,
};
use tokio::net::TcpListener;

use super::App;

/// Maximum HTTP connections to the console: enough for 200 browsers with six connections each.
const MAX_CONNECTIONS: usize = 1_500;

/// Content security policy: same-origin resources only, no inline scripts, no framing.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
                      form-action 'self'; base-uri 'none'; frame-ancestors 'none'";

/// Adds the HTTP security headers, such as the content security policy, to a console response.
pub(super) async fn harden(mut response: Response) -> Response {
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_SECURITY_POLICY, HeaderValue::from_static(POLICY));
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    headers.insert(header::REFERRER_POLICY, HeaderValue::from_static("same-origin"));
    headers.insert("cross-origin-opener-policy", HeaderValue::from_static("same-origin"));
    headers.insert("cross-origin-resource-policy", HeaderValue::from_static("same-origin"));
    // Pages show live state, and a shared browser must not show them after logout.
    headers.entry(header::CACHE_CONTROL).or_insert(HeaderValue::from_static("no-store"));
    response
}

/// The other end of a TCP connection to the web console: a browser or the reverse proxy.
#[derive(Clone, Debug)]
pub(crate) struct TcpPeer {
    address: IpAddr,
    is_encrypted: bool,
    peer: Peer,
}

impl TcpPeer {
    /// Keeps the connection of an authenticated request from being evicted when the console reaches its connection
    /// limit.
    pub(crate) fn mark_authenticated(request: &Extensions) {
        if let Some(ConnectInfo(tcp_peer)) = request.get::<ConnectInfo<Self>>() {
            tcp_peer.peer.mark_authenticated();
        }
    }
}

impl Connected<IncomingStream<'_, Connections>> for TcpPeer {
    fn connect_info(stream: IncomingStream<'_, Connections>) -> Self {
        Self {
            address: stream.remote_addr().ip().to_canonical(),
            is_encrypted: stream.io().is_encrypted(),
            peer: stream.io().peer().clone(),
        }
    }
}

/// The originating HTTP client, directly connected or behind the reverse proxy.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct RemoteClient {
    /// The HTTP client's own address, which login throttling uses rather than the console's or the proxy's.
    pub(crate) address: IpAddr,
    /// Whether the client uses TLS, so that its cookies can be marked `Secure`.
    pub(crate) is_secure: bool,
}

impl RemoteClient {
    /// Determines the originating HTTP client. `X-Forwarded-For` can be forged, so only its last entry, added by the
    /// configured proxy, is trusted.
    fn resolve(tcp_peer: &TcpPeer, proxy: Option<IpAddr>, headers: &HeaderMap) -> Self {
        if proxy != Some(tcp_peer.address) {
            return Self { address: tcp_peer.address, is_secure: tcp_peer.is_encrypted };
        }
        let last = headers.get_all(FORWARDED_FOR).iter().next_back().and_then(|value| value.to_str().ok());
        let last = last.and_then(|list| list.rsplit(',').next()).and_then(|entry| address(entry.trim()));
        Self { address: last.unwrap_or(tcp_peer.address), is_secure: true }
    }
}

const FORWARDED_FOR: &str = "x-forwarded-for";

/// Parses an `X-Forwarded-For` entry, to which some proxies add the port.
fn address(text: &str) -> Option<IpAddr> {
    let with_port = || text.parse::<SocketAddr>().ok().map(|address| address.ip());
    text.parse().ok().or_else(with_port).map(|address: IpAddr| address.to_canonical())
}

impl FromRequestParts<Arc<App>> for RemoteClient {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, app: &Arc<App>) -> Result<Self, Infallible> {
        let ConnectInfo(tcp_peer) =
            parts.extensions.get::<ConnectInfo<TcpPeer>>().expect("the HTTP server records each peer's address");
        Ok(Self::resolve(tcp_peer, app.tls_proxy, &parts.headers))
    }
}

/// The web console's axum listener, which bounds the number of open HTTP connections.
pub(crate) struct Connections {
    incoming: Incoming,
    address: SocketAddr,
}

impl Connections {
    pub(crate) fn new(listener: TcpListener, https: Https, tls: &TlsContext) -> std::io::Result<Self> {
        let address = listener.local_addr()?;
        Ok(Self {
            incoming: incoming_with_limits(listener, ConnectionLimits::new(MAX_CONNECTIONS), tls).with_https(https),
            address,
        })
    }
}

impl Listener for Connections {
    type Io = AcceptedConnection;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (AcceptedConnection, SocketAddr) {
        loop {
            match poll_fn(|context| Pin::new(&mut self.incoming).poll_next(context)).await {
                Some(Ok(stream)) => {
                    let browser = stream.peer().socket_addresses().map_or(self.address, |(browser, _)| browser);
                    return (stream, browser);
                }
                // No delay is needed before accepting again: the listener itself pauses after an error.
                Some(Err(error)) => tracing::debug!("the console cannot accept a connection: {error}"),
                None => std::future::pending().await,
            }
        }
    }

    fn local_addr(&self) -> std::io::Result<SocketAddr> {
        Ok(self.address)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_proxys_own_forwarded_for_entry_is_trusted() {
        let ip = |text: &str| text.parse::<IpAddr>().unwrap();
        let proxy = Some(ip("10.0.0.9"));
        let seen = |from: &str, proxy, forwarded_for: &[&'static str]| {
            let headers =
                forwarded_for.iter().map(|line| (FORWARDED_FOR.parse().unwrap(), HeaderValue::from_static(line)));
            let tcp_peer = TcpPeer { address: ip(from), is_encrypted: false, peer: Peer::new(None, None) };
            let browser = RemoteClient::resolve(&tcp_peer, proxy, &headers.collect());
            (browser.address.to_string(), browser.is_secure)
        };
        let is = |address: &str, is_secure| (address.to_owned(), is_secure);
        assert_eq!(seen("10.0.0.9", proxy, &["6.6.6.6, 192.0.2.7"]), is("192.0.2.7", true));
        assert_eq!(seen("10.0.0.9", proxy, &["6.6.6.6", "[2001:db8::1]:4711"]), is("2001:db8::1", true));
        assert_eq!(seen("10.0.0.9", proxy, &["6.6.6.6, unknown"]), is("10.0.0.9", true));
        assert_eq!(seen("10.0.0.9", proxy, &[]), is("10.0.0.9", true));
        assert_eq!(seen("10.0.0.8", proxy, &["192.0.2.7"]), is("10.0.0.8", false));
        assert_eq!(seen("127.0.0.1", None, &["192.0.2.7"]), is("127.0.0.1", false));
    }
}
