//! The one model of capacity. Lists, the status, metrics, events and admission all take their figures from here.
//!
//! Pure: the inputs are the replicated state and the [`DeviceReports`] that devices report to the leader. Only the
//! leader has those, so applying a command never uses this module. All figures are bytes of one copy.
//!
//! Reading order: `pool` (CAPACITY, USED, LEFT), `writable_estimate` (when the first device fills up),
//! `fullness_warnings` (warning levels), `volumes` (who takes the space), `fit` (whether the data still fits
//! after an operation). `coded_pool` has USED and LEFT of a coded pool, from `coded_reports`.

mod coded_pool;
mod coded_reports;
mod fit;
mod fullness_warnings;
mod pool;
mod volumes;
mod writable_estimate;

use std::{collections::BTreeMap, sync::Arc};

use pflex_proto::{
    ids::{ByteCount, DeviceId},
    pb::DeviceCensus,
    sizes_and_chunk_to_pg::BLOCK_SIZE,
};

pub use self::{
    coded_reports::CodedReports,
    fit::{DoesNotFit, Operation},
    pool::{PoolHeadroom, PoolSpace},
    volumes::{Allocation, VolumeUsage},
};

/// The space figures that devices have reported to the MDM leader. Empty on other MDMs.
#[derive(Clone, Debug, Default)]
pub struct DeviceReports {
    /// Each device's space, from recent heartbeats.
    pub spaces: BTreeMap<DeviceId, DeviceSpace>,
    /// Each device's last count of the space that its replicas and volumes use, also for devices that are down.
    /// Counting takes about a minute for each TiB.
    pub counts: BTreeMap<DeviceId, Arc<DeviceCensus>>,
    /// The primaries' counts of coded PGs.
    pub coded: CodedReports,
}

/// One device's free, usable and used bytes, as reported to the MDM leader.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DeviceSpace {
    /// Bytes of the device that clients may still allocate.
    pub free: ByteCount,
    /// Bytes that clients may allocate when the device is empty: all but the spare space.
    pub usable: ByteCount,
    /// Bytes allocated on the device. It exceeds `usable` when the spare space is in use.
    pub used: ByteCount,
}

const fn bytes_of(blocks: u64) -> u64 {
    blocks.saturating_mul(BLOCK_SIZE as u64)
}

/// `bytes * numerator / denominator` without overflow; none if the denominator is 0.
fn scaled(bytes: u64, numerator: u64, denominator: u64) -> Option<u64> {
    let scaled = (u128::from(bytes) * u128::from(numerator)).checked_div(denominator.into())?;
    Some(u64::try_from(scaled).unwrap_or(u64::MAX))
}

/// Adds up space figures that devices reported. They come from the network, so the sum saturates.
fn sum(values: impl Iterator<Item = u64>) -> u64 {
    values.fold(0, u64::saturating_add)
}
