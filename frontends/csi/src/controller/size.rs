//! Chooses a volume's size within a request's capacity range.

use pflex_common::display::size::format_size;
use pflex_proto::sizes_and_chunk_to_pg::BLOCK_SIZE;
use tonic::Status;

use crate::capability::{Capability, FileSystem};
use crate::pb::CapacityRange;

/// The cluster's largest volume.
pub(super) const MAX_BYTES: u64 = 1 << 50;
/// The size of an empty volume whose request requires none.
pub(super) const DEFAULT_BYTES: u64 = 1 << 30;
const BLOCK: u64 = BLOCK_SIZE as u64;

/// A valid capacity range.
#[derive(Clone, Copy, Debug)]
pub(super) struct SizeRange {
    /// 0 if the request requires no size.
    required: u64,
    limit: u64,
}

impl SizeRange {
    pub(super) fn parse(range: Option<CapacityRange>) -> Result<Self, Status> {
        let CapacityRange { required_bytes, limit_bytes } = range.unwrap_or_default();
        let (Ok(required), Ok(limit)) = (u64::try_from(required_bytes), u64::try_from(limit_bytes)) else {
            return Err(Status::invalid_argument("the requested size is negative"));
        };
        Ok(Self { required, limit: if limit == 0 { u64::MAX } else { limit } })
    }

    pub(super) const fn contains(self, bytes: u64) -> bool {
        self.required <= bytes && bytes <= self.limit
    }

    /// Returns the smallest possible size of at least `minimum`, which `needed_by` explains. If the request requires no
    /// size, returns the one nearest to `default`.
    pub(super) fn choose(self, default: u64, (minimum, needed_by): (u64, &str)) -> Result<u64, Status> {
        let wanted = if self.required == 0 { default.min(round_down(self.limit)) } else { self.required };
        let bytes = wanted.max(minimum).next_multiple_of(BLOCK);
        let why = if bytes > MAX_BYTES {
            format!("a volume has at most {}, and {} were requested", format_size(MAX_BYTES), format_size(bytes))
        } else if minimum > self.limit {
            let limit = format_size(self.limit);
            let minimum = format_size(minimum);
            format!("the size is limited to {limit}, but {needed_by} needs {minimum}")
        } else if bytes > self.limit {
            format!("no multiple of {BLOCK} bytes lies between {} and the limit of {}", self.required, self.limit)
        } else {
            return Ok(bytes);
        };
        Err(Status::out_of_range(why))
    }
}

/// Returns the smallest size that allows all of these capabilities, and its reason for error messages.
pub(super) fn minimum(capabilities: &[Capability]) -> (u64, &'static str) {
    let mounts = capabilities.iter().filter_map(|capability| capability.mount.as_ref());
    let file_systems = mounts.map(|mount| mount.file_system.unwrap_or(FileSystem::Ext4));
    file_systems.map(|kind| (kind.minimum_bytes(), kind.as_str())).max().unwrap_or((BLOCK, "a volume"))
}

/// Rounds down to a size that a volume can have.
pub(super) const fn round_down(bytes: u64) -> u64 {
    bytes / BLOCK * BLOCK
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;

    #[test]
    fn a_size_is_rounded_up_within_its_limit() {
        let choose = |required_bytes, limit_bytes, minimum| {
            let range = SizeRange::parse(Some(CapacityRange { required_bytes, limit_bytes }));
            range.and_then(|range| range.choose(DEFAULT_BYTES, (minimum, "it"))).map_err(|status| status.code())
        };
        assert_eq!(choose(0, 0, BLOCK), Ok(DEFAULT_BYTES));
        assert_eq!(choose(0, 10_000, BLOCK), Ok(8_192));
        assert_eq!(choose(4_097, 8_192, BLOCK), Ok(8_192));
        assert_eq!(choose(1, 0, 1 << 20), Ok(1 << 20));
        assert_eq!(choose(1 << 50, 0, BLOCK), Ok(MAX_BYTES));
        for (required, limit) in [(4_097, 8_191), (8_192, 4_096), (0, 100), ((1 << 50) + 1, 0), (i64::MAX, 0)] {
            assert_eq!(choose(required, limit, BLOCK), Err(Code::OutOfRange), "{required} to {limit}");
        }
        assert_eq!(choose(1, 8_192, 1 << 20), Err(Code::OutOfRange));
        assert_eq!(choose(-1, 0, BLOCK), Err(Code::InvalidArgument));
        assert_eq!(choose(1, -1, BLOCK), Err(Code::InvalidArgument));
    }
}
