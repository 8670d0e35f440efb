//! NodeExpandVolume: waits until the device has the volume's new size, and grows the file system.

use std::time::Duration;

use pflex_common::display::size::format_size;
use tonic::Status;

use super::{Deadline, LockedVolume, attachments::RESTAGE, device::Device, mounts::MountTable, sdc::Lookup};
use crate::handle::Handle;

/// How long a new size may take to reach the kernel; normally that takes under 2 s.
const RESIZE_TIMEOUT: Duration = Duration::from_secs(15);

impl LockedVolume {
    /// Returns the device's size. A `limit` of 0 means none.
    pub(super) async fn expand(self, handle: Handle, required: u64, limit: u64) -> Result<u64, Status> {
        let record = self.node.records.find(handle)?.filter(|record| record.is_staged);
        let record = record.ok_or_else(|| Status::not_found("it is not staged on this node"))?;
        let device = Device::open(&self.node, &self.node.attachments.usable(&record).await?).await?;
        let size = self.wait_for_size(handle, &device, required).await?;
        if limit > 0 && size > limit {
            let size = format_size(size);
            let limit = format_size(limit);
            return Err(Status::out_of_range(format!("it has {size}, more than the limit of {limit}")));
        }
        if record.access.block {
            self.grow_read_only_device(&record).await?;
        } else if MountTable::read()?.at(&record.staging_path).is_none_or(|mount| mount.device != device.number) {
            return Err(Status::not_found(format!("it is not mounted at {}; {RESTAGE}", record.staging_path)));
        } else {
            self.grow_online(&record, &device).await?;
        }
        Ok(size)
    }

    async fn wait_for_size(&self, handle: Handle, device: &Device, required: u64) -> Result<u64, Status> {
        let deadline = Deadline::after(RESIZE_TIMEOUT);
        loop {
            let volume_size = match self.node.sdc.lookup(handle).await? {
                Lookup::Mapped(volume) => volume.size_bytes,
                Lookup::NeedsKey => return Err(Status::unavailable(format!("the client lacks its key; {RESTAGE}"))),
                Lookup::NotMapped(why) => return Err(Status::not_found(why)),
            };
            let size = device.size()?;
            if size >= required.max(volume_size) {
                return Ok(size);
            } else if !deadline.wait().await {
                let has = format_size(size);
                let wanted = format_size(required.max(volume_size));
                // Not OUT_OF_RANGE, which the kubelet takes as final: the client's cluster map may be out of date.
                let message = format!("its device still has {has}, not {wanted}; see `pflex status`");
                return Err(Status::unavailable(message));
            }
        }
    }
}
