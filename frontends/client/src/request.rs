//! An application's IO request: validation and execution.

use bytes::Bytes;
use pflex_proto::ids::ByteOffset;
use pflex_sdc::block::{BlockBackend, ByteRange, Durability, ExportInfo, Payload, ZeroOptions};

use crate::Error;

/// Maximum bytes of one read or write: `PFLEX_MAX_LENGTH`, which is also the engine's limit.
pub const MAX_LENGTH: u64 = 32 << 20;

/// An IO request on a volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request {
    /// Read a byte range of the volume.
    Read(ByteRange),
    /// Write bytes at an offset of the volume.
    Write(ByteOffset, Bytes, Durability),
    /// Make the volume's completed writes durable.
    Flush,
    /// Free the whole blocks within a byte range of the volume.
    Trim(ByteRange, Durability),
    /// Make a byte range of the volume read as zeros.
    WriteZeroes(ByteRange, ZeroOptions),
}

impl Request {
    pub(crate) const fn data_bytes(&self) -> u64 {
        match self {
            Self::Read(range) => range.length.0,
            Self::Write(_, data, _) => data.len() as u64,
            Self::Flush | Self::Trim(..) | Self::WriteZeroes(..) => 0,
        }
    }

    /// Validates access mode, bounds, alignment and length. The engine relies on these checks.
    pub(crate) fn check(&self, info: &ExportInfo) -> Result<(), Error> {
        let Some(range) = self.range() else { return Ok(()) };
        let name = &info.name;
        let size = info.size.0;
        let offset = range.offset.0;
        let length = range.length.0;
        if info.read_only && !matches!(self, Self::Read(_)) {
            return Err(Error::new(libc::EROFS, format!("{name} is mapped read-only")));
        }
        if offset.checked_add(length).is_none_or(|end| end > size) {
            return Err(Error::invalid(format!(
                "request of {length} bytes at offset {offset} is beyond the end of {name} ({size} bytes)"
            )));
        }
        let alignment = u64::from(info.minimum_block);
        if !offset.is_multiple_of(alignment) || !length.is_multiple_of(alignment) {
            return Err(Error::invalid(format!("offsets and lengths on {name} must be multiples of {alignment}")));
        }
        check_length(self.data_bytes()).map(drop)
    }

    /// Runs the request. The returned payload of a read has exactly the requested length; any other is empty.
    pub(crate) async fn execute(self, backend: &impl BlockBackend) -> Result<Payload, Error> {
        if self.range().is_some_and(|range| range.length.0 == 0) {
            return Ok(Payload::default());
        }
        match self {
            Self::Read(range) => {
                let payload = backend.read(range).await?;
                assert_eq!(payload.len() as u64, range.length.0, "a read returns exactly the requested length");
                return Ok(payload);
            }
            Self::Write(offset, data, durability) => backend.write(offset, data, durability).await?,
            // Box the rarer operations, so that their large futures do not enlarge the future of every read and write.
            Self::Flush => Box::pin(backend.flush()).await?,
            Self::Trim(range, durability) => Box::pin(backend.trim(range, durability)).await?,
            Self::WriteZeroes(range, options) => Box::pin(backend.write_zeroes(range, options)).await?,
        }
        Ok(Payload::default())
    }

    const fn range(&self) -> Option<ByteRange> {
        match self {
            Self::Read(range) | Self::Trim(range, _) | Self::WriteZeroes(range, _) => Some(*range),
            Self::Write(offset, data, _) => Some(ByteRange::new(offset.0, data.len() as u64)),
            Self::Flush => None,
        }
    }
}

pub(crate) fn check_length(length: u64) -> Result<usize, Error> {
    if length > MAX_LENGTH {
        return Err(Error::invalid(format!(
            "a read or write is limited to {MAX_LENGTH} bytes; the application passed {length}"
        )));
    }
    Ok(length as usize)
}
