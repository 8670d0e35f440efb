//! Plain HTTP on a gRPC port: `GET /metrics` for Prometheus, `GET /health` for load balancers and operators.
//!
//! A connection that does not start with the HTTP/2 preface is served here and never reaches the gRPC server. Each
//! connection gets one request, and header size, duration and concurrency are bounded, so that a runaway scraper costs
//! almost nothing.

mod health;
mod request;
#[cfg(test)]
mod tests;

use std::{fmt, sync::Arc, time::Duration};

use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
    sync::Semaphore,
};
use tonic::codegen::http::StatusCode;

use super::{
    env_settings,
    metrics::{
        REGISTRY,
        openmetrics::{self, Format},
    },
    otel_resource,
};
pub use health::{Check, Health};
use request::{HttpRejection, Page, Request};

/// Maximum number of concurrent `/metrics` requests.
const MAX_CONCURRENT_SCRAPES: usize = 16;
/// Timeout for receiving a request and sending its response. Scrapers give up after 10 s.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Bytes drained from a request that was refused before it arrived in full, so that the client can read the response.
const MAX_DRAIN_BYTES: u64 = 64 << 10;

/// The `/metrics` and `/health` pages of a port. Clones share their state.
#[derive(Clone)]
pub struct Pages {
    health: Arc<dyn Fn() -> Health + Send + Sync>,
    slots: Arc<Semaphore>,
}

impl fmt::Debug for Pages {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Pages").finish_non_exhaustive()
    }
}

/// The HTTP response to a `/health` or `/metrics` request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PageResponse {
    /// The HTTP status code of the `/health` or `/metrics` response.
    pub status: StatusCode,
    /// The `Content-Type` of the `/health` or `/metrics` response.
    pub content_type: &'static str,
    /// The complete body of the `/health` or `/metrics` response.
    pub body: String,
}

impl Pages {
    /// Creates the `/health` and `/metrics` pages. `health` is called for each health request and must not block.
    pub fn new(health: impl Fn() -> Health + Send + Sync + 'static) -> Self {
        Self { health: Arc::new(health), slots: Arc::new(Semaphore::new(MAX_CONCURRENT_SCRAPES)) }
    }

    /// Returns the response to `/health`, for a port that has its own HTTP server.
    pub fn health(&self) -> PageResponse {
        (self.health)().response()
    }

    /// Returns the response to `/metrics`, for a port that has its own HTTP server. `accept` is the request's `Accept`
    /// header.
    pub async fn metrics(&self, accept: &str) -> PageResponse {
        self.render_metrics(Format::from_accept_header(accept)).await
    }

    async fn render_metrics(&self, format: Format) -> PageResponse {
        let Ok(_place) = self.slots.try_acquire() else {
            return plain(StatusCode::SERVICE_UNAVAILABLE, "too many concurrent requests");
        };
        // Rendering many metric series takes a while, and must not block the port's other requests.
        match tokio::task::spawn_blocking(move || metrics(format)).await {
            Ok(body) => PageResponse { status: StatusCode::OK, content_type: format.content_type(), body },
            Err(error) => plain(StatusCode::INTERNAL_SERVER_ERROR, &error.to_string()),
        }
    }

    /// Serves one request, whose first bytes (`begun`) were already read, and closes the connection.
    pub(crate) async fn serve(&self, stream: impl AsyncRead + AsyncWrite + Unpin, begun: Vec<u8>) {
        // A client that is too slow or has disconnected gets no response.
        drop(tokio::time::timeout(REQUEST_TIMEOUT, self.respond(stream, begun)).await);
    }

    async fn respond(&self, mut stream: impl AsyncRead + AsyncWrite + Unpin, mut head: Vec<u8>) -> std::io::Result<()> {
        let request = loop {
            match request::parse(&head) {
                Ok(Some(request)) => break Ok(request),
                Ok(None) if stream.read_buf(&mut head).await? == 0 => return Ok(()),
                Ok(None) => {}
                Err(refusal) => break Err(refusal),
            }
        };
        let without_body = head.starts_with(b"HEAD ");
        let answer = match request {
            Err(refusal) => rejection_response(refusal),
            Ok(Request { page: Page::Health, .. }) => self.health(),
            Ok(Request { page: Page::Metrics, format }) => self.render_metrics(format).await,
        };
        let PageResponse { status, content_type, body } = answer;
        let length = body.len();
        let allow = if status == StatusCode::METHOD_NOT_ALLOWED { "Allow: GET\r\n" } else { "" };
        let mut reply = format!(
            "HTTP/1.1 {status}\r\nContent-Type: {content_type}\r\nContent-Length: {length}\r\n{allow}Cache-Control: no-store\r\n\
             Connection: close\r\n\r\n"
        );
        if !without_body {
            reply.push_str(&body);
        }
        stream.write_all(reply.as_bytes()).await?;
        stream.shutdown().await?;
        // Closing with unread bytes would reset the connection and discard the response.
        tokio::io::copy(&mut stream.take(MAX_DRAIN_BYTES), &mut tokio::io::sink()).await?;
        Ok(())
    }
}

fn metrics(format: Format) -> String {
    let snapshot = REGISTRY.snapshot().bounded(env_settings::every_volume());
    openmetrics::render(&snapshot, &otel_resource::attributes(), format)
}

fn plain(status: StatusCode, text: &str) -> PageResponse {
    PageResponse { status, content_type: "text/plain; charset=utf-8", body: format!("{text}\n") }
}

fn rejection_response(refusal: HttpRejection) -> PageResponse {
    match refusal {
        HttpRejection::Malformed => plain(StatusCode::BAD_REQUEST, "malformed HTTP request; gRPC needs HTTP/2"),
        HttpRejection::TooLong => {
            plain(StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE, "the request headers are too large")
        }
        HttpRejection::NoSuchPage => {
            plain(StatusCode::NOT_FOUND, "not found; this port serves /metrics, /health, and gRPC over HTTP/2")
        }
        HttpRejection::NotGet => plain(StatusCode::METHOD_NOT_ALLOWED, "only GET is allowed"),
    }
}
