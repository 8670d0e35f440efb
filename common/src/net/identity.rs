//! The process-wide TLS identity: this process's certificate and trusted CAs. It applies to every gRPC port and
//! connection, since the parent module opens them all and consults it for each new connection.
//!
//! A running cluster migrates to TLS in three steps that keep all processes compatible: all accept TLS, then all use
//! it, then all require it. No step needs a restart; the last one closes existing plaintext connections ([`plain`]).
//! Connections within a host need no TLS: the kernel identifies their owner ([`Peer`](super::Peer)), and they cannot be
//! overheard.
//!
//! [`trust`](super::trust) verifies peers. The certificate and the CAs can both be replaced at run time.

use std::{
    path::Path,
    str::FromStr,
    sync::{Arc, PoisonError, RwLock},
};

use pflex_proto::{ids::SdsId, join_token::Fingerprint, pb};
use rustls::{ClientConfig, ServerConfig, crypto::CryptoProvider, sign::CertifiedKey};
use tokio_rustls::TlsAcceptor;
use tonic::transport::{self, Channel};

use super::{
    Endpoint, Expected, certificate_problem::Observed, peer::needs_tls, plain, secured::Connector, trust::Trust,
};
use crate::{
    certificate::{Leaf, Member, Part},
    clock::wall_ms,
    tls::{self, TlsError},
};

/// The stage of a TLS migration.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Encryption {
    /// Ports accept TLS and plaintext; outgoing connections are plaintext, since peers may not support TLS yet.
    Accept,
    /// Ports accept both; connections to other hosts use TLS.
    Use,
    /// Ports reject plaintext from other hosts.
    Require,
}

impl Encryption {
    /// Returns the spelling used in configuration files.
    pub const fn word(self) -> &'static str {
        match self {
            Self::Accept => "accept",
            Self::Use => "use",
            Self::Require => "require",
        }
    }
}

/// Protobuf conversions; `None` stands for a process without certificates.
impl Encryption {
    /// Converts from the protobuf value.
    pub const fn from_message(encryption: pb::Encryption) -> Option<Self> {
        match encryption {
            pb::Encryption::None => None,
            pb::Encryption::Accept => Some(Self::Accept),
            pb::Encryption::Use => Some(Self::Use),
            pb::Encryption::Require => Some(Self::Require),
        }
    }

    /// Converts to the protobuf value.
    pub const fn to_message(encryption: Option<Self>) -> pb::Encryption {
        match encryption {
            None => pb::Encryption::None,
            Some(Self::Accept) => pb::Encryption::Accept,
            Some(Self::Use) => pb::Encryption::Use,
            Some(Self::Require) => pb::Encryption::Require,
        }
    }
}

impl FromStr for Encryption {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "accept" => Ok(Self::Accept),
            "use" => Ok(Self::Use),
            "require" => Ok(Self::Require),
            other => Err(format!("`{other}` is none of accept, use, require")),
        }
    }
}

#[derive(Clone)]
struct Identity {
    encryption: Encryption,
    trust: Arc<Trust>,
    /// `None` for a process that does not listen, such as the CLI.
    acceptor: Option<TlsAcceptor>,
    /// Uses TLS inside the host, too.
    everywhere: bool,
    /// Where the process's own certificate is; `None` for a process that does not listen.
    dir: Option<Arc<Path>>,
}

tokio::task_local! {
    /// Set while this task presents its certificate even on local connections.
    static SHOWING: ();
    /// Set while this task connects without its certificate.
    static ANONYMOUS: ();
}

static IDENTITY: RwLock<Option<Identity>> = RwLock::new(None);

fn current() -> Option<Identity> {
    IDENTITY.read().unwrap_or_else(PoisonError::into_inner).clone()
}

fn take(identity: Identity) {
    *IDENTITY.write().unwrap_or_else(PoisonError::into_inner) = Some(identity);
    plain::end_what_is_over();
}

/// Drops the TLS identity, so new connections are plaintext. Existing TLS connections stay open.
pub fn forget() {
    *IDENTITY.write().unwrap_or_else(PoisonError::into_inner) = None;
}

/// Returns this process's TLS mode, or `None` if it has no certificates.
pub fn encryption() -> Option<Encryption> {
    current().map(|identity| identity.encryption)
}

/// Installs the certificate, key and CAs in `dir` (file names as in [`crate::tls`]). The certificate serves as both
/// client and server certificate. Call again to change the TLS mode at run time.
///
/// # Errors
/// When a file is missing or wrong.
pub fn assume(dir: &Path, encryption: Encryption) -> Result<(), TlsError> {
    let trust = Arc::new(Trust::new(Some(tls::certified_key(dir)?), tls::authority(dir)?)?);
    let acceptor = acceptor_of(&trust).map_err(|source| TlsError::Pair { dir: dir.to_owned(), source })?;
    take(Identity { encryption, trust, acceptor: Some(acceptor), everywhere: false, dir: Some(dir.into()) });
    Ok(())
}

/// Configures a client that trusts the CA in `dir`. It presents a certificate only if an MDM's key is readable there,
/// which identifies the cluster's owner on this host, who needs no password.
///
/// # Errors
/// When the CA file is missing or invalid.
pub fn trust(dir: &Path) -> Result<(), TlsError> {
    trust_for(dir, Encryption::Require)
}

/// Like [`trust`], with an explicit mode, for a client-only process that keeps running through a TLS migration.
///
/// # Errors
/// As those of [`trust`].
pub fn trust_for(dir: &Path, encryption: Encryption) -> Result<(), TlsError> {
    let is_mdm =
        |key: &CertifiedKey| key.cert.first().and_then(Member::of).is_some_and(|member| member.part == Part::Mdm);
    // An expired certificate of a stopped MDM would fail every handshake, even for a user who is logged in.
    let leaf =
        crate::text_file::read_pem(&dir.join(tls::SERVER_CERTIFICATE)).ok().and_then(|chain| Leaf::from_pem(&chain));
    let is_valid = leaf.is_some_and(|leaf| leaf.is_valid_at(wall_ms()));
    let key = tls::certified_key(dir).ok().filter(|key| is_valid && is_mdm(key));
    let trust = Arc::new(Trust::new(key, tls::authority(dir)?)?);
    take(Identity { encryption, trust, acceptor: None, everywhere: false, dir: None });
    Ok(())
}

/// Trusts only the CA with this fingerprint, and uses TLS even within the host. For a process that is about to join and
/// knows nothing else about the cluster.
pub fn pin(authority: Fingerprint) {
    let trust = Arc::new(Trust::pinned(authority));
    take(Identity { encryption: Encryption::Require, trust, acceptor: None, everywhere: true, dir: None });
}

/// Reloads the certificate, key and CAs from `dir`. Existing connections stay open.
///
/// # Errors
/// When a file is missing or invalid; the previous identity then remains in use.
pub fn renew(dir: &Path) -> Result<(), TlsError> {
    let (key, roots) = (tls::certified_key(dir)?, tls::authority(dir)?);
    if let Some(identity) = current() {
        identity.trust.replace(Some(key), roots)?;
    }
    Ok(())
}

fn acceptor_of(trust: &Arc<Trust>) -> Result<TlsAcceptor, rustls::Error> {
    let mut server = trust.server_config(false)?;
    // gRPC, and the pages of metrics, health and the console. The pages are served by HTTP/1.1 only, so a client that offers both
    // (curl, Prometheus, a kubelet) must get that; gRPC clients offer h2 alone.
    server.alpn_protocols = vec![b"http/1.1".to_vec(), b"h2".to_vec()];
    Ok(TlsAcceptor::from(Arc::new(server)))
}

/// Returns whether TLS is required between this process and other hosts.
pub fn is_required() -> bool {
    current().is_some_and(|identity| identity.encryption == Encryption::Require)
}

/// Returns the identity in this process's certificate; `None` if it has none or an externally issued one.
pub fn own() -> Option<Member> {
    current()?.trust.own()
}

/// The directory with the certificate that this process presents on its ports.
pub fn directory() -> Option<Arc<Path>> {
    current()?.dir
}

/// Returns the fingerprints of the CAs in this process's certificate chain. A peer that trusts any of them accepts it.
pub fn vouched_for_by() -> Vec<Fingerprint> {
    let key = current().and_then(|identity| identity.trust.shows());
    key.iter().flat_map(|key| key.cert.iter().skip(1)).map(|certificate| Fingerprint::of(certificate)).collect()
}

/// Returns the data-plane server configuration, which requires a cluster client certificate; `None` if this process has
/// no certificate. The caller sets ALPN, and must reject plaintext from other hosts if [`is_required`].
pub fn server_config(provider: Arc<CryptoProvider>) -> Option<ServerConfig> {
    let identity = current()?;
    identity.trust.shows()?;
    identity.trust.server_config_by(provider, true).ok()
}

/// Returns a client configuration that presents this process's certificate and accepts any SDS of the cluster; `None`
/// if this process has no certificate or the TLS migration has not reached `Use`.
pub fn client_config() -> Option<ClientConfig> {
    data_client()?.client_config(Expected::part(Part::Sds)).ok()
}

/// Like [`client_config`], but accepts only the SDS with this id.
pub fn client_config_to(sds: SdsId, provider: Arc<CryptoProvider>) -> Option<ClientConfig> {
    data_client()?.client_config_by(provider, Expected::exactly(Part::Sds, sds.get().into())).ok()
}

fn data_client() -> Option<Arc<Trust>> {
    let identity = current().filter(|identity| identity.encryption >= Encryption::Use)?;
    identity.trust.shows().map(|_| identity.trust)
}

pub(super) fn acceptor() -> Option<TlsAcceptor> {
    current()?.acceptor
}

/// Runs `work`, whose new channels present this process's built-in-CA certificate even within the host. Otherwise the
/// server would see only the calling user, and some requests concern the certificate.
pub async fn showing<T>(work: impl Future<Output = T>) -> T {
    SHOWING.scope((), work).await
}

/// Runs `work`, whose new channels use TLS without a client certificate: an expired one would fail the handshake.
pub async fn anonymously<T>(work: impl Future<Output = T>) -> T {
    ANONYMOUS.scope((), work).await
}

/// Returns a gRPC channel that connects on first use and reconnects after each loss. Each connection uses TLS if the
/// current mode calls for it and the peer is remote, or if the channel was created inside [`showing`].
pub fn connect_lazy(endpoint: &transport::Endpoint, address: &Endpoint, expected: Expected) -> Channel {
    let (is_showing, is_apart) = (SHOWING.try_with(|()| ()).is_ok(), needs_tls(address));
    let is_anonymous = ANONYMOUS.try_with(|()| ()).is_ok();
    let way = move || {
        let identity = current()?;
        if is_anonymous {
            return Some(secured(&Arc::new(identity.trust.without_certificate()), expected));
        }
        let uses = identity.everywhere || (is_apart && identity.encryption >= Encryption::Use);
        (uses || (is_showing && identity.trust.own().is_some())).then(|| secured(&identity.trust, expected))
    };
    let connector = Connector::new(address.clone(), way);
    endpoint.connect_with_connector_lazy(Observed { connector, address: address.clone() })
}

/// Returns the TLS configuration for any cluster process at this address, or `None` for plaintext.
pub(super) fn config_for(address: &Endpoint) -> Option<ClientConfig> {
    let identity = current().filter(|identity| needs_tls(address) && identity.encryption >= Encryption::Use)?;
    Some(secured(&identity.trust, Expected::ANYONE))
}

fn secured(trust: &Arc<Trust>, expected: Expected) -> ClientConfig {
    trust.client_config(expected).expect("the provider has TLS 1.3, or the identity would not be there")
}

#[cfg(test)]
mod tests {
    use std::{fs, io, time::Duration};

    use pflex_proto::{
        ids::ClusterId,
        pb::{LogFilterRequest, process_client::ProcessClient},
    };
    use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair, SanType, string::Ia5String};
    use tempfile::TempDir;
    use tokio::{
        io::{AsyncReadExt as _, AsyncWriteExt as _},
        net::{TcpListener, TcpStream},
    };
    use tonic::{Code, transport::Server};
    use uuid::Uuid;

    use super::*;
    use crate::{
        net::{
            self,
            plain::{Carries, Plain},
        },
        telemetry::logs,
        tls::{AUTHORITY, SERVER_CERTIFICATE, SERVER_KEY},
    };

    struct Authority(CertifiedIssuer<'static, KeyPair>);

    impl Authority {
        fn new() -> Self {
            let mut params = CertificateParams::new(Vec::new()).unwrap();
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            Self(CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap())
        }

        /// Creates a directory with the CA and a certificate for these names.
        fn signs(&self, names: Vec<SanType>) -> TempDir {
            let (dir, key) = (tempfile::tempdir().unwrap(), KeyPair::generate().unwrap());
            let mut params = CertificateParams::new(Vec::new()).unwrap();
            params.subject_alt_names = names;
            let certificate = params.signed_by(&key, &self.0).unwrap();
            fs::write(dir.path().join(AUTHORITY), self.0.pem()).unwrap();
            fs::write(dir.path().join(SERVER_CERTIFICATE), certificate.pem()).unwrap();
            fs::write(dir.path().join(SERVER_KEY), key.serialize_pem()).unwrap();
            dir
        }
    }

    fn host(address: &str) -> Vec<SanType> {
        vec![SanType::IpAddress(address.parse().unwrap())]
    }

    fn member(cluster: u128, part: Part, id: u64) -> Vec<SanType> {
        let member = Member { cluster: ClusterId(Uuid::from_u128(cluster)), part, id };
        vec![SanType::URI(Ia5String::try_from(member.to_string()).unwrap())]
    }

    fn of(dir: &TempDir) -> Arc<Trust> {
        let key = tls::certified_key(dir.path()).unwrap();
        Arc::new(Trust::new(Some(key), tls::authority(dir.path()).unwrap()).unwrap())
    }

    async fn asks(address: &Endpoint, trust: &Arc<Trust>, expected: Expected) -> Result<(), String> {
        let endpoint = address.http().unwrap().connect_timeout(Duration::from_secs(5));
        let trust = Arc::clone(trust);
        let connector = Connector::new(address.clone(), move || Some(secured(&trust, expected)));
        answered(endpoint.connect_with_connector_lazy(connector)).await
    }

    /// Succeeds if the request reaches the service, whatever the reply.
    async fn answered(channel: transport::Channel) -> Result<(), String> {
        match ProcessClient::new(channel).log_filter(LogFilterRequest::default()).await {
            Err(status) if status.code() != Code::FailedPrecondition => Err(format!("{status:?}")),
            Ok(_) | Err(_) => Ok(()),
        }
    }

    /// Returns both ends of a local connection that poses as a plaintext connection to `remote`.
    async fn in_plain_text(remote: &str, carries: Carries) -> (Plain<TcpStream>, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let near = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        (Plain::with(near, remote.parse().ok(), carries), listener.accept().await.unwrap().0)
    }

    async fn reads(connection: &mut (Plain<TcpStream>, TcpStream)) -> Result<u8, io::ErrorKind> {
        connection.1.write_all(b"x").await.unwrap();
        connection.0.read_u8().await.map_err(|error| error.kind())
    }

    /// Only the last migration step closes existing plaintext connections.
    async fn goes_over_while_it_runs(own: &Path) {
        let ended = Err(io::ErrorKind::ConnectionAborted);
        let mut open = [
            in_plain_text("192.0.2.1:1", Carries::Requests).await,
            in_plain_text("192.0.2.1:1", Carries::Blocks).await,
            in_plain_text("127.0.0.1:1", Carries::Requests).await,
        ];
        for encryption in [Encryption::Accept, Encryption::Use] {
            assume(own, encryption).unwrap();
            assert_eq!(super::encryption(), Some(encryption));
            for connection in &mut open {
                assert_eq!(reads(connection).await, Ok(b'x'), "{encryption:?}");
            }
        }
        // A blocked reader is woken by the closure too.
        let (mut waiting, _peer) = in_plain_text("192.0.2.1:1", Carries::Requests).await;
        let waits = tokio::spawn(async move { waiting.read_u8().await.map_err(|error| error.kind()) });
        tokio::task::yield_now().await;
        assume(own, Encryption::Require).unwrap();
        assert_eq!(waits.await.unwrap(), ended);
        let [requests, blocks, inside] = &mut open;
        assert_eq!(reads(requests).await, ended);
        assert_eq!(reads(inside).await, Ok(b'x'), "inside the host nobody listens in");
        // With external certificates, the data plane is encrypted only if configured.
        assert_eq!(reads(blocks).await, Ok(b'x'));
        assert_eq!(reads(&mut in_plain_text("192.0.2.1:1", Carries::Requests).await).await, ended, "it came too late");
    }

    /// A single test, because the identity is process-wide.
    #[tokio::test]
    async fn a_port_takes_tls_of_its_own_authority_and_no_other_beside_plain_text_of_its_host() {
        let (ours, theirs) = (Authority::new(), Authority::new());
        let own = ours.signs(host("127.0.0.1"));
        goes_over_while_it_runs(own.path()).await;
        let listener = net::listen("test", &Endpoint::new("127.0.0.1", 0)).await.unwrap();
        let address = Endpoint::new("127.0.0.1", listener.local_addr().unwrap().port());
        let serving = Server::builder().add_service(logs::service()).serve_with_incoming(net::incoming(listener));
        tokio::spawn(serving);

        let silent = Trust::new(None, tls::authority(own.path()).unwrap()).unwrap();
        asks(&address, &Arc::new(silent), Expected::ANYONE).await.unwrap();
        asks(&address, &of(&own), Expected::part(Part::Mdm)).await.unwrap();
        let stranger = of(&theirs.signs(host("127.0.0.1")));
        let refused = asks(&address, &stranger, Expected::ANYONE).await.unwrap_err();
        assert!(refused.contains("InvalidCertificate"), "{refused}");
        let strange = Trust::new(stranger.shows().map(|key| (*key).clone()), tls::authority(own.path()).unwrap());
        let strange = asks(&address, &Arc::new(strange.unwrap()), Expected::ANYONE).await;
        assert!(strange.is_err(), "a certificate of another authority is worse than none");
        // Local plaintext still works.
        answered(address.channel()).await.unwrap();

        // A certificate from the same CA but for another host fails host name verification.
        fs::copy(ours.signs(host("192.0.2.1")).path().join(SERVER_KEY), own.path().join(SERVER_KEY)).unwrap();
        assert!(renew(own.path()).is_err(), "half of a pair changes nothing");
        asks(&address, &of(&ours.signs(host("127.0.0.1"))), Expected::ANYONE).await.unwrap();
        let replace = |names: Vec<SanType>| {
            let new = ours.signs(names);
            for file in [SERVER_CERTIFICATE, SERVER_KEY] {
                fs::copy(new.path().join(file), own.path().join(file)).unwrap();
            }
            renew(own.path()).unwrap();
        };
        replace(host("192.0.2.1"));
        let client = of(&ours.signs(member(1, Part::Sds, 4)));
        let refused = asks(&address, &client, Expected::ANYONE).await.unwrap_err();
        assert!(refused.contains("NotValidForName"), "{refused}");

        // A built-in-CA certificate is valid at any address, but only for the member that it names.
        replace(member(1, Part::Mdm, 2));
        assert_eq!(super::own().map(|own| (own.part, own.id)), Some((Part::Mdm, 2)));
        for expected in [Expected::ANYONE, Expected::part(Part::Mdm), Expected::exactly(Part::Mdm, 2)] {
            asks(&address, &client, expected).await.unwrap();
        }
        for wrong in [Expected::part(Part::Sds), Expected::exactly(Part::Mdm, 1)] {
            let refused = asks(&address, &client, wrong).await.unwrap_err();
            assert!(refused.contains("mdm/2, and not "), "{refused}");
        }
        // Local connections verify the server's identity only inside `showing`.
        answered(address.channel_to(Expected::exactly(Part::Mdm, 1))).await.unwrap();
        let shown = async |id| showing(async { address.channel_to(Expected::exactly(Part::Mdm, id)) }).await;
        answered(shown(2).await).await.unwrap();
        let refused = answered(shown(1).await).await.unwrap_err();
        assert!(refused.contains("mdm/2, and not "), "{refused}");
        let elsewhere = of(&ours.signs(member(2, Part::Sds, 4)));
        assert!(asks(&address, &elsewhere, Expected::ANYONE).await.is_err(), "of another cluster");
    }

    #[test]
    fn what_is_missing_is_named() {
        let dir = Authority::new().signs(host("127.0.0.1"));
        fs::remove_file(dir.path().join(AUTHORITY)).unwrap();
        for error in [assume(dir.path(), Encryption::Use).unwrap_err(), trust(dir.path()).unwrap_err()] {
            assert!(error.to_string().contains(AUTHORITY), "{error}");
        }
        assert!("often".parse::<Encryption>().unwrap_err().contains("accept, use, require"));
    }
}
