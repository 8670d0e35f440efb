//! Client-side encryption of volumes: data is encrypted before it is sent to the cluster, and decrypted on return.
//!
//! AES-256-XTS over sectors of 512 bytes, numbered from the start of the volume. A sector that is all zeros in the
//! cluster reads as zeros: it was never written, or was zeroed by a TRIM or WRITE_ZEROES, which pass through unchanged.
//! A written sector encrypts to zeros with probability 2^-4096. So servers learn which sectors are empty, and nothing
//! else.

use std::fmt;

use aes::{Aes256, cipher::KeyInit as _};
use bytes::{Bytes, BytesMut};
use pflex_common::volume_wrapping_keys::{VOLUME_KEY_BYTES, VolumeKey};
use pflex_proto::ids::{ByteCount, ByteOffset};
use xts_mode::{Xts128, get_tweak_default};

use crate::block::{ByteRange, IoError, Payload, Piece};

/// The unit of encryption, and so the least that a client may read or write.
pub(crate) const SECTOR: u32 = 512;
const SECTOR_BYTES: usize = SECTOR as usize;

/// Encrypts and decrypts one volume.
pub struct VolumeCipher(Xts128<Aes256>);

impl fmt::Debug for VolumeCipher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("VolumeCipher { .. }")
    }
}

impl VolumeCipher {
    /// Creates a cipher from the volume's data key.
    pub fn new(key: &VolumeKey) -> Self {
        let (halves, _) = key.as_chunks::<{ VOLUME_KEY_BYTES / 2 }>();
        let data = Aes256::new((&halves[0]).into());
        let tweak = Aes256::new((&halves[1]).into());
        Self(Xts128::new(data, tweak))
    }

    /// Checks that the range is sector-aligned.
    ///
    /// # Errors
    /// [`IoError::Invalid`]: the client was told the size of a sector when it opened the volume.
    pub fn check_alignment(&self, ByteRange { offset, length }: ByteRange) -> Result<(), IoError> {
        let is_aligned = |value: u64| value.is_multiple_of(SECTOR.into());
        if is_aligned(offset.0) && is_aligned(length.0) {
            return Ok(());
        }
        let what = format!("an encrypted volume is read and written in whole sectors of {SECTOR} bytes");
        Err(IoError::Invalid(what))
    }

    /// Encrypts `data` for storage at `offset`.
    ///
    /// # Errors
    /// See [`check_alignment`](Self::check_alignment).
    pub fn encrypt(&self, offset: ByteOffset, data: Bytes) -> Result<Bytes, IoError> {
        self.check_alignment(ByteRange { offset, length: ByteCount(data.len() as u64) })?;
        // Encrypt in place only if the buffer is not shared; otherwise copy it.
        let mut ciphertext = data.try_into_mut().unwrap_or_else(|shared| BytesMut::from(&shared[..]));
        let first = offset.0 / u64::from(SECTOR);
        self.0.encrypt_area(&mut ciphertext, SECTOR_BYTES, first.into(), get_tweak_default);
        Ok(ciphertext.freeze())
    }

    /// Decrypts the data read from `offset` of an encrypted volume.
    pub fn decrypt(&self, offset: ByteOffset, stored: Payload) -> Payload {
        let mut at = offset.0;
        let pieces: Vec<Piece> = stored
            .into_pieces()
            .map(|piece| {
                let begins = at;
                at += piece.len() as u64;
                match piece {
                    Piece::Data(bytes) => Piece::Data(self.decrypt_bytes(begins, bytes)),
                    hole @ Piece::Hole(_) => hole,
                }
            })
            .collect();
        Payload::of(pieces)
    }

    fn decrypt_bytes(&self, offset: u64, stored: Bytes) -> Bytes {
        let mut opened = stored.try_into_mut().unwrap_or_else(|shared| BytesMut::from(&shared[..]));
        for (sector, number) in opened.chunks_exact_mut(SECTOR_BYTES).zip(offset / u64::from(SECTOR)..) {
            if sector.iter().any(|byte| *byte != 0) {
                self.0.decrypt_sector(sector, get_tweak_default(number.into()));
            }
        }
        opened.freeze()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use zeroize::Zeroizing;

    use super::*;

    fn cipher(byte: u8) -> VolumeCipher {
        VolumeCipher::new(&Zeroizing::new(std::array::from_fn(|at| byte.wrapping_add(at as u8))))
    }

    /// A vector of IEEE 1619-2007: XTS-AES-256, its number 10, 512 bytes 00 01 .. FF 00 .. in sector 0xFF.
    #[test]
    fn ciphertext_matches_the_xts_standard() {
        let hex = |text: &str| -> Vec<u8> {
            (0..text.len()).step_by(2).map(|at| u8::from_str_radix(&text[at..at + 2], 16).unwrap()).collect()
        };
        let key = hex(
            "27182818284590452353602874713526624977572470936999595749669676273141592653589793238462643383279502884197169399375105820974944592",
        );
        let key: VolumeKey = Zeroizing::new(key.try_into().unwrap());
        let plain: Vec<u8> = (0..512).map(|at| at as u8).collect();
        let ciphertext = VolumeCipher::new(&key).encrypt(ByteOffset(0xFF * 512), plain.into()).unwrap();
        assert_eq!(ciphertext[..16], hex("1c3b3a102f770386e4836c99e370cf9b"));
    }

    proptest! {
        #![proptest_config(pflex_proto::test_seed::proptest_config())]

        #[test]
        fn any_range_of_written_sectors_decrypts(first in 0_u64..1 << 40, sectors in 1_usize..9, cut in 0_usize..9) {
            let cipher = cipher(1);
            let plain: Vec<u8> = (0..sectors * SECTOR_BYTES).map(|at| (at / 7) as u8 | 1).collect();
            let offset = ByteOffset(first * u64::from(SECTOR));
            let sealed = cipher.encrypt(offset, plain.clone().into()).unwrap();
            prop_assert_ne!(&sealed[..], &plain[..]);
            let (front, back) = sealed.split_at(cut.min(sectors) * SECTOR_BYTES);
            let stored = Payload::of([front, back].map(|part| Piece::Data(Bytes::copy_from_slice(part))));
            let read: Vec<u8> = cipher.decrypt(offset, stored).pieces().flatten().collect();
            prop_assert_eq!(read, plain);
        }
    }

    #[test]
    fn holes_and_zeroed_sectors_are_zeros_and_another_key_reads_nothing() {
        let offset = ByteOffset(4_096);
        let ciphertext = cipher(1).encrypt(offset, vec![7; 512].into()).unwrap();
        let stored =
            Payload::of([Piece::Data(ciphertext.clone()), Piece::Data(vec![0; 512].into()), Piece::Hole(1 << 20)]);
        let read = cipher(1).decrypt(offset, stored);
        assert!(read.has_holes());
        let read: Vec<u8> = read.pieces().flatten().collect();
        assert_eq!(read.len(), 1024 + (1 << 20));
        assert!(read[..512] == [7; 512] && read[512..].iter().all(|byte| *byte == 0));
        let wrong: Vec<u8> = cipher(2).decrypt(offset, ciphertext.into()).pieces().flatten().collect();
        assert_ne!(wrong, [7; 512]);
        let elsewhere = cipher(1).encrypt(ByteOffset(0), vec![7; 512].into()).unwrap();
        assert_ne!(elsewhere, cipher(1).encrypt(offset, vec![7; 512].into()).unwrap(), "equal sectors look different");
    }

    #[test]
    fn partial_sectors_are_refused() {
        let cipher = cipher(1);
        assert!(cipher.encrypt(ByteOffset(1), vec![0; 512].into()).is_err());
        assert!(cipher.encrypt(ByteOffset(0), vec![0; 511].into()).is_err());
        assert!(cipher.check_alignment(ByteRange::new(512, 1_024)).is_ok());
    }
}
