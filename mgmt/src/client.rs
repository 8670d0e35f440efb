//! The console's HTTP API as a program uses it; the command line is one.

use std::time::Duration;

use pflex_proto::bearer::Bearer;
use serde_json::Value;
use tokio::task::spawn_blocking;
use ureq::{Agent, http::Response};

use crate::http;

/// Of an answer: all alerts that are kept have less.
const MOST_ANSWER_BYTES: u64 = 64 << 20;

/// Why there is no answer, or not the one that was wanted.
#[derive(Debug, thiserror::Error)]
pub enum CallError {
    /// Where the console is said to be.
    #[error("{0}")]
    Address(String),
    /// It answered, and did not do it.
    #[error("{why}")]
    Refused {
        /// Of HTTP.
        status: u16,
        /// For people.
        why: String,
    },
    /// It did not answer in time: what was asked for may have happened.
    #[error("the console at {0} did not answer in time")]
    TimedOut(String),
    /// Nobody is there.
    #[error("no console answers at {at}")]
    Unreachable {
        /// Where.
        at: String,
        /// Why.
        #[source]
        source: Box<ureq::Error>,
    },
    /// The console's certificate failed verification, so nothing was sent.
    #[error("the certificate of the console at {at} is not trusted: {why}")]
    Certificate {
        /// The console's address.
        at: String,
        /// The verifier's reason.
        why: rustls::CertificateError,
    },
    /// Something else answers there.
    #[error("what answers at {0} is no console")]
    NoConsole(String),
}

/// A console at an address. Each call says who calls.
#[derive(Clone, Debug)]
pub struct ConsoleClient {
    agent: Agent,
    url: String,
}

impl ConsoleClient {
    /// `address` is like `https://console.example.org`, or `http://127.0.0.1:5000` on this host; nothing is asked yet.
    /// The CAs in `cluster_ca` (PEM, possibly empty) are trusted beside those of this host.
    ///
    /// # Errors
    /// [`CallError::Address`] if it is none, or if others could read the token on its way there.
    pub fn new(address: &str, cluster_ca: &[u8], patience: Duration) -> Result<Self, CallError> {
        let url = http::parse_address(address).map_err(CallError::Address)?;
        if url.scheme_str() == Some("http") && !http::is_local(&url) {
            let why = "is on another host, and without TLS your token would cross the network as it is; use https://";
            return Err(CallError::Address(format!("the console at {address} {why}")));
        }
        let trusted = [http::authorities_in(cluster_ca), http::authorities()].concat();
        let agent = http::agent(patience, http::proxy_to(&url), &trusted);
        Ok(Self { agent, url: address.trim_end_matches('/').to_owned() })
    }

    /// Reads something: `path` is below `/api/v1/`.
    ///
    /// # Errors
    /// See [`CallError`].
    pub async fn get(&self, token: &Bearer, path: &str) -> Result<Value, CallError> {
        let request = self.agent.get(self.address(path)).header("authorization", format!("Bearer {token}"));
        self.answer(spawn_blocking(move || read(request.call()?)).await)
    }

    /// Does something, with its values as a JSON object.
    ///
    /// # Errors
    /// See [`CallError`].
    pub async fn post(&self, token: &Bearer, path: &str, values: &Value) -> Result<Value, CallError> {
        let request = self.agent.post(self.address(path)).header("authorization", format!("Bearer {token}"));
        let (request, values) = (request.content_type("application/json"), values.to_string());
        self.answer(spawn_blocking(move || read(request.send(values)?)).await)
    }

    fn address(&self, path: &str) -> String {
        format!("{}/api/v1/{path}", self.url)
    }

    fn answer(&self, answered: Result<Answer, tokio::task::JoinError>) -> Result<Value, CallError> {
        let at = || self.url.clone();
        let (status, text) =
            answered.expect("asking does not panic and is not cancelled").map_err(|error| match error {
                ureq::Error::Timeout(_) => CallError::TimedOut(at()),
                source => match certificate_error(&source) {
                    Some(why) => CallError::Certificate { at: at(), why },
                    None => CallError::Unreachable { at: at(), source: Box::new(source) },
                },
            })?;
        let value: Value = serde_json::from_str(&text).map_err(|_| CallError::NoConsole(at()))?;
        match (status, value["error"].as_str()) {
            (200, _) => Ok(value),
            (status, Some(why)) => Err(CallError::Refused { status, why: why.to_owned() }),
            (_, None) => Err(CallError::NoConsole(at())),
        }
    }
}

fn certificate_error(error: &ureq::Error) -> Option<rustls::CertificateError> {
    let tls = match error {
        ureq::Error::Rustls(tls) => tls,
        ureq::Error::Io(io) => io.get_ref()?.downcast_ref()?,
        _ => return None,
    };
    if let rustls::Error::InvalidCertificate(why) = tls { Some(why.clone()) } else { None }
}

/// Status and body.
type Answer = Result<(u16, String), ureq::Error>;

fn read(mut response: Response<ureq::Body>) -> Answer {
    let text = response.body_mut().with_config().limit(MOST_ANSWER_BYTES).read_to_string()?;
    Ok((response.status().as_u16(), text))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_goes_to_another_host_only_by_tls() {
        let refused = |address| ConsoleClient::new(address, &[], Duration::from_secs(1)).is_err();
        for local in ["http://127.0.0.1:5000", "http://localhost:5000/", "http://[::1]:5000", "https://c.example.org"] {
            assert!(!refused(local), "{local}");
        }
        for open in ["http://c.example.org:5000", "HTTP://192.0.2.1", "http://localhost@c.example.org", "c.example.org"]
        {
            assert!(refused(open), "{open}");
        }
    }
}
