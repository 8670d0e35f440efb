//! The volumes of a point on the primary, and their differences from the newest point that the peer has too.

use futures::{StreamExt as _, TryStreamExt as _, stream};
use pflex_proto::{
    ids::VolumeId,
    pb::{RecoveryPoint, ReplicationSide},
};

use super::decision::base_of;
use crate::{
    replication::{
        error::Error,
        link::message::{PeerSide, Position, Total},
    },
    volume::{Extents, Volume, Volumes},
};

const CONCURRENT_OPENS: usize = 16;

#[derive(Clone)]
pub(super) struct Source {
    pub(super) volume: Volume,
    pub(super) size: u64,
    /// `None` if the volume is sent in full.
    pub(super) base: Option<VolumeId>,
}

impl Source {
    /// Opens the volumes of `point`, in its order.
    pub(super) async fn open_all(
        volumes: &Volumes,
        point: &RecoveryPoint,
        local: &ReplicationSide,
        peer: &PeerSide,
    ) -> Result<Vec<Self>, Error> {
        let opens = point.volumes.iter().map(|volume| async move {
            let base = base_of(volume, local, peer).map(|base| VolumeId(base.volume_id));
            let opened = volumes.open(VolumeId(volume.volume_id)).await.map_err(Error::Read)?;
            if opened.size() != volume.size_bytes {
                // Reads past the end return zeros, so the standby would silently get a wrong point.
                return Err(Error::Other(format!(
                    "the snapshot of {} does not have its point's size",
                    volume.peer_name
                )));
            }
            Ok(Self { volume: opened, size: volume.size_bytes, base })
        });
        stream::iter(opens.collect::<Vec<_>>()).buffered(CONCURRENT_OPENS).try_collect().await
    }

    /// Returns the ranges to send, from the offset `from` on.
    pub(super) fn differences(&self, from: u64) -> Extents {
        match self.base {
            Some(base) => self.volume.changed(base, from),
            None => self.volume.allocated(from),
        }
    }
}

/// Adds up all differences, and those before `resumed_at`. Reads no data.
pub(super) async fn count(sources: &[Source], resumed_at: Position) -> Result<Total, Error> {
    let mut total = Total::default();
    for (index, source) in (0..).zip(sources) {
        let from = resumed_at.offset_in(index).unwrap_or(u64::MAX);
        let mut differences = source.differences(0);
        while let Some(range) = differences.next().await.map_err(Error::Read)? {
            total.bytes += range.length.0;
            total.resumed_bytes += from.saturating_sub(range.offset.0).min(range.length.0);
        }
    }
    Ok(total)
}
