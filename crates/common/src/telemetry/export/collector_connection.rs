//! The gRPC connection to an OpenTelemetry collector.

use std::path::{Path, PathBuf};

use tonic::{
    metadata::{MetadataKey, MetadataMap},
    transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity},
};

use crate::telemetry::env_settings::Collector;

/// The system CA bundle on Debian, then on Red Hat.
const SYSTEM_CA_BUNDLES: [&str; 2] = ["/etc/ssl/certs/ca-certificates.crt", "/etc/pki/tls/certs/ca-bundle.crt"];

/// A configuration error that makes connecting to the OpenTelemetry collector impossible.
#[derive(Debug, thiserror::Error)]
pub(super) enum ChannelError {
    /// The OpenTelemetry collector's endpoint is not a valid URL, or its TLS certificates are invalid.
    #[error("invalid collector endpoint {endpoint}: {source}")]
    Endpoint { endpoint: String, source: tonic::transport::Error },
    /// A certificate or key file for TLS with the OpenTelemetry collector cannot be read.
    #[error("cannot read {}: {source}", path.display())]
    File { path: PathBuf, source: std::io::Error },
}

/// Returns a gRPC channel to the OpenTelemetry collector that connects on first use and after each failure.
pub(super) fn connect_lazily(collector: &Collector) -> Result<Channel, ChannelError> {
    let refused = |source| ChannelError::Endpoint { endpoint: collector.endpoint.clone(), source };
    let endpoint = Endpoint::from_shared(collector.endpoint.clone()).map_err(refused)?;
    let endpoint = endpoint
        .timeout(collector.timeout)
        .connect_timeout(collector.timeout)
        // Keepalives detect a collector that vanished without closing the connection.
        .http2_keep_alive_interval(collector.timeout)
        .keep_alive_timeout(collector.timeout);
    if !collector.endpoint.starts_with("https://") {
        return Ok(endpoint.connect_lazy());
    }
    let mut tls = ClientTlsConfig::new();
    let ca = collector.ca_file.clone();
    let system = || SYSTEM_CA_BUNDLES.iter().map(PathBuf::from).find(|path| path.exists());
    if let Some(path) = ca.or_else(system) {
        tls = tls.ca_certificate(Certificate::from_pem(read(&path)?));
    }
    if let Some((certificate, key)) = &collector.identity {
        tls = tls.identity(Identity::from_pem(read(certificate)?, read(key)?));
    }
    Ok(endpoint.tls_config(tls).map_err(refused)?.connect_lazy())
}

fn read(path: &Path) -> Result<Vec<u8>, ChannelError> {
    let pem = crate::input::text_file::read_pem(path).map(|pem| pem.to_vec());
    pem.map_err(|source| ChannelError::File { path: path.to_owned(), source })
}

/// Returns the headers to send with each message to the collector, omitting any that gRPC cannot carry.
pub(super) fn headers(collector: &Collector) -> MetadataMap {
    let mut headers = MetadataMap::new();
    for (name, value) in &collector.headers {
        if let (Ok(name), Ok(value)) = (name.to_ascii_lowercase().parse::<MetadataKey<_>>(), value.parse()) {
            headers.insert(name, value);
        }
    }
    headers
}
