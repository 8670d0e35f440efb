//! Sends OTLP messages by `http/protobuf`, over one HTTP/1.1 connection. As with gRPC, no proxy is used.

use std::{
    sync::Arc,
    time::{Duration, SystemTime},
};

use bytes::Bytes;
use http_body_util::Full;
use hyper::{
    HeaderMap, Request,
    client::conn::http1::{self, SendRequest},
    header::{CONTENT_ENCODING, CONTENT_TYPE, HOST, HeaderValue, RETRY_AFTER, USER_AGENT},
    http::response::Parts,
};
use hyper_util::rt::TokioIo;
use prost::Message as _;
use rustls::pki_types::ServerName;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::{TcpStream, UnixStream},
};
use tokio_rustls::TlsConnector;
use tokio_util::task::AbortOnDropHandle;

use super::{
    failure::Failure,
    grpc,
    payload::{self, Rejected},
    tls_files::{TlsError, TlsFiles},
};
use crate::telemetry::env_settings::Collector;

const PROTOBUF: &str = "application/x-protobuf";

/// Closed on drop. Left alone, hyper's task would keep the socket and the message until a hung collector reads it.
struct Connection {
    sender: SendRequest<Full<Bytes>>,
    _driver: AbortOnDropHandle<hyper::Result<()>>,
}

/// An HTTP connection to a collector. It connects on first use and after each failure.
pub(super) struct HttpTransport {
    tls: Option<TlsConnector>,
    /// Empty during a request, so that a request that fails or times out closes its connection.
    idle: Option<Connection>,
}

impl HttpTransport {
    pub(super) fn new(tls: Option<&TlsFiles>) -> Result<Self, TlsError> {
        let tls = tls.map(TlsFiles::for_http).transpose()?;
        Ok(Self { tls: tls.map(|config| Arc::new(config).into()), idle: None })
    }

    /// Sends an encoded export request once.
    pub(super) async fn send(&mut self, collector: &Collector, message: &Bytes) -> Result<Rejected, Failure> {
        let request = request(collector, message).map_err(|error| Failure::connection(&error))?;
        let mut connection = match self.idle.take() {
            Some(idle) if !idle.sender.is_closed() => idle,
            Some(_) | None => self.connect(collector).await.map_err(|error| Failure::connection(&error))?,
        };
        let disconnected = |error| Failure::connection(&error);
        connection.sender.ready().await.map_err(disconnected)?;
        let (head, body) = connection.sender.send_request(request).await.map_err(disconnected)?.into_parts();
        if grpc::is_grpc(&head.headers) {
            return Err(Failure::Connection("the response is gRPC".to_owned()));
        }
        // The status alone decides: to retry because of an unreadable body would duplicate an accepted message.
        let body = payload::read(body).await.ok().map(|body| body.to_bytes());
        self.idle = body.is_some().then_some(connection);
        let mut body = body.unwrap_or_default();
        if head.headers.get(CONTENT_ENCODING).is_some_and(|encoding| encoding == "gzip") {
            body = payload::gunzip(&body);
        }
        // A web application may answer every path with a page and status 200.
        if !head.status.is_success() || content_type(&head.headers).starts_with("text/html") && !body.is_empty() {
            return Err(failure(&head, &body));
        }
        Ok(Rejected::decode(&body))
    }

    async fn connect(&self, collector: &Collector) -> std::io::Result<Connection> {
        if let Some(path) = &collector.unix_socket {
            return handshake(UnixStream::connect(path).await?).await;
        }
        // A URL has brackets around an IPv6 address.
        let host = collector.endpoint.host().unwrap_or_default().trim_matches(['[', ']']);
        let port = collector.endpoint.port_u16().unwrap_or(if self.tls.is_some() { 443 } else { 80 });
        let stream = TcpStream::connect((host, port)).await?;
        stream.set_nodelay(true)?;
        let Some(tls) = &self.tls else { return handshake(stream).await };
        let name = ServerName::try_from(host.to_owned()).map_err(std::io::Error::other)?;
        handshake(tls.connect(name, stream).await?).await
    }
}

/// Describes a response that is not an OTLP success.
pub(super) fn failure(head: &Parts, body: &[u8]) -> Failure {
    let message = match content_type(&head.headers) {
        kind if kind.starts_with("text/html") => "a web page".to_owned(),
        // The specification prescribes a `google.rpc.Status`. Prometheus and proxies send text.
        PROTOBUF | "application/octet-stream" => tonic_types::Status::decode(body).unwrap_or_default().message,
        _ => String::from_utf8_lossy(body).trim().to_owned(),
    };
    let retry_after = head.headers.get(RETRY_AFTER).and_then(|value| retry_after(value.to_str().ok()?));
    Failure::Http { status: head.status, message, retry_after }
}

/// Returns the `Content-Type` of a response, or an empty string.
pub(super) fn content_type(headers: &HeaderMap) -> &str {
    headers.get(CONTENT_TYPE).and_then(|value| value.to_str().ok()).unwrap_or_default()
}

/// Parses `Retry-After`, which is a number of seconds or a date.
fn retry_after(value: &str) -> Option<Duration> {
    let until_date = || httpdate::parse_http_date(value).ok()?.duration_since(SystemTime::now()).ok();
    value.parse().ok().map(Duration::from_secs).or_else(until_date)
}

fn request(collector: &Collector, message: &Bytes) -> Result<Request<Full<Bytes>>, hyper::http::Error> {
    let mut request = Request::post(&collector.http_path)
        .header(HOST, collector.host_and_port())
        .header(USER_AGENT, concat!("pflex/", env!("CARGO_PKG_VERSION")))
        .body(Full::new(message.clone()))?;
    let headers = request.headers_mut();
    headers.extend(collector.headers.clone());
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(PROTOBUF));
    if collector.gzip {
        headers.insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    }
    Ok(request)
}

async fn handshake(stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static) -> std::io::Result<Connection> {
    let (sender, driver) = http1::handshake(TokioIo::new(stream)).await.map_err(std::io::Error::other)?;
    // The task's errors also fail the request in flight.
    Ok(Connection { sender, _driver: AbortOnDropHandle::new(tokio::spawn(driver)) })
}
