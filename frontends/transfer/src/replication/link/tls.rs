//! TLS 1.3 between peers. Both certificates are self-signed and pinned by their SHA-256, so names, issuers and dates are
//! not checked; the handshake's signatures are.

use std::{fmt::Write as _, io, sync::Arc};

use pflex_proto::pb::PeerAssignment;
use rustls::{
    AlertDescription, CertificateError, ClientConfig, DigitallySignedStruct, DistinguishedName, ServerConfig,
    SignatureScheme,
    client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    crypto::{CryptoProvider, WebPkiSupportedAlgorithms},
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime},
    server::{
        NoServerSessionStorage, ResolvesServerCertUsingSni,
        danger::{ClientCertVerified, ClientCertVerifier},
    },
    version::TLS13,
};
use tokio::net::TcpStream;
use tokio_rustls::{TlsConnector, client};

use crate::replication::error::Error;

pub(in crate::replication) fn fingerprint(certificate: &[u8]) -> Vec<u8> {
    ring::digest::digest(&ring::digest::SHA256, certificate).as_ref().to_vec()
}

/// Returns the server name that selects this pairing's certificate. It is not secret, and never resolved.
pub(in crate::replication) fn server_name(peer: &PeerAssignment) -> String {
    peer.pairing_id.iter().fold("p".to_owned(), |mut name, byte| {
        write!(name, "{byte:02x}").expect("a string grows as needed");
        name
    }) + ".pflex.invalid"
}

/// Runs the client's handshake. The server must have the pinned certificate.
pub(in crate::replication) async fn connect(
    stream: TcpStream,
    peer: &PeerAssignment,
) -> Result<client::TlsStream<TcpStream>, Error> {
    let (chain, key) = identity(peer);
    let mut config = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&TLS13])
        .map_err(unusable)?
        .dangerous()
        .with_custom_certificate_verifier(Pin::new(peer))
        .with_client_auth_cert(chain, key)
        .map_err(unusable)?;
    config.resumption = rustls::client::Resumption::disabled();
    let name = ServerName::try_from(server_name(peer)).map_err(unusable)?;
    TlsConnector::from(Arc::new(config)).connect(name, stream).await.map_err(|error| Error::link(&error))
}

/// Returns the server's settings for a client of `peer`. With `None` the handshake ends with an alert.
pub(in crate::replication) fn server_config(peer: Option<&PeerAssignment>) -> Result<Arc<ServerConfig>, Error> {
    let builder =
        ServerConfig::builder_with_provider(provider()).with_protocol_versions(&[&TLS13]).map_err(unusable)?;
    let mut config = match peer {
        Some(peer) => {
            let (chain, key) = identity(peer);
            builder.with_client_cert_verifier(Pin::new(peer)).with_single_cert(chain, key).map_err(unusable)?
        }
        None => builder.with_no_client_auth().with_cert_resolver(Arc::new(ResolvesServerCertUsingSni::new())),
    };
    // A resumed session would skip the pin.
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Ok(Arc::new(config))
}

/// Describes a handshake failure that means that the two clusters disagree about their pairing.
pub(in crate::replication) fn explain(error: &io::Error) -> Option<String> {
    let cause = match error.get_ref()?.downcast_ref()? {
        rustls::Error::InvalidCertificate(_) => "the certificate presented is not the peer's",
        rustls::Error::AlertReceived(AlertDescription::AccessDenied) => {
            "the peer does not know this pairing: it was removed or replaced, or its token has expired"
        }
        rustls::Error::AlertReceived(AlertDescription::UnknownCA) => {
            "the peer refuses this cluster's certificate: the token has already been used"
        }
        _ => return None,
    };
    Some(format!("{cause}; pair again with `pflex peer invite` and `pflex peer add`"))
}

fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

fn identity(peer: &PeerAssignment) -> (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>) {
    (vec![peer.certificate_der.clone().into()], PrivateKeyDer::Pkcs8(peer.private_key_der.clone().into()))
}

fn unusable(error: impl std::fmt::Display) -> Error {
    Error::Other(format!("this cluster's certificate for the peer is unusable ({error}); pair again"))
}

/// Accepts the certificate with one fingerprint.
#[derive(Debug)]
struct Pin {
    /// Empty while the peer is only invited.
    fingerprint: Vec<u8>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl Pin {
    fn new(peer: &PeerAssignment) -> Arc<Self> {
        let algorithms = provider().signature_verification_algorithms;
        Arc::new(Self { fingerprint: peer.peer_fingerprint.clone(), algorithms })
    }

    fn check(&self, certificate: &CertificateDer<'_>) -> Result<(), rustls::Error> {
        if fingerprint(certificate) == self.fingerprint { Ok(()) } else { Err(CertificateError::UnknownIssuer.into()) }
    }
}

/// The signature checks, which both verifier traits declare alike.
macro_rules! verify_signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            _message: &[u8],
            _certificate: &CertificateDer<'_>,
            _signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, rustls::Error> {
            Err(rustls::PeerIncompatible::Tls12NotOffered.into())
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, rustls::Error> {
            rustls::crypto::verify_tls13_signature(message, certificate, signature, &self.algorithms)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            self.algorithms.supported_schemes()
        }
    };
}

impl ServerCertVerifier for Pin {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        self.check(certificate).map(|()| ServerCertVerified::assertion())
    }

    verify_signatures!();
}

impl ClientCertVerifier for Pin {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    /// An invited peer may present any certificate; its `Hello` must then carry the token's secret.
    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        if !self.fingerprint.is_empty() {
            self.check(certificate)?;
        }
        Ok(ClientCertVerified::assertion())
    }

    verify_signatures!();
}
