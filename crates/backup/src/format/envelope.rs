//! The envelope of a record: magic, version, encryption flag, [salt], payload, [tag], CRC32C.

use bytes::Bytes;

use super::{VERSION, encryption::RepositoryKey};
use crate::{Error, Result};

const MAGIC: &[u8; 8] = b"PFLEXREP";
const SALT_BYTES: usize = 32;

pub(crate) fn seal(key: Option<&RepositoryKey>, object: &str, mut payload: Vec<u8>) -> Bytes {
    let mut sealed = [MAGIC.as_slice(), &[VERSION, key.is_some().into()]].concat();
    if let Some(key) = key {
        // The generation is replaced, so the object's name alone would repeat a nonce.
        let salt: [u8; SALT_BYTES] = rand::random();
        sealed.extend(salt);
        let tag = key.for_object(object, &salt).seal(0, &mut payload);
        payload.extend(tag);
    }
    sealed.extend(payload);
    sealed.extend(checksum(object, &sealed));
    sealed.into()
}

pub(crate) fn open(key: Option<&RepositoryKey>, object: &str, sealed: &[u8]) -> Result<Bytes> {
    let damaged = |cause: &str| Error::damaged(format!("object {object} {cause}"));
    let content = sealed.split_last_chunk().filter(|(content, crc)| checksum(object, content) == **crc);
    let content = content.and_then(|(content, _)| content.strip_prefix(MAGIC));
    match (content.ok_or_else(|| damaged("is corrupt (checksum mismatch)"))?, key) {
        ([VERSION, 0, payload @ ..], None) => Ok(Bytes::copy_from_slice(payload)),
        ([VERSION, 1, rest @ ..], Some(key)) if rest.len() >= SALT_BYTES => {
            let salt = &rest[..SALT_BYTES];
            let mut payload = rest[SALT_BYTES..].to_vec();
            let length = key.for_object(object, salt).open(0, &mut payload);
            payload.truncate(length.ok_or_else(|| damaged("was altered, or encrypted with another key"))?);
            Ok(payload.into())
        }
        ([VERSION, ..], _) => Err(damaged("does not match the target's encryption")),
        _ => Err(damaged("has a format that this release cannot read")),
    }
}

/// Covers the object's key too, which detects a record that was copied to another name.
fn checksum(object: &str, content: &[u8]) -> [u8; 4] {
    crc32c::crc32c_append(crc32c::crc32c(object.as_bytes()), content).to_le_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_flipped_bit_another_name_and_another_key_are_detected() {
        let keys = [&[][..], &[1; 32], &[2; 32]].map(|key| RepositoryKey::new(key).unwrap());
        for (index, key) in keys.iter().enumerate() {
            let sealed = seal(key.as_ref(), "a", b"payload".to_vec());
            for (other_index, other) in keys.iter().enumerate() {
                let expected = (index == other_index).then_some(Bytes::from("payload"));
                assert_eq!(open(other.as_ref(), "a", &sealed).ok(), expected);
            }
            assert!(open(key.as_ref(), "b", &sealed).is_err());
            for bit in 0..sealed.len() * 8 {
                let mut flipped = sealed.to_vec();
                flipped[bit / 8] ^= 1 << (bit % 8);
                assert!(open(key.as_ref(), "a", &flipped).is_err());
                assert!(open(key.as_ref(), "a", &sealed[..bit / 8]).is_err());
            }
        }
    }
}
