//! What must hold for any command from a host. The property tests and the fuzz target share these checks.

use pflex_proto::{
    ids::ClusterId,
    pb::{HostNamespace, HostSecrets},
};

use super::{
    MAX_TRANSFER,
    chap::Exchange,
    command::{Command, Connect},
    identify::Identity,
    io_command::{self, Operation},
    log_pages,
    pdu::Data,
};

const SIZE: u64 = 4 << 20;

/// Passes a submission queue entry and its data to every parser above the PDUs. The only namespace is 1.
///
/// # Panics
/// If an operation leaves its namespace, an answer is too large, or the data passes as proof of the secret.
pub fn check_command(entry: [u8; 64], data: &[u8]) {
    let command = Command(entry);
    let capsule = Data { bytes: data.to_vec().into(), is_intact: true };
    let namespaces = &[HostNamespace { id: 1, volume_id: 7, size_bytes: SIZE, ..Default::default() }];

    let mut used = io_command::deallocated_ranges(data, SIZE).unwrap_or_default();
    if let Ok((operation, _)) = Operation::parse(&command, namespaces) {
        assert!(operation.bytes_from_host().max(operation.bytes_to_host()) <= MAX_TRANSFER);
        match operation {
            Operation::Read(range) | Operation::Write(range) | Operation::WriteZeroes { range, .. } => used.push(range),
            Operation::Deallocate { list_bytes, buffer_bytes, .. } => assert!(list_bytes <= buffer_bytes),
            Operation::Nothing => {}
        }
    }
    assert!(used.iter().all(|range| range.length.0 > 0 && range.end().0 <= SIZE), "{used:?}");

    let identity = Identity {
        cluster: ClusterId::default(),
        controller: 1,
        subsystem_nqn: "s",
        identifiers: Default::default(),
        namespaces,
    };
    assert!(identity.identify(&command).map_or(true, |data| data.len() == 4096));
    assert!(log_pages::requested_part(&command, data.to_vec()).map_or(true, |part| part.len() <= MAX_TRANSFER));
    assert!(Connect::parse(&command, &capsule).map_or(true, |connect| connect.entries > 0));

    // A fuzzer learns a fixed challenge's response from the comparison, so this one depends on the data.
    let secrets = &HostSecrets::default();
    let sequence = crc32c::crc32c(data).max(1);
    let mut exchange =
        Exchange { secrets, host_nqn: "h", subsystem_nqn: "s", challenge: [1; 32], sequence, transaction: 0 };
    assert!(exchange.verify(&[&[1, 2], data].concat()).is_err());
    assert!(exchange.challenge(data).map_or(true, |challenge| challenge.len() == 48));
}
