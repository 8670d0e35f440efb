//! Iterates over the allocated or changed ranges of a volume.

use std::collections::VecDeque;
use std::sync::Arc;

use pflex_proto::ids::VolumeId;
use pflex_sdc::block::{ByteRange, ExtentState, IoError};

use super::Device;

/// The allocated or changed ranges of a volume in ascending order, fetched a page at a time. Ranges may be adjacent.
pub struct Extents {
    device: Arc<dyn Device>,
    since: Option<VolumeId>,
    page: VecDeque<ByteRange>,
    /// Where the next page starts.
    offset: u64,
}

impl Extents {
    pub(super) fn new(device: Arc<dyn Device>, since: Option<VolumeId>, offset: u64) -> Self {
        Self { device, since, page: VecDeque::new(), offset }
    }

    /// Returns the next range, or `None` at the end of the volume. Cancel-safe, and can be repeated after an error.
    ///
    /// # Errors
    /// If the servers cannot be queried.
    pub async fn next(&mut self) -> Result<Option<ByteRange>, IoError> {
        while self.page.is_empty() && self.offset < self.device.size() {
            self.fetch().await?;
        }
        Ok(self.page.pop_front())
    }

    /// Returns the ranges of one page, which may be none, and the offset at which the page ends.
    pub(crate) async fn into_page(mut self) -> Result<(VecDeque<ByteRange>, u64), IoError> {
        if self.page.is_empty() && self.offset < self.device.size() {
            self.fetch().await?;
        }
        Ok((self.page, self.offset))
    }

    async fn fetch(&mut self) -> Result<(), IoError> {
        let rest = ByteRange::new(self.offset, self.device.size() - self.offset);
        for extent in self.device.extents(rest, self.since).await? {
            if extent.state == ExtentState::Data {
                self.page.push_back(ByteRange::new(self.offset, extent.length.0));
            }
            self.offset += extent.length.0;
        }
        Ok(())
    }
}
