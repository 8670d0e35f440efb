//! The wrapping keys of this client. The key file is read again every second, so a key can be added or retired without
//! a restart.
//!
//! A file that has become unreadable or malformed changes nothing: the keys that were read last stay in use.

use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use pflex_common::shutdown::Shutdown;
use pflex_common::{
    compat::NO_KEY,
    volume_wrapping_keys::{KeyError, KeyRing, VolumeKey},
};
use tracing::{info, warn};

const RELOAD_INTERVAL: Duration = Duration::from_secs(1);

/// The keys from `volume_key_file` that decrypt the data keys of encrypted volumes. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct WrappingKeys {
    path: Option<PathBuf>,
    loaded: Arc<Mutex<Loaded>>,
}

#[derive(Debug, Default)]
struct Loaded {
    ring: KeyRing,
    /// Why the last reload of the SDC's `volume_key_file` failed.
    error: Option<String>,
}

impl WrappingKeys {
    pub(super) fn load(path: Option<PathBuf>) -> Result<Self, KeyError> {
        let ring = path.as_deref().map(KeyRing::load).transpose()?.unwrap_or_default();
        Ok(Self { path, loaded: Arc::new(Mutex::new(Loaded { ring, error: None })) })
    }

    /// Reloads the SDC's wrapping keys for encrypted volumes from their file periodically until `shutdown`.
    pub(super) async fn reload_periodically(self, shutdown: Shutdown) {
        while self.path.is_some() && shutdown.run_until_cancelled(tokio::time::sleep(RELOAD_INTERVAL)).await.is_some() {
            shutdown.run_until_cancelled(self.reload()).await;
        }
    }

    pub(super) async fn reload(&self) {
        let Some(path) = self.path.clone() else { return };
        // A key file that is a pipe can be read only once, so it is not reloaded.
        let is_pipe = |path: &PathBuf| path.metadata().is_ok_and(|metadata| !metadata.is_file());
        let read = tokio::task::spawn_blocking(move || (!is_pipe(&path)).then(|| KeyRing::load(&path)));
        let Ok(Some(read)) = read.await else { return };
        let mut loaded = self.lock();
        match read {
            Ok(ring) => {
                if ring.fingerprints() != loaded.ring.fingerprints() {
                    info!(keys = ring.fingerprints().len(), "volume key file reloaded");
                }
                *loaded = Loaded { ring, error: None };
            }
            Err(error) => {
                if loaded.error.replace(error.to_string()).is_none() {
                    warn!(%error, "cannot reload the volume key file; the previous keys stay in use");
                }
            }
        }
    }

    /// Decrypts an encrypted volume's data key, or says why this client cannot and what to do.
    pub(super) fn unwrap(&self, wrapped: &[u8]) -> Result<VolumeKey, String> {
        if self.path.is_none() {
            return Err(format!(
                "the volume is encrypted, and {NO_KEY}; set `volume_key_file` in the client's configuration"
            ));
        }
        let loaded = self.lock();
        loaded.ring.unwrap(wrapped).map_err(|wrong| match &loaded.error {
            None => format!("{wrong} than those in this client's `volume_key_file`; add the right key to that file"),
            Some(error) => format!("{wrong} than those that this client has loaded; fix its key file: {error}"),
        })
    }

    /// Whether one of the keys decrypts this volume key.
    pub fn opens(&self, wrapped: &[u8]) -> bool {
        self.lock().ring.unwrap(wrapped).is_ok()
    }

    /// Whether the client has a key file.
    pub fn has_file(&self) -> bool {
        self.path.is_some()
    }

    pub(super) fn fingerprints(&self) -> Vec<u64> {
        self.lock().ring.fingerprints()
    }

    fn lock(&self) -> MutexGuard<'_, Loaded> {
        self.loaded.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use pflex_common::{compat::WRONG_KEY, volume_wrapping_keys::ClientKey};

    use super::*;

    #[tokio::test]
    async fn a_reload_adds_and_retires_keys_and_a_broken_file_keeps_them() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let write = |text: String| std::fs::write(file.path(), text).unwrap();
        let [(a, wrapped_a), (b, wrapped_b)] = ["a", "b"].map(|digit| {
            write(digit.repeat(64));
            (digit.repeat(64), ClientKey::load(file.path()).unwrap().new_volume_key().unwrap())
        });
        let keys = WrappingKeys::load(Some(file.path().to_owned())).unwrap();
        let opens = || (keys.unwrap(&wrapped_a).is_ok(), keys.unwrap(&wrapped_b).is_ok());
        assert_eq!(opens(), (false, true));
        for (text, expected) in [(format!("{a}\n{b}\n"), (true, true)), (a, (true, false)), ("x".into(), (true, false))]
        {
            write(text);
            keys.reload().await;
            assert_eq!(opens(), expected);
        }
        let why = keys.unwrap(&wrapped_b).unwrap_err();
        assert!(why.contains(WRONG_KEY) && why.contains("line 1"), "{why}");
        assert!(WrappingKeys::default().unwrap(&wrapped_a).unwrap_err().contains(NO_KEY));
    }
}
