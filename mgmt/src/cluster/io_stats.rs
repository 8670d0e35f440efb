//! Application IO statistics and attachments, read from the storage clients' management ports.

use std::{collections::HashMap, sync::Arc};

use pflex_common::net::TlsContext;
use pflex_proto::internal_volume;
use pflex_proto::pb::{Attachment, SdcRow, SdcStats, SdcStatsRequest, sdc_management_client::SdcManagementClient};

use super::{
    io_load::{LatencyBaselines, Load},
    object_stats::ClientLoads,
    query_management_ports::{ManagementPorts, QueryResults},
};

/// Maximum number of storage clients polled for IO statistics; the console's totals omit the rest, and say so.
const MAX_CLIENTS: usize = 1_024;
/// Maximum size of a client's statistics. gRPC's default of 4 MiB is too small for thousands of busy volumes.
const MAX_STATS_BYTES: usize = 64 << 20;
/// Number of busiest volumes shown on the console's overview page.
const BUSIEST_VOLUMES: usize = 8;

/// The IO rates of one volume on one client.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct VolumeIo {
    pub(crate) volume: String,
    pub(crate) sdc: String,
    pub(crate) reads_per_second: f64,
    pub(crate) writes_per_second: f64,
    pub(crate) bytes_per_second: f64,
}

/// Requests and bytes per second, averaged over the last ten seconds.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Rate {
    pub(crate) requests: f64,
    pub(crate) bytes: f64,
}

/// Read and write rates, by volume id and client id.
pub(crate) type Traffic = Arc<HashMap<(u64, u32), [Rate; 2]>>;

/// The attachments of each client that answered, by client id. Those of other clients are unknown.
pub(crate) type Attachments = Arc<HashMap<u32, Vec<Attachment>>>;

/// Application IO statistics, summed over all storage clients for the console.
#[derive(Clone, Debug, Default)]
pub(crate) struct IoTotals {
    pub(crate) reads_per_second: f64,
    pub(crate) writes_per_second: f64,
    pub(crate) read_bytes_per_second: f64,
    pub(crate) written_bytes_per_second: f64,
    /// Median read and write latency since the previous poll; `None` without IO.
    pub(crate) p50_us: Option<u64>,
    pub(crate) p99_us: Option<u64>,
    pub(crate) busiest: Vec<VolumeIo>,
    pub(crate) traffic: Traffic,
    pub(crate) attachments: Attachments,
    /// The volumes and clients whose limits have delayed requests since the previous poll.
    pub(crate) throttled: Arc<Vec<(u64, String)>>,
    /// Number of active storage clients that did not answer this poll for IO statistics.
    pub(crate) unanswered: usize,
}

#[derive(Default)]
pub(crate) struct IoReader {
    ports: ManagementPorts<MAX_CLIENTS>,
    /// By client id and volume id.
    latencies: LatencyBaselines<(u32, u64)>,
    /// The requests that limits had delayed until the previous poll, by client id and volume id.
    delayed: HashMap<(u32, u64), u64>,
}

impl IoReader {
    pub(crate) async fn read(&mut self, clients: &[SdcRow], tls: &TlsContext) -> (IoTotals, ClientLoads) {
        let active = clients.iter().filter(|row| row.status == "ACTIVE").filter_map(|row| row.sdc.as_ref());
        let components = active.filter_map(|sdc| Some((sdc.name.as_str(), sdc.addresses.as_ref()?)));
        let fetch_stats = async |channel| {
            SdcManagementClient::new(channel).max_decoding_message_size(MAX_STATS_BYTES).stats(SdcStatsRequest {}).await
        };
        let mut answers = self.ports.query(components, tls, fetch_stats).await;
        // A gateway answers for its NVMe hosts, which are clients too.
        let hosts: Vec<_> =
            answers.replies.iter_mut().flat_map(|(_, stats)| std::mem::take(&mut stats.hosts)).collect();
        answers.replies.extend(
            hosts.into_iter().map(|host| {
                (host.name, SdcStats { sdc_id: host.host_id, volumes: host.volumes, ..SdcStats::default() })
            }),
        );
        self.aggregate(&answers)
    }

    fn aggregate(&mut self, answers: &QueryResults<SdcStats>) -> (IoTotals, ClientLoads) {
        let mut io = IoTotals {
            unanswered: answers.unanswered,
            traffic: traffic(answers),
            attachments: attachments(answers),
            throttled: Arc::new(self.throttled(answers)),
            ..IoTotals::default()
        };
        let volumes =
            answers.replies.iter().flat_map(|(name, stats)| stats.volumes.iter().map(move |volume| (name, volume)));
        for (name, volume) in volumes {
            io.reads_per_second += volume.reads_per_second;
            io.writes_per_second += volume.writes_per_second;
            io.read_bytes_per_second += volume.read_bytes_per_second;
            io.written_bytes_per_second += volume.written_bytes_per_second;
            io.busiest.push(VolumeIo {
                // An internal volume has no page, so a worker's IO counts for the volume that it transfers.
                volume: internal_volume::split(&volume.name)
                    .map_or(volume.name.as_str(), |(owner, _)| owner)
                    .to_owned(),
                sdc: name.clone(),
                reads_per_second: volume.reads_per_second,
                writes_per_second: volume.writes_per_second,
                bytes_per_second: volume.read_bytes_per_second + volume.written_bytes_per_second,
            });
        }
        io.busiest.retain(|volume| volume.bytes_per_second > 0.0);
        io.busiest.sort_by(|a, b| b.bytes_per_second.total_cmp(&a.bytes_per_second));
        io.busiest.truncate(BUSIEST_VOLUMES);
        let loads: ClientLoads = answers.replies.iter().map(|(_, stats)| (stats.sdc_id, self.loads(stats))).collect();
        self.latencies.finish_poll();
        let recent = Load::sum(loads.values().flat_map(HashMap::values)).latency;
        io.p50_us = recent.quantile_us(0.5);
        io.p99_us = recent.quantile_us(0.99);
        (io, loads)
    }

    fn throttled(&mut self, answers: &QueryResults<SdcStats>) -> Vec<(u64, String)> {
        let before = std::mem::take(&mut self.delayed);
        let mut throttled = Vec::new();
        for (name, stats) in &answers.replies {
            for volume in stats.volumes.iter().filter(|volume| volume.throttled > 0) {
                let key = (stats.sdc_id, volume.volume_id);
                self.delayed.insert(key, volume.throttled);
                if volume.waiting > 0 || before.get(&key).is_some_and(|count| *count < volume.throttled) {
                    throttled.push((volume.volume_id, name.clone()));
                }
            }
        }
        throttled
    }

    fn loads(&mut self, stats: &SdcStats) -> HashMap<u64, Load> {
        let mut loads = HashMap::new();
        for volume in &stats.volumes {
            let rates = [
                volume.reads_per_second,
                volume.writes_per_second,
                volume.read_bytes_per_second,
                volume.written_bytes_per_second,
            ];
            let key = (stats.sdc_id, volume.volume_id);
            let latency = self.latencies.advance(key, &volume.latencies, ["read", "write"]);
            loads.insert(volume.volume_id, Load { rates, latency });
        }
        loads
    }
}

fn traffic(answers: &QueryResults<SdcStats>) -> Traffic {
    let mut traffic = HashMap::new();
    for (_, stats) in &answers.replies {
        for volume in &stats.volumes {
            let reads = Rate { requests: volume.reads_per_second, bytes: volume.read_bytes_per_second };
            let writes = Rate { requests: volume.writes_per_second, bytes: volume.written_bytes_per_second };
            traffic.insert((volume.volume_id, stats.sdc_id), [reads, writes]);
        }
    }
    Arc::new(traffic)
}

fn attachments(answers: &QueryResults<SdcStats>) -> Attachments {
    let of_client = |stats: &SdcStats| stats.volumes.iter().filter_map(|volume| volume.attachment.clone()).collect();
    Arc::new(answers.replies.iter().map(|(_, stats)| (stats.sdc_id, of_client(stats))).collect())
}

#[cfg(test)]
mod tests {
    use pflex_proto::pb::{Latency, LatencyBucket, VolumeStats};

    use super::*;

    #[test]
    fn attachments_are_known_only_while_their_client_answers() {
        let attachment = Attachment { path: "/dev/pflex/db".into(), ..Default::default() };
        let reply = |sdc_id, attachment| {
            let volumes = vec![VolumeStats { attachment, ..Default::default() }];
            (format!("sdc{sdc_id}"), SdcStats { sdc_id, volumes, ..Default::default() })
        };
        let mut reader = IoReader::default();
        let replies = vec![reply(1, Some(attachment.clone())), reply(2, None)];
        let (io, _) = reader.aggregate(&QueryResults { replies, unanswered: 0 });
        assert_eq!(*io.attachments, HashMap::from([(1, vec![attachment]), (2, Vec::new())]));
        let (io, _) = reader.aggregate(&QueryResults { replies: vec![reply(2, None)], unanswered: 1 });
        assert_eq!(*io.attachments, HashMap::from([(2, Vec::new())]));
    }

    #[test]
    fn a_volume_is_throttled_only_while_its_limit_delays_requests() {
        let mut reader = IoReader::default();
        let counts = [5, 9, 9].map(|throttled| {
            let stats =
                SdcStats { volumes: vec![VolumeStats { throttled, ..Default::default() }], ..Default::default() };
            reader.throttled(&QueryResults { replies: vec![("sdc1".to_owned(), stats)], unanswered: 0 }).len()
        });
        assert_eq!(counts, [0, 1, 0]);
    }

    #[test]
    fn latencies_are_those_since_the_last_reading_and_the_busiest_come_first() {
        let volume = |name: &str, bytes: f64, count| VolumeStats {
            volume_id: bytes as u64,
            name: name.into(),
            read_bytes_per_second: bytes,
            latencies: vec![Latency {
                of: "read".into(),
                sum_us: 0,
                buckets: vec![LatencyBucket { most_us: 100, count: 5 }, LatencyBucket { most_us: 900, count }],
            }],
            ..Default::default()
        };
        let answer = |count, unanswered| {
            let volumes = vec![volume("a", 1.0, count), volume("b", 2.0, 0), volume("idle", 0.0, 0)];
            QueryResults { replies: vec![("sdc1".to_owned(), SdcStats { volumes, ..Default::default() })], unanswered }
        };
        let mut reader = IoReader::default();
        let (io, _) = reader.aggregate(&answer(0, 1));
        assert_eq!((io.p50_us, io.unanswered, io.read_bytes_per_second), (None, 1, 3.0), "nobody knows since when");
        assert_eq!(io.busiest.iter().map(|volume| volume.volume.as_str()).collect::<Vec<_>>(), ["b", "a"]);
        assert_eq!(reader.aggregate(&answer(1, 0)).0.p50_us, Some(900), "only what is new counts");
        assert_eq!(reader.aggregate(&QueryResults { replies: Vec::new(), unanswered: 1 }).0.unanswered, 1);
        assert_eq!(reader.aggregate(&answer(2, 0)).0.p50_us, None, "who was away does not count with its whole past");
    }
}
