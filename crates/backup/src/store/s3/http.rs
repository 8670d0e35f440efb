//! An HTTP/1.1 client for one host, with a connection pool, timeouts and bounded responses.
//!
//! The pool is not hyper-util's, which cannot close a connection: after a timeout or a cancellation it keeps the socket
//! and the buffered data until the server reads them, so an abandoned upload may complete much later.

use std::{
    convert::Infallible,
    io,
    pin::Pin,
    sync::{Mutex, MutexGuard, PoisonError},
    task::{Context, Poll},
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use http_body_util::BodyExt as _;
use hyper::{
    Method, Request, Response, Uri,
    body::{Body, Frame, Incoming, SizeHint},
    client::conn::http1::{self, SendRequest},
    header::{CONTENT_LENGTH, HOST},
};
use hyper_util::rt::TokioIo;
use pflex_common::{display::format_duration, net::Endpoint};
use rustls::pki_types::ServerName;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
    time::Instant,
};
use tokio_rustls::TlsConnector;

use crate::{Error, Result, tasks::Task};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(8);
/// For the response's header, and for each further piece of its body.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// An upload gets extra time for its body at this rate.
const MIN_UPLOAD_BYTES_PER_SECOND: u64 = 64 << 10;
/// AWS closes a connection after 20 idle seconds.
const MAX_IDLE_TIME: Duration = Duration::from_secs(15);
/// As many as one operation uses.
const MAX_IDLE_CONNECTIONS: usize = 32;

pub(super) struct HttpClient {
    authority: String,
    host: String,
    port: u16,
    /// `HOST:PORT`. It tunnels TLS, and forwards plain requests.
    proxy: Option<String>,
    tls: Option<(TlsConnector, ServerName<'static>)>,
    idle: Mutex<Vec<(Instant, Connection)>>,
}

pub(super) struct HttpRequest<'a> {
    pub(super) method: Method,
    pub(super) url: &'a str,
    pub(super) headers: Vec<(&'static str, String)>,
    pub(super) body: &'a [Bytes],
    /// A larger response is reported as damage.
    pub(super) max_response_bytes: u64,
}

impl<'a> HttpRequest<'a> {
    pub(super) fn new(method: Method, url: &'a str, max_response_bytes: u64) -> Self {
        Self { method, url, headers: Vec::new(), body: &[], max_response_bytes }
    }
}

impl HttpClient {
    pub(super) fn new(base_url: &str, ca_pem: &str, proxy: &str) -> Result<Self> {
        let proxy = (!proxy.is_empty()).then(|| parse_proxy(proxy)).transpose()?;
        let invalid = || Error::permanent("the S3 endpoint has no valid host name");
        let uri: Uri = base_url.parse().map_err(|_| invalid())?;
        let authority = uri.authority().ok_or_else(invalid)?;
        let host = authority.host().trim_matches(['[', ']']).to_owned();
        let tls = match uri.scheme_str() {
            Some("https") => {
                Some((super::tls::connector(ca_pem)?, ServerName::try_from(host.clone()).map_err(|_| invalid())?))
            }
            _ => None,
        };
        let port = authority.port_u16().unwrap_or(if tls.is_some() { 443 } else { 80 });
        Ok(Self { authority: authority.to_string(), host, port, proxy, tls, idle: Mutex::default() })
    }

    pub(super) fn authority(&self) -> &str {
        &self.authority
    }

    pub(super) fn uses_tls(&self) -> bool {
        self.tls.is_some()
    }

    pub(super) async fn send(&self, request: HttpRequest<'_>) -> Result<Response<BytesMut>> {
        let invalid = || Error::permanent("the request's URL is not valid");
        let uri: Uri = request.url.parse().map_err(|_| invalid())?;
        let is_forwarded = self.proxy.is_some() && self.tls.is_none();
        let target = if is_forwarded { request.url } else { uri.path_and_query().ok_or_else(invalid)?.as_str() };
        let body = Pieces(request.body.iter().rev().cloned().collect());
        let length = body.size_hint().lower();
        let mut builder = Request::builder().method(&request.method).uri(target).header(HOST, &self.authority);
        if request.method == Method::PUT {
            builder = builder.header(CONTENT_LENGTH, length);
        }
        for (name, value) in request.headers {
            builder = builder.header(name, value);
        }
        let message = builder.body(body).map_err(|_| invalid())?;

        let mut connection = self.connection().await?;
        let timeout = RESPONSE_TIMEOUT + Duration::from_secs(length / MIN_UPLOAD_BYTES_PER_SECOND);
        let response = within(timeout, connection.sender.send_request(message)).await?.map_err(connection_lost)?;
        let (head, body) = response.into_parts();
        let body = read_body(body, request.max_response_bytes).await?;
        // A server that rejects an upload may not have read all of it.
        if head.status.is_success() || length == 0 {
            let mut idle = self.idle();
            if idle.len() < MAX_IDLE_CONNECTIONS {
                idle.push((Instant::now(), connection));
            }
        }
        Ok(Response::from_parts(head, body))
    }

    fn idle(&self) -> MutexGuard<'_, Vec<(Instant, Connection)>> {
        let mut idle = self.idle.lock().unwrap_or_else(PoisonError::into_inner);
        idle.retain(|(since, connection)| since.elapsed() < MAX_IDLE_TIME && !connection.sender.is_closed());
        idle
    }

    async fn connection(&self) -> Result<Connection> {
        let pooled = self.idle().pop();
        if let Some((_, mut connection)) = pooled
            && let Ok(Ok(())) = within(CONNECT_TIMEOUT, connection.sender.ready()).await
        {
            return Ok(connection);
        }
        within(CONNECT_TIMEOUT, self.connect()).await?
    }

    async fn connect(&self) -> Result<Connection> {
        let failed = |error: io::Error| match error.get_ref().and_then(|cause| cause.downcast_ref()) {
            Some(cause @ rustls::Error::InvalidCertificate(_)) => {
                Error::permanent(format!("the server's certificate is not trusted ({cause}); give the target its CA"))
            }
            Some(cause) => Error::permanent(format!("the TLS handshake failed ({cause}); check the endpoint's scheme")),
            None => Error::transient(format!("cannot connect ({error})")),
        };
        let stream = match &self.proxy {
            Some(proxy) => self
                .connect_through(proxy)
                .await
                .map_err(|error| Error::transient(format!("cannot connect through proxy {proxy} ({error})")))?,
            None => TcpStream::connect((self.host.as_str(), self.port)).await.map_err(failed)?,
        };
        stream.set_nodelay(true).map_err(failed)?;
        match &self.tls {
            Some((tls, name)) => Connection::start(tls.connect(name.clone(), stream).await.map_err(failed)?).await,
            None => Connection::start(stream).await,
        }
    }

    async fn connect_through(&self, proxy: &str) -> io::Result<TcpStream> {
        let stream = TcpStream::connect(proxy).await?;
        if self.tls.is_none() {
            return Ok(stream);
        }
        let target = Endpoint::new(&self.host, self.port).to_string();
        let request =
            Request::connect(&target).header(HOST, &target).body(Pieces(Vec::new())).map_err(io::Error::other)?;
        let (mut sender, driver) = http1::handshake(TokioIo::new(stream)).await.map_err(io::Error::other)?;
        let _driver = Task::spawn(async { driver.with_upgrades().await.map_err(connection_lost) });
        let response = sender.send_request(request).await.map_err(io::Error::other)?;
        if !response.status().is_success() {
            return Err(io::Error::other(format!("it answered {}", response.status())));
        }
        // Nothing is buffered, because a TLS server waits for its client.
        let tunnel = hyper::upgrade::on(response).await.map_err(io::Error::other)?;
        Ok(tunnel.downcast::<TokioIo<TcpStream>>().expect("the type of the stream above").io.into_inner())
    }
}

/// Closed on drop, so that a cancelled upload stops.
struct Connection {
    sender: SendRequest<Pieces>,
    _driver: Task<()>,
}

impl Connection {
    async fn start(stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static) -> Result<Self> {
        let (mut sender, driver) = http1::handshake(TokioIo::new(stream)).await.map_err(connection_lost)?;
        let driver = Task::spawn(async move { driver.await.map_err(connection_lost) });
        sender.ready().await.map_err(connection_lost)?;
        Ok(Self { sender, _driver: driver })
    }
}

/// A request body, with its pieces in reverse order.
struct Pieces(Vec<Bytes>);

impl Body for Pieces {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<std::result::Result<Frame<Bytes>, Infallible>>> {
        Poll::Ready(self.0.pop().map(|piece| Ok(Frame::data(piece))))
    }

    fn is_end_stream(&self) -> bool {
        self.0.is_empty()
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.0.iter().map(|piece| piece.len() as u64).sum())
    }
}

async fn read_body(mut body: Incoming, max_bytes: u64) -> Result<BytesMut> {
    let mut content = BytesMut::with_capacity(body.size_hint().lower().min(max_bytes) as usize);
    while let Some(frame) = within(RESPONSE_TIMEOUT, body.frame()).await? {
        let Ok(data) = frame.map_err(connection_lost)?.into_data() else { continue };
        if (content.len() + data.len()) as u64 > max_bytes {
            return Err(Error::damaged("the response is too large"));
        }
        content.extend_from_slice(&data);
    }
    Ok(content)
}

async fn within<T>(timeout: Duration, future: impl Future<Output = T>) -> Result<T> {
    let timed_out = |_| Error::transient(format!("no answer within {}", format_duration(timeout)));
    tokio::time::timeout(timeout, future).await.map_err(timed_out)
}

fn connection_lost(error: hyper::Error) -> Error {
    let cause = std::error::Error::source(&error).map(|cause| format!(": {cause}")).unwrap_or_default();
    Error::transient(format!("the connection was lost ({error}{cause})"))
}

fn parse_proxy(url: &str) -> Result<String> {
    let address = url.strip_prefix("http://").map(|rest| rest.trim_end_matches('/'));
    let address = address.filter(|it| !it.contains('@') && it.parse::<Endpoint>().is_ok());
    address.map(str::to_owned).ok_or_else(|| Error::permanent("the proxy must be http://HOST:PORT"))
}
