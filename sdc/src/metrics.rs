//! The SDC's exported metrics. They are read from the existing `Statistics` and `Usage` counters at export or scrape
//! time, so they add no cost to IO.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use pflex_common::telemetry::latency_histogram::{Histogram, Snapshot};
use pflex_common::telemetry::metrics::{Readings, VOLUME};
use pflex_proto::ids::VolumeId;

use crate::engine::{qos_and_stats_backend::Usage, volume::Statistics};

pflex_common::instruments! {
    /// Metrics of a client (SDC).
    pub table TABLE of "SDC";

    /// Latency of application requests, including throttling delay and failed requests. Operations: `read`, `write`
    /// (including trims and write-zeroes) and `flush`.
    IO_DURATION: Durations = "pflex.sdc.io.duration", "s", [VOLUME, "pflex.operation"];
    /// Bytes read and written by applications.
    IO_TRANSFERRED: Counter = "pflex.sdc.io.transferred", "By", [VOLUME, "pflex.operation"];
    /// Requests that failed permanently.
    IO_FAILED: Counter = "pflex.sdc.io.failed", "{request}", [VOLUME];
    /// Retried attempts, for example because a server was busy or unreachable, or a primary moved.
    IO_RETRIED: Counter = "pflex.sdc.io.retried", "{attempt}", [VOLUME];
    /// The highest request latency since the client started, including requests still in flight.
    IO_LONGEST_STALL: Gauge = "pflex.sdc.io.stall.longest", "s", [VOLUME];
    /// Writes in flight.
    WRITES_ACTIVE: UpDownCounter = "pflex.sdc.write.active", "{request}", [VOLUME];

    /// Requests delayed by the mapping's IOPS or bandwidth limit.
    THROTTLED: Counter = "pflex.sdc.io.throttled", "{request}", [VOLUME];
    /// Total time that requests were delayed by the mapping's limits.
    THROTTLED_TIME: TimeCounter = "pflex.sdc.io.throttled.time", "s", [VOLUME];
    /// Requests currently delayed by the mapping's limits.
    THROTTLED_WAITING: UpDownCounter = "pflex.sdc.io.throttled.waiting", "{request}", [VOLUME];

    /// Open NBD connections.
    CONNECTIONS: UpDownCounter = "pflex.sdc.connection.count", "{connection}", [];
    /// Active servers that this client needs for IO but cannot reach.
    SERVERS_UNREACHED: UpDownCounter = "pflex.sdc.server.unreached", "{server}", [];
}

/// Publishes a volume's IO counters, whether or not it is still mapped. Each user comes with its writes in flight.
pub(crate) fn publish_volume(readings: &mut Readings<'_>, volume: VolumeId, users: &[(&Statistics, usize)]) {
    let id: &dyn fmt::Display = &volume;
    let sum = |of: fn(&Statistics) -> &AtomicU64| users.iter().map(|(it, _)| of(it).load(Relaxed)).sum::<u64>();
    readings.put(&IO_TRANSFERRED, [id, &"read"], sum(|it| &it.read_bytes));
    readings.put(&IO_TRANSFERRED, [id, &"write"], sum(|it| &it.written_bytes));
    readings.put(&IO_FAILED, [id], sum(|it| &it.errors));
    readings.put(&IO_RETRIED, [id], sum(|it| &it.retries));
    let longest_stall = users.iter().map(|(it, _)| it.longest_stall()).max().unwrap_or_default();
    readings.put(&IO_LONGEST_STALL, [id], longest_stall.as_secs_f64());
    readings.put(&WRITES_ACTIVE, [id], to_i64(users.iter().map(|(_, writes)| writes).sum()));
}

/// Publishes the latency and QoS throttling metrics of a volume's mappings.
pub(crate) fn publish_mappings(readings: &mut Readings<'_>, volume: VolumeId, usages: &[Arc<Usage>]) {
    let id: &dyn fmt::Display = &volume;
    let merged = |of: fn(&Usage) -> &Histogram| Snapshot::merge(usages.iter().map(|usage| of(usage).snapshot()));
    readings.put(&IO_DURATION, [id, &"read"], merged(|usage| &usage.reads));
    readings.put(&IO_DURATION, [id, &"write"], merged(|usage| &usage.writes));
    readings.put(&IO_DURATION, [id, &"flush"], merged(|usage| &usage.flushes));
    let throttles = || usages.iter().map(|usage| &usage.throttle);
    readings.put(&THROTTLED, [id], throttles().map(|it| it.delayed()).sum::<u64>());
    readings.put(&THROTTLED_TIME, [id], throttles().map(|it| it.total_delay()).sum::<Duration>());
    readings.put(&THROTTLED_WAITING, [id], to_i64(throttles().map(|it| it.waiting()).sum()));
}

/// Publishes the SDC's metrics that belong to no single volume.
pub(crate) fn publish_process(readings: &mut Readings<'_>, connections: usize, unreachable: usize) {
    readings.put(&CONNECTIONS, [], to_i64(connections));
    readings.put(&SERVERS_UNREACHED, [], to_i64(unreachable));
}

fn to_i64(value: usize) -> i64 {
    i64::try_from(value).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use pflex_common::telemetry::metrics::{REGISTRY, observe};

    use super::*;

    #[tokio::test]
    async fn volume_counters_are_published_as_series() {
        let statistics = Arc::new(Statistics::default());
        let usage = Usage::new();
        let id = VolumeId(4_711);
        let _observer = observe({
            let statistics = Arc::clone(&statistics);
            let usage = Arc::clone(&usage);
            let idle = Usage::new();
            move |readings| {
                publish_volume(readings, id, &[(&statistics, 2), (&Statistics::default(), 1)]);
                publish_mappings(readings, id, &[Arc::clone(&usage), Arc::clone(&idle)]);
                publish_process(readings, 2, 1);
            }
        });
        usage.writes.record(Duration::from_millis(3));
        usage.writes.record(Duration::from_millis(4));
        usage.flushes.record(Duration::from_millis(1));
        statistics.written_bytes.store(8_192, Relaxed);
        statistics.retries.store(5, Relaxed);
        statistics.longest_stall_us.store(2_500_000, Relaxed);

        let seen = REGISTRY.snapshot();
        let value = |name: &str, labels: &[&str]| {
            seen.value(name, labels).unwrap_or_else(|| panic!("{name} {labels:?} is missing")).total()
        };
        let id = id.to_string();
        assert_eq!(value("pflex.sdc.io.duration", &[&id, "write"]), 2.0);
        assert_eq!(value("pflex.sdc.io.duration", &[&id, "flush"]), 1.0);
        assert_eq!(value("pflex.sdc.io.duration", &[&id, "read"]), 0.0);
        assert_eq!(value("pflex.sdc.io.transferred", &[&id, "write"]), 8_192.0);
        assert_eq!(value("pflex.sdc.io.retried", &[&id]), 5.0);
        assert_eq!(value("pflex.sdc.io.stall.longest", &[&id]), 2.5);
        assert_eq!(value("pflex.sdc.write.active", &[&id]), 3.0);
        assert_eq!(value("pflex.sdc.io.throttled", &[&id]), 0.0);
        assert_eq!(value("pflex.sdc.connection.count", &[]), 2.0);
        assert_eq!(value("pflex.sdc.server.unreached", &[]), 1.0);
    }
}
