//! The data structures of the Identify command, and the identifiers in them. Comments have the fields' mnemonics.

use pflex_proto::{
    ids::ClusterId,
    nvme::{DISCOVERY_NQN, MAX_NAMESPACES, MAX_NSID},
    pb::{HostIdentifiers, HostNamespace},
};

use super::{
    BLOCK, MAX_IN_CAPSULE, MAX_TRANSFER, QUEUE_ENTRIES,
    command::{Command, Status},
    io_command::find,
    put, put_text,
};

/// NVMe 1.4.
pub(in crate::nvme) const VERSION: u32 = 0x0001_0400;
/// The asynchronous events that a host can enable.
pub(in crate::nvme) const NAMESPACE_NOTICES: u32 = 1 << 8;
const ANA_NOTICES: u32 = 1 << 11;
pub(in crate::nvme) const DISCOVERY_NOTICES: u32 = 1 << 31;
/// All namespaces of a host change their path together.
pub(super) const ANA_GROUP: u32 = 1;
/// The namespaces whose key this gateway lacks. It is always inaccessible, so that their IO does not move the others.
pub(super) const LOCKED_GROUP: u32 = 2;
const LENGTH: usize = 4096;
/// A host is asked to deallocate at most 1 GiB at once, so that the command ends within its timeout.
const DEALLOCATE_BLOCKS: u32 = 1 << 21;

/// The controller that answers.
pub(in crate::nvme) struct Identity<'a> {
    pub(in crate::nvme) cluster: ClusterId,
    pub(in crate::nvme) controller: u16,
    pub(in crate::nvme) subsystem_nqn: &'a str,
    pub(in crate::nvme) identifiers: HostIdentifiers,
    pub(in crate::nvme) namespaces: &'a [HostNamespace],
}

impl Identity<'_> {
    pub(in crate::nvme) fn identify(&self, command: &Command) -> Result<Vec<u8>, Status> {
        let id = command.namespace();
        let mut data = vec![0; LENGTH];
        let namespace = find(self.namespaces, id);
        match command.dword(10) as u8 {
            0x01 => self.controller(&mut data),
            _ if self.subsystem_nqn == DISCOVERY_NQN => return Err(Status::INVALID_FIELD),
            0x00 if !(1..=MAX_NSID).contains(&id) => return Err(Status::INVALID_NAMESPACE),
            // An inactive namespace is all zeros.
            0x00 => namespace.into_iter().for_each(|namespace| self.namespace(&mut data, namespace)),
            0x02 => {
                let above = self.namespaces.iter().filter(|namespace| namespace.id > id);
                data.chunks_mut(4).zip(above).for_each(|(entry, namespace)| put(entry, 0, namespace.id.to_le_bytes()));
            }
            0x03 => {
                let volume = namespace.ok_or(Status::INVALID_NAMESPACE)?.volume_id;
                let nguid = self.identifiers.nguid(self.cluster, volume);
                put(&mut data, 0, [&[2, 16, 0, 0], &nguid[..]].concat()); // NGUID
                if let Some(uuid) = self.identifiers.uuid(self.cluster, volume) {
                    put(&mut data, 20, [&[3, 16, 0, 0], &uuid.as_bytes()[..]].concat()); // UUID
                }
            }
            0x06 if command.dword(11) >> 24 == 0 => {
                data[3] = u8::MAX; // DMRL
                put(&mut data, 4, DEALLOCATE_BLOCKS.to_le_bytes()); // DMRSL
                put(&mut data, 8, u64::from(DEALLOCATE_BLOCKS).to_le_bytes()); // DMSL
            }
            _ => return Err(Status::INVALID_FIELD),
        }
        Ok(data)
    }

    fn controller(&self, data: &mut [u8]) {
        put_text(data, 4, 20, &self.cluster.to_string().replace('-', "")); // SN
        put_text(data, 24, 40, "pflex"); // MN
        put_text(data, 64, 8, env!("CARGO_PKG_VERSION")); // FR
        data[77] = (MAX_TRANSFER / 4096).ilog2() as u8; // MDTS
        put(data, 78, self.controller.to_le_bytes()); // CNTLID
        put(data, 80, VERSION.to_le_bytes());
        data[96] = 1; // CTRATT: host ids of 128 bits
        data[261] = 0b100; // LPA: log pages with offsets
        data[320] = 10; // KAS: the keep-alive timer has steps of 1 s
        put(data, 514, QUEUE_ENTRIES.to_le_bytes()); // MAXCMD
        put(data, 536, (1_u32 | 1 << 20).to_le_bytes()); // SGLS: with offsets
        put(data, 768, self.subsystem_nqn);
        if self.subsystem_nqn == DISCOVERY_NQN {
            put(data, 92, DISCOVERY_NOTICES.to_le_bytes()); // OAES
            data[111] = 2; // CNTRLTYPE
            return;
        }
        data[76] = 0b1011; // CMIC: several ports and controllers, ANA
        put(data, 92, (NAMESPACE_NOTICES | ANA_NOTICES).to_le_bytes()); // OAES
        data[111] = 1;
        data[258] = 3; // ACL. AERL stays 0, because a claim relies on a single outstanding event request.
        data[260] = 0b11; // FRMW: one read-only slot
        data[261] |= 0b10; // LPA: the effects of commands
        put(data, 342, [10, 0b0111]); // ANATT; ANACAP: three states
        put(data, 344, LOCKED_GROUP.to_le_bytes()); // ANAGRPMAX
        put(data, 348, 2_u32.to_le_bytes()); // NANAGRPID
        put(data, 512, [0x66, 0x44]); // SQES, CQES
        put(data, 516, MAX_NSID.to_le_bytes()); // NN
        data[520] = 0b1100; // ONCS: Dataset Management, Write Zeroes
        data[525] = 0b110; // VWC: no volatile cache, and a flush may name all namespaces
        put(data, 540, MAX_NAMESPACES.to_le_bytes()); // MNAN
        put(data, 1792, ((64 + MAX_IN_CAPSULE as u32) / 16).to_le_bytes()); // IOCCSZ
        data[1796] = 1; // IORCSZ
        data[1803] = 1; // MSDBD
    }

    fn namespace(&self, data: &mut [u8], namespace: &HostNamespace) {
        for at in [0, 8, 16] {
            put(data, at, (namespace.size_bytes / BLOCK).to_le_bytes()); // NSZE, NCAP, NUSE
        }
        data[24] = 0b1_0010; // NSFEAT: the atomic and preferred sizes are valid
        data[30] = 1; // NMIC: shared between controllers
        data[33] = 0b1001; // DLFEAT: deallocated blocks read as zeros, and Write Zeroes can deallocate
        // NAWUN, NAWUPF, NABSN, NABSPF, NPWG, NPWA, NPDG, NPDA and NOWS are all 4 KiB.
        for at in [34, 36, 40, 44, 64, 66, 68, 70, 72] {
            data[at] = (4096 / BLOCK - 1) as u8;
        }
        put(data, 92, if namespace.lacks_key { LOCKED_GROUP } else { ANA_GROUP }.to_le_bytes());
        data[99] = namespace.read_only.into(); // NSATTR
        put(data, 104, self.identifiers.nguid(self.cluster, namespace.volume_id)); // NGUID
        data[130] = BLOCK.ilog2() as u8; // LBADS
    }
}
