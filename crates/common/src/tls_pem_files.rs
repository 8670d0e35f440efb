//! Loads TLS certificates and keys from a directory of PEM files, named as qemu, libnbd and nbdkit name theirs.
//!
//! `ca-cert.pem` holds the CA; `server-cert.pem` (with any intermediates) and `server-key.pem` are the server's own. A
//! configuration from [`server`] reads them once; a [`TlsContext`](crate::net::TlsContext) can reload them.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use rustls::{
    RootCertStore, ServerConfig,
    pki_types::{CertificateDer, PrivateKeyDer, pem, pem::PemObject as _},
    server::WebPkiClientVerifier,
    sign::CertifiedKey,
    version::{TLS12, TLS13},
};

use crate::input::text_file;

/// The name of the CA certificate's file in a TLS certificate directory.
pub const CA_CERTIFICATE: &str = "ca-cert.pem";
/// The name of the server certificate's file in a TLS certificate directory.
pub const SERVER_CERTIFICATE: &str = "server-cert.pem";
/// The name of the server's private key file in a TLS certificate directory.
pub const SERVER_KEY: &str = "server-key.pem";
/// The system CA bundles of Debian, Red Hat and Alpine.
pub const SYSTEM_CA_BUNDLES: [&str; 3] =
    ["/etc/ssl/certs/ca-certificates.crt", "/etc/pki/tls/certs/ca-bundle.crt", "/etc/ssl/cert.pem"];

/// Reads the PEM bundle of the CAs that this host trusts; `$SSL_CERT_FILE` comes first. Empty if there is none.
pub fn system_cas() -> zeroize::Zeroizing<Vec<u8>> {
    let named = std::env::var_os("SSL_CERT_FILE").map(PathBuf::from);
    let mut paths = named.into_iter().chain(SYSTEM_CA_BUNDLES.map(PathBuf::from));
    paths.find_map(|path| text_file::read_pem(&path).ok()).unwrap_or_default()
}

/// Failure to load a TLS configuration.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A TLS certificate or key file is missing or is not valid PEM.
    #[error("cannot read {path}: {source}")]
    File {
        /// The TLS certificate or key file that is missing or malformed.
        path: PathBuf,
        /// The PEM parser's error for the TLS certificate or key file.
        source: pem::Error,
    },
    /// A TLS certificate or key file cannot be read.
    #[error("cannot read {path}: {source}")]
    Read {
        /// The TLS certificate or key file that cannot be read.
        path: PathBuf,
        /// The operating system's error from reading the TLS certificate or key file.
        source: std::io::Error,
    },
    /// A PEM file of the TLS configuration contains no certificate.
    #[error("{path} contains no certificate")]
    Empty {
        /// The PEM file that contains no certificate.
        path: PathBuf,
    },
    /// A certificate is not usable as a CA.
    #[error("{path} is not a valid CA certificate: {source}")]
    InvalidCa {
        /// The file with the certificate that is not usable as a CA.
        path: PathBuf,
        /// Why rustls rejected the CA certificate.
        source: rustls::Error,
    },
    /// The client certificate verifier cannot be built.
    #[error("cannot set up client certificate verification: {0}")]
    Verifier(#[from] rustls::server::VerifierBuilderError),
    /// The certificate and key do not match, or use an unsupported algorithm.
    #[error("the certificate and key in {dir} cannot be used: {source}")]
    KeyPair {
        /// The directory with the unusable TLS certificate and key.
        dir: PathBuf,
        /// Why rustls rejected the certificate and key.
        source: rustls::Error,
    },
}

/// Whether a TLS server requires, accepts or does not request client certificates.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ClientCertificates {
    /// TLS clients must present a certificate signed by the CA.
    Required,
    /// TLS clients need not present a certificate, but one from another CA is rejected.
    Optional,
    /// No certificate is requested: traffic is encrypted, but clients are not authenticated.
    NotRequested,
}

/// What a server needs to speak TLS with programs outside the cluster, from the files in `dir`. It accepts TLS 1.2
/// beside 1.3, as the NBD protocol demands of servers.
///
/// # Errors
/// [`TlsError`]; names the file.
pub fn server(dir: &Path, clients: ClientCertificates) -> Result<Arc<ServerConfig>, TlsError> {
    let chain = certificates(&dir.join(SERVER_CERTIFICATE))?;
    let key = private_key(&dir.join(SERVER_KEY))?;
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let wrong_pair = |source| TlsError::KeyPair { dir: dir.to_owned(), source };
    let versions = ServerConfig::builder_with_provider(Arc::clone(&provider)).with_protocol_versions(&[&TLS13, &TLS12]);
    let builder = versions.map_err(wrong_pair)?;
    let builder = match clients {
        ClientCertificates::NotRequested => builder.with_no_client_auth(),
        ClientCertificates::Required | ClientCertificates::Optional => {
            let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(load_cas(dir)?), provider);
            let verifier =
                if clients == ClientCertificates::Optional { verifier.allow_unauthenticated() } else { verifier };
            builder.with_client_cert_verifier(verifier.build()?)
        }
    };
    builder.with_single_cert(chain, key).map(Arc::new).map_err(wrong_pair)
}

/// The server's own certificate and key, for both ends of connections.
///
/// # Errors
/// [`TlsError`]; names the file.
pub fn certified_key(dir: &Path) -> Result<CertifiedKey, TlsError> {
    let chain = certificates(&dir.join(SERVER_CERTIFICATE))?;
    let key = private_key(&dir.join(SERVER_KEY))?;
    CertifiedKey::from_der(chain, key, &rustls::crypto::ring::default_provider())
        .map_err(|source| TlsError::KeyPair { dir: dir.to_owned(), source })
}

/// Loads the trusted CAs from `dir`.
///
/// # Errors
/// [`TlsError`]; names the file.
pub fn load_cas(dir: &Path) -> Result<RootCertStore, TlsError> {
    let path = dir.join(CA_CERTIFICATE);
    let mut roots = RootCertStore::empty();
    for certificate in certificates(&path)? {
        roots.add(certificate).map_err(|source| TlsError::InvalidCa { path: path.clone(), source })?;
    }
    Ok(roots)
}

/// The key in a PEM file.
///
/// # Errors
/// [`TlsError::File`].
pub fn private_key(path: &Path) -> Result<PrivateKeyDer<'static>, TlsError> {
    let wrong = |source| TlsError::File { path: path.to_owned(), source };
    let text = text_file::read_pem(path).map_err(|error| wrong(pem::Error::Io(error)))?;
    PrivateKeyDer::from_pem_slice(&text).map_err(wrong)
}

/// The certificates in a PEM file; at least one.
///
/// # Errors
/// [`TlsError`]; names the file.
pub fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let wrong = |source| TlsError::File { path: path.to_owned(), source };
    let text = text_file::read_pem(path).map_err(|error| wrong(pem::Error::Io(error)))?;
    let found = CertificateDer::pem_slice_iter(&text).collect::<Result<Vec<_>, _>>().map_err(wrong)?;
    if found.is_empty() { Err(TlsError::Empty { path: path.to_owned() }) } else { Ok(found) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_and_certificates_are_read_as_editors_save_them() {
        let dir = tempfile::tempdir().unwrap();
        let pair = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
        let certificates = pair.cert.pem();
        let keys = pair.signing_key.serialize_pem();
        let certificates = text_file::encodings(&certificates);
        let keys = text_file::encodings(&keys);
        assert!(!keys.is_empty());
        for (certificate, key) in certificates.iter().zip(&keys) {
            for (file, bytes) in [(CA_CERTIFICATE, certificate), (SERVER_CERTIFICATE, certificate), (SERVER_KEY, key)] {
                std::fs::write(dir.path().join(file), bytes).unwrap();
            }
            server(dir.path(), ClientCertificates::Required).unwrap();
            assert_eq!(certified_key(dir.path()).unwrap().cert, [pair.cert.der().clone()]);
        }
    }

    #[test]
    fn the_error_names_a_missing_or_empty_file() {
        let dir = tempfile::tempdir().unwrap();
        let error = server(dir.path(), ClientCertificates::Required).unwrap_err().to_string();
        assert!(error.contains(SERVER_CERTIFICATE), "{error}");
        std::fs::write(dir.path().join(SERVER_CERTIFICATE), "no certificate").unwrap();
        let error = server(dir.path(), ClientCertificates::NotRequested).unwrap_err();
        assert!(matches!(error, TlsError::Empty { .. }), "{error}");
    }
}
