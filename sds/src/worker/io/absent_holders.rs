//! The limits of holders that are down or have not reported yet (E17). Such a holder must take its shards when it
//! returns, so each primary works out what it would report.
//!
//! Its last report would not do: the limits must follow the data, and a primary that has restarted has none.

use pflex_erasure::{PgLimit, WorkingSpace};
use pflex_proto::{
    ids::{DeviceId, PgId, PgIndex},
    sizes_and_chunk_to_pg::CHUNK_SIZE,
};

use super::space::SpaceContext;
use crate::worker::peers::space_report::{PgSize, SpaceReport, size_in};

/// Returns a report with only the sizes and limits, or `None` if the map lacks the holder's size. `known` has the PGs
/// that this device holds. The holder's other PGs count as the average of those.
pub(crate) fn estimated_report(cx: &SpaceContext<'_>, holder: DeviceId, known: &[PgSize]) -> Option<SpaceReport> {
    let map = &cx.env.map;
    let unit = u64::from(CHUNK_SIZE);
    let device = map.devices.get(&holder).filter(|device| device.capacity.0 > 0)?;
    let pool = map.pools.get(&device.pool?)?;
    let average = known.iter().map(|size| size.bytes).fold(0, u64::saturating_add).checked_div(known.len() as u64)?;
    let held = (0..pool.pg_count)
        .map(|index| PgId { pool: pool.id, index: PgIndex(index) })
        .filter(|pg| map.pgs.get(pg).is_some_and(|config| config.replicas.contains(&holder)));
    let sizes: Vec<u64> = held.map(|pg| size_in(known, pg).unwrap_or(average)).collect();
    let all_sealed = sizes.iter().copied().fold(0, u64::saturating_add);

    let spare_units = cx.resync.spare_units((device.capacity.0 / unit).try_into().ok()?) as u64;
    let usable = device.capacity.0.saturating_sub(spare_units * unit);
    let (left, left_for_small_writes) = left_for_each_pg(usable, spare_units, all_sealed, sizes.len());
    Some(SpaceReport { counted: known.to_vec(), left, left_for_small_writes, ..SpaceReport::default() })
}

/// Returns how much each of a holder's PGs may add by large writes, and how much by small ones.
pub(crate) fn left_for_each_pg(usable: u64, spare_units: u64, all_sealed: u64, pgs: usize) -> (u64, u64) {
    let left = |bytes| PgLimit::new(bytes, WorkingSpace::of_device(usable), all_sealed, pgs, 0).left;
    (left(usable), left(usable + spare_units / 2 * u64::from(CHUNK_SIZE)))
}
