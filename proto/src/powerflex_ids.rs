//! The ids that the PowerFlex API shows, and the NGUID that its clients compute from them.
//!
//! Clients store these ids and hosts name their devices by the NGUID, so none of this may ever change.

use crate::ids::ClusterId;

/// An object's id has its kind in the top byte, and its number in these lower bits.
pub const NUMBER_BITS: u32 = 56;
/// The kind of volumes and snapshots.
pub const VOLUME_KIND: u8 = 0xf7;
/// The IEEE vendor id that clients expect in an NGUID.
const VENDOR: u128 = 0x64_b9_4e;
/// An NGUID ends with this many low bits of the system's id.
const SYSTEM_BITS: u32 = 40;

/// Returns the id of the System object: the first half of the cluster id.
pub fn system(cluster: ClusterId) -> u64 {
    u64::from_be_bytes(*cluster.as_bytes().first_chunk().expect("a cluster id has 16 bytes"))
}

/// Returns the id of any other object.
pub const fn object(kind: u8, number: u64) -> u64 {
    (kind as u64) << NUMBER_BITS | number
}

/// Returns the NGUID of a volume: its id, the vendor, and the end of the system's id.
pub fn nguid(cluster: ClusterId, volume: u64) -> u128 {
    let system = u128::from(system(cluster)) & ((1 << SYSTEM_BITS) - 1);
    u128::from(object(VOLUME_KIND, volume)) << 64 | VENDOR << SYSTEM_BITS | system
}
