//! Blocks of 4 KiB that a CRC32C cannot tell apart, as file systems and databases write them.

const BLOCK: usize = 4096;

/// Returns a block that ends in the CRC32C of its other bytes, like ext4's superblock and extent blocks. All such
/// blocks have the same CRC32C, and those of different `seed`s have different bytes.
pub fn self_checksummed(seed: u64) -> Vec<u8> {
    let mut block = (!seed).to_le_bytes().repeat(BLOCK / size_of::<u64>());
    let (body, end) = block.split_at_mut(BLOCK - size_of::<u32>());
    end.copy_from_slice(&crc32c::crc32c(body).to_le_bytes());
    block
}

/// Returns a block that has data, and the CRC32C of a block of zeros: the XOR of two with equal CRCs.
pub fn with_checksum_of_zeros(seed: u64) -> Vec<u8> {
    self_checksummed(seed).iter().zip(self_checksummed(u64::MAX)).map(|(one, other)| one ^ other).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_blocks_differ_and_their_checksums_do_not() {
        let pairs = [(self_checksummed(1), self_checksummed(2)), (with_checksum_of_zeros(1), vec![0; BLOCK])];
        for (one, other) in pairs {
            assert!(one != other && crc32c::crc32c(&one) == crc32c::crc32c(&other));
        }
    }
}
