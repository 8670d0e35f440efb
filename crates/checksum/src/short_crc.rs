//! CRC32C of a few bytes, such as a frame's header. The general routine spends most of that time on choosing its way.

/// Beyond this, the general routine is faster: it computes three parts at once.
#[cfg(target_arch = "x86_64")]
const MAX_SHORT_BYTES: usize = 512;

/// Returns the CRC32C of bytes that are usually few.
#[inline]
pub fn short_crc32c(bytes: &[u8]) -> u32 {
    #[cfg(target_arch = "x86_64")]
    if bytes.len() <= MAX_SHORT_BYTES && is_x86_feature_detected!("sse4.2") {
        #[expect(unsafe_code, reason = "the processor's CRC instruction")]
        // SAFETY: the processor has SSE 4.2.
        return unsafe { with_sse42(bytes) };
    }
    crc32c::crc32c(bytes)
}

#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "sse4.2")]
fn with_sse42(bytes: &[u8]) -> u32 {
    use std::arch::x86_64::{_mm_crc32_u8, _mm_crc32_u64};

    let (words, rest) = bytes.as_chunks();
    let crc = words.iter().fold(u64::from(u32::MAX), |crc, word| _mm_crc32_u64(crc, u64::from_le_bytes(*word)));
    !rest.iter().fold(crc as u32, |crc, byte| _mm_crc32_u8(crc, *byte))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_length_and_alignment_agrees_with_the_general_routine() {
        let bytes: Vec<u8> = (0..600_u32).map(|at| (at.wrapping_mul(0x9e37_79b9) >> 24) as u8).collect();
        for start in 0..8 {
            for end in start..=bytes.len() {
                assert_eq!(short_crc32c(&bytes[start..end]), crc32c::crc32c(&bytes[start..end]), "{start}..{end}");
            }
        }
    }
}
