//! Chooses the port offset for `pflex up`. All ports stay below the kernel's ephemeral range, so that a restarted
//! daemon never finds its port taken by an outgoing connection.

use std::net::{Ipv4Addr, SocketAddr, TcpListener};

use super::{
    default_ports,
    process_signals::{Process, Role},
};

/// The start of Linux's ephemeral port range (`net.ipv4.ip_local_port_range`).
const FIRST_LOCAL_PORT: u16 = 32_768;
/// The highest port that `pflex up` uses without a port offset.
const HIGHEST_PORT: u16 = 9_799;
/// The lowest port offset for a test cluster; lower ones could collide with services started by hand.
const MIN_OFFSET: u16 = 4_000;
const MAX_OFFSET: u16 = FIRST_LOCAL_PORT - 1 - HIGHEST_PORT;
/// The step between port offsets: a prime, so that retries and concurrent runs spread over the range.
const STRIDE: u64 = 1_237;

/// Returns the port offset for one attempt. The pid is mixed in, so that concurrent runs start at different offsets.
pub(super) fn offset(seed: u64, attempt: u16) -> u16 {
    let position =
        seed.wrapping_add(u64::from(std::process::id()).wrapping_mul(131)).wrapping_add(STRIDE * u64::from(attempt));
    MIN_OFFSET + (position % u64::from(MAX_OFFSET - MIN_OFFSET)) as u16
}

/// Returns the NBD address of the SDC with this index.
pub(super) fn nbd(offset: u16, index: u32) -> SocketAddr {
    (Ipv4Addr::LOCALHOST, default_ports::NBD + 10 * index as u16 + offset).into()
}

/// Returns the client API address of the MDM with this index.
pub(super) fn mdm_api(offset: u16, index: u32) -> SocketAddr {
    (Ipv4Addr::LOCALHOST, default_ports::API + 10 * index as u16 + offset).into()
}

/// Whether all ports that these test cluster processes would use at this port offset are free.
pub(super) fn are_free(processes: &[Process], offset: u16) -> bool {
    let mut ports = processes.iter().flat_map(|process| ports_of(*process));
    ports.all(|port| TcpListener::bind((Ipv4Addr::LOCALHOST, port + offset)).is_ok())
}

fn ports_of(process: Process) -> Vec<u16> {
    let (bases, step): (&[u16], u16) = match process.role {
        Role::Mdm => (&[default_ports::API, default_ports::RAFT], 10),
        Role::Sds => (&[default_ports::DATA, default_ports::SDS_CONTROL, default_ports::SDS_MANAGEMENT], 1),
        Role::Sdc => {
            (&[default_ports::SDC_CONTROL, default_ports::SDC_MANAGEMENT, default_ports::NBD, default_ports::PEER], 10)
        }
    };
    bases.iter().map(|base| base + step * process.index as u16).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn offsets_leave_all_ports_below_the_local_range_and_differ() {
        let offsets: std::collections::BTreeSet<_> = (0..40).map(|attempt| offset(u64::MAX - 3, attempt)).collect();
        assert_eq!(offsets.len(), 40);
        assert!(offsets.iter().all(|offset| offset + HIGHEST_PORT < FIRST_LOCAL_PORT && *offset >= MIN_OFFSET));
    }

    #[test]
    fn a_taken_port_is_seen() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        assert!(!are_free(&[Process { role: Role::Mdm, index: 0 }], port - 8001));
    }
}
