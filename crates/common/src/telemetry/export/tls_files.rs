//! The certificates for TLS with an OpenTelemetry collector.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use rustls::{
    ClientConfig, RootCertStore,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _},
};
use tonic::transport::{Certificate, ClientTlsConfig, Identity};

use crate::{telemetry::env_settings::Collector, tls_pem_files::SYSTEM_CA_BUNDLES};

/// A configuration error that makes TLS with the OpenTelemetry collector impossible.
#[derive(Debug, thiserror::Error)]
pub(super) enum TlsError {
    /// A certificate or key file cannot be read.
    #[error("cannot read {}: {source}", path.display())]
    File { path: PathBuf, source: std::io::Error },
    /// A certificate, the key or the collector's host name is invalid.
    #[error("invalid TLS settings for the collector: {0}")]
    Invalid(String),
}

impl TlsError {
    pub(super) fn invalid(error: impl std::error::Error) -> Self {
        Self::Invalid(error.source().map_or_else(|| error.to_string(), ToString::to_string))
    }
}

/// The contents of the PEM files for TLS with one collector.
pub(super) struct TlsFiles {
    ca: Vec<u8>,
    /// The client certificate and its key.
    identity: Option<(Vec<u8>, Vec<u8>)>,
}

impl TlsFiles {
    /// Reads the files that the collector's settings name.
    pub(super) fn read(collector: &Collector) -> Result<Self, TlsError> {
        let system = || SYSTEM_CA_BUNDLES.iter().map(PathBuf::from).find(|path| path.exists());
        let ca = collector.ca_file.clone().or_else(system).map(|path| read(&path)).transpose()?;
        let identity = collector.identity.as_ref().map(|(certificate, key)| Ok((read(certificate)?, read(key)?)));
        Ok(Self { ca: ca.unwrap_or_default(), identity: identity.transpose()? })
    }

    pub(super) fn for_grpc(&self) -> ClientTlsConfig {
        let tls = ClientTlsConfig::new().ca_certificate(Certificate::from_pem(&self.ca));
        match &self.identity {
            Some((certificate, key)) => tls.identity(Identity::from_pem(certificate, key)),
            None => tls,
        }
    }

    pub(super) fn for_http(&self) -> Result<ClientConfig, TlsError> {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(certificates(&self.ca)?);
        let builder = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()));
        let builder = builder.with_safe_default_protocol_versions().map_err(TlsError::invalid)?;
        let builder = builder.with_root_certificates(roots);
        let mut config = match &self.identity {
            Some((certificate, key)) => {
                let key = PrivateKeyDer::from_pem_slice(key).map_err(TlsError::invalid)?;
                builder.with_client_auth_cert(certificates(certificate)?, key).map_err(TlsError::invalid)?
            }
            None => builder.with_no_client_auth(),
        };
        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        Ok(config)
    }
}

fn certificates(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    CertificateDer::pem_slice_iter(pem).collect::<Result<_, _>>().map_err(TlsError::invalid)
}

fn read(path: &Path) -> Result<Vec<u8>, TlsError> {
    let pem = crate::input::text_file::read_pem(path).map(|pem| pem.to_vec());
    pem.map_err(|source| TlsError::File { path: path.to_owned(), source })
}
