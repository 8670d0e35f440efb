//! AES-256-GCM under keys that are derived for each object from the repository's key.

use ring::{
    aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey},
    hkdf::{self, HKDF_SHA256},
};

use crate::{Error, Result};

pub(crate) const TAG_BYTES: usize = 16;

/// The user's key.
#[derive(Clone)]
pub(crate) struct RepositoryKey(hkdf::Prk);

/// The key of one object. A nonce is an offset in the object, so a key must never seal two versions of one.
pub(crate) struct ObjectKey<'a> {
    key: LessSafeKey,
    object: &'a str,
}

impl RepositoryKey {
    /// `None` for an empty key.
    pub(crate) fn new(key: &[u8]) -> Result<Option<Self>> {
        match key.len() {
            0 => Ok(None),
            32 => Ok(Some(Self(hkdf::Salt::new(HKDF_SHA256, b"pflex backup 1").extract(key)))),
            other => Err(Error::permanent(format!("the target's encryption key has {other} bytes, but needs 32"))),
        }
    }

    /// Identifies the key without revealing it.
    pub(crate) fn check_value(&self) -> [u8; 32] {
        self.derive(&[b"key check"])
    }

    /// `salt` is empty for packs, whose names are random and never reused.
    pub(crate) fn for_object<'a>(&self, object: &'a str, salt: &[u8]) -> ObjectKey<'a> {
        let info = [b"object ", object.as_bytes(), b"\0", salt];
        let key: UnboundKey = self.0.expand(&info, &AES_256_GCM).expect("HKDF can derive 32 bytes").into();
        ObjectKey { key: LessSafeKey::new(key), object }
    }

    fn derive(&self, info: &[&[u8]]) -> [u8; 32] {
        let mut output = [0; 32];
        self.0.expand(info, HKDF_SHA256).and_then(|okm| okm.fill(&mut output)).expect("HKDF can derive 32 bytes");
        output
    }
}

impl ObjectKey<'_> {
    /// Encrypts in place, and returns the tag.
    pub(crate) fn seal(&self, offset: u32, data: &mut [u8]) -> Vec<u8> {
        let tag = self.key.seal_in_place_separate_tag(nonce(offset), Aad::from(self.object), data);
        tag.expect("a frame is below the limit of GCM").as_ref().to_vec()
    }

    /// Decrypts data that ends in its tag, and returns the length of the plaintext.
    pub(crate) fn open(&self, offset: u32, data: &mut [u8]) -> Option<usize> {
        self.key.open_in_place(nonce(offset), Aad::from(self.object), data).ok().map(|plaintext| plaintext.len())
    }
}

fn nonce(offset: u32) -> Nonce {
    let mut nonce = [0; 12];
    nonce[8..].copy_from_slice(&offset.to_be_bytes());
    Nonce::assume_unique_for_key(nonce)
}
