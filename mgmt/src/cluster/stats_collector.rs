//! Collects one round of statistics from clients, servers and the MDM.

use std::{collections::HashMap, sync::Arc, time::Duration};

use pflex_admin::mdm_read;
use pflex_common::map::{ClusterMap, VolumeInfo};
use pflex_proto::pb::ListRequest;
use tokio::time::Instant;

use super::{
    Caller, ClusterPoll, DeviceUsage, IoTotals,
    device_usage::{DeviceUsageReader, usage_percentages},
    io_stats::IoReader,
    object_stats::{self, VolumeFacts},
};
use crate::{
    metric_downsampling::Metric,
    object_history::{Object, Values},
};

/// Only the MDM knows the space of volumes. Listing them this rarely makes the cost independent of their number:
/// 10,000 volumes are listed every 100 s.
const LIST_PAUSE_PER_VOLUME: Duration = Duration::from_millis(10);
const LIST_TIMEOUT: Duration = Duration::from_secs(5);

/// Statistics from servers and clients. Collected separately from the MDM poll, so that an unresponsive server or
/// client does not delay health updates.
#[derive(Clone, Debug, Default)]
pub(crate) struct ComponentStats {
    pub(crate) io: IoTotals,
    pub(crate) device_usage: Arc<DeviceUsage>,
    /// Exact, unlike the single-precision values of `objects`.
    device_used_bytes: Arc<HashMap<u32, u64>>,
    pub(super) objects: Arc<HashMap<Object, Values>>,
}

/// An object's reads and writes together, averaged over the last ten seconds.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(crate) struct CurrentIo {
    pub(crate) iops: f64,
    pub(crate) bytes_per_second: f64,
}

impl ComponentStats {
    /// Returns an object's current IO; `None` if no process reported it.
    pub(crate) fn current(&self, object: Object) -> Option<CurrentIo> {
        let values = self.objects.get(&object)?;
        let bytes_per_second = values.get(Metric::ReadBytesPerSecond)? + values.get(Metric::WrittenBytesPerSecond)?;
        Some(CurrentIo { iops: values.iops()?, bytes_per_second })
    }

    /// Returns the 99th percentile of an object's latency in the last round; `None` without IO.
    pub(crate) fn p99_us(&self, object: Object) -> Option<u64> {
        self.objects.get(&object)?.get(Metric::LatencyP99).map(|us| us as u64)
    }

    /// Returns the space used on a device; `None` if its server did not report it.
    pub(crate) fn device_used_bytes(&self, device_id: u32) -> Option<u64> {
        self.device_used_bytes.get(&device_id).copied()
    }
}

#[derive(Default)]
pub(super) struct StatsCollector {
    clients: IoReader,
    servers: DeviceUsageReader,
    space: VolumeSpaceReader,
}

impl StatsCollector {
    pub(super) async fn read(
        &mut self,
        poll: &ClusterPoll,
        map: Option<&ClusterMap>,
        caller: &Caller,
    ) -> ComponentStats {
        let ((io, loads), devices, ()) = tokio::join!(
            self.clients.read(&poll.clients, caller.tls()),
            self.servers.read(&poll.servers, caller.tls()),
            self.space.refresh(caller, map.map_or(0, |map| map.volumes.len())),
        );
        let volumes = map.iter().flat_map(|map| map.volumes.values());
        let volumes: Vec<_> = volumes.filter_map(|volume| self.space.facts(volume)).collect();
        // Without the map, the volumes of a pool are unknown.
        let pools = if map.is_some() { poll.pools.as_slice() } else { &[] };
        let objects = object_stats::of_clients(&loads, &volumes, pools);
        let objects = objects.into_iter().chain(object_stats::of_servers(&devices)).collect();
        ComponentStats {
            io,
            device_usage: Arc::new(usage_percentages(&devices)),
            device_used_bytes: Arc::new(devices.iter().map(|device| (device.id, device.used_bytes)).collect()),
            objects: Arc::new(objects),
        }
    }
}

#[derive(Default)]
struct VolumeSpaceReader {
    allocated_bytes: HashMap<u64, u64>,
    listed_at: Option<Instant>,
}

impl VolumeSpaceReader {
    async fn refresh(&mut self, caller: &Caller, volumes: usize) {
        let pause = LIST_PAUSE_PER_VOLUME.saturating_mul(u32::try_from(volumes).unwrap_or(u32::MAX));
        if volumes == 0 || self.listed_at.is_some_and(|at| at.elapsed() < pause) {
            return;
        }
        self.listed_at = Some(Instant::now());
        let caller = caller.clone().with_deadline(LIST_TIMEOUT);
        // A failure leaves a gap in the charts; the cluster poll reports an unresponsive MDM.
        let listed = mdm_read!(caller, Admin.list_volumes(ListRequest::default())).unwrap_or_default().volumes;
        self.allocated_bytes = listed.iter().filter_map(|volume| Some((volume.id, volume.allocated_bytes?))).collect();
    }

    /// Returns `None` for an unmapped snapshot whose space counts with its volume: it has nothing to measure.
    fn facts(&self, volume: &VolumeInfo) -> Option<VolumeFacts> {
        let allocated_bytes = self.allocated_bytes.get(&volume.id.0).copied();
        let is_measured =
            volume.layers.snapshot_of.is_none() || !volume.mappings.is_empty() || allocated_bytes.is_some();
        is_measured.then(|| VolumeFacts {
            id: volume.id.0,
            pool: volume.pool.0,
            clients: volume.mappings.iter().map(|mapping| mapping.sdc.0).collect(),
            size_bytes: volume.size.get(),
            allocated_bytes,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn current_figures_are_known_only_for_reported_objects() {
        let busy = Values([1.0, 2.0, 10.0, 20.0, 0.0, 0.0, 0.0, 0.0]);
        let stats = ComponentStats {
            objects: Arc::new(HashMap::from([(Object::Volume(1), busy), (Object::Volume(2), Values::UNKNOWN)])),
            device_used_bytes: Arc::new(HashMap::from([(1, 7)])),
            ..ComponentStats::default()
        };
        let current = CurrentIo { iops: 3.0, bytes_per_second: 30.0 };
        assert_eq!([1, 2, 3].map(|id| stats.current(Object::Volume(id))), [Some(current), None, None]);
        assert_eq!([1, 2].map(|id| stats.device_used_bytes(id)), [Some(7), None]);
    }
}
