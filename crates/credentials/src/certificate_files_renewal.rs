//! A process's certificates from the cluster's built-in CA: the files in its data directory, and their automatic
//! renewal.
//!
//! The key stays the same, so that no crash can leave a certificate beside another's key. A certificate that is outside
//! its validity period, after a long outage or from a wrong clock, cannot be presented in a handshake; the MDMs reissue
//! it instead.

use std::{
    fs::DirBuilder,
    io,
    os::unix::fs::DirBuilderExt as _,
    path::{Path, PathBuf},
    time::Duration,
};

use pflex_common::{
    certificate::LeafCertificate,
    clock::{rfc3339, wall_ms},
    durable_file::{self, DurableError},
    input::text_file,
    mdm::{CallTimeouts, MdmClient, MdmError},
    net::{Endpoint, TlsContext, tls_context::TlsMode},
    tls_pem_files::{CA_CERTIFICATE, SERVER_CERTIFICATE, SERVER_KEY, TlsError},
};
use pflex_proto::{
    pb::{self, AuthoritiesRequest, ReissueRequest, RenewRequest},
    rpc,
};
use rcgen::{KeyPair, PKCS_ECDSA_P256_SHA256};
use tokio::time::Instant;

/// The certificate subdirectory of a data directory.
const DIR: &str = "tls";
/// File with the TLS mode used when the configuration sets none: a [`TlsMode`] name, or [`NONE`].
const MODE_FILE: &str = "mode";
const NONE: &str = "none";
/// File with the certificate's next renewal time, in wall-clock milliseconds.
pub const DUE: &str = "renew-at";
/// DNS names and IP addresses to ask for in each certificate, one a line.
const HOSTS_FILE: &str = "hosts";
/// How soon a change of the clock or of the certificate file is noticed.
const TICK: Duration = Duration::from_secs(5);
/// Retry interval after a failed reissue of an expired certificate, unless the cluster refused it. Short, because the
/// process is locked out until one succeeds.
const RETRY_REISSUE: Duration = Duration::from_secs(5);
/// Maximum sleep between renewal checks, since the wall clock may be changed.
const MAX_CHECK_INTERVAL: Duration = Duration::from_secs(600);
/// Retry interval after a failed certificate renewal; a third of the certificate's lifetime remains.
const RETRY: Duration = Duration::from_secs(60);
/// Time after a CA rotation by which all running processes trust the new CA.
const CA_PROPAGATION_TIME: Duration = Duration::from_secs(3_600);
const MDM_TIMEOUT: Duration = Duration::from_secs(30);

/// Why a key or a certificate cannot be read or written.
#[derive(Debug, thiserror::Error)]
pub enum CertificateError {
    /// An operation on the process's certificate or key files failed: what was attempted, and the IO error.
    #[error("{0}: {1}")]
    Io(String, io::Error),
    /// The process's private key file holds no valid TLS key.
    #[error("invalid private key {0}: {1}")]
    Key(PathBuf, rcgen::Error),
    /// A file in the process's certificate directory could not be replaced durably.
    #[error("{0}: {reason}", reason = .0.io())]
    Write(#[from] DurableError),
}

/// Why the renewal of this process's TLS certificate failed.
#[derive(Debug, thiserror::Error)]
enum RenewError {
    #[error("cannot load the private key: {0}")]
    Key(String),
    #[error(
        "the MDM leader issued a certificate for {} to {}, and this host's clock shows {}; correct the clock of this host or \
         of the leader",
        rfc3339(*.not_before_ms),
        rfc3339(*.not_after_ms),
        rfc3339(*.now_ms)
    )]
    ClocksDiffer { not_before_ms: u64, not_after_ms: u64, now_ms: u64 },
    #[error(transparent)]
    Mdm(#[from] MdmError),
    #[error(transparent)]
    File(#[from] DurableError),
    #[error(transparent)]
    Tls(#[from] TlsError),
}

/// A process's certificate directory.
#[derive(Clone, Debug)]
pub struct Certificates(PathBuf);

impl Certificates {
    /// Uses the `tls` subdirectory of a data directory as the process's certificate directory.
    pub fn in_data_dir(dir: &Path) -> Self {
        Self(dir.join(DIR))
    }

    /// Uses `dir` itself as the certificate directory.
    pub const fn at(dir: PathBuf) -> Self {
        Self(dir)
    }

    /// Returns the directory with this process's TLS certificate, key and CAs.
    pub fn dir(&self) -> &Path {
        &self.0
    }

    /// Loads the process's private key, generating one if there is none.
    pub fn load_or_create_key(&self) -> Result<KeyPair, CertificateError> {
        let created = DirBuilder::new().recursive(true).mode(0o700).create(&self.0);
        created.map_err(|error| CertificateError::Io(format!("create {}", self.0.display()), error))?;
        let path = self.0.join(SERVER_KEY);
        let broken = |error| CertificateError::Key(path.clone(), error);
        if path.exists() {
            let text = text_file::read(&path)
                .map_err(|error| CertificateError::Io(format!("read {}", path.display()), error))?;
            return KeyPair::from_pem(&text).map_err(broken);
        }
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(broken)?;
        durable_file::replace_private(&path, key.serialize_pem().as_bytes())?;
        Ok(key)
    }

    /// Saves the host that the process was given as its address, so that every later certificate names it too.
    pub fn save_host(&self, host: &str) -> Result<(), CertificateError> {
        Ok(durable_file::replace_private(&self.0.join(HOSTS_FILE), format!("{host}\n").as_bytes())?)
    }

    /// The hosts to ask for in a certificate. The MDMs add those that the process registered.
    pub fn hosts(&self) -> Vec<String> {
        let text = std::fs::read_to_string(self.0.join(HOSTS_FILE)).unwrap_or_default();
        text.split_whitespace().map(str::to_owned).collect()
    }

    /// Whether the certificate is from the cluster's CA, and expired or not valid yet at this wall-clock time.
    pub fn is_out_of_date(&self, now_ms: u64) -> bool {
        self.leaf().is_some_and(|leaf| leaf.identity.is_some() && !leaf.is_valid_at(now_ms))
    }

    /// Persists the certificates issued by the cluster.
    pub fn write(&self, issued: &pb::Certificates) -> Result<(), CertificateError> {
        Ok(self.save(issued)?)
    }

    pub(crate) fn save(&self, issued: &pb::Certificates) -> Result<(), DurableError> {
        durable_file::replace_private(&self.0.join(CA_CERTIFICATE), issued.authorities.as_bytes())?;
        // A console receives only the CAs, no certificate.
        if issued.chain.is_empty() {
            return Ok(());
        }
        durable_file::replace_private(&self.0.join(SERVER_CERTIFICATE), issued.chain.as_bytes())?;
        durable_file::replace_private(
            &self.0.join(DUE),
            renewal_time(wall_ms(), issued.valid_ms).to_string().as_bytes(),
        )
    }

    /// Loads the persisted TLS mode; `None` means plaintext.
    pub(crate) fn load_mode(&self) -> Result<Option<TlsMode>, String> {
        let path = self.0.join(MODE_FILE);
        let text = durable_file::read_if_exists(&path).map_err(|error| format!("{error}: {}", error.io()))?;
        match text.as_deref().map(String::from_utf8_lossy).as_deref().map(str::trim) {
            None | Some(NONE) => Ok(None),
            Some(mode_name) => mode_name.parse().map(Some).map_err(|error| format!("{}: {error}", path.display())),
        }
    }

    /// Persists the TLS mode so that it survives a restart.
    pub(crate) fn save_mode(&self, mode: Option<TlsMode>) -> Result<(), DurableError> {
        let mode_name = mode.map_or(NONE, TlsMode::as_str);
        durable_file::replace_private(&self.0.join(MODE_FILE), format!("{mode_name}\n").as_bytes())
    }

    /// Installs these certificates in the given mode for new connections. A console needs only the CAs.
    pub(crate) fn install_into(
        &self,
        tls: &TlsContext,
        mode: Option<TlsMode>,
        is_console: bool,
    ) -> Result<(), TlsError> {
        match mode {
            None => tls.clear(),
            Some(mode) if is_console => tls.trust_ca_in_mode(&self.0, mode)?,
            Some(mode) => tls.install(&self.0, mode)?,
        }
        Ok(())
    }

    /// Renews the certificate whenever it is due, for the life of the process. Externally issued certificates are left
    /// alone.
    pub(crate) async fn run_renewal(
        dir: PathBuf,
        kind: &'static str,
        mdm: Vec<Endpoint>,
        data_dir: Option<PathBuf>,
        tls: TlsContext,
    ) {
        if tls.process_identity().is_none() || mdm.is_empty() {
            return;
        }
        let certificates = Self(dir);
        let client = MdmClient::new(kind, mdm.clone(), &tls);
        // A separate client, whose connections present the certificate even to a local MDM.
        let presenting_client = MdmClient::new(kind, mdm.clone(), &tls.presenting_certificate());
        let anonymous = MdmClient::new(kind, mdm, &tls.anonymous());
        let mut shown = certificates.read_chain();
        let mut was_out_of_date = false;
        let mut next = Instant::now();
        loop {
            // A co-located process may share these files and have renewed the certificate.
            let now = certificates.read_chain();
            if now != shown && tls.reload(&certificates.0).is_ok() {
                shown = now;
            }
            let is_out_of_date = certificates.is_out_of_date(wall_ms());
            if std::mem::replace(&mut was_out_of_date, is_out_of_date) == is_out_of_date && Instant::now() < next {
                tokio::time::sleep_until(next.min(Instant::now() + TICK)).await;
                continue;
            }
            if let Some(dir) = &data_dir {
                for client in [&client, &presenting_client, &anonymous] {
                    client.learn_saved_members(dir).await;
                }
            }
            let wait = match certificates.due_in(wall_ms()) {
                _ if is_out_of_date => match certificates.reissue(&anonymous).await {
                    Ok(()) => {
                        tracing::info!("certificate reissued: the previous one was expired or not valid yet");
                        Duration::ZERO
                    }
                    Err(error) => {
                        tracing::warn!(
                            %error,
                            "cannot reissue the expired or not yet valid certificate of this process; retrying"
                        );
                        if matches!(error, RenewError::Mdm(MdmError::Refused(_))) { RETRY } else { RETRY_REISSUE }
                    }
                },
                Duration::ZERO => match certificates.renew(&presenting_client).await {
                    Ok(()) => {
                        tracing::info!("TLS certificate renewed");
                        MAX_CHECK_INTERVAL
                    }
                    Err(error) => {
                        tracing::warn!(%error, "TLS certificate renewal failed; retrying");
                        RETRY
                    }
                },
                wait => match certificates.update_cas(&client).await {
                    Ok(()) => wait.min(MAX_CHECK_INTERVAL),
                    Err(error) => {
                        tracing::warn!(%error, "cannot fetch the trusted CAs from the cluster; retrying");
                        RETRY
                    }
                },
            };
            next = Instant::now() + wait;
        }
    }

    fn read_chain(&self) -> Option<Vec<u8>> {
        text_file::read_pem(&self.0.join(SERVER_CERTIFICATE)).ok().map(|pem| pem.to_vec())
    }

    fn leaf(&self) -> Option<LeafCertificate> {
        LeafCertificate::from_pem(&self.read_chain()?)
    }

    /// Updates the trusted CAs from the cluster. A certificate from a new CA is requested later, once all peers trust
    /// it.
    async fn update_cas(&self, client: &MdmClient) -> Result<(), RenewError> {
        let response = client.call(
            CallTimeouts::within(MDM_TIMEOUT),
            rpc::Joining::authorities,
            &AuthoritiesRequest { stale: true },
        );
        let trusted: String = response.await?.authorities.into_iter().map(|ca| ca.certificate).collect();
        let path = self.0.join(CA_CERTIFICATE);
        if trusted.is_empty() || durable_file::read_if_exists(&path)?.as_deref() == Some(trusted.as_bytes()) {
            return Ok(());
        }
        self.save_cas(&trusted, wall_ms())?;
        client.tls().reload(&self.0)?;
        tracing::info!("trusted CAs updated from the cluster");
        Ok(())
    }

    /// Saves the CAs and brings the renewal forward. The renewal time is written first: after a crash in between, the
    /// CAs still differ and the update is repeated.
    fn save_cas(&self, cas: &str, now_ms: u64) -> Result<(), DurableError> {
        let wait = u64::try_from(self.due_in(now_ms).min(CA_PROPAGATION_TIME).as_millis()).unwrap_or_default();
        durable_file::replace_private(&self.0.join(DUE), now_ms.saturating_add(wait).to_string().as_bytes())?;
        durable_file::replace_private(&self.0.join(CA_CERTIFICATE), cas.as_bytes())
    }

    /// Returns the time until renewal; zero if unknown. [`DUE`] may have been written under a wrong clock, so it never
    /// delays renewal beyond two thirds of the validity period, or beyond [`CA_PROPAGATION_TIME`] after a CA rotation.
    fn due_in(&self, now_ms: u64) -> Duration {
        let text = std::fs::read_to_string(self.0.join(DUE)).unwrap_or_default();
        let by_dates = |leaf: LeafCertificate| {
            renewal_time(leaf.not_before_ms, leaf.not_after_ms.saturating_sub(leaf.not_before_ms))
        };
        let due_ms = text.trim().parse::<u64>().unwrap_or(0).min(self.leaf().map_or(u64::MAX, by_dates));
        let wait = Duration::from_millis(due_ms.saturating_sub(now_ms));
        if wait > CA_PROPAGATION_TIME && self.predates_newest_ca() { Duration::ZERO } else { wait }
    }

    /// A chain contains the certificate of the CA that signed it, and the newest CA is the last of the trusted ones.
    fn predates_newest_ca(&self) -> bool {
        let read = |file| text_file::read(&self.0.join(file)).unwrap_or_default();
        let trusted = read(CA_CERTIFICATE);
        trusted.rfind("-----BEGIN").is_some_and(|at| !read(SERVER_CERTIFICATE).contains(trusted[at..].trim()))
    }

    async fn renew(&self, client: &MdmClient) -> Result<(), RenewError> {
        let wrong = |error: String| RenewError::Key(error);
        let text = text_file::read(&self.0.join(SERVER_KEY)).map_err(|error| wrong(error.to_string()))?;
        let key = KeyPair::from_pem(&text).map_err(|error| wrong(error.to_string()))?;
        let request = RenewRequest { public_key: key.public_key_raw().to_vec(), hosts: self.hosts() };
        let issued = client.call(CallTimeouts::within(MDM_TIMEOUT), rpc::Joining::renew, &request);
        self.save_and_reload(client.tls(), &issued.await?, wall_ms())
    }

    async fn reissue(&self, client: &MdmClient) -> Result<(), RenewError> {
        let certificate = String::from_utf8_lossy(&self.read_chain().unwrap_or_default()).into_owned();
        let request = ReissueRequest { certificate, hosts: self.hosts() };
        let issued = client.call(CallTimeouts::within(MDM_TIMEOUT), rpc::Joining::reissue, &request);
        self.save_and_reload(client.tls(), &issued.await?, wall_ms())
    }

    /// A certificate that is not valid by this host's clock never replaces one that is. It does replace another invalid
    /// one, because the wrong clock may be this host's.
    fn save_and_reload(&self, tls: &TlsContext, issued: &pb::Certificates, now_ms: u64) -> Result<(), RenewError> {
        let invalid = LeafCertificate::from_pem(issued.chain.as_bytes()).filter(|leaf| !leaf.is_valid_at(now_ms));
        if invalid.is_none() || self.is_out_of_date(now_ms) {
            self.save(issued)?;
            tls.reload(&self.0)?;
        }
        invalid.map_or(Ok(()), |LeafCertificate { not_before_ms, not_after_ms, .. }| {
            Err(RenewError::ClocksDiffer { not_before_ms, not_after_ms, now_ms })
        })
    }
}

/// Returns when to renew a certificate: two thirds into its validity period.
const fn renewal_time(now_ms: u64, valid_ms: u64) -> u64 {
    now_ms.saturating_add(valid_ms / 3 * 2)
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, SanType, date_time_ymd};

    use super::*;

    const DAY_MS: u64 = 86_400_000;

    fn start_of(year: i32) -> u64 {
        u64::try_from(date_time_ymd(year, 1, 1).unix_timestamp()).unwrap() * 1_000
    }

    /// A certificate for the key in `certificates` that is valid from 1 January to 1 April of `year`, and is its own
    /// CA.
    fn issued_in(certificates: &Certificates, year: i32) -> pb::Certificates {
        let mut params = CertificateParams::default();
        let member = "pflex://00000000-0000-0000-0000-000000000007/sds/3";
        params.subject_alt_names.push(SanType::URI(member.try_into().unwrap()));
        params.not_before = date_time_ymd(year, 1, 1);
        params.not_after = date_time_ymd(year, 4, 1);
        let chain = params.self_signed(&certificates.load_or_create_key().unwrap()).unwrap().pem();
        pb::Certificates { authorities: chain.clone(), chain, valid_ms: 90 * DAY_MS }
    }

    #[test]
    fn a_renewal_time_from_a_clock_that_was_ahead_delays_no_renewal() {
        let dir = tempfile::tempdir().unwrap();
        let certificates = Certificates::in_data_dir(dir.path());
        let now = start_of(2030);
        let issued = issued_in(&certificates, 2030);
        certificates.write(&issued).unwrap();
        std::fs::write(certificates.dir().join(DUE), start_of(2040).to_string()).unwrap();
        assert_eq!(certificates.due_in(now), Duration::from_millis(60 * DAY_MS));
        // Simulate a CA rotation that was noticed while the clock was 20 days ahead.
        certificates
            .save_cas(&(issued.authorities + &issued_in(&certificates, 2031).chain), now + 20 * DAY_MS)
            .unwrap();
        assert_eq!(certificates.due_in(now + 20 * DAY_MS), CA_PROPAGATION_TIME);
        assert_eq!(certificates.due_in(now), Duration::ZERO);
    }

    #[test]
    fn a_certificate_from_a_leader_with_a_wrong_clock_does_not_replace_a_valid_one() {
        let dir = tempfile::tempdir().unwrap();
        let certificates = Certificates::in_data_dir(dir.path());
        let now = start_of(2030);
        certificates.write(&issued_in(&certificates, 2030)).unwrap();
        for wrong_year in [2029, 2031] {
            let error = certificates
                .save_and_reload(&TlsContext::plaintext(), &issued_in(&certificates, wrong_year), now)
                .unwrap_err();
            assert!(error.to_string().contains("correct the clock"), "{error}");
            assert!(!certificates.is_out_of_date(now));
        }
        assert!(certificates.is_out_of_date(start_of(2031)));
        certificates
            .save_and_reload(&TlsContext::plaintext(), &issued_in(&certificates, 2031), start_of(2031))
            .unwrap();
        assert!(!certificates.is_out_of_date(start_of(2031)));
    }

    #[test]
    fn renewal_is_due_at_two_thirds_of_the_lifetime_or_at_once_if_unknown() {
        let dir = tempfile::tempdir().unwrap();
        let certificates = Certificates::in_data_dir(dir.path());
        assert_eq!(certificates.due_in(1), Duration::ZERO);
        certificates.load_or_create_key().unwrap();
        let issued = pb::Certificates { chain: "c".into(), authorities: "a".into(), valid_ms: 90_000 };
        let before = wall_ms();
        certificates.write(&issued).unwrap();
        let left = u64::try_from(certificates.due_in(before).as_millis()).unwrap();
        assert!((60_000..=60_000 + wall_ms() - before).contains(&left), "{left}");
        assert_eq!(certificates.due_in(renewal_time(wall_ms(), 90_000)), Duration::ZERO);
    }

    #[test]
    fn renewal_is_brought_forward_before_new_cas_are_written() {
        let dir = tempfile::tempdir().unwrap();
        let certificates = Certificates::in_data_dir(dir.path());
        certificates.load_or_create_key().unwrap();
        let month = 30 * 86_400_000;
        certificates.write(&pb::Certificates { chain: "c".into(), authorities: "a".into(), valid_ms: month }).unwrap();
        std::fs::remove_file(certificates.dir().join(CA_CERTIFICATE)).unwrap();
        // A directory in place of the CA file blocks its write, simulating a crash at that point.
        std::fs::create_dir(certificates.dir().join(CA_CERTIFICATE)).unwrap();
        let now = wall_ms();
        certificates.save_cas("b", now).unwrap_err();
        assert_eq!(certificates.due_in(now), CA_PROPAGATION_TIME);
    }

    #[test]
    fn the_tls_mode_survives_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let certificates = Certificates::in_data_dir(dir.path());
        assert_eq!(certificates.load_mode(), Ok(None));
        certificates.load_or_create_key().unwrap();
        for stage in [Some(TlsMode::Accept), Some(TlsMode::Use), Some(TlsMode::Require), None] {
            certificates.save_mode(stage).unwrap();
            assert_eq!(certificates.load_mode(), Ok(stage));
        }
        std::fs::write(certificates.dir().join(MODE_FILE), "often").unwrap();
        assert!(certificates.load_mode().is_err_and(|why| why.contains("often") && why.contains(MODE_FILE)));
    }

    #[test]
    fn a_key_is_created_once_with_private_permissions() {
        use std::os::unix::fs::PermissionsExt as _;
        let dir = tempfile::tempdir().unwrap();
        let certificates = Certificates::in_data_dir(dir.path());
        let first = certificates.load_or_create_key().unwrap();
        assert_eq!(certificates.load_or_create_key().unwrap().public_key_raw(), first.public_key_raw());
        let mode = |path: &Path| std::fs::metadata(path).unwrap().permissions().mode() & 0o777;
        assert_eq!((mode(certificates.dir()), mode(&certificates.dir().join(SERVER_KEY))), (0o700, 0o600));
    }
}
