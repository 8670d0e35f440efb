//! Sends OTLP messages by gRPC.
//!
//! The call is framed here and not by a generated client, which turns the response of a plain HTTP server into a gRPC
//! status and so hides that the protocol is wrong.

use bytes::{BufMut as _, Bytes};
use http_body_util::Full;
use hyper::{
    HeaderMap, Method, Request, Uri,
    header::{CONTENT_TYPE, HeaderValue, TE},
};
use tonic::{
    Code, Status,
    body::Body,
    client::GrpcService as _,
    transport::{Channel, Endpoint},
};
use tonic_types::StatusExt as _;

use super::{
    failure::Failure,
    http,
    payload::{self, Rejected},
    tls_files::{TlsError, TlsFiles},
};
use crate::telemetry::env_settings::{Collector, Signal};

/// The bytes before a gRPC message: a flag for compression, and the length.
const PREFIX: usize = 5;

/// A gRPC channel to a collector. It connects on first use and after each failure.
pub(super) struct GrpcTransport(Channel);

impl GrpcTransport {
    pub(super) fn new(collector: &Collector, tls: Option<&TlsFiles>) -> Result<Self, TlsError> {
        let endpoint = match &collector.unix_socket {
            Some(path) => Endpoint::from_shared(format!("unix://{path}")).expect("tonic takes any socket path"),
            None => Endpoint::from(collector.endpoint.clone()),
        };
        let mut endpoint = endpoint
            .connect_timeout(collector.timeout)
            // Keepalives detect a collector that vanished without closing the connection.
            .http2_keep_alive_interval(collector.timeout)
            .keep_alive_timeout(collector.timeout);
        if let Some(tls) = tls {
            endpoint = endpoint.tls_config(tls.for_grpc()).map_err(TlsError::invalid)?;
        }
        Ok(Self(endpoint.connect_lazy()))
    }

    /// Sends an encoded export request once.
    pub(super) async fn send(&mut self, collector: &Collector, message: &Bytes) -> Result<Rejected, Failure> {
        let disconnected = |error| Failure::connection(&error);
        std::future::poll_fn(|context| self.0.poll_ready(context)).await.map_err(disconnected)?;
        let (head, body) = self.0.call(request(collector, message)).await.map_err(disconnected)?.into_parts();
        if let Some(failure) = Status::from_header_map(&head.headers).and_then(failure) {
            return Err(failure);
        }
        if !is_grpc(&head.headers) {
            return Err(http::failure(&head, &[]));
        }
        let body = payload::read(body).await?;
        let status = Status::from_header_map(body.trailers().unwrap_or(&head.headers));
        let status = status.ok_or_else(|| Failure::Connection("the response has no gRPC status".to_owned()))?;
        if let Some(failure) = failure(status) {
            return Err(failure);
        }
        Ok(match body.to_bytes().split_at_checked(PREFIX) {
            Some(([1, ..], compressed)) => Rejected::decode(&payload::gunzip(compressed)),
            Some((_, plain)) => Rejected::decode(plain),
            None => Rejected::default(),
        })
    }
}

/// Returns whether a response with these headers is from a gRPC server.
pub(super) fn is_grpc(headers: &HeaderMap) -> bool {
    http::content_type(headers).starts_with("application/grpc") || headers.contains_key("grpc-status")
}

fn request(collector: &Collector, message: &Bytes) -> Request<Body> {
    let mut framed = Vec::with_capacity(PREFIX + message.len());
    framed.put_u8(collector.gzip.into());
    framed.put_u32(message.len().try_into().unwrap_or(u32::MAX));
    framed.put_slice(message);
    let mut request = Request::new(Body::new(Full::new(Bytes::from(framed))));
    *request.method_mut() = Method::POST;
    *request.uri_mut() = Uri::from_static(match collector.signal {
        Signal::Traces => "/opentelemetry.proto.collector.trace.v1.TraceService/Export",
        Signal::Metrics => "/opentelemetry.proto.collector.metrics.v1.MetricsService/Export",
        Signal::Logs => "/opentelemetry.proto.collector.logs.v1.LogsService/Export",
    });
    let headers = request.headers_mut();
    headers.extend(collector.headers.clone());
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    headers.insert(TE, HeaderValue::from_static("trailers"));
    if collector.gzip {
        headers.insert("grpc-encoding", HeaderValue::from_static("gzip"));
        headers.insert("grpc-accept-encoding", HeaderValue::from_static("gzip"));
    }
    request
}

fn failure(status: Status) -> Option<Failure> {
    let retry_after = status.get_details_retry_info().and_then(|info| info.retry_delay);
    let code = status.code();
    let message = status.message().to_owned();
    (code != Code::Ok).then_some(Failure::Grpc { code, message, retry_after })
}
