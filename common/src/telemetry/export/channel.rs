//! The connection to a collector.

use std::path::{Path, PathBuf};

use tonic::{
    metadata::{MetadataKey, MetadataMap},
    transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity},
};

use crate::telemetry::settings::Collector;

/// Where Debian, and then Red Hat, keep the authorities that the machine trusts.
const SYSTEM_AUTHORITIES: [&str; 2] = ["/etc/ssl/certs/ca-certificates.crt", "/etc/pki/tls/certs/ca-bundle.crt"];

/// Why there is no connection to be had, however often it is tried.
#[derive(Debug, thiserror::Error)]
pub(super) enum ChannelError {
    /// Not a URL, or its certificates are none.
    #[error("{endpoint} is no endpoint: {source}")]
    Endpoint {
        /// As it was given.
        endpoint: String,
        /// Why.
        source: tonic::transport::Error,
    },
    /// A file with a certificate or key.
    #[error("cannot read {}: {source}", path.display())]
    File {
        /// Which.
        path: PathBuf,
        /// Why.
        source: std::io::Error,
    },
}

/// Connects at first use and again after each loss.
pub(super) fn to(collector: &Collector) -> Result<Channel, ChannelError> {
    let refused = |source| ChannelError::Endpoint { endpoint: collector.endpoint.clone(), source };
    let endpoint = Endpoint::from_shared(collector.endpoint.clone()).map_err(refused)?;
    let endpoint = endpoint
        .timeout(collector.timeout)
        .connect_timeout(collector.timeout)
        // Finds a collector that vanished without a word.
        .http2_keep_alive_interval(collector.timeout)
        .keep_alive_timeout(collector.timeout);
    if !collector.endpoint.starts_with("https://") {
        return Ok(endpoint.connect_lazy());
    }
    let mut tls = ClientTlsConfig::new();
    let authority = collector.authority.clone();
    let system = || SYSTEM_AUTHORITIES.iter().map(PathBuf::from).find(|path| path.exists());
    if let Some(path) = authority.or_else(system) {
        tls = tls.ca_certificate(Certificate::from_pem(read(&path)?));
    }
    if let Some((certificate, key)) = &collector.identity {
        tls = tls.identity(Identity::from_pem(read(certificate)?, read(key)?));
    }
    Ok(endpoint.tls_config(tls).map_err(refused)?.connect_lazy())
}

fn read(path: &Path) -> Result<Vec<u8>, ChannelError> {
    let pem = crate::text_file::read_pem(path).map(|pem| pem.to_vec());
    pem.map_err(|source| ChannelError::File { path: path.to_owned(), source })
}

/// What goes with each message. A header that gRPC cannot carry is left out.
pub(super) fn headers(collector: &Collector) -> MetadataMap {
    let mut headers = MetadataMap::new();
    for (name, value) in &collector.headers {
        if let (Ok(name), Ok(value)) = (name.to_ascii_lowercase().parse::<MetadataKey<_>>(), value.parse()) {
            headers.insert(name, value);
        }
    }
    headers
}
