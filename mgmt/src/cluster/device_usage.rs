//! Device utilisation, read from the storage servers' management ports.

use std::collections::BTreeMap;

use pflex_common::net::TlsContext;
use pflex_proto::pb::{SdsRow, SdsStats, SdsStatsRequest, sds_management_client::SdsManagementClient};

use super::query_management_ports::ManagementPorts;
use crate::formatting;

/// The most storage servers polled for device usage: as many as a cluster can have.
const MAX_SERVERS: usize = 2_048;

/// Percent of space used, by device id. Unreported devices are absent.
pub(crate) type DeviceUsage = BTreeMap<u32, u64>;

#[derive(Debug, Default)]
pub(super) struct DeviceUsageReader {
    ports: ManagementPorts<MAX_SERVERS>,
}

impl DeviceUsageReader {
    pub(super) async fn read(&mut self, servers: &[SdsRow], tls: &TlsContext) -> DeviceUsage {
        let alive = servers.iter().filter_map(|row| row.sds.as_ref()).filter(|sds| sds.alive);
        let components = alive.filter_map(|sds| Some((sds.name.as_str(), sds.addresses.as_ref()?)));
        let fetch_stats = async |channel| SdsManagementClient::new(channel).stats(SdsStatsRequest {}).await;
        let answers = self.ports.query(components, tls, fetch_stats).await;
        answers.replies.iter().flat_map(|(_, stats)| usage_percentages(stats)).collect()
    }
}

fn usage_percentages(stats: &SdsStats) -> impl Iterator<Item = (u32, u64)> {
    // A device that is not open yet reports no capacity and must not appear empty.
    let open = stats.devices.iter().filter(|device| device.capacity_bytes > 0);
    open.map(|device| (device.device_id, formatting::percent(device.used_bytes, device.capacity_bytes)))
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
        assert_eq!(usage_percentages(&stats).collect::<Vec<_>>(), [(1, 62)]);
    }
}
