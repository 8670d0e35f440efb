//! Why an OTLP export failed, and whether the specification allows a retry.
//!
//! <https://opentelemetry.io/docs/specs/otlp/#failures> and <https://opentelemetry.io/docs/specs/otlp/#failures-1>

use std::{error::Error, io, time::Duration};

use hyper::StatusCode;
use tonic::Code;

use crate::{display::format_duration, telemetry::env_settings::Protocol};

/// Why a collector did not accept a message.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub(super) enum Failure {
    /// The connection failed, or the peer's bytes were not a response.
    #[error("{0}")]
    Connection(String),
    /// The export's timeout passed.
    #[error("no answer within {}", format_duration(*.0))]
    Timeout(Duration),
    /// A gRPC server returned an error.
    #[error("gRPC status {code:?}{}{}", in_parentheses(message), grpc_remedy(*code))]
    Grpc { code: Code, message: String, retry_after: Option<Duration> },
    /// An HTTP server returned an error, or a response that is not OTLP.
    #[error("HTTP status {status}{}{}", in_parentheses(message), http_remedy(*status))]
    Http { status: StatusCode, message: String, retry_after: Option<Duration> },
    /// The endpoint responds only to the protocol that is not configured.
    #[error(
        "wrong protocol: the endpoint speaks {speaks}, not {configured}; set {variable}={speaks}, \
         or use the collector's {configured} port (usually {})",
        usual_port(*configured)
    )]
    WrongProtocol { configured: Protocol, speaks: Protocol, variable: String },
}

impl Failure {
    /// Describes a connection error by its root cause: the outer errors say only "transport error".
    pub(super) fn connection(error: &(dyn Error + 'static)) -> Self {
        let root = std::iter::successors(Some(error), |&error| error.source()).last().unwrap_or(error);
        Self::Connection(match root.downcast_ref::<io::Error>().map(io::Error::kind) {
            Some(io::ErrorKind::ConnectionRefused) => "nothing listens there (connection refused)".to_owned(),
            Some(_) | None => root.to_string(),
        })
    }

    /// Returns whether the same message may be sent again.
    pub(super) fn is_retryable(&self) -> bool {
        match self {
            Self::Connection(_) | Self::Timeout(_) => true,
            Self::Grpc { code: Code::ResourceExhausted, retry_after, .. } => retry_after.is_some(),
            Self::Grpc { code, .. } => matches!(
                code,
                Code::Cancelled
                    | Code::DeadlineExceeded
                    | Code::Aborted
                    | Code::OutOfRange
                    | Code::Unavailable
                    | Code::DataLoss
            ),
            Self::Http { status, .. } => matches!(status.as_u16(), 429 | 502 | 503 | 504),
            Self::WrongProtocol { .. } => false,
        }
    }

    /// Returns how long the collector asked the exporter to wait.
    pub(super) fn retry_after(&self) -> Option<Duration> {
        match self {
            Self::Grpc { retry_after, .. } | Self::Http { retry_after, .. } => *retry_after,
            Self::Connection(_) | Self::Timeout(_) | Self::WrongProtocol { .. } => None,
        }
    }
}

const CHECK_CREDENTIALS: &str = "; check the credentials in OTEL_EXPORTER_OTLP_HEADERS";

fn grpc_remedy(code: Code) -> &'static str {
    match code {
        Code::Unauthenticated | Code::PermissionDenied => CHECK_CREDENTIALS,
        Code::Unimplemented => "; the endpoint does not take this signal by gRPC, or not with this compression",
        _ => "",
    }
}

fn http_remedy(status: StatusCode) -> &'static str {
    match status.as_u16() {
        401 | 403 => CHECK_CREDENTIALS,
        200..=299 | 404 | 405 => {
            "; check the URL's path, or if the endpoint does not take this signal, set OTEL_TRACES_EXPORTER, \
             OTEL_METRICS_EXPORTER or OTEL_LOGS_EXPORTER to none"
        }
        300..=399 => "; redirects are not followed, so configure the final URL",
        _ => "",
    }
}

const fn usual_port(protocol: Protocol) -> u16 {
    match protocol {
        Protocol::Grpc => 4317,
        Protocol::Http => 4318,
    }
}

fn in_parentheses(message: &str) -> String {
    if message.is_empty() { String::new() } else { format!(" ({message})") }
}
