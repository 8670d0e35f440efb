//! Monitors certificate expiry for the cluster and the console. Each process has one certificate for all its gRPC
//! ports, so one port of each is probed, once an hour. A port without TLS has none.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures::{StreamExt as _, stream};
use pflex_common::net::{Dial as _, Endpoint, TlsContext, server_name};
use rustls::{
    ClientConfig, DigitallySignedStruct, Error, SignatureScheme,
    client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    crypto::CryptoProvider,
    pki_types::{CertificateDer, ServerName, UnixTime},
};
use tokio::{io::AsyncWriteExt as _, task::JoinHandle, time::Instant};
use tokio_rustls::TlsConnector;
use x509_parser::parse_x509_certificate;

use super::ClusterPoll;

const SCAN_INTERVAL: Duration = Duration::from_secs(3_600);
/// Timeout for connecting and the TLS handshake when probing a port for its certificate's expiry.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
const MAX_CONCURRENT_PROBES: usize = 16;
/// Maximum number of ports probed for their TLS certificate; storage clients come last and are skipped first.
const MAX_PORTS: usize = 2_048;

/// A certificate's validity period, in milliseconds since 1970.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Certificate {
    /// The certificate's holder, like `sds sds1`.
    pub(crate) object: String,
    pub(crate) from_ms: u64,
    pub(crate) until_ms: u64,
}

/// The latest results of scanning the cluster's ports for the expiry of their TLS certificates.
#[derive(Clone, Default, Debug)]
pub(crate) struct Certificates {
    /// The certificates last seen, including those of ports that have stopped answering.
    pub(crate) known: Vec<Certificate>,
    /// Components whose port has never answered a certificate probe; `None` until the first scan completes.
    unseen: Option<BTreeSet<String>>,
}

impl Certificates {
    /// Whether no probe has shown yet if the component `object` has a TLS certificate.
    pub(crate) fn is_unknown(&self, object: &str) -> bool {
        self.unseen.as_ref().is_none_or(|unseen| unseen.contains(object))
    }

    pub(super) fn apply_scan(&mut self, results: Vec<(String, ProbeResult)>) {
        let before = std::mem::take(&mut self.known).into_iter().map(|one| (one.object.clone(), one));
        let mut before: BTreeMap<_, _> = before.collect();
        let mut unseen = BTreeSet::new();
        for (object, seen) in results {
            match (seen, before.remove(&object)) {
                (ProbeResult::Certificate { from_ms, until_ms }, _) => {
                    self.known.push(Certificate { object, from_ms, until_ms })
                }
                (ProbeResult::NoTls, _) => {}
                (ProbeResult::NoResponse, Some(known)) => self.known.push(known),
                (ProbeResult::NoResponse, None) => drop(unseen.insert(object)),
            }
        }
        self.unseen = Some(unseen);
    }
}

/// The result of probing one component's port for its TLS certificate.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ProbeResult {
    /// The port presented a certificate with this validity period.
    Certificate { from_ms: u64, until_ms: u64 },
    /// The port probed for a certificate answers without TLS.
    NoTls,
    /// The port probed for a certificate did not answer, or did not finish the TLS handshake.
    NoResponse,
}

/// Probes the components' TLS certificates for expiry in the background, so that cluster polls never wait.
pub(crate) struct CertificateReader {
    own_port: (String, Endpoint),
    tls: TlsContext,
    last_scan: Option<Instant>,
    scan_task: Option<JoinHandle<Vec<(String, ProbeResult)>>>,
    latest: Certificates,
}

impl CertificateReader {
    /// `name` is the console's name, and `listen` its own port, whose certificate is also monitored.
    pub(crate) fn new(name: &str, listen: &Endpoint, tls: &TlsContext) -> Self {
        let own_port = (crate::alert::console_object(name), listen.wildcard_to_loopback());
        Self { own_port, tls: tls.clone(), last_scan: None, scan_task: None, latest: Certificates::default() }
    }

    /// Returns the latest certificate scan's results, and starts a new scan if one is due.
    pub(crate) async fn latest(&mut self, poll: &ClusterPoll) -> Certificates {
        if let Some(looking) = self.scan_task.take_if(|looking| looking.is_finished())
            && let Ok(results) = looking.await
        {
            self.latest.apply_scan(results);
        }
        if self.scan_task.is_none() && self.last_scan.is_none_or(|at| at.elapsed() >= SCAN_INTERVAL) {
            self.last_scan = Some(Instant::now());
            let mut ports = ports(poll);
            ports.push(self.own_port.clone());
            self.scan_task = Some(tokio::spawn(probe_all(ports, self.tls.clone())));
        }
        self.latest.clone()
    }
}

/// Returns one port of each MDM, server and client, at which its TLS certificate is probed.
fn ports(poll: &ClusterPoll) -> Vec<(String, Endpoint)> {
    let members = poll.status.members.iter();
    let members = members.map(|member| (format!("mdm {}", member.id), member.addresses.as_ref().map(|at| &at.api)));
    let servers = poll.servers.iter().filter_map(|row| row.sds.as_ref());
    let servers = servers.map(|sds| (format!("sds {}", sds.name), sds.addresses.as_ref().map(|at| &at.management)));
    let clients = poll.clients.iter().filter_map(|row| row.sdc.as_ref());
    let clients = clients.map(|sdc| (format!("sdc {}", sdc.name), sdc.addresses.as_ref().map(|at| &at.management)));
    let all = members.chain(servers).chain(clients);
    all.filter_map(|(object, address)| Some((object, address?.parse().ok()?))).take(MAX_PORTS).collect()
}

async fn probe_all(ports: Vec<(String, Endpoint)>, tls: TlsContext) -> Vec<(String, ProbeResult)> {
    let tls = &tls;
    let results = ports.into_iter().map(|(object, endpoint)| async move { (object, probe_port(&endpoint, tls).await) });
    stream::iter(results).buffer_unordered(MAX_CONCURRENT_PROBES).collect().await
}

async fn probe_port(endpoint: &Endpoint, tls: &TlsContext) -> ProbeResult {
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let recorder = Arc::new(RecordingVerifier { provider, presented: Mutex::default() });
    let greeted = tokio::time::timeout(PROBE_TIMEOUT, handshake(endpoint, &recorder, tls)).await;
    // A presented certificate counts even if the connection then failed.
    if let Some(presented_certificate) =
        recorder.presented.lock().expect("no code panics while it holds this lock").take()
    {
        let Ok((_, certificate)) = parse_x509_certificate(&presented_certificate) else { return ProbeResult::NoTls };
        let ms = |seconds: i64| u64::try_from(seconds).unwrap_or(0).saturating_mul(1_000);
        let validity = certificate.validity();
        return ProbeResult::Certificate {
            from_ms: ms(validity.not_before.timestamp()),
            until_ms: ms(validity.not_after.timestamp()),
        };
    }
    match greeted {
        // The probed port answered with something other than TLS.
        Ok(Err(error)) if error.kind() == io::ErrorKind::InvalidData => ProbeResult::NoTls,
        Ok(_) | Err(_) => ProbeResult::NoResponse,
    }
}

/// Completes a TLS handshake and closes. The peer would record an aborted handshake as a rejected caller.
async fn handshake(endpoint: &Endpoint, recorder: &Arc<RecordingVerifier>, tls: &TlsContext) -> io::Result<()> {
    let config =
        ClientConfig::builder_with_provider(Arc::clone(&recorder.provider)).with_safe_default_protocol_versions();
    let verifier = Arc::clone(recorder) as Arc<dyn ServerCertVerifier>;
    let config = config.map_err(io::Error::other)?.dangerous().with_custom_certificate_verifier(verifier);
    let mut config = config.with_no_client_auth();
    // Some ports require a client certificate of the cluster.
    if let Some(own) = tls.sds_client_config() {
        config.client_auth_cert_resolver = Arc::clone(&own.client_auth_cert_resolver);
    }
    let stream = endpoint.connect().await?;
    let mut stream = TlsConnector::from(Arc::new(config)).connect(server_name(endpoint)?, stream).await?;
    stream.shutdown().await?;
    // Closing with unread data would reset the connection, perhaps before the peer has read the handshake.
    tokio::io::copy(&mut stream, &mut tokio::io::sink()).await.map(drop)
}

/// A verifier that records and accepts any certificate: expired ones must be seen, and no data is sent to the peer.
#[derive(Debug)]
struct RecordingVerifier {
    provider: Arc<CryptoProvider>,
    presented: Mutex<Option<CertificateDer<'static>>>,
}

impl ServerCertVerifier for RecordingVerifier {
    fn verify_server_cert(
        &self,
        presented_certificate: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        *self.presented.lock().expect("no code panics while it holds this lock") =
            Some(presented_certificate.clone().into_owned());
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, KeyPair, date_time_ymd};
    use rustls::ServerConfig;
    use tokio::net::TcpListener;
    use tokio_rustls::TlsAcceptor;

    use super::*;

    #[tokio::test]
    async fn a_probe_reads_the_expiry_even_of_an_expired_certificate() {
        let mut params = CertificateParams::new(["localhost".to_owned()]).unwrap();
        params.not_before = date_time_ymd(2001, 1, 1);
        params.not_after = date_time_ymd(2001, 1, 31);
        let key = KeyPair::generate().unwrap();
        let chain = vec![params.self_signed(&key).unwrap().der().clone()];
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let tls = ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions().unwrap();
        let key = rustls::pki_types::PrivateKeyDer::try_from(key.serialize_der()).unwrap();
        let tls = Arc::new(tls.with_no_client_auth().with_single_cert(chain, key).unwrap());
        let listen = async || TcpListener::bind("127.0.0.1:0").await.unwrap();
        let secured = listen().await;
        let plain = listen().await;
        let dead = listen().await;
        let port = |listener: &TcpListener| Endpoint::new("127.0.0.1", listener.local_addr().unwrap().port());
        let ports = [("sds s1", &secured), ("sds s2", &plain), ("sds s3", &dead)];
        let ports = ports.map(|(object, listener)| (object.to_owned(), port(listener)));
        let greeted = tokio::spawn(async move {
            let stream = secured.accept().await.unwrap().0;
            TlsAcceptor::from(tls).accept(stream).await.map(drop)
        });
        tokio::spawn(async move {
            let mut stream = plain.accept().await.unwrap().0;
            stream.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n").await.unwrap();
            // Wait until the peer has read the reply.
            drop(tokio::io::copy(&mut stream, &mut tokio::io::sink()).await);
        });
        tokio::spawn(async move { drop(dead.accept().await.unwrap()) });
        let mut seen = probe_all(ports.to_vec(), TlsContext::plaintext()).await;
        seen.sort_by(|(one, _), (other, _)| one.cmp(other));
        let ended = ProbeResult::Certificate { from_ms: 978_307_200_000, until_ms: 980_899_200_000 };
        assert_eq!(
            seen.into_iter().map(|(_, seen)| seen).collect::<Vec<_>>(),
            [ended, ProbeResult::NoTls, ProbeResult::NoResponse]
        );
        greeted.await.unwrap().expect("nobody has to note a refused caller");
    }

    #[test]
    fn a_port_that_does_not_answer_keeps_its_certificate() {
        let mut certificates = Certificates::default();
        let presented_certificate = ProbeResult::Certificate { from_ms: 1, until_ms: 2 };
        let results = |one, other| vec![("sds s1".to_owned(), one), ("sds s2".to_owned(), other)];
        let unknown = |certificates: &Certificates| ["sds s1", "sds s2"].map(|object| certificates.is_unknown(object));
        assert_eq!(unknown(&certificates), [true, true], "nobody has looked");
        certificates.apply_scan(results(presented_certificate, ProbeResult::NoResponse));
        assert_eq!((certificates.known.len(), unknown(&certificates)), (1, [false, true]));
        certificates.apply_scan(results(ProbeResult::NoResponse, ProbeResult::NoTls));
        assert_eq!((certificates.known.len(), unknown(&certificates)), (1, [false, false]));
        certificates.apply_scan(results(ProbeResult::NoTls, ProbeResult::NoTls));
        assert_eq!((certificates.known.len(), unknown(&certificates)), (0, [false, false]));
    }
}
