//! Instruments gRPC calls on both sides with their duration, status code and span.
//!
//! A server uses [`ServerLayer`] and a client [`InstrumentedChannel`]; the trace context travels between them in the
//! metadata. A call is timed until its response begins, so for a stream the metric is the time to open it.

mod client;
mod server;

use tonic::{
    Code, Status,
    codegen::http::{HeaderMap, HeaderValue},
};

pub use client::InstrumentedChannel;
pub use server::{InstrumentedService, ServerLayer};

use super::{metrics::Durations, trace::Context};

crate::instruments! {
    /// Metrics of gRPC calls.
    pub(super) table TABLE of "gRPC";

    /// Duration of the gRPC calls that this process served.
    SERVED: Durations = "rpc.server.call.duration", "s", ["rpc.system.name", "rpc.method", "rpc.response.status_code"];
    /// Duration of the gRPC calls that this process made. Each attempt of a retried call counts separately.
    CALLED: Durations = "rpc.client.call.duration", "s", ["rpc.system.name", "rpc.method", "rpc.response.status_code"];
}

/// The method name that OpenTelemetry's semantic conventions prescribe for unknown gRPC methods.
const UNKNOWN_METHOD: &str = "_OTHER";

fn duration_series(
    instrument: &'static super::metrics::Instrument<Durations, 3>,
    method: &str,
    code: Code,
) -> Durations {
    // A caller can send any gRPC method name, so only methods that exist get a metric series.
    let method = if code == Code::Unimplemented { UNKNOWN_METHOD } else { method };
    instrument.shared([&"grpc", &method, &name(code)])
}

/// Returns the method name of a path such as `/pflex.v1.Admin/CreateVolume`: the path without its leading slash.
fn method(path: &str) -> &str {
    path.trim_start_matches('/')
}

fn context(headers: &HeaderMap<HeaderValue>) -> Option<Context> {
    headers.get(Context::HEADER)?.to_str().ok()?.parse().ok()
}

/// Returns the gRPC status in the response headers. Only a response without a body has one there; any other counts as
/// OK so far.
fn status(headers: &HeaderMap<HeaderValue>) -> (Code, String) {
    Status::from_header_map(headers)
        .map_or((Code::Ok, String::new()), |status| (status.code(), status.message().to_owned()))
}

fn attributes(method: &str, code: Code) -> Vec<(&'static str, String)> {
    vec![
        ("rpc.system.name", "grpc".to_owned()),
        ("rpc.method", method.to_owned()),
        ("rpc.response.status_code", name(code).to_owned()),
    ]
}

/// Returns a gRPC status code's name in OpenTelemetry's semantic conventions.
const fn name(code: Code) -> &'static str {
    match code {
        Code::Ok => "OK",
        Code::Cancelled => "CANCELLED",
        Code::Unknown => "UNKNOWN",
        Code::InvalidArgument => "INVALID_ARGUMENT",
        Code::DeadlineExceeded => "DEADLINE_EXCEEDED",
        Code::NotFound => "NOT_FOUND",
        Code::AlreadyExists => "ALREADY_EXISTS",
        Code::PermissionDenied => "PERMISSION_DENIED",
        Code::ResourceExhausted => "RESOURCE_EXHAUSTED",
        Code::FailedPrecondition => "FAILED_PRECONDITION",
        Code::Aborted => "ABORTED",
        Code::OutOfRange => "OUT_OF_RANGE",
        Code::Unimplemented => "UNIMPLEMENTED",
        Code::Internal => "INTERNAL",
        Code::Unavailable => "UNAVAILABLE",
        Code::DataLoss => "DATA_LOSS",
        Code::Unauthenticated => "UNAUTHENTICATED",
    }
}
