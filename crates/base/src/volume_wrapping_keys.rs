//! Client-held wrapping keys for the data keys of encrypted volumes. Servers never see them.
//!
//! A key file has one key of 64 hexadecimal digits on each line, and only its owner can read it. The first key wraps
//! new volume keys; all of them unwrap. Each volume has a key of its own, which the cluster keeps in wrapped form:
//! nonce (12 bytes), the key under AES-256-GCM, tag (16 bytes).

use std::{
    fmt, fs, io,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
};

use ring::{
    aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey},
    hmac,
    rand::{SecureRandom as _, SystemRandom},
};
use zeroize::Zeroizing;

use crate::compat::WRONG_KEY;
use crate::input::text_file;

/// The size of a volume's data key: two AES-256 keys, as XTS takes them.
pub const VOLUME_KEY_BYTES: usize = 64;
/// Maximum keys in one key file, because every health report of a client carries their fingerprints.
pub const MAX_KEYS: usize = 32;
const CLIENT_KEY_BYTES: usize = 32;
/// Associated data for domain separation: nothing else sealed with this key can pass as a volume key.
const PURPOSE: &[u8] = b"pflex volume key 1";

/// The key that encrypts a volume's data, zeroed on drop.
pub type VolumeKey = Zeroizing<[u8; VOLUME_KEY_BYTES]>;

/// Failure to load, generate or unwrap a key for volume encryption.
#[derive(Debug, thiserror::Error)]
pub enum KeyError {
    /// The client's file of volume encryption wrapping keys cannot be read.
    #[error("cannot read the volume key file {path}: {source}")]
    File {
        /// The file of volume encryption wrapping keys that cannot be read.
        path: PathBuf,
        /// The operating system's error from reading the file of volume encryption wrapping keys.
        source: io::Error,
    },
    /// The file of volume encryption wrapping keys is accessible to users other than its owner.
    #[error("{path} has mode {mode:o}, so others can read it; run `chmod 600 {path}`")]
    Mode {
        /// The file of volume encryption wrapping keys whose permissions are too open.
        path: PathBuf,
        /// The overly open permission bits of the file of volume encryption wrapping keys.
        mode: u32,
    },
    /// The file of volume encryption wrapping keys has an invalid line, or no key at all.
    #[error("{path}, line {line}: invalid key; a key has 64 hexadecimal digits, as from `openssl rand -hex 32`")]
    Malformed {
        /// The malformed file of volume encryption wrapping keys.
        path: PathBuf,
        /// The number, from 1, of the first invalid line in the file of volume encryption wrapping keys.
        line: usize,
    },
    /// The file of volume encryption wrapping keys has more than [`MAX_KEYS`] keys.
    #[error("{path} has more than {MAX_KEYS} keys; remove those that no volume uses")]
    TooMany {
        /// The file of volume encryption wrapping keys that has too many keys.
        path: PathBuf,
    },
    /// The volume's encryption key cannot be unwrapped, because it was wrapped with a different client key.
    #[error("the volume's {WRONG_KEY}")]
    WrongKey,
    /// The system's random number generator failed during key generation or wrapping.
    #[error("the system's random number generator failed")]
    Random,
}

/// The keys with which a client wraps volume encryption keys, in the order of its key file.
#[derive(Debug, Default)]
pub struct KeyRing(Vec<ClientKey>);

impl KeyRing {
    /// Reads a key file. Empty lines and comments from `#` on are skipped; at least one key must remain.
    ///
    /// # Errors
    /// See [`KeyError`].
    pub fn load(path: &Path) -> Result<Self, KeyError> {
        let failed = |source| KeyError::File { path: path.to_owned(), source };
        let text = text_file::read(path).map_err(failed)?;
        let mode = fs::metadata(path).map_err(failed)?.permissions().mode() & 0o777;
        if mode & 0o077 != 0 {
            return Err(KeyError::Mode { path: path.to_owned(), mode });
        }
        Self::parse(&text, path)
    }

    /// Parses the text of a key file. Errors call it `path`.
    ///
    /// # Errors
    /// See [`KeyError`].
    pub fn parse(text: &str, path: &Path) -> Result<Self, KeyError> {
        let malformed = |line| KeyError::Malformed { path: path.to_owned(), line };
        let mut keys = Vec::new();
        for (number, line) in (1..).zip(text.lines()) {
            // Files that were concatenated may have a byte order mark on any line.
            let digits = line.split('#').next().unwrap_or_default().trim_start_matches('\u{feff}').trim();
            if !digits.is_empty() {
                keys.push(ClientKey::parse(digits).ok_or_else(|| malformed(number))?);
            }
        }
        match keys.len() {
            0 => Err(malformed(1)),
            1..=MAX_KEYS => Ok(Self(keys)),
            _ => Err(KeyError::TooMany { path: path.to_owned() }),
        }
    }

    /// Appends the wrapping keys of another key file to this key ring.
    pub fn append(&mut self, other: Self) {
        self.0.extend(other.0);
    }

    /// The key that wraps new volume keys; none only in the default, empty ring.
    pub fn first(&self) -> Option<&ClientKey> {
        self.0.first()
    }

    /// The key of a volume, by whichever key wrapped it.
    ///
    /// # Errors
    /// When none of these keys did.
    pub fn unwrap(&self, wrapped: &[u8]) -> Result<VolumeKey, KeyError> {
        self.0.iter().find_map(|key| key.unwrap(wrapped).ok()).ok_or(KeyError::WrongKey)
    }

    /// The [`ClientKey::fingerprint`] of each wrapping key in this key ring.
    pub fn fingerprints(&self) -> Vec<u64> {
        self.0.iter().map(ClientKey::fingerprint).collect()
    }
}

/// A client-held key that wraps (encrypts) the data keys of volumes.
pub struct ClientKey {
    key: LessSafeKey,
    fingerprint: u64,
}

impl fmt::Debug for ClientKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ClientKey { .. }")
    }
}

impl ClientKey {
    /// The first key of a key file.
    ///
    /// # Errors
    /// See [`KeyError`].
    pub fn load(path: &Path) -> Result<Self, KeyError> {
        KeyRing::load(path).map(|mut ring| ring.0.swap_remove(0))
    }

    fn parse(digits: &str) -> Option<Self> {
        if digits.len() != 2 * CLIENT_KEY_BYTES || !digits.bytes().all(|digit| digit.is_ascii_hexdigit()) {
            return None;
        }
        let mut key = Zeroizing::new([0; CLIENT_KEY_BYTES]);
        for (byte, at) in key.iter_mut().zip((0..).step_by(2)) {
            *byte = u8::from_str_radix(&digits[at..at + 2], 16).ok()?;
        }
        let digest = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &*key), b"pflex key fingerprint 1");
        let fingerprint = u64::from_be_bytes(*digest.as_ref().first_chunk()?);
        Some(Self { key: LessSafeKey::new(UnboundKey::new(&AES_256_GCM, &*key).ok()?), fingerprint })
    }

    /// Returns a hash that tells a client's wrapping keys apart without revealing them.
    pub const fn fingerprint(&self) -> u64 {
        self.fingerprint
    }

    /// A new volume's key, wrapped for the cluster.
    ///
    /// # Errors
    /// When the system has no random numbers.
    pub fn new_volume_key(&self) -> Result<Vec<u8>, KeyError> {
        let mut key = Zeroizing::new([0; VOLUME_KEY_BYTES]);
        SystemRandom::new().fill(&mut *key).map_err(|_| KeyError::Random)?;
        self.wrap(&key)
    }

    /// A volume's key, wrapped for the cluster.
    ///
    /// # Errors
    /// When the system has no random numbers.
    pub fn wrap(&self, key: &VolumeKey) -> Result<Vec<u8>, KeyError> {
        let mut key = Zeroizing::new(key.to_vec());
        let mut nonce = [0; NONCE_LEN];
        SystemRandom::new().fill(&mut nonce).map_err(|_| KeyError::Random)?;
        let nonce_of = Nonce::assume_unique_for_key(nonce);
        let aad = Aad::from(PURPOSE);
        let tag = self.key.seal_in_place_separate_tag(nonce_of, aad, &mut key).map_err(|_| KeyError::Random)?;
        Ok([nonce.as_slice(), &key, tag.as_ref()].concat())
    }

    /// The key of a volume.
    ///
    /// # Errors
    /// When it was wrapped with another key, or is damaged.
    pub fn unwrap(&self, wrapped: &[u8]) -> Result<VolumeKey, KeyError> {
        let (nonce, sealed) = wrapped.split_first_chunk::<NONCE_LEN>().ok_or(KeyError::WrongKey)?;
        let mut sealed = Zeroizing::new(sealed.to_vec());
        let nonce = Nonce::assume_unique_for_key(*nonce);
        let opened = self.key.open_in_place(nonce, Aad::from(PURPOSE), &mut sealed).map_err(|_| KeyError::WrongKey)?;
        <[u8; VOLUME_KEY_BYTES]>::try_from(&*opened).map(Zeroizing::new).map_err(|_| KeyError::WrongKey)
    }
}

/// Identifies a wrapped key by the start of its random nonce.
pub fn wrapped_id(wrapped: &[u8]) -> u64 {
    wrapped.first_chunk().map_or(0, |start| u64::from_le_bytes(*start))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(digit: char) -> ClientKey {
        ClientKey::parse(&digit.to_string().repeat(64)).unwrap()
    }

    #[test]
    fn only_the_key_that_wrapped_a_volumes_key_unwraps_it() {
        let wrapped = key('a').new_volume_key().unwrap();
        let volume = key('a').unwrap(&wrapped).unwrap();
        assert_ne!(*volume, [0; VOLUME_KEY_BYTES]);
        assert!(!wrapped.windows(16).any(|part| volume.windows(16).any(|other| part == other)));
        assert_ne!(*key('a').unwrap(&key('a').new_volume_key().unwrap()).unwrap(), *volume, "each has its own");
        assert!(matches!(key('b').unwrap(&wrapped), Err(KeyError::WrongKey)));
        for at in 0..wrapped.len() {
            let mut damaged = wrapped.clone();
            damaged[at] ^= 1;
            assert!(key('a').unwrap(&damaged).is_err(), "byte {at} changed unseen");
            assert!(key('a').unwrap(&wrapped[..at]).is_err());
        }
    }

    fn load(bytes: impl AsRef<[u8]>) -> Result<KeyRing, KeyError> {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(file.path(), bytes).unwrap();
        KeyRing::load(file.path())
    }

    #[test]
    fn every_key_of_a_file_unwraps_and_the_first_one_wraps() {
        let a = "a".repeat(64);
        let b = "b".repeat(64);
        let ring = load(format!("# since March\n{b}\n\n{a} # retired\n")).unwrap();
        assert_eq!(ring.fingerprints(), [key('b').fingerprint(), key('a').fingerprint()]);
        assert_ne!(key('a').fingerprint(), key('b').fingerprint());
        let old = key('a').new_volume_key().unwrap();
        let new = ring.first().unwrap().wrap(&ring.unwrap(&old).unwrap()).unwrap();
        assert_eq!(*key('b').unwrap(&new).unwrap(), *key('a').unwrap(&old).unwrap());
        assert!(key('a').unwrap(&new).is_err());
        assert!(matches!(ring.unwrap(&key('c').new_volume_key().unwrap()), Err(KeyError::WrongKey)));
        assert!(matches!(load(format!("{a}\n{a}{b}\n")), Err(KeyError::Malformed { line: 2, .. })));
        assert!(matches!(load(format!("{a}\n").repeat(MAX_KEYS + 1)), Err(KeyError::TooMany { .. })));
    }

    #[test]
    fn a_key_file_is_read_as_editors_save_it() {
        let a = "A".repeat(64);
        let b = "b".repeat(64);
        let texts = [format!("{a}\n{b}"), format!("{a} \n\u{feff}{b}\n\n")];
        let read = texts.iter().flat_map(|text| text_file::encodings(text)).map(|it| load(it).unwrap().fingerprints());
        assert_eq!(read.collect::<Vec<_>>(), [[key('a').fingerprint(), key('b').fingerprint()]; 18]);
    }

    #[test]
    fn a_file_that_others_can_read_or_that_is_no_key_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("key");
        let write = |text: &str, mode| {
            fs::write(&path, text).unwrap();
            fs::set_permissions(&path, fs::Permissions::from_mode(mode)).unwrap();
            ClientKey::load(&path)
        };
        assert!(matches!(ClientKey::load(&path), Err(KeyError::File { .. })));
        assert!(write(&format!("{}\n", "0f".repeat(32)), 0o600).is_ok());
        assert!(matches!(write(&"0f".repeat(32), 0o640), Err(KeyError::Mode { mode: 0o640, .. })));
        for wrong in ["", "0f", &"0g".repeat(32), &"é".repeat(32)] {
            assert!(matches!(write(wrong, 0o600), Err(KeyError::Malformed { .. })), "{wrong:?}");
        }
    }
}
