//! Validates the commands of the NVM command set against their namespace.

use pflex_proto::pb::HostNamespace;

use super::{
    BLOCK, MAX_TRANSFER,
    command::{Command, Status},
    u32_at, u64_at,
};
use crate::block::ByteRange;

pub(super) const FLUSH: u8 = 0x00;
pub(super) const WRITE: u8 = 0x01;
pub(super) const READ: u8 = 0x02;
pub(super) const WRITE_ZEROES: u8 = 0x08;
pub(super) const DATASET_MANAGEMENT: u8 = 0x09;

const ALL_NAMESPACES: u32 = u32::MAX;
const RANGE_BYTES: usize = 16;

/// What a valid command does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::nvme) enum Operation {
    /// Every acknowledged write is already durable (safety rule S28), so a flush has nothing to do.
    Nothing,
    Read(ByteRange),
    Write(ByteRange),
    WriteZeroes {
        range: ByteRange,
        deallocate: bool,
    },
    /// Its data lists ranges, which must be within a namespace of `size` bytes.
    Deallocate {
        list_bytes: usize,
        /// Linux always sends room for the most ranges.
        buffer_bytes: usize,
        size: u64,
    },
}

impl Operation {
    /// Returns the operation and the id of its volume. `namespaces` must be sorted by id.
    pub(in crate::nvme) fn parse(command: &Command, namespaces: &[HostNamespace]) -> Result<(Self, u64), Status> {
        let opcode = command.opcode();
        if ![FLUSH, WRITE, READ, WRITE_ZEROES, DATASET_MANAGEMENT].contains(&opcode) {
            return Err(Status::INVALID_OPCODE);
        }
        if command.is_fused() {
            return Err(Status::INVALID_FIELD);
        }
        if opcode == FLUSH && command.namespace() == ALL_NAMESPACES {
            return Ok((Self::Nothing, 0));
        }
        let namespace = find(namespaces, command.namespace()).ok_or(Status::INVALID_NAMESPACE)?;
        let size = namespace.size_bytes;
        let range = || byte_range(command.qword(10), u64::from(command.dword(12) & 0xffff) + 1, size);
        let operation = match opcode {
            FLUSH => Self::Nothing,
            READ => Self::Read(range()?),
            _ if namespace.read_only => return Err(Status::WRITE_PROTECTED),
            WRITE => Self::Write(range()?),
            WRITE_ZEROES => Self::WriteZeroes { range: range()?, deallocate: command.dword(12) & 1 << 25 != 0 },
            _ if command.dword(11) & 4 == 0 => Self::Nothing,
            _ => {
                let list_bytes = (usize::from(command.dword(10) as u8) + 1) * RANGE_BYTES;
                Self::Deallocate {
                    list_bytes,
                    buffer_bytes: command.data_length().clamp(list_bytes, 256 * RANGE_BYTES),
                    size,
                }
            }
        };
        if operation.block_bytes() > MAX_TRANSFER {
            return Err(Status::INVALID_FIELD);
        }
        Ok((operation, namespace.volume_id))
    }

    /// Returns how much of the volume's data the command transfers, in either direction.
    pub(in crate::nvme) const fn block_bytes(&self) -> usize {
        if let Self::Read(range) | Self::Write(range) = self { range.length.0 as usize } else { 0 }
    }

    pub(in crate::nvme) const fn bytes_from_host(&self) -> usize {
        match self {
            Self::Write(range) => range.length.0 as usize,
            Self::Deallocate { buffer_bytes, .. } => *buffer_bytes,
            Self::Nothing | Self::Read(_) | Self::WriteZeroes { .. } => 0,
        }
    }

    pub(in crate::nvme) const fn bytes_to_host(&self) -> usize {
        if let Self::Read(range) = self { range.length.0 as usize } else { 0 }
    }
}

pub(in crate::nvme) fn find(namespaces: &[HostNamespace], id: u32) -> Option<&HostNamespace> {
    namespaces.binary_search_by_key(&id, |namespace| namespace.id).ok().map(|index| &namespaces[index])
}

/// Parses the data of a deallocation, and omits empty ranges.
pub(in crate::nvme) fn deallocated_ranges(data: &[u8], size: u64) -> Result<Vec<ByteRange>, Status> {
    let ranges = data.chunks_exact(RANGE_BYTES).map(|range| (u64_at(range, 8), u64::from(u32_at(range, 4))));
    ranges.filter(|(_, blocks)| *blocks > 0).map(|(first, blocks)| byte_range(first, blocks, size)).collect()
}

fn byte_range(first_block: u64, blocks: u64, size: u64) -> Result<ByteRange, Status> {
    let is_inside = first_block.checked_add(blocks).is_some_and(|end| end <= size / BLOCK);
    is_inside.then(|| ByteRange::new(first_block * BLOCK, blocks * BLOCK)).ok_or(Status::OUT_OF_RANGE)
}
