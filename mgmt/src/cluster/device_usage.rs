//! Device utilisation and IO, read from the storage servers' management ports.

use std::collections::BTreeMap;

use pflex_common::net::TlsContext;
use pflex_proto::pb::{SdsRow, SdsStats, SdsStatsRequest, sds_management_client::SdsManagementClient};

use super::{
    io_load::{LatencyBaselines, Load},
    object_stats::DeviceReport,
    query_management_ports::ManagementPorts,
};
use crate::formatting;

/// The most storage servers polled for device usage: as many as a cluster can have.
const MAX_SERVERS: usize = 2_048;

/// Percent of space used, by device id. Unreported devices are absent.
pub(crate) type DeviceUsage = BTreeMap<u32, u64>;

#[derive(Debug, Default)]
pub(super) struct DeviceUsageReader {
    ports: ManagementPorts<MAX_SERVERS>,
    latencies: LatencyBaselines<u32>,
}

impl DeviceUsageReader {
    pub(super) async fn read(&mut self, servers: &[SdsRow], tls: &TlsContext) -> Vec<DeviceReport> {
        let alive = servers.iter().filter_map(|row| row.sds.as_ref()).filter(|sds| sds.alive);
        let components = alive.filter_map(|sds| Some((sds.name.as_str(), sds.addresses.as_ref()?)));
        let fetch_stats = async |channel| SdsManagementClient::new(channel).stats(SdsStatsRequest {}).await;
        let answers = self.ports.query(components, tls, fetch_stats).await;
        let reports = answers.replies.iter().flat_map(|(_, stats)| self.reports(stats)).collect();
        self.latencies.finish_poll();
        reports
    }

    fn reports(&mut self, stats: &SdsStats) -> Vec<DeviceReport> {
        // A device that is not open yet reports no capacity and must not appear empty.
        let open = stats.devices.iter().filter(|device| device.capacity_bytes > 0);
        open.map(|device| {
            let id = device.device_id;
            let io = device.rates.unwrap_or_default();
            let load = Load {
                rates: [
                    io.reads_per_second,
                    io.writes_per_second,
                    io.read_bytes_per_second,
                    io.written_bytes_per_second,
                ],
                latency: self.latencies.advance(id, &device.latencies, ["client.read", "client.write"]),
            };
            let used_bytes = device.used_bytes;
            let capacity_bytes = device.capacity_bytes;
            DeviceReport { id, server: stats.sds_id, load, used_bytes, capacity_bytes }
        })
        .collect()
    }
}

pub(super) fn usage_percentages(devices: &[DeviceReport]) -> DeviceUsage {
    devices.iter().map(|device| (device.id, formatting::percent(device.used_bytes, device.capacity_bytes))).collect()
}

#[cfg(test)]
mod tests {
    use pflex_proto::pb::DeviceStats;

    use super::*;

    #[test]
    fn a_closed_device_is_not_reported_as_empty() {
        let device = |device_id, used_bytes, capacity_bytes| DeviceStats {
            device_id,
            used_bytes,
            capacity_bytes,
            ..Default::default()
        };
        let stats = SdsStats { devices: vec![device(1, 62, 100), device(2, 0, 0)], ..Default::default() };
        let reports = DeviceUsageReader::default().reports(&stats);
        assert_eq!(usage_percentages(&reports), DeviceUsage::from([(1, 62)]));
    }
}
