//! Translates ublk driver requests into client library requests. Pure. The constants are from the kernel's
//! `ublk_cmd.h`.

use bytes::Bytes;
use pflex::Request;
use pflex_sdc::block::{ByteRange, Durability, ZeroOptions};

/// The ublk driver's operation code for a read: `UBLK_IO_OP_READ`.
pub const READ: u32 = 0;
/// The ublk driver's operation code for a write: `UBLK_IO_OP_WRITE`.
pub const WRITE: u32 = 1;
/// The ublk driver's operation code for a flush: `UBLK_IO_OP_FLUSH`.
pub const FLUSH: u32 = 2;
/// The ublk driver's operation code for a discard: `UBLK_IO_OP_DISCARD`.
pub const DISCARD: u32 = 3;
/// The ublk driver's operation code for writing zeros: `UBLK_IO_OP_WRITE_ZEROES`.
pub const WRITE_ZEROES: u32 = 5;
/// The ublk request flag for forced unit access: `UBLK_IO_F_FUA`.
pub const FUA: u32 = 1 << 13;
/// The ublk request flag that keeps a zeroed range allocated: `UBLK_IO_F_NOUNMAP`.
pub const NO_UNMAP: u32 = 1 << 15;

/// The ublk driver's sector size, whatever the device's block size.
const SECTOR_BYTES: u64 = 512;

/// An IO request as the kernel's ublk driver describes it: the fields of a `ublksrv_io_desc`.
#[derive(Clone, Copy, Debug)]
pub struct Descriptor {
    /// The ublk request's operation code in the low byte, and its flags above.
    pub op_flags: u32,
    /// The ublk request's length in 512-byte sectors.
    pub sectors: u32,
    /// The ublk request's offset in 512-byte sectors. It has no meaning in a flush.
    pub start_sector: u64,
}

impl Descriptor {
    /// Returns the library request and the result to commit on success, or an errno. `buffer` is the buffer of the
    /// request's tag.
    ///
    /// The result of a read or write is its length: the driver treats a smaller value as a partial transfer.
    pub(crate) fn translate(self, buffer: &[u8]) -> Result<(Request, i32), i32> {
        // An offset that overflows is refused by the client library, as beyond the end of the volume.
        let range =
            ByteRange::new(self.start_sector.saturating_mul(SECTOR_BYTES), u64::from(self.sectors) * SECTOR_BYTES);
        let durability = if self.op_flags & FUA == 0 { Durability::Policy } else { Durability::Stable };
        let data = buffer.get(..range.length.0 as usize).ok_or(libc::EINVAL);
        Ok(match self.op_flags & 0xff {
            READ => (Request::Read(range), data?.len() as i32),
            WRITE => (Request::Write(range.offset, Bytes::copy_from_slice(data?), durability), data?.len() as i32),
            FLUSH => (Request::Flush, 0),
            DISCARD => (Request::Trim(range, durability), 0),
            WRITE_ZEROES => {
                let keep_provisioned = self.op_flags & NO_UNMAP != 0;
                (Request::WriteZeroes(range, ZeroOptions { durability, keep_provisioned, only_if_fast: false }), 0)
            }
            _not_offered => return Err(libc::EOPNOTSUPP),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn translate(op_flags: u32, start_sector: u64, sectors: u32) -> Result<(Request, i32), i32> {
        Descriptor { op_flags, sectors, start_sector }.translate(&[7; 4096])
    }

    #[test]
    fn sectors_become_bytes_and_flags_are_kept() {
        let (range, fail_fast) = (ByteRange::new(1536, 1024), 1 << 8);
        assert_eq!(translate(READ | fail_fast, 3, 2), Ok((Request::Read(range), 1024)));
        for (flags, durability) in [(0, Durability::Policy), (FUA, Durability::Stable)] {
            let write = Request::Write(range.offset, vec![7; 1024].into(), durability);
            assert_eq!(translate(WRITE | flags, 3, 2), Ok((write, 1024)));
        }
        for (flags, keep_provisioned) in [(0, false), (NO_UNMAP, true)] {
            let options = ZeroOptions { durability: Durability::Policy, keep_provisioned, only_if_fast: false };
            assert_eq!(translate(WRITE_ZEROES | flags, 3, 2), Ok((Request::WriteZeroes(range, options), 0)));
        }
        assert_eq!(translate(FLUSH, u64::MAX, 0), Ok((Request::Flush, 0)));
    }

    #[test]
    fn only_data_must_fit_the_buffer_and_unknown_operations_are_refused() {
        let trim = Request::Trim(ByteRange::new(0, 8 << 30), Durability::Policy);
        assert_eq!(translate(DISCARD, 0, 16 << 20), Ok((trim, 0)));
        assert_eq!(translate(READ, 0, 9), Err(libc::EINVAL));
        assert_eq!(translate(WRITE, 0, 9), Err(libc::EINVAL));
        assert_eq!(translate(4, 0, 1), Err(libc::EOPNOTSUPP));
    }
}
