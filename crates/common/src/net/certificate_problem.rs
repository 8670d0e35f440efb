//! Why a TLS connection to another process failed on a certificate, with the remedy.
//!
//! The HTTP/2 layer reduces such failures to "transport error", and in TLS 1.3 a client learns that its own certificate
//! was rejected only at its first read. So every gRPC connector is wrapped in [`ObservedConnector`], which records the
//! latest problem for each address, logs it once, and clears it when a connection to that address works or fails for
//! another reason.

use std::{
    io,
    pin::Pin,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    task::{Context, Poll, ready},
};

use hyper_util::rt::TokioIo;
use rustls::{AlertDescription, CertificateError, pki_types::UnixTime};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tonic::codegen::{BoxFuture, Service, http::Uri};

use super::endpoint::Endpoint;
use crate::clock::{rfc3339, wall_ms};

/// Maximum number of peers whose certificate problem is remembered. A few explain an outage; the oldest is dropped
/// first.
const MAX_PROBLEMS: usize = 256;
const RENEWAL_HINT: &str =
    "a running process renews a certificate from the cluster's CA by itself; one from your own CA must be replaced";

/// A connection that failed because one end rejected the other's certificate.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{cause}; {remedy}")]
pub struct CertificateProblem {
    address: Endpoint,
    cause: String,
    remedy: String,
}

impl CertificateProblem {
    /// Explains a failed TLS connection; returns `None` if `error` is not about a certificate.
    fn from_error(address: &Endpoint, error: &io::Error, now_ms: u64) -> Option<Self> {
        let (cause, remedy) = match error.get_ref()?.downcast_ref::<rustls::Error>()? {
            rustls::Error::InvalidCertificate(error) => {
                let (why, remedy) = explain_peer_certificate(error);
                (format!("the certificate of {address} {why}"), remedy)
            }
            rustls::Error::AlertReceived(alert) => {
                let (why, remedy) = explain_own_certificate(*alert, now_ms)?;
                (format!("{address} rejected this process's certificate: {why}"), remedy)
            }
            _ => return None,
        };
        Some(Self { address: address.clone(), cause, remedy })
    }
}

/// Why this process rejected its peer's certificate, and the remedy.
fn explain_peer_certificate(error: &CertificateError) -> (String, String) {
    let shown = |time: &UnixTime| format_minute(time.as_secs().saturating_mul(1_000));
    match error {
        CertificateError::ExpiredContext { time, not_after } => (
            format!("expired at {}, and this host's clock shows {}", shown(not_after), shown(time)),
            format!("check the clocks of both hosts; {RENEWAL_HINT}"),
        ),
        CertificateError::NotValidYetContext { time, not_before } => (
            format!("is not valid before {}, and this host's clock shows {}", shown(not_before), shown(time)),
            "correct the clock of this host or of the peer".to_owned(),
        ),
        CertificateError::UnknownIssuer | CertificateError::BadSignature => (
            "is not signed by a CA that this process trusts".to_owned(),
            "check that the address belongs to this cluster, and that ca-cert.pem (or the join token) is the cluster's \
             current one"
                .to_owned(),
        ),
        other => (
            format!("was rejected by this process: {other}"),
            "check that the right process runs at this address, and that its certificate was issued for it".to_owned(),
        ),
    }
}

/// Why the peer rejected this process's certificate, and the remedy.
fn explain_own_certificate(alert: AlertDescription, now_ms: u64) -> Option<(String, String)> {
    match alert {
        // The TLS alert "expired" is also sent for a certificate that is not valid yet.
        AlertDescription::CertificateExpired => Some((
            "it is expired or not valid yet by that host's clock".to_owned(),
            format!("check the clocks of both hosts (this one shows {}); {RENEWAL_HINT}", format_minute(now_ms)),
        )),
        AlertDescription::UnknownCA
        | AlertDescription::DecryptError
        | AlertDescription::BadCertificate
        | AlertDescription::CertificateUnknown
        | AlertDescription::UnsupportedCertificate => Some((
            "it is not from a CA that the cluster trusts".to_owned(),
            "get a new one with `pflex cluster certify` or from your own CA, and restart this process".to_owned(),
        )),
        _ => None,
    }
}

/// Formats a time without seconds, so that the text of a lasting problem changes, and is logged, once a minute at most.
fn format_minute(ms: u64) -> String {
    let time = rfc3339(ms);
    format!("{} UTC", time.rsplit_once(':').map_or(&*time, |(minute, _)| minute).replace('T', " "))
}

/// The latest certificate problem with each peer address. Clones share the list.
#[derive(Clone, Default)]
pub(super) struct ProblemLog(Arc<Mutex<Vec<CertificateProblem>>>);

impl ProblemLog {
    /// Returns the certificate problem of the first of `addresses` that has one.
    pub(super) fn find(&self, addresses: &[Endpoint]) -> Option<CertificateProblem> {
        let problems = self.lock();
        addresses.iter().find_map(|address| problems.iter().find(|problem| problem.address == *address)).cloned()
    }

    fn record(&self, address: &Endpoint, problem: Option<CertificateProblem>) {
        let mut problems = self.lock();
        let before = problems.iter().position(|known| known.address == *address).map(|at| problems.remove(at));
        let Some(problem) = problem else { return };
        if problems.len() == MAX_PROBLEMS {
            problems.remove(0);
        }
        problems.push(problem.clone());
        drop(problems);
        if before.as_ref() != Some(&problem) {
            tracing::warn!("cannot connect: {problem}");
        }
    }

    fn lock(&self) -> MutexGuard<'_, Vec<CertificateProblem>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A connector that records which outgoing connections failed over a TLS certificate.
#[derive(Clone)]
pub(super) struct ObservedConnector<C> {
    pub(super) connector: C,
    pub(super) address: Endpoint,
    pub(super) problems: ProblemLog,
}

impl<C, S> Service<Uri> for ObservedConnector<C>
where
    C: Service<Uri, Response = TokioIo<S>, Error = io::Error>,
    C::Future: Send + 'static,
{
    type Response = TokioIo<ObservedStream<S>>;
    type Error = io::Error;
    type Future = BoxFuture<Self::Response, io::Error>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.connector.poll_ready(context)
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let connecting = self.connector.call(uri);
        let address = self.address.clone();
        let problems = self.problems.clone();
        Box::pin(async move {
            match connecting.await {
                Ok(stream) => Ok(TokioIo::new(ObservedStream {
                    stream: stream.into_inner(),
                    unconfirmed: Some((address, problems)),
                })),
                Err(error) => {
                    problems.record(&address, CertificateProblem::from_error(&address, &error, wall_ms()));
                    Err(error)
                }
            }
        })
    }
}

/// A connection whose first read shows whether the peer accepted this process's certificate.
pub(super) struct ObservedStream<S> {
    stream: S,
    /// The peer's address and where to record the outcome, until the first read has completed.
    unconfirmed: Option<(Endpoint, ProblemLog)>,
}

impl<S: AsyncRead + Unpin> AsyncRead for ObservedStream<S> {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let read = ready!(Pin::new(&mut self.stream).poll_read(context, into));
        if let Some((address, problems)) = self.unconfirmed.take() {
            match read.as_ref().map_err(|error| CertificateProblem::from_error(&address, error, wall_ms())) {
                Ok(()) => problems.record(&address, None),
                Err(Some(problem)) => problems.record(&address, Some(problem)),
                // A TCP reset can overtake the peer's TLS alert, so it does not show whether the certificate was
                // accepted.
                Err(None) => {}
            }
        }
        Poll::Ready(read)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for ObservedStream<S> {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn problem(address: &Endpoint, error: impl Into<rustls::Error>) -> Option<CertificateProblem> {
        CertificateProblem::from_error(address, &io::Error::new(io::ErrorKind::InvalidData, error.into()), 0)
    }

    #[test]
    fn each_certificate_failure_names_its_cause_and_remedy() {
        let address = Endpoint::new("mdm1.test", 8001);
        let day = |days: u64| UnixTime::since_unix_epoch(Duration::from_secs(days * 86_400));
        let cases: [(rustls::Error, &str, &str); 5] = [
            (
                CertificateError::ExpiredContext { time: day(2), not_after: day(1) }.into(),
                "of mdm1.test:8001 expired at 1970-01-02 00:00 UTC, and this host's clock shows 1970-01-03 00:00 UTC",
                "check the clocks",
            ),
            (
                CertificateError::NotValidYetContext { time: day(0), not_before: day(1) }.into(),
                "is not valid before 1970-01-02",
                "correct the clock",
            ),
            (CertificateError::UnknownIssuer.into(), "is not signed by a CA", "ca-cert.pem"),
            (rustls::Error::AlertReceived(AlertDescription::CertificateExpired), "it is expired", "renews"),
            (rustls::Error::AlertReceived(AlertDescription::UnknownCA), "rejected this process's", "cluster certify"),
        ];
        for (error, cause, remedy) in cases {
            let problem = problem(&address, error).unwrap();
            assert!(problem.cause.contains(cause) && problem.remedy.contains(remedy), "{problem}");
        }
        assert_eq!(problem(&address, rustls::Error::AlertReceived(AlertDescription::ProtocolVersion)), None);
        assert_eq!(CertificateProblem::from_error(&address, &io::ErrorKind::ConnectionRefused.into(), 0), None);
    }

    #[test]
    fn a_problem_is_kept_for_its_address_until_it_is_cleared() {
        let addresses = [Endpoint::new("good.test", 1), Endpoint::new("bad.test", 1)];
        let problems = ProblemLog::default();
        let unknown_ca = problem(&addresses[1], CertificateError::UnknownIssuer);
        problems.record(&addresses[1], unknown_ca.clone());
        assert_eq!(problems.find(&addresses), unknown_ca);
        assert_eq!(problems.find(&addresses[..1]), None);
        problems.record(&addresses[1], None);
        assert_eq!(problems.find(&addresses), None);
    }
}
