//! The certificates that a process has from its cluster's own authority: files in its data directory, and a new certificate in
//! time, while it runs.
//!
//! The key stays the same, so that no crash can leave a certificate beside another's key.

use std::{
    fs::DirBuilder,
    io,
    os::unix::fs::DirBuilderExt as _,
    path::{Path, PathBuf},
    time::Duration,
};

use pflex_common::{
    clock::wall_ms,
    durable::{self, DurableError},
    mdm::{MdmClient, MdmError, Patience},
    net::{
        Endpoint,
        identity::{self, Encryption},
    },
    tls::{AUTHORITY, SERVER_CERTIFICATE, SERVER_KEY, TlsError},
};
use pflex_proto::pb::{self, AuthoritiesRequest, RenewRequest, joining_client::JoiningClient};
use rcgen::{KeyPair, PKCS_ECDSA_P256_SHA256};

/// In a data directory.
const DIR: &str = "tls";
/// How far the process is with its encryption, if no configuration says it: a word of [`Encryption`], or [`NONE`].
const MODE: &str = "mode";
const NONE: &str = "none";
/// When the next certificate is due, in milliseconds of the wall clock.
pub const DUE: &str = "renew-at";
/// The clock may be set while this waits.
const LOOK_EVERY: Duration = Duration::from_secs(600);
/// After a try that failed: a third of the certificate's life is left.
const RETRY: Duration = Duration::from_secs(60);
/// By then all processes that run have looked.
const OTHERS_FOLLOW: Duration = Duration::from_secs(3_600);
const PATIENCE: Duration = Duration::from_secs(30);

/// Why a key or a certificate cannot be read or written.
#[derive(Debug, thiserror::Error)]
pub enum CertificateError {
    /// What was tried, and the system's answer.
    #[error("{0}: {1}")]
    Io(String, io::Error),
    /// The file holds no key.
    #[error("key {0}: {1}")]
    Key(PathBuf, rcgen::Error),
    /// A file could not be replaced.
    #[error("{0}: {reason}", reason = .0.io())]
    Unwritten(#[from] DurableError),
}

/// Why there is no new certificate yet.
#[derive(Debug, thiserror::Error)]
enum RenewError {
    #[error("the key is none: {0}")]
    Key(String),
    #[error(transparent)]
    Mdm(#[from] MdmError),
    #[error(transparent)]
    File(#[from] DurableError),
    #[error(transparent)]
    Tls(#[from] TlsError),
}

/// Where they are.
#[derive(Clone, Debug)]
pub struct Certificates(PathBuf);

impl Certificates {
    /// At their usual place in a data directory.
    pub fn in_data_dir(dir: &Path) -> Self {
        Self(dir.join(DIR))
    }

    /// In this directory itself.
    pub const fn at(dir: PathBuf) -> Self {
        Self(dir)
    }

    /// The directory.
    pub fn dir(&self) -> &Path {
        &self.0
    }

    /// The process's key, made if there is none.
    pub fn own_key(&self) -> Result<KeyPair, CertificateError> {
        let made = DirBuilder::new().recursive(true).mode(0o700).create(&self.0);
        made.map_err(|error| CertificateError::Io(format!("make {}", self.0.display()), error))?;
        let path = self.0.join(SERVER_KEY);
        let broken = |error| CertificateError::Key(path.clone(), error);
        if path.exists() {
            let text = std::fs::read_to_string(&path)
                .map_err(|error| CertificateError::Io(format!("read {}", path.display()), error))?;
            return KeyPair::from_pem(&text).map_err(broken);
        }
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(broken)?;
        durable::replace_private(&path, key.serialize_pem().as_bytes())?;
        Ok(key)
    }

    /// Keeps what the cluster has given.
    pub fn write(&self, given: &pb::Certificates) -> Result<(), CertificateError> {
        Ok(self.keep(given)?)
    }

    pub(crate) fn keep(&self, given: &pb::Certificates) -> Result<(), DurableError> {
        durable::replace_private(&self.0.join(AUTHORITY), given.authorities.as_bytes())?;
        // A console shows nothing.
        if given.chain.is_empty() {
            return Ok(());
        }
        durable::replace_private(&self.0.join(SERVER_CERTIFICATE), given.chain.as_bytes())?;
        durable::replace_private(&self.0.join(DUE), due(wall_ms(), given.valid_ms).to_string().as_bytes())
    }

    /// How far the process went while it ran; none: it speaks plain text.
    pub(crate) fn taken(&self) -> Result<Option<Encryption>, String> {
        let path = self.0.join(MODE);
        let text = durable::read_if_exists(&path).map_err(|error| format!("{error}: {}", error.io()))?;
        match text.as_deref().map(String::from_utf8_lossy).as_deref().map(str::trim) {
            None | Some(NONE) => Ok(None),
            Some(word) => word.parse().map(Some).map_err(|error| format!("{}: {error}", path.display())),
        }
    }

    /// It goes there, also at its next start.
    pub(crate) fn take(&self, encryption: Option<Encryption>) -> Result<(), DurableError> {
        let word = encryption.map_or(NONE, Encryption::word);
        durable::replace_private(&self.0.join(MODE), format!("{word}\n").as_bytes())
    }

    /// Has the process use them from now on, as far as that. Others ask a console for nothing, so it only has to know them.
    pub(crate) fn assume(&self, encryption: Option<Encryption>, is_console: bool) -> Result<(), TlsError> {
        match encryption {
            None => identity::forget(),
            Some(encryption) if is_console => identity::trust_for(&self.0, encryption)?,
            Some(encryption) => identity::assume(&self.0, encryption)?,
        }
        Ok(())
    }

    /// Gets a new certificate whenever one is due, as long as the process runs. `dir` is of another kind if the process names
    /// certificates that somebody brought: those are left alone.
    pub(crate) async fn keep_new(dir: PathBuf, kind: &'static str, mdm: Vec<Endpoint>) {
        if identity::own().is_none() || mdm.is_empty() {
            return;
        }
        let (here, client) = (Self(dir), MdmClient::new(kind, mdm.clone()));
        // With connections of its own, which show the certificate to an MDM on the same host, too.
        let showing = MdmClient::new(kind, mdm);
        let mut shown = here.shown();
        loop {
            // A process beside this one may have the same certificate, and have got the next one.
            let now = here.shown();
            if now != shown && identity::renew(&here.0).is_ok() {
                shown = now;
            }
            let wait = match here.due_in(wall_ms()) {
                Duration::ZERO => match here.renew(&showing).await {
                    Ok(()) => {
                        tracing::info!("this process has a new certificate");
                        LOOK_EVERY
                    }
                    Err(error) => {
                        tracing::warn!(%error, "the cluster gave no new certificate; trying again");
                        RETRY
                    }
                },
                wait => match here.follow(&client).await {
                    Ok(()) => wait.min(LOOK_EVERY),
                    Err(error) => {
                        tracing::warn!(%error, "the cluster did not say whom its processes trust; trying again");
                        RETRY
                    }
                },
            };
            tokio::time::sleep(wait).await;
        }
    }

    fn shown(&self) -> Option<Vec<u8>> {
        std::fs::read(self.0.join(SERVER_CERTIFICATE)).ok()
    }

    /// Trusts whom the cluster trusts. A certificate of a new authority comes later, when the others trust it, too.
    async fn follow(&self, client: &MdmClient) -> Result<(), RenewError> {
        let asked = client.read(Patience::within(PATIENCE), |connection| async move {
            JoiningClient::new(connection).authorities(AuthoritiesRequest { stale: true }).await
        });
        let trusted: String = asked.await?.authorities.into_iter().map(|authority| authority.certificate).collect();
        let path = self.0.join(AUTHORITY);
        if trusted.is_empty() || durable::read_if_exists(&path)?.as_deref() == Some(trusted.as_bytes()) {
            return Ok(());
        }
        self.trust(&trusted, wall_ms())?;
        identity::renew(&self.0)?;
        tracing::info!("this process trusts the authorities that the cluster trusts now");
        Ok(())
    }

    /// When the certificate is due comes first: after a crash in between the authorities are written again, and with them in place
    /// nothing would bring the certificate forward any more.
    fn trust(&self, authorities: &str, now_ms: u64) -> Result<(), DurableError> {
        let wait = u64::try_from(self.due_in(now_ms).min(OTHERS_FOLLOW).as_millis()).unwrap_or_default();
        durable::replace_private(&self.0.join(DUE), now_ms.saturating_add(wait).to_string().as_bytes())?;
        durable::replace_private(&self.0.join(AUTHORITY), authorities.as_bytes())
    }

    /// One whose time is not known is due.
    fn due_in(&self, now_ms: u64) -> Duration {
        let text = std::fs::read_to_string(self.0.join(DUE)).unwrap_or_default();
        Duration::from_millis(text.trim().parse::<u64>().unwrap_or(0).saturating_sub(now_ms))
    }

    async fn renew(&self, client: &MdmClient) -> Result<(), RenewError> {
        let wrong = |error: String| RenewError::Key(error);
        let text = std::fs::read_to_string(self.0.join(SERVER_KEY)).map_err(|error| wrong(error.to_string()))?;
        let key = KeyPair::from_pem(&text).map_err(|error| wrong(error.to_string()))?;
        let public_key = key.public_key_raw().to_vec();
        let given = identity::showing(client.read(Patience::within(PATIENCE), |connection| {
            let request = RenewRequest { public_key: public_key.clone() };
            async move { JoiningClient::new(connection).renew(request).await }
        }));
        self.keep(&given.await?)?;
        Ok(identity::renew(&self.0)?)
    }
}

/// At two thirds of its life.
const fn due(now_ms: u64, valid_ms: u64) -> u64 {
    now_ms.saturating_add(valid_ms / 3 * 2)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_certificate_is_due_at_two_thirds_of_its_life_and_one_of_unknown_age_at_once() {
        let dir = tempfile::tempdir().unwrap();
        let here = Certificates::in_data_dir(dir.path());
        assert_eq!(here.due_in(1), Duration::ZERO);
        here.own_key().unwrap();
        let given = pb::Certificates { chain: "c".into(), authorities: "a".into(), valid_ms: 90_000 };
        let before = wall_ms();
        here.write(&given).unwrap();
        let left = u64::try_from(here.due_in(before).as_millis()).unwrap();
        assert!((60_000..=60_000 + wall_ms() - before).contains(&left), "{left}");
        assert_eq!(here.due_in(due(wall_ms(), 90_000)), Duration::ZERO);
    }

    #[test]
    fn who_cannot_write_the_new_authorities_has_its_certificate_brought_forward_already() {
        let dir = tempfile::tempdir().unwrap();
        let here = Certificates::in_data_dir(dir.path());
        here.own_key().unwrap();
        let month = 30 * 86_400_000;
        here.write(&pb::Certificates { chain: "c".into(), authorities: "a".into(), valid_ms: month }).unwrap();
        std::fs::remove_file(here.dir().join(AUTHORITY)).unwrap();
        // No file can replace it: as if the process had ended there.
        std::fs::create_dir(here.dir().join(AUTHORITY)).unwrap();
        let now = wall_ms();
        here.trust("b", now).unwrap_err();
        assert_eq!(here.due_in(now), OTHERS_FOLLOW);
    }

    #[test]
    fn how_far_a_process_went_is_known_at_its_next_start() {
        let dir = tempfile::tempdir().unwrap();
        let here = Certificates::in_data_dir(dir.path());
        assert_eq!(here.taken(), Ok(None));
        here.own_key().unwrap();
        for stage in [Some(Encryption::Accept), Some(Encryption::Use), Some(Encryption::Require), None] {
            here.take(stage).unwrap();
            assert_eq!(here.taken(), Ok(stage));
        }
        std::fs::write(here.dir().join(MODE), "often").unwrap();
        assert!(here.taken().is_err_and(|why| why.contains("often") && why.contains(MODE)));
    }

    #[test]
    fn a_key_is_made_once_and_is_its_owners_alone() {
        use std::os::unix::fs::PermissionsExt as _;
        let dir = tempfile::tempdir().unwrap();
        let here = Certificates::in_data_dir(dir.path());
        let first = here.own_key().unwrap();
        assert_eq!(here.own_key().unwrap().public_key_raw(), first.public_key_raw());
        let mode = |path: &Path| std::fs::metadata(path).unwrap().permissions().mode() & 0o777;
        assert_eq!((mode(here.dir()), mode(&here.dir().join(SERVER_KEY))), (0o700, 0o600));
    }
}
