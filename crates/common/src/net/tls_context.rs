//! [`TlsContext`]: the certificate, trusted CAs and TLS mode of one daemon, command or library client. Its listeners
//! and channels consult it for each new connection. Contexts share nothing, so one process may belong to several
//! clusters.
//!
//! A running cluster migrates to TLS in three steps that keep all processes compatible: all accept TLS, then all use
//! it, then all require it. No step needs a restart; the last one closes existing plaintext connections.
//! Connections within a host need no TLS: the kernel identifies their owner ([`Peer`]), and they cannot be
//! overheard.
//!
//! [`trust_store_and_verifiers`](super::trust_store_and_verifiers) verifies peers. The certificate and the CAs can both
//! be replaced at run time.

use std::{
    fmt,
    net::SocketAddr,
    path::Path,
    str::FromStr,
    sync::{Arc, PoisonError, RwLock},
};

use pflex_proto::{auth::join_token::Fingerprint, ids::SdsId, pb};
use rustls::{ClientConfig, ServerConfig, crypto::CryptoProvider, sign::CertifiedKey};
use tokio_rustls::TlsAcceptor;

use super::{
    certificate_problem::{CertificateProblem, ProblemLog},
    endpoint::Endpoint,
    peer_address_and_uid::Peer,
    plaintext_shutoff::{PlaintextStream, Registration, Registry, Traffic},
    trust_store_and_verifiers::{ExpectedPeer, TrustStore},
};
use crate::{
    certificate::{LeafCertificate, ProcessIdentity, ProcessRole},
    clock::wall_ms,
    networks::{Networks, Socket},
    tls_pem_files::{self, TlsError},
};

pflex_proto::spelled! {
    /// A process's stage in the cluster's migration from plaintext to TLS. Configuration files have these words.
    #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
    pub enum TlsMode {
        /// Ports accept TLS and plaintext; outgoing connections are plaintext, since peers may not support TLS yet.
        Accept = "accept",
        /// Ports accept TLS and plaintext; outgoing connections to other hosts use TLS.
        Use = "use",
        /// Ports reject plaintext from other hosts.
        Require = "require",
    }
}

/// Protobuf conversions of the TLS mode; `None` stands for a process without certificates.
impl TlsMode {
    /// Converts a TLS mode from its protobuf value; `None` for a process without certificates.
    pub const fn from_message(encryption: pb::Encryption) -> Option<Self> {
        match encryption {
            pb::Encryption::None => None,
            pb::Encryption::Accept => Some(Self::Accept),
            pb::Encryption::Use => Some(Self::Use),
            pb::Encryption::Require => Some(Self::Require),
        }
    }

    /// Converts a TLS mode to its protobuf value; `None` stands for a process without certificates.
    pub const fn to_message(encryption: Option<Self>) -> pb::Encryption {
        match encryption {
            None => pb::Encryption::None,
            Some(Self::Accept) => pb::Encryption::Accept,
            Some(Self::Use) => pb::Encryption::Use,
            Some(Self::Require) => pb::Encryption::Require,
        }
    }
}

impl FromStr for TlsMode {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        Self::from_word(text).ok_or_else(|| format!("unknown TLS mode `{text}`; expected one of accept, use, require"))
    }
}

/// Whether blocks are encrypted on their way between hosts.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub enum DataPlaneMode {
    /// Use TLS for data if the certificate is from the built-in CA. Older releases without data-plane TLS never have
    /// such a certificate, so they stay compatible.
    #[default]
    Auto,
    /// Use TLS for data, with externally issued certificates too.
    Tls,
    /// Like [`Tls`](Self::Tls), but authenticated without encryption: see `integrity_cipher_suite`. Peers without that
    /// suite get full TLS.
    Integrity,
    /// No TLS for data. Each request is still signed.
    Plain,
}

impl FromStr for DataPlaneMode {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "auto" => Ok(Self::Auto),
            "tls" => Ok(Self::Tls),
            "integrity" => Ok(Self::Integrity),
            "plain" => Ok(Self::Plain),
            other => Err(format!("unknown data-plane mode `{other}`; expected one of auto, tls, integrity, plain")),
        }
    }
}

#[derive(Clone)]
struct Identity {
    mode: TlsMode,
    trust: Arc<TrustStore>,
    /// Accepts TLS connections; `None` for a process that does not listen, such as the CLI.
    acceptor: Option<TlsAcceptor>,
    /// Whether the process also uses TLS for connections within its own host.
    uses_tls_locally: bool,
    /// Where the process's own certificate is; `None` for a process that does not listen.
    dir: Option<Arc<Path>>,
}

/// When outgoing gRPC connections present the certificate.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum ClientAuth {
    /// Outgoing gRPC connections present the certificate whenever the TLS mode and the address call for TLS.
    ByMode,
    Always,
    Never,
}

struct Shared {
    data_plane: DataPlaneMode,
    trusts_loopback: bool,
    /// This process's certificates and TLS mode; `None` without certificates. Read when a connection opens, never for
    /// IO.
    identity: RwLock<Option<Identity>>,
    plaintext: Registry,
    problems: ProblemLog,
    networks: Networks,
}

/// The TLS state of one daemon, command or library client. Cheap to clone; a change through one clone applies to all.
///
/// It has no `Default`, so that no listener or connection ends up without TLS by omission.
#[derive(Clone)]
pub struct TlsContext {
    shared: Arc<Shared>,
    client_auth: ClientAuth,
}

impl fmt::Debug for TlsContext {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TlsContext").field("encryption", &self.mode()).finish_non_exhaustive()
    }
}

impl TlsContext {
    /// Creates a context without certificates. With `trusts_loopback`, root and this process's user need no credentials
    /// on loopback connections.
    pub fn new(data_plane: DataPlaneMode, trusts_loopback: bool) -> Self {
        let (identity, plaintext, problems, networks) = Default::default();
        let shared = Arc::new(Shared { data_plane, trusts_loopback, identity, plaintext, problems, networks });
        Self { shared, client_auth: ClientAuth::ByMode }
    }

    /// Creates a context with the default settings, which uses plaintext until it is given certificates.
    pub fn plaintext() -> Self {
        Self::new(DataPlaneMode::Auto, true)
    }

    /// Returns a clone whose channels present a certificate of the built-in CA even within the host. Otherwise the
    /// server would see only the calling user, and some requests concern the certificate.
    #[must_use]
    pub fn presenting_certificate(&self) -> Self {
        Self { client_auth: ClientAuth::Always, ..self.clone() }
    }

    /// Returns a clone whose channels use TLS without a client certificate: an expired one would fail the handshake.
    #[must_use]
    pub fn anonymous(&self) -> Self {
        Self { client_auth: ClientAuth::Never, ..self.clone() }
    }

    /// Installs the certificate, key and CAs in `dir` (file names as in [`crate::tls_pem_files`]). The certificate
    /// serves as both client and server certificate. Call again to change the TLS mode at run time.
    ///
    /// # Errors
    /// When a file is missing or invalid.
    pub fn install(&self, dir: &Path, mode: TlsMode) -> Result<(), TlsError> {
        let trust = Arc::new(TrustStore::new(Some(tls_pem_files::certified_key(dir)?), tls_pem_files::load_cas(dir)?)?);
        let acceptor = build_acceptor(&trust).map_err(|source| TlsError::KeyPair { dir: dir.to_owned(), source })?;
        self.set(Identity { mode, trust, acceptor: Some(acceptor), uses_tls_locally: false, dir: Some(dir.into()) });
        Ok(())
    }

    /// Configures a client that trusts the CA in `dir`. It presents a certificate only if an MDM's key is readable
    /// there, which identifies the cluster's owner on this host, who needs no password.
    ///
    /// # Errors
    /// When the CA file is missing or invalid.
    pub fn trust_ca(&self, dir: &Path) -> Result<(), TlsError> {
        self.trust_ca_in_mode(dir, TlsMode::Require)
    }

    /// Like [`trust_ca`](Self::trust_ca), for a client-only process that keeps running through a TLS migration.
    ///
    /// # Errors
    /// When the CA file is missing or invalid.
    pub fn trust_ca_in_mode(&self, dir: &Path, mode: TlsMode) -> Result<(), TlsError> {
        let is_mdm = |key: &CertifiedKey| {
            key.cert
                .first()
                .and_then(ProcessIdentity::from_certificate)
                .is_some_and(|process| process.role == ProcessRole::Mdm)
        };
        // An expired certificate of a stopped MDM would fail every handshake, even for a user who is logged in.
        let leaf = crate::input::text_file::read_pem(&dir.join(tls_pem_files::SERVER_CERTIFICATE))
            .ok()
            .and_then(|chain| LeafCertificate::from_pem(&chain));
        let is_valid = leaf.is_some_and(|leaf| leaf.is_valid_at(wall_ms()));
        let key = tls_pem_files::certified_key(dir).ok().filter(|key| is_valid && is_mdm(key));
        let trust = Arc::new(TrustStore::new(key, tls_pem_files::load_cas(dir)?)?);
        self.set(Identity { mode, trust, acceptor: None, uses_tls_locally: false, dir: None });
        Ok(())
    }

    /// Trusts only the CA with this fingerprint, and uses TLS even within the host. For a process that is about to join
    /// and knows nothing else about the cluster.
    pub fn pin_ca(&self, ca: Fingerprint) {
        let trust = Arc::new(TrustStore::pinned(ca));
        self.set(Identity { mode: TlsMode::Require, trust, acceptor: None, uses_tls_locally: true, dir: None });
    }

    /// Reloads the certificate, key and CAs from `dir`. Existing connections stay open.
    ///
    /// # Errors
    /// When a file is missing or invalid; the previous ones then remain in use.
    pub fn reload(&self, dir: &Path) -> Result<(), TlsError> {
        let key = tls_pem_files::certified_key(dir)?;
        let roots = tls_pem_files::load_cas(dir)?;
        if let Some(identity) = self.current() {
            identity.trust.replace(Some(key), roots)?;
        }
        Ok(())
    }

    /// Drops the certificates, so new connections are plaintext. Existing TLS connections stay open.
    pub fn clear(&self) {
        *self.shared.identity.write().unwrap_or_else(PoisonError::into_inner) = None;
    }

    /// Returns the networks of this process and its cluster. They are kept here because whatever listens or connects has
    /// a context.
    pub fn networks(&self) -> &Networks {
        &self.shared.networks
    }

    /// Returns the TLS mode, or `None` without certificates.
    pub fn mode(&self) -> Option<TlsMode> {
        self.current().map(|identity| identity.mode)
    }

    /// Returns whether TLS is required with other hosts.
    pub fn is_required(&self) -> bool {
        self.mode() == Some(TlsMode::Require)
    }

    /// Returns whether root and this process's user need no credentials on loopback connections.
    pub fn trusts_loopback(&self) -> bool {
        self.shared.trusts_loopback
    }

    /// Returns the identity in the certificate; `None` without a certificate or with an externally issued one.
    pub fn process_identity(&self) -> Option<ProcessIdentity> {
        self.current()?.trust.identity()
    }

    /// Returns the directory of the certificate that listeners present.
    pub fn directory(&self) -> Option<Arc<Path>> {
        self.current()?.dir
    }

    /// Returns the fingerprints of the CAs in the certificate chain. A peer that trusts any of them accepts it.
    pub fn issuer_fingerprints(&self) -> Vec<Fingerprint> {
        let key = self.current().and_then(|identity| identity.trust.certified_key());
        key.iter().flat_map(|key| key.cert.iter().skip(1)).map(|certificate| Fingerprint::of(certificate)).collect()
    }

    /// Returns why the latest connection to one of `addresses` failed, if a certificate was the cause.
    pub fn certificate_problem(&self, addresses: &[Endpoint]) -> Option<CertificateProblem> {
        self.shared.problems.find(addresses)
    }

    /// Returns a client configuration that presents the certificate and accepts any SDS of the cluster; `None` without
    /// a certificate, or before the TLS migration has reached `Use`.
    pub fn sds_client_config(&self) -> Option<ClientConfig> {
        self.data_client()?.client_config(ExpectedPeer::role(ProcessRole::Sds)).ok()
    }

    /// Like [`sds_client_config`](Self::sds_client_config), but accepts only the SDS with this id.
    pub(super) fn data_client_config(&self, sds: SdsId, provider: Arc<CryptoProvider>) -> Option<ClientConfig> {
        self.data_client()?.client_config_with(provider, ExpectedPeer::exactly(ProcessRole::Sds, sds.get().into())).ok()
    }

    /// Returns the data-plane server configuration, which requires a client certificate of the cluster; `None` without
    /// a certificate. The caller sets ALPN, and must reject plaintext from other hosts if TLS is required.
    pub(super) fn data_server_config(&self, provider: Arc<CryptoProvider>) -> Option<ServerConfig> {
        let identity = self.current()?;
        identity.trust.certified_key()?;
        identity.trust.server_config_with(provider, true).ok()
    }

    /// Returns the TLS configuration for a new gRPC or HTTP connection to `address`, or `None` for plaintext.
    pub(super) fn client_config_for(&self, address: &Endpoint, expected: ExpectedPeer) -> Option<ClientConfig> {
        let identity = self.current()?;
        if self.client_auth == ClientAuth::Never {
            return Some(build_client_config(&Arc::new(identity.trust.without_certificate()), expected));
        }
        let uses_tls = identity.uses_tls_locally || (self.needs_tls(address) && identity.mode >= TlsMode::Use);
        let must_present = self.client_auth == ClientAuth::Always && identity.trust.identity().is_some();
        (uses_tls || must_present).then(|| build_client_config(&identity.trust, expected))
    }

    pub(super) fn acceptor(&self) -> Option<TlsAcceptor> {
        self.current()?.acceptor
    }

    pub(super) fn data_plane(&self) -> DataPlaneMode {
        self.shared.data_plane
    }

    /// Returns whether data connections to and from other hosts should use TLS.
    pub(super) fn secures_data(&self) -> bool {
        match self.shared.data_plane {
            DataPlaneMode::Auto => self.process_identity().is_some(),
            DataPlaneMode::Tls | DataPlaneMode::Integrity => true,
            DataPlaneMode::Plain => false,
        }
    }

    /// Returns whether the TLS mode applies to `address`. Without loopback trust, it applies to local addresses too.
    pub(super) fn needs_tls(&self, address: &Endpoint) -> bool {
        !address.is_local() || !self.trusts_loopback()
    }

    /// Describes the remote end of an accepted connection, for authentication.
    pub(super) fn peer(&self, remote: SocketAddr, local: Option<SocketAddr>) -> Peer {
        Peer::new(Some(remote), local).trusting_loopback(self.trusts_loopback())
    }

    pub(super) fn problems(&self) -> &ProblemLog {
        &self.shared.problems
    }

    /// Wraps a plaintext connection, so that it closes once TLS is required.
    pub(super) fn track_plaintext(&self, stream: Socket, traffic: Traffic) -> PlaintextStream<Socket> {
        let registration = self.register_plaintext(stream.tcp().peer_addr().ok(), traffic);
        PlaintextStream::new(stream, registration)
    }

    /// Registers a plaintext connection whose owner closes it itself once TLS becomes required.
    pub(super) fn register_plaintext(&self, remote: Option<SocketAddr>, traffic: Traffic) -> Option<Registration> {
        self.shared.plaintext.register(remote, traffic, |traffic| self.forbids_plaintext(traffic))
    }

    fn forbids_plaintext(&self, traffic: Traffic) -> bool {
        self.is_required() && (traffic == Traffic::Requests || self.secures_data())
    }

    fn data_client(&self) -> Option<Arc<TrustStore>> {
        let identity = self.current().filter(|identity| identity.mode >= TlsMode::Use)?;
        identity.trust.certified_key().map(|_| identity.trust)
    }

    fn current(&self) -> Option<Identity> {
        self.shared.identity.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn set(&self, identity: Identity) {
        *self.shared.identity.write().unwrap_or_else(PoisonError::into_inner) = Some(identity);
        self.shared.plaintext.close(|traffic| self.forbids_plaintext(traffic));
    }
}

fn build_acceptor(trust: &Arc<TrustStore>) -> Result<TlsAcceptor, rustls::Error> {
    let mut server = trust.server_config(false)?;
    // The port serves gRPC, and the pages of metrics, health and the console. The pages are served by HTTP/1.1 only, so
    // ALPN prefers it for a client that offers both (curl, Prometheus, a kubelet); gRPC clients offer h2 alone.
    server.alpn_protocols = vec![b"http/1.1".to_vec(), b"h2".to_vec()];
    Ok(TlsAcceptor::from(Arc::new(server)))
}

fn build_client_config(trust: &Arc<TrustStore>, expected: ExpectedPeer) -> ClientConfig {
    trust.client_config(expected).expect("the ring provider supports TLS 1.3")
}
