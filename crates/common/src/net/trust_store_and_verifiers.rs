//! This process's certificate and its verification of peers. The certificate and CAs can be replaced at run time: each
//! handshake reads the current ones.
//!
//! A certificate from the built-in CA is verified by the [`ProcessIdentity`] it names, at any address. Other
//! certificates are verified by host name or IP address.

use std::{
    fmt,
    sync::{Arc, PoisonError, RwLock},
};

use pflex_proto::auth::join_token::Fingerprint;
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, DistinguishedName, Error, OtherError, RootCertStore,
    ServerConfig, SignatureScheme,
    client::{
        ResolvesClientCert, Resumption,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
        verify_server_cert_signed_by_trust_anchor, verify_server_name,
    },
    crypto::{CryptoProvider, verify_tls13_signature},
    pki_types::{CertificateDer, ServerName, UnixTime},
    server::{
        ClientHello, NoServerSessionStorage, ParsedCertificate, ResolvesServerCert, VerifierBuilderError,
        WebPkiClientVerifier,
        danger::{ClientCertVerified, ClientCertVerifier},
    },
    sign::CertifiedKey,
    version::TLS13,
};

use crate::certificate::{ProcessIdentity, ProcessRole, has_unknown_identity};

/// The identity that a server must have. A certificate without a [`ProcessIdentity`] is verified by address instead.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct ExpectedPeer {
    role: Option<ProcessRole>,
    id: Option<u64>,
}

impl ExpectedPeer {
    /// Accepts the certificate of any process of the cluster as the TLS peer.
    pub const ANYONE: Self = Self { role: None, id: None };

    /// Accepts the certificate of any process with this role as the TLS peer.
    pub const fn role(role: ProcessRole) -> Self {
        Self { role: Some(role), id: None }
    }

    /// Accepts only the certificate of the process with this role and id as the TLS peer.
    pub const fn exactly(role: ProcessRole, id: u64) -> Self {
        Self { role: Some(role), id: Some(id) }
    }

    fn matches(self, identity: &ProcessIdentity) -> bool {
        self.role.is_none_or(|role| role == identity.role) && self.id.is_none_or(|id| id == identity.id)
    }
}

impl fmt::Display for ExpectedPeer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.role, self.id) {
            (Some(role), Some(id)) => write!(f, "{role} {id} of this cluster"),
            (Some(role), None) => write!(f, "an {role} of this cluster"),
            (None, _) => f.write_str("a process of this cluster"),
        }
    }
}

/// The error for a TLS peer whose certificate is valid but names another process than expected.
#[derive(Clone, thiserror::Error)]
#[error("the peer is {found}, expected {expected}")]
struct UnexpectedPeer {
    found: ProcessIdentity,
    expected: ExpectedPeer,
}

/// rustls reports this error through `Debug`.
impl fmt::Debug for UnexpectedPeer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

#[derive(Clone, Debug)]
struct KeyMaterial {
    /// This process's certificate and key; `None` for a client without a certificate, such as the CLI.
    key: Option<Arc<CertifiedKey>>,
    /// The identity in this process's certificate.
    identity: Option<ProcessIdentity>,
    anchors: TrustAnchors,
}

/// The CAs by which this process verifies the certificates of its TLS peers.
#[derive(Clone, Debug)]
enum TrustAnchors {
    /// Trusts certificates signed by these CAs.
    Cas { roots: Arc<RootCertStore>, clients: Arc<dyn ClientCertVerifier> },
    /// Trusts chains signed by the CA with this fingerprint; used while joining a cluster.
    Pinned(Fingerprint),
}

impl TrustAnchors {
    /// Returns the root CAs against which a peer's certificate chain is verified.
    fn roots(&self, intermediates: &[CertificateDer<'_>]) -> Result<Arc<RootCertStore>, Error> {
        match self {
            Self::Cas { roots, .. } => Ok(Arc::clone(roots)),
            Self::Pinned(pinned) => {
                let mut roots = RootCertStore::empty();
                let signer = intermediates.iter().find(|certificate| Fingerprint::of(certificate) == *pinned);
                let signer = signer.ok_or(Error::InvalidCertificate(CertificateError::UnknownIssuer))?;
                roots.add(signer.clone().into_owned())?;
                Ok(Arc::new(roots))
            }
        }
    }
}

/// The certificate, key and CAs of this process.
#[derive(Debug)]
pub(super) struct TrustStore {
    provider: Arc<CryptoProvider>,
    material: RwLock<KeyMaterial>,
}

impl TrustStore {
    /// Creates a TLS trust store that presents the certificate in `key` and trusts the CAs in `roots`.
    pub(super) fn new(key: Option<CertifiedKey>, roots: RootCertStore) -> Result<Self, VerifierBuilderError> {
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let material = RwLock::new(KeyMaterial::new(key, roots, &provider)?);
        Ok(Self { provider, material })
    }

    /// Presents no certificate and trusts only the CA with this fingerprint.
    pub(super) fn pinned(ca: Fingerprint) -> Self {
        let key_material = KeyMaterial { key: None, identity: None, anchors: TrustAnchors::Pinned(ca) };
        Self { provider: Arc::new(rustls::crypto::ring::default_provider()), material: RwLock::new(key_material) }
    }

    /// Replaces the certificate and CAs for new connections.
    pub(super) fn replace(&self, key: Option<CertifiedKey>, roots: RootCertStore) -> Result<(), VerifierBuilderError> {
        let key_material = KeyMaterial::new(key, roots, &self.provider)?;
        *self.material.write().unwrap_or_else(PoisonError::into_inner) = key_material;
        Ok(())
    }

    /// Returns a copy of the TLS trust store that trusts the same CAs and presents no certificate.
    pub(super) fn without_certificate(&self) -> Self {
        Self {
            provider: Arc::clone(&self.provider),
            material: RwLock::new(KeyMaterial { key: None, ..self.material() }),
        }
    }

    pub(super) fn certified_key(&self) -> Option<Arc<CertifiedKey>> {
        self.material().key
    }

    /// Returns the identity in this process's certificate.
    pub(super) fn identity(&self) -> Option<ProcessIdentity> {
        self.material().identity
    }

    /// Returns a server configuration that requests a client certificate, and requires one if `mandatory`. An invalid
    /// certificate is always rejected.
    pub(super) fn server_config(self: &Arc<Self>, mandatory: bool) -> Result<ServerConfig, Error> {
        self.server_config_with(Arc::clone(&self.provider), mandatory)
    }

    /// Returns a TLS server configuration like `server_config`, with the cipher suites of `provider`.
    pub(super) fn server_config_with(
        self: &Arc<Self>,
        provider: Arc<CryptoProvider>,
        mandatory: bool,
    ) -> Result<ServerConfig, Error> {
        let builder = ServerConfig::builder_with_provider(provider).with_protocol_versions(&[&TLS13])?;
        let clients = Arc::new(ClientVerifier { trust: Arc::clone(self), mandatory });
        let shown = Arc::new(CertificateResolver(Arc::clone(self)));
        let mut config = builder.with_client_cert_verifier(clients).with_cert_resolver(shown);
        // Disable TLS session resumption, which would let a client reconnect after its certificate has expired.
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        Ok(config)
    }

    /// Returns a TLS client configuration that accepts only an `expected` server.
    pub(super) fn client_config(self: &Arc<Self>, expected: ExpectedPeer) -> Result<ClientConfig, Error> {
        self.client_config_with(Arc::clone(&self.provider), expected)
    }

    /// Returns a TLS client configuration like `client_config`, with the cipher suites of `provider`.
    pub(super) fn client_config_with(
        self: &Arc<Self>,
        provider: Arc<CryptoProvider>,
        expected: ExpectedPeer,
    ) -> Result<ClientConfig, Error> {
        let builder = ClientConfig::builder_with_provider(provider).with_protocol_versions(&[&TLS13])?;
        let servers = Arc::new(ServerVerifier { trust: Arc::clone(self), expected });
        let builder = builder.dangerous().with_custom_certificate_verifier(servers);
        let mut config = builder.with_client_cert_resolver(Arc::new(CertificateResolver(Arc::clone(self))));
        config.resumption = Resumption::disabled();
        Ok(config)
    }

    fn material(&self) -> KeyMaterial {
        self.material.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Returns whether the process belongs to this cluster. A valid signature is not enough if the CA was copied to
    /// another cluster.
    fn is_same_cluster(&self, identity: &ProcessIdentity) -> bool {
        self.identity().is_none_or(|own| own.cluster == identity.cluster)
    }
}

impl KeyMaterial {
    fn new(
        key: Option<CertifiedKey>,
        roots: RootCertStore,
        provider: &Arc<CryptoProvider>,
    ) -> Result<Self, VerifierBuilderError> {
        let roots = Arc::new(roots);
        let clients = WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), Arc::clone(provider)).build()?;
        let identity = key.as_ref().and_then(|key| ProcessIdentity::from_certificate(key.cert.first()?));
        Ok(Self { key: key.map(Arc::new), identity, anchors: TrustAnchors::Cas { roots, clients } })
    }
}

fn unexpected_peer(found: ProcessIdentity, expected: ExpectedPeer) -> Error {
    CertificateError::Other(OtherError(Arc::new(UnexpectedPeer { found, expected }))).into()
}

#[derive(Debug)]
struct CertificateResolver(Arc<TrustStore>);

impl ResolvesServerCert for CertificateResolver {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        self.0.certified_key()
    }
}

impl ResolvesClientCert for CertificateResolver {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        self.0.certified_key()
    }

    fn has_certs(&self) -> bool {
        self.0.certified_key().is_some()
    }
}

/// Signature checks shared by the client and server verifiers, delegated to rustls.
macro_rules! signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            _: &[u8],
            _: &CertificateDer<'_>,
            _: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            Err(Error::General("TLS 1.3 is required".to_owned()))
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            let algorithms = &self.trust.provider.signature_verification_algorithms;
            verify_tls13_signature(message, certificate, signed, algorithms)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            self.trust.provider.signature_verification_algorithms.supported_schemes()
        }
    };
}

#[derive(Debug)]
struct ClientVerifier {
    trust: Arc<TrustStore>,
    mandatory: bool,
}

impl ClientCertVerifier for ClientVerifier {
    fn client_auth_mandatory(&self) -> bool {
        self.mandatory
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        // Send no CA hints to TLS clients: they would go stale when the CAs change, and clients have only one
        // certificate anyway.
        &[]
    }

    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let TrustAnchors::Cas { clients, .. } = self.trust.material().anchors else {
            return Err(Error::General("this process accepts no connections until it has joined a cluster".to_owned()));
        };
        let verified = clients.verify_client_cert(certificate, intermediates, now)?;
        match ProcessIdentity::from_certificate(certificate) {
            Some(identity) if !self.trust.is_same_cluster(&identity) => {
                Err(unexpected_peer(identity, ExpectedPeer::ANYONE))
            }
            None if has_unknown_identity(certificate) => Err(CertificateError::InvalidPurpose.into()),
            Some(_) | None => Ok(verified),
        }
    }

    signatures!();
}

#[derive(Debug)]
struct ServerVerifier {
    trust: Arc<TrustStore>,
    expected: ExpectedPeer,
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        address: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let parsed = ParsedCertificate::try_from(certificate)?;
        let roots = self.trust.material().anchors.roots(intermediates)?;
        let algorithms = self.trust.provider.signature_verification_algorithms.all;
        verify_server_cert_signed_by_trust_anchor(&parsed, &roots, intermediates, now, algorithms)?;
        match ProcessIdentity::from_certificate(certificate) {
            Some(identity) if !self.trust.is_same_cluster(&identity) || !self.expected.matches(&identity) => {
                return Err(unexpected_peer(identity, self.expected));
            }
            Some(_) => {}
            None if has_unknown_identity(certificate) => return Err(CertificateError::InvalidPurpose.into()),
            None => verify_server_name(&parsed, address)?,
        }
        Ok(ServerCertVerified::assertion())
    }

    signatures!();
}

#[cfg(test)]
mod tests {
    use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair, SanType, date_time_ymd};

    use super::*;

    #[test]
    fn both_ends_refuse_bad_certificates_with_the_reason() {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let ca = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
        let mut roots = RootCertStore::empty();
        roots.add(ca.der().clone()).unwrap();
        let trust = Arc::new(TrustStore::new(None, roots).unwrap());
        let verify_both = |certificate: rcgen::Certificate| {
            let address = ServerName::try_from("host").unwrap();
            let now = UnixTime::now();
            let clients = ClientVerifier { trust: Arc::clone(&trust), mandatory: true };
            let servers = ServerVerifier { trust: Arc::clone(&trust), expected: ExpectedPeer::ANYONE };
            [
                clients.verify_client_cert(certificate.der(), &[], now).map(drop),
                servers.verify_server_cert(certificate.der(), &[], &address, &[], now).map(drop),
            ]
        };
        let of = |role: &str, from_year, until_year| {
            let mut params = CertificateParams::new(["host".to_owned()]).unwrap();
            let name = format!("pflex://00000000-0000-0000-0000-000000000007/{role}/3");
            params.subject_alt_names.push(SanType::URI(name.try_into().unwrap()));
            params.not_before = date_time_ymd(from_year, 1, 1);
            params.not_after = date_time_ymd(until_year, 1, 1);
            params
        };
        let key = KeyPair::generate().unwrap();
        assert_eq!(verify_both(of("sds", 2000, 3000).signed_by(&key, &ca).unwrap()), [Ok(()), Ok(())]);
        for (certificate, reason) in [
            (of("sds", 2000, 2001).signed_by(&key, &ca), "expired"),
            (of("sds", 2999, 3000).signed_by(&key, &ca), "not valid yet"),
            (of("sds", 2000, 3000).self_signed(&key), "BadSignature"),
            (of("newer", 2000, 3000).signed_by(&key, &ca), "InvalidPurpose"),
        ] {
            for outcome in verify_both(certificate.unwrap()) {
                let message = outcome.unwrap_err().to_string();
                assert!(message.contains(reason), "{reason}: {message}");
            }
        }
    }
}
