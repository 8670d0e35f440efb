//! Client of the console's HTTP API, used by the command line.

use std::time::Duration;

use pflex_proto::auth::bearer::Bearer;
use serde_json::Value;
use tokio::task::spawn_blocking;
use ureq::{Agent, http::Response};

use crate::http_client;

/// Maximum response size; enough for the whole alert history.
const MAX_RESPONSE_BYTES: u64 = 64 << 20;

/// Why a call from the command line to the web console's HTTP API failed.
#[derive(Debug, thiserror::Error)]
pub enum CallError {
    /// The web console's address given to the command line is invalid or insecure.
    #[error("{0}")]
    Address(String),
    /// The web console answered the API call with an error.
    #[error("{why}")]
    Refused {
        /// The HTTP status of the web console's error response.
        status: u16,
        /// The message in the web console's error response.
        why: String,
    },
    /// The call to the web console's API timed out; it may have been executed.
    #[error("the request to the console at {0} timed out")]
    TimedOut(String),
    /// The connection to the web console failed.
    #[error("cannot connect to the console at {at}")]
    Unreachable {
        /// The address of the web console that could not be reached.
        at: String,
        /// The transport error from the failed connection to the web console.
        #[source]
        source: Box<ureq::Error>,
    },
    /// The console's certificate failed verification, so nothing was sent.
    #[error("the certificate of the console at {at} is not trusted: {why}")]
    Certificate {
        /// The address of the web console whose TLS certificate failed verification.
        at: String,
        /// Why the web console's TLS certificate was rejected.
        why: rustls::CertificateError,
    },
    /// The server at this address is not a pflex console.
    #[error("the server at {0} is not a pflex console")]
    NotAConsole(String),
}

/// An HTTP client for one console. Each call carries a bearer token.
#[derive(Clone, Debug)]
pub struct ConsoleClient {
    agent: Agent,
    url: String,
}

impl ConsoleClient {
    /// Creates a client without connecting. `address` is like `https://console.example.org`, or `http://127.0.0.1:5000`
    /// on this host. The CAs in `cluster_ca` (PEM, possibly empty) are trusted beside those of this host.
    ///
    /// # Errors
    /// [`CallError::Address`] if the address is invalid, or is plain HTTP to another host, which would expose the
    /// token.
    pub fn new(address: &str, cluster_ca: &[u8], timeout: Duration) -> Result<Self, CallError> {
        let url = http_client::parse_address(address).map_err(CallError::Address)?;
        if url.scheme_str() == Some("http") && !http_client::is_local(&url) {
            let why =
                "is on another host, so http:// would send your token (login or API key) unencrypted; use https://";
            return Err(CallError::Address(format!("the console at {address} {why}")));
        }
        let trusted = [http_client::parse_cas(cluster_ca), http_client::system_cas()].concat();
        let agent = http_client::agent(timeout, http_client::proxy_to(&url), &trusted);
        Ok(Self { agent, url: address.trim_end_matches('/').to_owned() })
    }

    /// Sends a GET request; `path` is relative to `/api/v1/`.
    ///
    /// # Errors
    /// See [`CallError`].
    pub async fn get(&self, token: &Bearer, path: &str) -> Result<Value, CallError> {
        let request = self.agent.get(self.url_for(path)).header("authorization", format!("Bearer {token}"));
        self.parse_response(spawn_blocking(move || read_response(request.call()?)).await)
    }

    /// Sends a POST request with `values` as its JSON body.
    ///
    /// # Errors
    /// See [`CallError`].
    pub async fn post(&self, token: &Bearer, path: &str, values: &Value) -> Result<Value, CallError> {
        let request = self.agent.post(self.url_for(path)).header("authorization", format!("Bearer {token}"));
        let request = request.content_type("application/json");
        let values = values.to_string();
        self.parse_response(spawn_blocking(move || read_response(request.send(values)?)).await)
    }

    fn url_for(&self, path: &str) -> String {
        format!("{}/api/v1/{path}", self.url)
    }

    fn parse_response(&self, answered: Result<RawResponse, tokio::task::JoinError>) -> Result<Value, CallError> {
        let at = || self.url.clone();
        let (status, text) =
            answered.expect("the request task does not panic and is not cancelled").map_err(|error| match error {
                ureq::Error::Timeout(_) => CallError::TimedOut(at()),
                source => match certificate_error(&source) {
                    Some(why) => CallError::Certificate { at: at(), why },
                    None => CallError::Unreachable { at: at(), source: Box::new(source) },
                },
            })?;
        let value: Value = serde_json::from_str(&text).map_err(|_| CallError::NotAConsole(at()))?;
        match (status, value["error"].as_str()) {
            (200, _) => Ok(value),
            (status, Some(why)) => Err(CallError::Refused { status, why: why.to_owned() }),
            (_, None) => Err(CallError::NotAConsole(at())),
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

type RawResponse = Result<(u16, String), ureq::Error>;

fn read_response(mut response: Response<ureq::Body>) -> RawResponse {
    let text = response.body_mut().with_config().limit(MAX_RESPONSE_BYTES).read_to_string()?;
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
