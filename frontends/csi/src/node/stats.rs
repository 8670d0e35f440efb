//! NodeGetVolumeStats. It does no IO on the volume and waits for no other call, so it answers while IO is paused.

use std::collections::BTreeSet;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use pflex_proto::{ids::VolumeId, pb::AttachmentState};
use rustix::fs::StatVfs;
use tonic::Status;

use super::{Node, attachments::RESTAGE, mounts::MountTable, read_only_device, record::Record};
use crate::handle::Handle;
use crate::pb::{NodeGetVolumeStatsResponse, VolumeCondition, VolumeUsage, signed, volume_usage::Unit};

/// `statfs` normally reads only memory, but XFS on some kernels first waits for pending deletions.
const STATFS_TIMEOUT: Duration = Duration::from_secs(10);

/// The volumes with a `statfs` in flight, so that each blocks at most one thread.
#[derive(Default)]
pub(super) struct StatfsInFlight(Arc<Mutex<BTreeSet<VolumeId>>>);

impl Node {
    pub(super) async fn stats(&self, handle: Handle, path: &str) -> Result<NodeGetVolumeStatsResponse, Status> {
        let mounts = MountTable::read()?;
        if mounts.at(path).is_some_and(|mount| mount.is_placeholder) {
            return Ok(response(only_total(0), Some(format!("the volume was detached from this node; {RESTAGE}"))));
        }
        let absent = || Status::not_found(format!("it is not staged or published at {path}"));
        let record = self.records.find(handle)?.filter(|record| record.is_staged).ok_or_else(absent)?;
        let attachment = self.attachments.of(&record).await;
        let known = attachment.as_ref().ok().and_then(Option::as_ref);
        let (size, device) = known.map_or((0, ""), |known| (known.size_bytes, known.device.as_str()));
        let is_there = match record.access.block {
            true => record.has_path(path) || is_node_of(&record, device, path),
            false => record.has_path(path) && mounts.at(path).is_some(),
        };
        if !is_there {
            return Err(absent());
        }
        let problem = match &attachment {
            Err(status) => Some(format!("IO may be paused: {}", status.message())),
            Ok(None) => Some(format!("the device no longer exists; {RESTAGE}")),
            Ok(Some(attachment)) => match attachment.state() {
                AttachmentState::Active | AttachmentState::Unspecified => None,
                AttachmentState::Paused => Some(format!("IO is paused: {}", attachment.reason)),
                AttachmentState::Failed => Some(format!("IO fails: {}; {RESTAGE}", attachment.reason)),
            },
        };
        if record.access.block {
            return Ok(response(only_total(size), problem));
        }
        Ok(match self.measuring.statfs(handle.volume, path.to_owned()).await? {
            Ok(stats) => response(usage(&stats), problem),
            Err(cause) => response(only_total(size), problem.or(Some(cause))),
        })
    }
}

impl StatfsInFlight {
    /// The inner error is a problem of the file system.
    async fn statfs(&self, id: VolumeId, path: String) -> Result<Result<StatVfs, String>, Status> {
        let deadline = super::Deadline::after(STATFS_TIMEOUT);
        let running = Arc::clone(&self.0);
        let no_response = || Ok(Err("the file system does not answer".to_owned()));
        while !running.lock().unwrap_or_else(PoisonError::into_inner).insert(id) {
            if !deadline.wait().await {
                return no_response();
            }
        }
        let measure = super::blocking(move || {
            // Only `stat` shows that XFS has shut down.
            let stats = rustix::fs::stat(&path).and_then(|_| rustix::fs::statvfs(&path));
            running.lock().unwrap_or_else(PoisonError::into_inner).remove(&id);
            Ok(stats.map_err(|error| format!("the file system has failed: {error}; {RESTAGE}")))
        });
        tokio::time::timeout(STATFS_TIMEOUT, measure).await.unwrap_or_else(|_| no_response())
    }
}

/// Whether `path` is a device file of the volume: the kubelet passes its own bind mount of a block volume.
fn is_node_of(record: &Record, device: &str, path: &str) -> bool {
    let number = |path: &str| {
        std::fs::metadata(path).ok().filter(|node| node.file_type().is_block_device()).map(|node| node.rdev())
    };
    let Some(found) = number(path) else { return false };
    // A device that is gone has no number to compare.
    device.is_empty()
        || number(device) == Some(found)
        || read_only_device::find(record).is_some_and(|device| number(&device) == Some(found))
}

fn usage(stats: &StatVfs) -> Vec<VolumeUsage> {
    let row = |unit: Unit, scale: u64, total: u64, free: u64, available: u64| {
        let [total, used, available] =
            [total, total.saturating_sub(free), available].map(|count| signed(count.saturating_mul(scale)));
        VolumeUsage { available, total, used, unit: unit.into() }
    };
    vec![
        row(Unit::Bytes, stats.f_frsize, stats.f_blocks, stats.f_bfree, stats.f_bavail),
        row(Unit::Inodes, 1, stats.f_files, stats.f_ffree, stats.f_ffree),
    ]
}

/// The kubelet discards a response without usage, and its condition with it.
fn only_total(bytes: u64) -> Vec<VolumeUsage> {
    vec![VolumeUsage { total: signed(bytes), unit: Unit::Bytes.into(), ..Default::default() }]
}

fn response(usage: Vec<VolumeUsage>, problem: Option<String>) -> NodeGetVolumeStatsResponse {
    let abnormal = problem.is_some();
    let message = problem.unwrap_or_else(|| "the volume is active".to_owned());
    NodeGetVolumeStatsResponse { usage, volume_condition: Some(VolumeCondition { abnormal, message }) }
}
