//! Reads the allocated or changed data of a snapshot in ascending order, for both export formats.

use std::{collections::VecDeque, io, ops::Range};

use super::export_format::MAX_RECORD;
use crate::{
    host::nbd_client::{BATCH, Disk},
    terminal::progress::{Progress, Unit},
};

/// How many extents a scan keeps (16 MiB). The block status of the rest is requested again when the export gets there.
const MAX_KEPT_EXTENTS: usize = 1 << 20;

pub(super) struct ExtentReader<'a> {
    disk: &'a mut Disk,
    /// The unread extents before `listed_until`.
    pending: VecDeque<Range<u64>>,
    listed_until: u64,
}

impl<'a> ExtentReader<'a> {
    pub(super) fn new(disk: &'a mut Disk) -> Self {
        Self { disk, pending: VecDeque::new(), listed_until: 0 }
    }

    /// Sums the extents, if a progress bar needs the total. Call it before the first [`Self::next_batch`].
    pub(super) async fn total_for_progress(&mut self) -> io::Result<Option<u64>> {
        let mut offset = 0;
        let mut total = 0;
        let mut progress = Progress::new("scan", Unit::Bytes);
        if !progress.is_visible() {
            return Ok(None);
        }
        loop {
            let extents = self.disk.extents(&mut offset).await?;
            total += extents.iter().map(|extent| extent.end - extent.start).sum::<u64>();
            if self.pending.len() < MAX_KEPT_EXTENTS {
                self.pending.extend(extents);
                self.listed_until = offset;
            }
            if offset >= self.disk.size {
                return Ok(Some(total));
            }
            progress.set(offset, Some(self.disk.size));
        }
    }

    /// Returns the next pieces with their offsets, or `None` at the end. Calls `on_read` with the length of each piece
    /// as it arrives.
    pub(super) async fn next_batch(&mut self, on_read: impl FnMut(u64)) -> io::Result<Option<Vec<(u64, Vec<u8>)>>> {
        while self.pending.is_empty() {
            if self.listed_until >= self.disk.size {
                return Ok(None);
            }
            self.pending.extend(self.disk.extents(&mut self.listed_until).await?);
        }
        let pieces: Vec<_> = std::iter::from_fn(|| pop_piece(&mut self.pending)).take(BATCH).collect();
        let data = self.disk.read(&pieces, on_read).await?;
        Ok(Some(pieces.iter().map(|piece| piece.start).zip(data).collect()))
    }
}

/// Takes at most [`MAX_RECORD`] bytes from the first extent.
fn pop_piece(extents: &mut VecDeque<Range<u64>>) -> Option<Range<u64>> {
    let extent = extents.pop_front()?;
    let end = extent.end.min(extent.start + MAX_RECORD);
    if end < extent.end {
        extents.push_front(end..extent.end);
    }
    Some(extent.start..end)
}
