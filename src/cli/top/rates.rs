//! Rates and latencies of an interval, from two samples of a process's counters.
//!
//! The interval's length is the difference of the process's own uptimes, so a late answer does not distort a rate.

use std::collections::BTreeMap;

use pflex_common::telemetry::latency_histogram::Snapshot;
use pflex_proto::pb::{Latency, SdcStats, SdsStats};

pflex_proto::spelled! {
    #[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
    pub(super) enum Kind {
        Client = "client",
        Server = "server",
    }
}

/// The load on one process during an interval.
#[derive(Debug)]
pub(super) struct ProcessLoad {
    pub(super) kind: Kind,
    pub(super) name: String,
    /// A client's volumes or a server's devices, by name.
    pub(super) parts: Vec<(String, Load)>,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Load {
    pub(super) read: Flow,
    pub(super) write: Flow,
    /// Whether a mapping's limit delayed requests.
    pub(super) is_throttled: bool,
}

impl Load {
    pub(super) fn add(&mut self, other: &Self) {
        self.read.add(&other.read);
        self.write.add(&other.write);
        self.is_throttled |= other.is_throttled;
    }

    /// Reads and writes together.
    pub(super) fn total(&self) -> Flow {
        let mut total = self.read.clone();
        total.add(&self.write);
        total
    }
}

/// The requests that completed during an interval.
#[derive(Clone, Debug, Default)]
pub(super) struct Flow {
    pub(super) iops: f64,
    pub(super) bytes_per_second: f64,
    pub(super) latency: Snapshot,
}

impl Flow {
    pub(super) fn mean_latency_us(&self) -> Option<u64> {
        self.latency.sum_us.checked_div(self.latency.count())
    }

    /// Merges the histograms, because means and percentiles cannot be added.
    fn add(&mut self, other: &Self) {
        self.iops += other.iops;
        self.bytes_per_second += other.bytes_per_second;
        self.latency = Snapshot::merge([std::mem::take(&mut self.latency), other.latency.clone()]);
    }
}

/// The counters of one process at one moment.
#[derive(Debug)]
pub(super) struct Sample {
    uptime_ms: u64,
    /// Keyed by the id of the volume or device, so that a rename does not interrupt its rates. The first part of
    /// the key is the id of the NVMe host that uses the volume, or 0.
    parts: BTreeMap<(u32, u64), Part>,
}

impl Sample {
    pub(super) fn of_client(stats: SdcStats) -> Self {
        let own = stats.volumes.into_iter().map(|volume| (0, volume));
        let of_hosts =
            stats.hosts.into_iter().flat_map(|host| host.volumes.into_iter().map(move |it| (host.host_id, it)));
        let parts = own.chain(of_hosts).map(|(host, volume)| {
            let read = Counters::new(volume.reads, volume.read_bytes, &volume.latencies, "read");
            let write = Counters::new(volume.writes, volume.written_bytes, &volume.latencies, "write");
            ((host, volume.volume_id), Part { name: volume.name, read, write, throttled: volume.throttled })
        });
        Self { uptime_ms: stats.uptime_ms, parts: parts.collect() }
    }

    pub(super) fn of_server(server: &str, stats: SdsStats) -> Self {
        let parts = stats.devices.into_iter().map(|device| {
            let read = Counters::new(device.reads, device.read_bytes, &device.latencies, "client.read");
            let write = Counters::new(device.writes, device.written_bytes, &device.latencies, "client.write");
            (
                (0, u64::from(device.device_id)),
                Part { name: format!("{server}/{}", device.device_id), read, write, throttled: 0 },
            )
        });
        Self { uptime_ms: stats.uptime_ms, parts: parts.collect() }
    }

    /// The load on each volume or device since `earlier`; `None` if the process has restarted. One that is new, or
    /// whose counters were reset, has no baseline and is left out.
    pub(super) fn since(&self, earlier: &Self) -> Option<Vec<(String, Load)>> {
        let seconds = self.uptime_ms.checked_sub(earlier.uptime_ms).filter(|ms| *ms > 0)? as f64 / 1_000.0;
        let loads = self.parts.iter().filter_map(|(id, part)| {
            let before = earlier.parts.get(id)?;
            let read = part.read.since(&before.read, seconds)?;
            let write = part.write.since(&before.write, seconds)?;
            Some((part.name.clone(), Load { read, write, is_throttled: part.throttled > before.throttled }))
        });
        Some(loads.collect())
    }
}

#[derive(Debug)]
struct Part {
    name: String,
    read: Counters,
    write: Counters,
    /// The requests that a limit has delayed.
    throttled: u64,
}

#[derive(Debug)]
struct Counters {
    requests: u64,
    bytes: u64,
    latency: Snapshot,
}

impl Counters {
    fn new(requests: u64, bytes: u64, latencies: &[Latency], operation: &str) -> Self {
        let latency = latencies.iter().find(|latency| latency.of == operation).map(Snapshot::from);
        Self { requests, bytes, latency: latency.unwrap_or_default() }
    }

    fn since(&self, earlier: &Self, seconds: f64) -> Option<Flow> {
        Some(Flow {
            iops: self.requests.checked_sub(earlier.requests)? as f64 / seconds,
            bytes_per_second: self.bytes.checked_sub(earlier.bytes)? as f64 / seconds,
            latency: self.latency.since(&earlier.latency),
        })
    }
}

#[cfg(test)]
mod tests {
    use pflex_proto::pb::{DeviceStats, LatencyBucket, VolumeStats};

    use super::*;

    /// A histogram of `fast` requests of 100 us and `slow` ones of 10 ms.
    fn latencies(of: &str, fast: u64, slow: u64) -> Vec<Latency> {
        let buckets = vec![LatencyBucket { most_us: 100, count: fast }, LatencyBucket { most_us: 10_000, count: slow }];
        vec![Latency { of: of.into(), sum_us: fast * 100 + slow * 10_000, buckets }]
    }

    fn client(uptime_ms: u64, volume_id: u64, fast: u64, slow: u64) -> Sample {
        let volume = VolumeStats {
            volume_id,
            name: "db".into(),
            writes: fast + slow,
            written_bytes: (fast + slow) * 4096,
            latencies: latencies("write", fast, slow),
            ..VolumeStats::default()
        };
        Sample::of_client(SdcStats { uptime_ms, volumes: vec![volume], ..SdcStats::default() })
    }

    #[test]
    fn rates_and_latencies_cover_only_the_interval() {
        let loads = client(12_500, 1, 1_000, 500).since(&client(10_000, 1, 0, 500)).unwrap();
        let Load { read, write, .. } = &loads[0].1;
        assert_eq!((write.iops, write.bytes_per_second), (400.0, 400.0 * 4096.0));
        assert_eq!((write.mean_latency_us(), write.latency.quantile_us(0.99)), (Some(100), Some(100)));
        assert_eq!((read.iops, read.mean_latency_us()), (0.0, None));
    }

    #[test]
    fn a_volume_is_throttled_if_requests_were_delayed_in_the_interval() {
        let sample = |uptime_ms, throttled| {
            let volumes = vec![VolumeStats { throttled, ..VolumeStats::default() }];
            Sample::of_client(SdcStats { uptime_ms, volumes, ..SdcStats::default() })
        };
        let is_throttled = |count| sample(2_000, count).since(&sample(1_000, 5)).unwrap()[0].1.is_throttled;
        assert_eq!([5, 6].map(is_throttled), [false, true]);
    }

    #[test]
    fn there_is_no_rate_without_a_baseline() {
        let earlier = client(10_000, 1, 500, 0);
        assert!(client(900, 1, 600, 0).since(&earlier).is_none(), "restarted");
        assert!(client(10_000, 1, 600, 0).since(&earlier).is_none(), "no time has passed");
        assert!(client(12_000, 1, 20, 0).since(&earlier).unwrap().is_empty(), "the counters were reset");
        assert!(client(12_000, 2, 600, 0).since(&earlier).unwrap().is_empty(), "another volume of the same name");
    }

    #[test]
    fn a_device_is_named_after_its_server_and_shows_client_latency() {
        let server = |uptime_ms, reads| {
            let latencies = [latencies("disk.read", reads, 0), latencies("client.read", 0, reads)].concat();
            let devices = vec![DeviceStats { device_id: 3, reads, latencies, ..DeviceStats::default() }];
            Sample::of_server("sds1", SdsStats { uptime_ms, devices, ..SdsStats::default() })
        };
        let loads = server(3_000, 50).since(&server(1_000, 10)).unwrap();
        let (name, load) = &loads[0];
        assert_eq!((name.as_str(), load.read.iops, load.read.mean_latency_us()), ("sds1/3", 20.0, Some(10_000)));
    }
}
