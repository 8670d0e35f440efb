//! Space usage columns for `list` and `show` of volumes and snapshots.

use pflex_admin::mdm_read;
use pflex_proto::pb::{Volume, VolumeUsageRequest};

use crate::{
    base::error::Failure,
    connection::session::{Freshness, Session},
    output::{Record, Value},
};

/// Adds the columns for a volume's allocated space. The MDM fills in these figures only when it lists volumes.
pub(in crate::cli) fn with_allocation(record: Record, volume: &Volume) -> Record {
    let allocated = volume.allocated_bytes.map(Value::Bytes);
    let freed = volume.reclaimable_bytes.map(Value::Bytes);
    if volume.snapshot_of == 0 {
        record.column("allocated_bytes", "ALLOCATED", allocated).detail("reclaimable_bytes", "DELETING FREES", freed)
    } else {
        record.column("reclaimable_bytes", "DELETING FREES", freed).detail("allocated_bytes", "ALLOCATED", allocated)
    }
}

/// Adds a volume's detailed space usage, which only the MDM leader knows. Accounting takes minutes in a large pool, so
/// partial figures are shown too.
pub(in crate::cli) async fn with_usage(
    record: Record,
    session: &Session,
    fresh: Freshness,
    volume: &Volume,
) -> Result<Record, Failure> {
    let what = format!("show volume {}", volume.name);
    let request = VolumeUsageRequest { volume: volume.name.clone() };
    let usage = match fresh {
        Freshness::Stale => None,
        Freshness::Linearizable => Some(mdm_read!(session, &what, fresh, Snapshots.usage(request))?),
    };
    let is_counted = usage.is_some_and(|usage| usage.complete);
    Ok(with_allocation(record, volume)
        .detail("written_bytes", "WRITTEN", usage.map(|usage| Value::Bytes(usage.written_bytes)))
        .detail("snapshot_bytes", "HELD BY SNAPSHOTS", usage.map(|usage| Value::Bytes(usage.snapshot_bytes)))
        .detail("tree_bytes", "WHOLE TREE", usage.map(|usage| Value::Bytes(usage.tree_bytes)))
        .wide("chunks_to_merge", "CHUNKS TO MERGE", usage.map(|usage| usage.chunks_to_merge))
        .shown_if(!is_counted, |record| {
            let note = Value::from(is_counted).labelled("not all counted yet; they may be too low");
            record.detail("space_counted", "THESE FIGURES", note)
        }))
}
