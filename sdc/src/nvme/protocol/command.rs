//! Commands, completions and their statuses.

use bytes::Bytes;

use super::{pdu::Data, put, u16_at, u32_at, u64_at};

const FABRICS: u8 = 0x7f;
const SGL_IN_CAPSULE: u8 = 0x01;
const SGL_TRANSPORT: u8 = 0x5a;

/// A submission queue entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Command(pub(super) [u8; 64]);

/// The commands of the fabrics specification.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::nvme) enum Fabrics {
    SetProperty,
    Connect,
    GetProperty,
    AuthenticationSend,
    AuthenticationReceive,
    Unknown,
}

impl Command {
    pub(in crate::nvme) const fn opcode(&self) -> u8 {
        self.0[0]
    }

    pub(in crate::nvme) fn id(&self) -> u16 {
        u16_at(&self.0, 2)
    }

    pub(in crate::nvme) fn namespace(&self) -> u32 {
        u32_at(&self.0, 4)
    }

    /// Returns one of the command dwords 10 to 15.
    pub(in crate::nvme) fn dword(&self, number: usize) -> u32 {
        u32_at(&self.0, 4 * number)
    }

    /// Returns the command dword `number` together with the next one.
    pub(in crate::nvme) fn qword(&self, number: usize) -> u64 {
        u64_at(&self.0, 4 * number)
    }

    pub(in crate::nvme) const fn is_fused(&self) -> bool {
        self.0[1] & 3 != 0
    }

    pub(in crate::nvme) const fn fabrics(&self) -> Option<Fabrics> {
        Some(match (self.opcode(), self.0[4]) {
            (FABRICS, 0) => Fabrics::SetProperty,
            (FABRICS, 1) => Fabrics::Connect,
            (FABRICS, 4) => Fabrics::GetProperty,
            (FABRICS, 5) => Fabrics::AuthenticationSend,
            (FABRICS, 6) => Fabrics::AuthenticationReceive,
            (FABRICS, _) => Fabrics::Unknown,
            _ => return None,
        })
    }

    /// Returns the length of the host's buffer.
    pub(in crate::nvme) fn data_length(&self) -> usize {
        u32_at(&self.0, 32) as usize
    }

    /// Checks that the host's buffer has `length` bytes, and is outside the capsule.
    pub(in crate::nvme) fn check_buffer(&self, length: usize) -> Result<(), Status> {
        match self.0[39] {
            SGL_TRANSPORT if self.data_length() == length => Ok(()),
            SGL_TRANSPORT => Err(Status::SGL_LENGTH),
            _ => Err(Status::SGL_TYPE),
        }
    }

    pub(in crate::nvme) const fn has_data_in_capsule(&self) -> bool {
        self.0[39] == SGL_IN_CAPSULE
    }

    /// Returns the part of the capsule's data that the command refers to.
    pub(in crate::nvme) fn data_in_capsule(&self, capsule: &Data) -> Result<Bytes, Status> {
        let offset = usize::try_from(u64_at(&self.0, 24)).unwrap_or(usize::MAX);
        match capsule.bytes.len().checked_sub(offset) {
            _ if !self.has_data_in_capsule() => Err(Status::SGL_TYPE),
            _ if !capsule.is_intact => Err(Status::TRANSIENT_TRANSPORT_ERROR),
            None => Err(Status::SGL_OFFSET),
            Some(left) if left < self.data_length() => Err(Status::SGL_LENGTH),
            Some(_) => Ok(capsule.bytes.slice(offset..offset + self.data_length())),
        }
    }
}

/// The parameters of a Connect command.
#[derive(Debug)]
pub(in crate::nvme) struct Connect {
    pub(in crate::nvme) queue: u16,
    pub(in crate::nvme) entries: u16,
    /// False if the host does not need the queue's head in completions.
    pub(in crate::nvme) has_flow_control: bool,
    pub(in crate::nvme) keep_alive_ms: u32,
    pub(in crate::nvme) controller: u16,
    pub(in crate::nvme) subsystem_nqn: String,
    pub(in crate::nvme) host_nqn: String,
}

impl Connect {
    /// The values by which a completion names an invalid parameter: its offset, and bit 16 if it is in the data.
    pub(in crate::nvme) const QUEUE: u32 = 42;
    pub(in crate::nvme) const ENTRIES: u32 = 44;
    pub(in crate::nvme) const CONTROLLER: u32 = 1 << 16 | 16;
    pub(in crate::nvme) const SUBSYSTEM_NQN: u32 = 1 << 16 | 256;

    pub(in crate::nvme) fn parse(command: &Command, capsule: &Data) -> Result<Self, Status> {
        let data = command.data_in_capsule(capsule)?;
        if data.len() != 1024 {
            return Err(Status::SGL_LENGTH);
        }
        if u16_at(&command.0, 40) != 0 {
            return Err(Status::INCOMPATIBLE_FORMAT);
        }
        let nqn = |at: usize| {
            let text = data[at..at + 256].split(|byte| *byte == 0).next().unwrap_or_default();
            String::from_utf8_lossy(text).into_owned()
        };
        Ok(Self {
            queue: u16_at(&command.0, 42),
            entries: u16_at(&command.0, 44).saturating_add(1),
            has_flow_control: command.0[46] & 4 == 0,
            keep_alive_ms: command.dword(12),
            controller: u16_at(&data, 16),
            subsystem_nqn: nqn(256),
            host_nqn: nqn(512),
        })
    }
}

/// A status: the code in the low byte, its type in the next three bits, and flags.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Status(u16);

const DO_NOT_RETRY: u16 = 0x4000;

#[allow(missing_docs, reason = "the specification's names")]
impl Status {
    pub const SUCCESS: Self = Self(0);
    pub const INVALID_OPCODE: Self = Self(DO_NOT_RETRY | 0x01);
    pub const INVALID_FIELD: Self = Self(DO_NOT_RETRY | 0x02);
    pub const INTERNAL_ERROR: Self = Self(DO_NOT_RETRY | 0x06);
    pub const INVALID_NAMESPACE: Self = Self(DO_NOT_RETRY | 0x0b);
    pub const SEQUENCE_ERROR: Self = Self(DO_NOT_RETRY | 0x0c);
    pub const SGL_LENGTH: Self = Self(DO_NOT_RETRY | 0x0f);
    pub const SGL_TYPE: Self = Self(DO_NOT_RETRY | 0x11);
    pub const SGL_OFFSET: Self = Self(DO_NOT_RETRY | 0x16);
    pub const WRITE_PROTECTED: Self = Self(DO_NOT_RETRY | 0x20);
    pub const TRANSIENT_TRANSPORT_ERROR: Self = Self(0x22);
    pub const OUT_OF_RANGE: Self = Self(DO_NOT_RETRY | 0x80);
    pub const CAPACITY_EXCEEDED: Self = Self(DO_NOT_RETRY | 0x81);
    pub const EVENT_LIMIT_EXCEEDED: Self = Self(DO_NOT_RETRY | 0x105);
    pub const INVALID_LOG_PAGE: Self = Self(DO_NOT_RETRY | 0x109);
    pub const INCOMPATIBLE_FORMAT: Self = Self(DO_NOT_RETRY | 0x180);
    pub const INVALID_CONNECT_PARAMETER: Self = Self(DO_NOT_RETRY | 0x182);
    /// May be retried: a controller can end while its host connects the IO queues, and Linux would give up the path.
    pub const UNKNOWN_CONTROLLER: Self = Self(0x182);
    /// The host may retry, so that a gateway with an outdated list of hosts does not cost it the path.
    pub const INVALID_HOST: Self = Self(0x184);
    pub const AUTHENTICATION_REQUIRED: Self = Self(DO_NOT_RETRY | 0x191);
    pub const INTERNAL_PATH_ERROR: Self = Self(0x300);
    pub const PATH_INACCESSIBLE: Self = Self(0x302);
    pub const PATH_IN_TRANSITION: Self = Self(0x303);
}

/// A completion queue entry.
#[derive(Clone, Copy, Debug)]
pub(in crate::nvme) struct Completion {
    pub(in crate::nvme) result: u64,
    pub(in crate::nvme) queue_head: u16,
    pub(in crate::nvme) queue: u16,
    pub(in crate::nvme) command: u16,
    pub(in crate::nvme) status: Status,
}

impl Completion {
    pub(super) fn encode(self) -> [u8; 16] {
        let mut entry = [0; 16];
        put(&mut entry, 0, self.result.to_le_bytes());
        for (at, value) in [(8, self.queue_head), (10, self.queue), (12, self.command), (14, self.status.0 << 1)] {
            put(&mut entry, at, value.to_le_bytes());
        }
        entry
    }
}
