//! The OTLP client of one signal: it chooses the protocol, and retries as the specification says.
//!
//! Until the collector has accepted a message, a failure may mean the wrong protocol. The client then tries the other
//! one: with the message if the protocol is to be detected, and otherwise with an empty request, to name the cause.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep_until, timeout_at};

use super::{
    failure::Failure,
    grpc::GrpcTransport,
    http::HttpTransport,
    payload::{self, Rejected},
    tls_files::{TlsError, TlsFiles},
};
use crate::telemetry::env_settings::{Collector, Protocol};

/// The wait before the first retry of a message. It doubles with each retry, up to `MAX_BACKOFF`.
const FIRST_BACKOFF: Duration = Duration::from_millis(100);
const MAX_BACKOFF: Duration = Duration::from_secs(5);
/// The longest wait that a collector can request, so that a wrong date does not end the export for good.
const MAX_RETRY_AFTER: Duration = Duration::from_secs(300);

/// Sends the messages of one signal to its collector, one at a time.
pub(super) struct Client {
    collector: Collector,
    grpc: GrpcTransport,
    http: HttpTransport,
    /// The protocol by which the collector has accepted a message.
    confirmed: Option<Protocol>,
    /// The end of the wait that the collector requested. It also delays the next message.
    throttled_until: Instant,
}

impl Client {
    /// Reads the TLS files. Connects only when the first message is sent.
    pub(super) fn new(collector: Collector) -> Result<Self, TlsError> {
        let tls = collector.uses_tls().then(|| TlsFiles::read(&collector)).transpose()?;
        let grpc = GrpcTransport::new(&collector, tls.as_ref())?;
        let http = HttpTransport::new(tls.as_ref())?;
        Ok(Self { collector, grpc, http, confirmed: None, throttled_until: Instant::now() })
    }

    pub(super) fn collector(&self) -> &Collector {
        &self.collector
    }

    /// Sends an export request, with retries until the collector's timeout. A partial success is not retried.
    pub(super) async fn export(&mut self, message: &impl prost::Message) -> Result<Rejected, Failure> {
        let message = payload::encode(message, self.collector.gzip);
        sleep_until(self.throttled_until).await;
        let timeout = self.collector.timeout;
        let deadline = Instant::now() + timeout;
        let mut backoff = FIRST_BACKOFF;
        loop {
            let failure = match timeout_at(deadline, self.attempt(&message)).await {
                Ok(Err(failure)) if failure.is_retryable() => failure,
                Ok(outcome) => return outcome,
                Err(_) => return Err(Failure::Timeout(timeout)),
            };
            let now = Instant::now();
            self.throttled_until = now + failure.retry_after().unwrap_or_default().min(MAX_RETRY_AFTER);
            // The jitter keeps the processes of a cluster from retrying in step.
            let retry_at = self.throttled_until.max(now + backoff.mul_f64(rand::random_range(0.8..1.2)));
            if retry_at >= deadline {
                return Err(failure);
            }
            sleep_until(retry_at).await;
            backoff = (backoff * 2).min(MAX_BACKOFF);
        }
    }

    /// Sends an empty request, once.
    pub(super) async fn probe(&mut self) -> Result<(), Failure> {
        let message = payload::encode(&(), self.collector.gzip);
        let timeout = self.collector.timeout;
        let outcome = timeout_at(Instant::now() + timeout, self.attempt(&message)).await;
        outcome.unwrap_or(Err(Failure::Timeout(timeout))).map(drop)
    }

    async fn attempt(&mut self, message: &Bytes) -> Result<Rejected, Failure> {
        // gRPC comes first, so that a collector that speaks both protocols gets the same as from release 0.3.
        let protocol = self.confirmed.or(self.collector.protocol).unwrap_or(Protocol::Grpc);
        let failure = match self.send(protocol, message).await {
            Ok(rejected) => {
                self.confirmed = Some(protocol);
                return Ok(rejected);
            }
            Err(failure) if self.confirmed.is_some() || !may_be_wrong_protocol(protocol, &failure) => {
                return Err(failure);
            }
            Err(failure) => failure,
        };
        if self.collector.protocol.is_some() {
            return Err(self.diagnose(protocol).await.unwrap_or(failure));
        }
        let rejected = self.send(Protocol::Http, message).await?;
        self.confirmed = Some(Protocol::Http);
        Ok(rejected)
    }

    /// Returns the failure to report if the collector responds to the protocol that is not configured.
    async fn diagnose(&mut self, configured: Protocol) -> Option<Failure> {
        let other = match configured {
            Protocol::Grpc => Protocol::Http,
            Protocol::Http => Protocol::Grpc,
        };
        let responds = match self.send(other, &payload::encode(&(), self.collector.gzip)).await {
            Ok(_) | Err(Failure::Grpc { .. }) => true,
            // A proxy that refuses the credentials does so for either protocol.
            Err(Failure::Http { status, .. }) if matches!(status.as_u16(), 401 | 403) => false,
            Err(failure @ Failure::Http { .. }) => other == Protocol::Http && !failure.is_retryable(),
            Err(Failure::Connection(_) | Failure::Timeout(_) | Failure::WrongProtocol { .. }) => false,
        };
        let variable = self.collector.protocol_variable.clone();
        responds.then_some(Failure::WrongProtocol { configured, speaks: other, variable })
    }

    async fn send(&mut self, protocol: Protocol, message: &Bytes) -> Result<Rejected, Failure> {
        match protocol {
            Protocol::Grpc => self.grpc.send(&self.collector, message).await,
            Protocol::Http => self.http.send(&self.collector, message).await,
        }
    }
}

/// Returns whether a collector that speaks only the other protocol could have caused this failure.
fn may_be_wrong_protocol(sent: Protocol, failure: &Failure) -> bool {
    match (failure, sent) {
        (Failure::Connection(_), _) => true,
        // A proxy in front of a gRPC collector also reports an outage with an HTTP status.
        (Failure::Http { .. }, Protocol::Grpc) => !failure.is_retryable(),
        // Unsupported media type, upgrade required, and HTTP version not supported.
        (Failure::Http { status, .. }, Protocol::Http) => matches!(status.as_u16(), 415 | 426 | 505),
        (Failure::Grpc { .. } | Failure::Timeout(_) | Failure::WrongProtocol { .. }, _) => false,
    }
}
