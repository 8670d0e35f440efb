//! Device utilisation, read from the storage servers' management ports.

use std::collections::BTreeMap;

use pflex_common::net::TlsContext;
use pflex_proto::pb::{SdsRow, SdsStats, SdsStatsRequest, sds_management_client::SdsManagementClient};

use super::ports::Ports;
use crate::show;

/// The maximum number of servers in a cluster.
const MOST_SERVERS: usize = 2_048;

/// Percent of space used, by device id. Unreported devices are absent.
pub(crate) type Fill = BTreeMap<u32, u64>;

/// Polls the servers for device utilisation.
#[derive(Debug, Default)]
pub(super) struct FillReader {
    ports: Ports<MOST_SERVERS>,
}

impl FillReader {
    pub(super) async fn read(&mut self, servers: &[SdsRow], tls: &TlsContext) -> Fill {
        let alive = servers.iter().filter_map(|row| row.sds.as_ref()).filter(|sds| sds.alive);
        let whom = alive.filter_map(|sds| Some((sds.name.as_str(), sds.addresses.as_ref()?)));
        let ask = async |channel| SdsManagementClient::new(channel).stats(SdsStatsRequest {}).await;
        let answers = self.ports.ask(whom, tls, ask).await;
        answers.said.iter().flat_map(|(_, stats)| fill_of(stats)).collect()
    }
}

fn fill_of(stats: &SdsStats) -> impl Iterator<Item = (u32, u64)> {
    // A device that is not open yet reports no capacity and must not appear empty.
    let open = stats.devices.iter().filter(|device| device.capacity_bytes > 0);
    open.map(|device| (device.device_id, show::percent(device.used_bytes, device.capacity_bytes)))
}

#[cfg(test)]
mod tests {
    use pflex_proto::pb::DeviceStats;

    use super::*;

    #[test]
    fn a_device_that_is_not_open_is_not_called_empty() {
        let device = |device_id, used_bytes, capacity_bytes| DeviceStats {
            device_id,
            used_bytes,
            capacity_bytes,
            ..Default::default()
        };
        let stats = SdsStats { devices: vec![device(1, 62, 100), device(2, 0, 0)], ..Default::default() };
        assert_eq!(fill_of(&stats).collect::<Vec<_>>(), [(1, 62)]);
    }
}
