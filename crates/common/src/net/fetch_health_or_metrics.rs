//! Fetches `/health` or `/metrics` from a process of the cluster.
//!
//! An ordinary HTTP client cannot do this: the cluster's certificates name processes, not hosts.

use std::{io, sync::Arc};

use crate::net::Dial as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio_rustls::TlsConnector;
use tokio_util::either::Either;

use super::{
    endpoint::{Endpoint, server_name},
    tls_context::TlsContext,
    trust_store_and_verifiers::ExpectedPeer,
};

/// The response size limit, enough for the metrics of a process with thousands of volumes.
const MAX_BYTES: u64 = 16 << 20;
/// Maximum number of headers in a fetched `/health` or `/metrics` response; pflex's own pages send four.
const MAX_HEADERS: usize = 32;

/// Returns the HTTP status and the body. The caller limits the time.
///
/// # Errors
/// When the process cannot be reached, or does not answer with HTTP.
pub async fn fetch_page(endpoint: &Endpoint, path: &str, tls: &TlsContext) -> io::Result<(u16, Vec<u8>)> {
    let stream = endpoint.connect().await?;
    let mut stream = match tls.client_config_for(endpoint, ExpectedPeer::ANYONE) {
        None => Either::Left(stream),
        Some(config) => {
            Either::Right(TlsConnector::from(Arc::new(config)).connect(server_name(endpoint)?, stream).await?)
        }
    };
    stream.write_all(format!("GET {path} HTTP/1.0\r\nHost: {endpoint}\r\n\r\n").as_bytes()).await?;
    stream.flush().await?;
    let mut answer = Vec::new();
    stream.take(MAX_BYTES).read_to_end(&mut answer).await?;
    let mut headers = [httparse::EMPTY_HEADER; MAX_HEADERS];
    let mut head = httparse::Response::new(&mut headers);
    match (head.parse(&answer), head.code) {
        (Ok(httparse::Status::Complete(length)), Some(status)) => Ok((status, answer[length..].to_vec())),
        _ => Err(io::Error::new(io::ErrorKind::InvalidData, "the response is not HTTP")),
    }
}
