//! TLS between processes: who this one is, and whom it trusts. In force at every gRPC port and connection of the process, because
//! all are opened in this module's parent, and each one looks here when it begins.
//!
//! A cluster that runs is encrypted in three steps, and at no time do two processes fail to understand one another: all learn to
//! accept TLS, then all use it, then all require it. A process takes each step while it runs; connections in plain text that are
//! there end with the last one ([`plain`]). Connections inside a host need no TLS: the kernel says whose they are
//! ([`Peer`](super::Peer)), and nobody else hears them.
//!
//! Whom a certificate lets in says [`trust`](super::trust): both can be replaced while the process runs.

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

/// How far a cluster is with its encryption.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Encryption {
    /// Ports take TLS and plain text; connections are plain, because the others may not know TLS yet.
    Accept,
    /// Ports take both; connections to other hosts use TLS.
    Use,
    /// Ports take nothing in plain text from other hosts.
    Require,
}

impl Encryption {
    /// As configurations have it.
    pub const fn word(self) -> &'static str {
        match self {
            Self::Accept => "accept",
            Self::Use => "use",
            Self::Require => "require",
        }
    }
}

/// As processes tell one another; none is a process without certificates.
impl Encryption {
    /// What a message says.
    pub const fn from_message(encryption: pb::Encryption) -> Option<Self> {
        match encryption {
            pb::Encryption::None => None,
            pb::Encryption::Accept => Some(Self::Accept),
            pb::Encryption::Use => Some(Self::Use),
            pb::Encryption::Require => Some(Self::Require),
        }
    }

    /// For a message.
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
    /// None for the command line, which listens nowhere.
    acceptor: Option<TlsAcceptor>,
    /// Uses TLS inside the host, too.
    everywhere: bool,
    /// Where the process's own certificate is; `None` for a process that does not listen.
    dir: Option<Arc<Path>>,
}

tokio::task_local! {
    /// Set while this task wants to be known by its certificate.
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

/// From now on the process speaks plain text, as one without certificates. Connections with TLS that are there stay.
pub fn forget() {
    *IDENTITY.write().unwrap_or_else(PoisonError::into_inner) = None;
}

/// How far this process is with its encryption; none: it has no certificates.
pub fn encryption() -> Option<Encryption> {
    current().map(|identity| identity.encryption)
}

/// What this process shows others, and whom it trusts: the files of a directory under the names of [`crate::tls`]. The one
/// certificate is for both ends of a connection. Called again while the process runs, it takes the next step.
///
/// # Errors
/// When a file is missing or wrong.
pub fn assume(dir: &Path, encryption: Encryption) -> Result<(), TlsError> {
    let trust = Arc::new(Trust::new(Some(tls::certified_key(dir)?), tls::authority(dir)?)?);
    let acceptor = acceptor_of(&trust).map_err(|source| TlsError::Pair { dir: dir.to_owned(), source })?;
    take(Identity { encryption, trust, acceptor: Some(acceptor), everywhere: false, dir: Some(dir.into()) });
    Ok(())
}

/// Connects with TLS to those that the authority in `dir` has signed. Only who can read the key of one of the cluster's MDMs there
/// shows it: that is the owner of the cluster on this host, who needs no password.
///
/// # Errors
/// When the authority's file is missing or wrong.
pub fn trust(dir: &Path) -> Result<(), TlsError> {
    trust_for(dir, Encryption::Require)
}

/// As [`trust`], for a process that lives through the encryption of its cluster and listens nowhere itself.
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

/// Connects with TLS, also inside the host, to those that the authority of this fingerprint has signed: for a process that is
/// about to join, and knows nothing else of its cluster.
pub fn pin(authority: Fingerprint) {
    let trust = Arc::new(Trust::pinned(authority));
    take(Identity { encryption: Encryption::Require, trust, acceptor: None, everywhere: true, dir: None });
}

/// From now on the process shows and trusts what is in the files now. Connections that are there stay.
///
/// # Errors
/// When a file is missing or wrong: then everything stays as it was.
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

/// Whether this process requires TLS of other hosts, and they of it.
pub fn is_required() -> bool {
    current().is_some_and(|identity| identity.encryption == Encryption::Require)
}

/// Whom this process's certificate names; none: it has none, or one that somebody brought.
pub fn own() -> Option<Member> {
    current()?.trust.own()
}

/// The directory with the certificate that this process presents on its ports.
pub fn directory() -> Option<Arc<Path>> {
    current()?.dir
}

/// The authorities whose certificates this process shows beside its own. Who knows one of them believes it.
pub fn vouched_for_by() -> Vec<Fingerprint> {
    let key = current().and_then(|identity| identity.trust.shows());
    key.iter().flat_map(|key| key.cert.iter().skip(1)).map(|certificate| Fingerprint::of(certificate)).collect()
}

/// For who listens on the data plane: asks for a certificate of the cluster and takes nobody without one. Which protocols are
/// spoken (ALPN) is up to the caller, and whether plain text is taken, too: not from other hosts if [`is_required`].
/// None: this process has no certificate to show.
pub fn server_config(provider: Arc<CryptoProvider>) -> Option<ServerConfig> {
    let identity = current()?;
    identity.trust.shows()?;
    identity.trust.server_config_by(provider, true).ok()
}

/// For who connects to a storage server: shows this process's certificate, and takes only one of the cluster's servers there.
/// None: this process has no certificate, or may not use TLS yet because the others might not know it.
pub fn client_config() -> Option<ClientConfig> {
    data_client()?.client_config(Expected::part(Part::Sds)).ok()
}

/// As [`client_config`], for a connection to the storage server of this number and to no other.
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

/// Runs `work`, whose new channels show this process's certificate of the cluster's own authority inside the host, too: there the
/// other end would see only which user calls, and some requests are about the certificate.
pub async fn showing<T>(work: impl Future<Output = T>) -> T {
    SHOWING.scope((), work).await
}

/// Runs `work`, whose new channels use TLS without a client certificate: an expired one would fail the handshake.
pub async fn anonymously<T>(work: impl Future<Output = T>) -> T {
    ANONYMOUS.scope((), work).await
}

/// A gRPC channel that connects at first use and again after each loss. Each time with TLS if this process uses it by then and the
/// other end is on another host, or the task that makes the channel is [`showing`] who it is.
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

/// How to speak to any process of the cluster at this address; none: in plain text.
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

        /// A directory with the authority and a certificate that says these names.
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

    /// Whether the server itself answers, whatever it says.
    async fn answered(channel: transport::Channel) -> Result<(), String> {
        match ProcessClient::new(channel).log_filter(LogFilterRequest::default()).await {
            Err(status) if status.code() != Code::FailedPrecondition => Err(format!("{status:?}")),
            Ok(_) | Err(_) => Ok(()),
        }
    }

    /// A connection that passes for one in plain text to this address, and its other end.
    async fn in_plain_text(remote: &str, carries: Carries) -> (Plain<TcpStream>, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let near = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        (Plain::with(near, remote.parse().ok(), carries), listener.accept().await.unwrap().0)
    }

    async fn reads(connection: &mut (Plain<TcpStream>, TcpStream)) -> Result<u8, io::ErrorKind> {
        connection.1.write_all(b"x").await.unwrap();
        connection.0.read_u8().await.map_err(|error| error.kind())
    }

    /// The last step ends what is there, and nothing before it does.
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
        // One that waits for its peer hears of the end, too.
        let (mut waiting, _peer) = in_plain_text("192.0.2.1:1", Carries::Requests).await;
        let waits = tokio::spawn(async move { waiting.read_u8().await.map_err(|error| error.kind()) });
        tokio::task::yield_now().await;
        assume(own, Encryption::Require).unwrap();
        assert_eq!(waits.await.unwrap(), ended);
        let [requests, blocks, inside] = &mut open;
        assert_eq!(reads(requests).await, ended);
        assert_eq!(reads(inside).await, Ok(b'x'), "inside the host nobody listens in");
        // With certificates that somebody brought, blocks are encrypted only where the configuration says so.
        assert_eq!(reads(blocks).await, Ok(b'x'));
        assert_eq!(reads(&mut in_plain_text("192.0.2.1:1", Carries::Requests).await).await, ended, "it came too late");
    }

    /// One process has one identity, so this is one test.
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
        // Inside the host as ever.
        answered(address.channel()).await.unwrap();

        // The same port, with another certificate of the same authority for another host: known by its address, it is not taken.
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

        // Named by the cluster's own authority it is known wherever it is, for whom it is and for nobody else.
        replace(member(1, Part::Mdm, 2));
        assert_eq!(super::own().map(|own| (own.part, own.id)), Some((Part::Mdm, 2)));
        for expected in [Expected::ANYONE, Expected::part(Part::Mdm), Expected::exactly(Part::Mdm, 2)] {
            asks(&address, &client, expected).await.unwrap();
        }
        for wrong in [Expected::part(Part::Sds), Expected::exactly(Part::Mdm, 1)] {
            let refused = asks(&address, &client, wrong).await.unwrap_err();
            assert!(refused.contains("mdm/2, and not "), "{refused}");
        }
        // Inside the host nobody asks who that is, but for who shows its certificate.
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
