//! The log pages.

use std::{collections::BTreeSet, net::SocketAddr};

use pflex_proto::pb::{GatewayAssignment, HostNamespace};

use super::{
    MAX_TRANSFER, QUEUE_ENTRIES,
    command::{Command, Status},
    identify::{ANA_GROUP, LOCKED_GROUP},
    io_command::{DATASET_MANAGEMENT, FLUSH, READ, WRITE, WRITE_ZEROES},
    put, put_text,
};

pub(in crate::nvme) const CHANGED_NAMESPACES: u8 = 0x04;
pub(in crate::nvme) const ANA: u8 = 0x0c;
pub(in crate::nvme) const DISCOVERY: u8 = 0x70;

/// How well a path reaches the namespaces, with the specification's numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::nvme) enum AnaState {
    Optimized = 1,
    NonOptimized = 2,
    Inaccessible = 3,
}

/// Returns the part of a page that the command asks for, padded with zeros.
pub(in crate::nvme) fn requested_part(command: &Command, mut page: Vec<u8>) -> Result<Vec<u8>, Status> {
    let dwords = u64::from(command.dword(10) >> 16 | command.dword(11) << 16) + 1;
    let offset = command.qword(12);
    if dwords * 4 > MAX_TRANSFER as u64 || offset > page.len() as u64 || !offset.is_multiple_of(4) {
        return Err(Status::INVALID_FIELD);
    }
    page.drain(..offset as usize);
    page.resize(dwords as usize * 4, 0);
    Ok(page)
}

/// Returns a page that never changes.
pub(in crate::nvme) fn constant(id: u8, admin_opcodes: &[u8]) -> Result<Vec<u8>, Status> {
    let mut page = vec![0; 4096];
    match id {
        // Errors: none.
        0x01 => {}
        // Health: 20 °C, and all spare capacity.
        0x02 => put(&mut page, 1, [0x25, 0x01, 100]),
        // Firmware: the first slot is active.
        0x03 => {
            page[0] = 1;
            put_text(&mut page, 8, 8, env!("CARGO_PKG_VERSION"));
        }
        // Effects: bit 0 for a supported command, bit 1 if it changes data.
        0x05 => {
            admin_opcodes.iter().for_each(|opcode| page[4 * usize::from(*opcode)] = 1);
            for (opcode, effects) in [(FLUSH, 1), (READ, 1), (WRITE, 3), (WRITE_ZEROES, 3), (DATASET_MANAGEMENT, 3)] {
                page[1024 + 4 * usize::from(opcode)] = effects;
            }
        }
        _ => return Err(Status::INVALID_LOG_PAGE),
    }
    Ok(page)
}

pub(in crate::nvme) fn changed_namespaces(ids: &BTreeSet<u32>) -> Vec<u8> {
    // The page has room for 1,024; this entry stands for more.
    if ids.len() > 1_024 {
        return u32::MAX.to_le_bytes().to_vec();
    }
    ids.iter().flat_map(|id| id.to_le_bytes()).collect()
}

pub(in crate::nvme) fn ana(changes: u64, state: AnaState, namespaces: &[HostNamespace]) -> Vec<u8> {
    let mut page = vec![0; 16];
    put(&mut page, 0, changes.to_le_bytes());
    page[8] = 2;
    for (group, state) in [(ANA_GROUP, state), (LOCKED_GROUP, AnaState::Inaccessible)] {
        let members = || namespaces.iter().filter(|namespace| namespace.lacks_key == (group == LOCKED_GROUP));
        let mut descriptor = [0; 32];
        put(&mut descriptor, 0, group.to_le_bytes());
        put(&mut descriptor, 4, (members().count() as u32).to_le_bytes());
        put(&mut descriptor, 8, changes.to_le_bytes());
        descriptor[16] = state as u8;
        page.extend(descriptor.into_iter().chain(members().flat_map(|namespace| namespace.id.to_le_bytes())));
    }
    page
}

/// Lists a host's subsystem at every gateway. A host uses its first path, so the order spreads the hosts.
pub(in crate::nvme) fn discovery(assignment: &GatewayAssignment, host: u32, subsystem_nqn: &str) -> Vec<u8> {
    let addresses =
        assignment.gateways.iter().filter_map(|it| Some((it.index, it.address.parse::<SocketAddr>().ok()?)));
    let mut addresses: Vec<_> = addresses.collect();
    let first = (host as usize).checked_rem(addresses.len()).unwrap_or_default();
    addresses.rotate_left(first);
    let mut page = vec![0; 1024 * (1 + addresses.len())];
    put(&mut page, 0, assignment.digest.to_le_bytes());
    put(&mut page, 8, (addresses.len() as u64).to_le_bytes());
    for (entry, (index, address)) in page.chunks_mut(1024).skip(1).zip(addresses) {
        // TCP, the address family, an NVM subsystem, and optional flow control. TREQ leaves the secure channel
        // unspecified: nvme-cli 2.3 tries TLS if it says that none is required.
        put(entry, 0, [3, if address.is_ipv4() { 1 } else { 2 }, 2, 4]);
        put(entry, 4, (index as u16 + 1).to_le_bytes());
        put(entry, 6, u16::MAX.to_le_bytes());
        put(entry, 8, QUEUE_ENTRIES.to_le_bytes());
        put_text(entry, 32, 32, &address.port().to_string());
        put(entry, 256, subsystem_nqn);
        put_text(entry, 512, 256, &address.ip().to_string());
    }
    page
}
