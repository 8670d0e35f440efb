//! The exported metrics of a storage server. The data threads already keep `DeviceCounters` for the management service.
//! This module reads those counters at export or scrape time, so metrics add no cost to IO.

use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicU32, AtomicU64, Ordering::Relaxed},
    },
};

use pflex_common::{
    clock::MonotonicTime,
    telemetry::metrics::{Observer, Readings, observe},
};
use pflex_proto::ids::DeviceId;

use crate::{daemon::Server, worker::DeviceCounters};

pflex_common::instruments! {
    /// The metrics of a storage server.
    pub table TABLE of "SDS";

    /// Latency of successful client requests, from admission to reply. A write completes when every replica has it.
    IO_DURATION: Durations = "pflex.sds.io.duration", "s", ["pflex.device.id", "pflex.operation"];
    /// Bytes read and written by clients.
    IO_TRANSFERRED: Counter = "pflex.sds.io.transferred", "By", ["pflex.device.id", "pflex.operation"];
    /// Client requests refused because of an invalid token.
    IO_REFUSED: Counter = "pflex.sds.io.refused", "{request}", ["pflex.device.id"];
    /// Latency of disk operations: `read`, `write`, `journal` (a durable write) and `sync`. Reads served immediately
    /// from the page cache are not counted.
    DISK_DURATION: Durations = "pflex.sds.disk.operation.duration", "s", ["pflex.device.id", "pflex.operation"];

    /// Devices by state: `in_service`, `out_of_service` (down after an IO error, or hung), or `refused` (could not be
    /// opened).
    DEVICES: UpDownCounter = "pflex.sds.device.count", "{device}", ["pflex.state"];
    /// Data capacity of the device.
    DEVICE_LIMIT: UpDownCounter = "pflex.sds.device.limit", "By", ["pflex.device.id"];
    /// Used data capacity of the device.
    DEVICE_USAGE: UpDownCounter = "pflex.sds.device.usage", "By", ["pflex.device.id"];
    /// Size of the journal.
    JOURNAL_LIMIT: UpDownCounter = "pflex.sds.journal.limit", "By", ["pflex.device.id"];
    /// Journal bytes that would be replayed after a crash.
    JOURNAL_USAGE: UpDownCounter = "pflex.sds.journal.usage", "By", ["pflex.device.id"];
    /// Changes queued for the journal that are not durable yet.
    JOURNAL_PENDING: UpDownCounter = "pflex.sds.journal.pending", "{change}", ["pflex.device.id"];
    /// Changes waiting for a checkpoint to free journal space. The device accepts no requests while there are any.
    JOURNAL_BLOCKED: UpDownCounter = "pflex.sds.journal.blocked", "{change}", ["pflex.device.id"];
    /// Completed checkpoints. Each writes part of the journal back to the data area.
    CHECKPOINTS: Counter = "pflex.sds.checkpoint.completed", "{checkpoint}", ["pflex.device.id"];
    /// Chunks and placement groups with journaled changes that are not checkpointed yet.
    CHECKPOINT_BACKLOG: UpDownCounter = "pflex.sds.checkpoint.backlog", "{row}", ["pflex.device.id"];

    /// The grace that is left while the server hears no MDM leader; 0 if too few servers attest it. Absent otherwise.
    GRACE_LEFT: Gauge = "pflex.sds.grace.left", "s", [];

    /// The server's `memory_limit`, as configured or by default.
    MEMORY_LIMIT: UpDownCounter = "pflex.sds.memory.limit", "By", [];
    /// Memory of the device's resident chunk index.
    INDEX_USAGE: UpDownCounter = "pflex.sds.index.usage", "By", ["pflex.device.id"];
    /// Size of the device's metadata cache, which holds checksums and layer maps.
    CACHE_LIMIT: UpDownCounter = "pflex.sds.cache.limit", "By", ["pflex.device.id"];
    /// Memory in use by the metadata cache.
    CACHE_USAGE: UpDownCounter = "pflex.sds.cache.usage", "By", ["pflex.device.id"];
    /// Lookups in the metadata cache that found the chunk.
    CACHE_HITS: Counter = "pflex.sds.cache.hits", "{lookup}", ["pflex.device.id"];
    /// Lookups in the metadata cache that had to read the device's metadata from disk.
    CACHE_MISSES: Counter = "pflex.sds.cache.misses", "{lookup}", ["pflex.device.id"];
    /// Reads of metadata that were not prefetched, and so paused all IO of the device.
    CACHE_BLOCKING_LOADS: Counter = "pflex.sds.cache.blocking_loads", "{read}", ["pflex.device.id"];
    /// Received requests that wait for a read of metadata, or behind one that does.
    CACHE_WAITING: UpDownCounter = "pflex.sds.cache.waiting", "{request}", ["pflex.device.id"];

    /// Placement groups with a replica on the device, by role: `primary`, `backup` (secondary), or `joining`
    /// (resyncing).
    GROUPS: UpDownCounter = "pflex.sds.group.count", "{group}", ["pflex.device.id", "pflex.role"];
    /// Placement groups that are unavailable until the device is reopened.
    GROUPS_STUCK: UpDownCounter = "pflex.sds.group.stuck", "{group}", ["pflex.device.id"];

    /// Bytes that the device has sent to resyncing replicas.
    RESYNC_SENT: Counter = "pflex.sds.resync.sent", "By", ["pflex.device.id"];
    /// Bytes that the device has yet to compare or send to resyncing replicas.
    RESYNC_LEFT: UpDownCounter = "pflex.sds.resync.left", "By", ["pflex.device.id"];

    /// Chunks left in the current scrub pass.
    SCRUB_LEFT: UpDownCounter = "pflex.sds.scrub.left", "{chunk}", ["pflex.device.id"];
    /// Faults found by scrubs: `unreadable` blocks on any replica, and replicas that `differ` from the primary,
    /// which are all kept.
    SCRUB_FOUND: Counter = "pflex.sds.scrub.found", "{fault}", ["pflex.device.id", "pflex.fault"];
    /// Unreadable blocks that were repaired from another replica.
    BLOCKS_REPAIRED: Counter = "pflex.sds.block.repaired", "{block}", ["pflex.device.id"];
    /// Unreadable blocks that no other replica could supply, counted at each attempt.
    BLOCKS_UNREADABLE: Counter = "pflex.sds.block.unreadable", "{block}", ["pflex.device.id"];
    /// Chunks with data that no replica can read, in placement groups whose primary is on the device.
    CHUNKS_LOST: UpDownCounter = "pflex.sds.chunk.unreadable", "{chunk}", ["pflex.device.id"];
    /// Seals of a coded pool's layers by their result: `sealed`, or `abandoned` and left to a later one. Whole chunks
    /// that are coded as they are written do not count.
    SEALS: Counter = "pflex.sds.seal.completed", "{seal}", ["pflex.device.id", "pflex.result"];
    /// Reads that the device has served from its shards.
    SHARD_READS: Counter = "pflex.sds.shard.reads", "{read}", ["pflex.device.id"];
    /// Reads of coded blocks that needed parity, because a holder was down, slow or lacked its shard.
    DEGRADED_READS: Counter = "pflex.sds.shard.degraded_reads", "{read}", ["pflex.device.id"];
    /// Shards that the device has rebuilt for the holders of its placement groups.
    SHARDS_REBUILT: Counter = "pflex.sds.shard.rebuilt", "{shard}", ["pflex.device.id"];
    /// Writes to a coded pool that had to wait for space.
    WRITE_WAITS: Counter = "pflex.sds.seal.write_waits", "{request}", ["pflex.device.id"];
}

/// Publishes the counters of a server's devices for as long as the returned observer is kept.
pub(crate) fn publish(server: &Arc<Server>) -> Observer {
    let server = Arc::downgrade(server);
    observe(move |readings| {
        let Some(server) = server.upgrade() else { return };
        let devices = server.devices();
        let now = MonotonicTime::now();
        for device in devices.iter() {
            read(readings, device.own.device, &device.counters);
        }
        readings.put(&MEMORY_LIMIT, [], saturating_i64(server.memory.plan_for(&devices).limit));
        if let Some(outage) = server.outage(now) {
            readings.put(&GRACE_LEFT, [], if outage.is_attested { outage.left.as_secs_f64() } else { 0.0 });
        }
        let failed = devices.iter().filter(|device| device.counters.failure_reason(now).is_some()).count();
        readings.put(&DEVICES, [&"in_service"], saturating_i64(devices.len() - failed));
        readings.put(&DEVICES, [&"out_of_service"], saturating_i64(failed));
        readings.put(&DEVICES, [&"refused"], saturating_i64(server.refused().len()));
    })
}

/// Reads the metric series of one device.
fn read(readings: &mut Readings<'_>, device: DeviceId, counters: &DeviceCounters) {
    let id: &dyn fmt::Display = &device;
    let count = |counter: &AtomicU64| counter.load(Relaxed);
    let level = |counter: &AtomicU64| saturating_i64(counter.load(Relaxed));
    let pg_count = |counter: &AtomicU32| i64::from(counter.load(Relaxed));

    readings.put(&IO_DURATION, [id, &"read"], counters.read_latency.snapshot());
    readings.put(&IO_DURATION, [id, &"write"], counters.write_latency.snapshot());
    readings.put(&IO_TRANSFERRED, [id, &"read"], count(&counters.read_bytes));
    readings.put(&IO_TRANSFERRED, [id, &"write"], count(&counters.written_bytes));
    readings.put(&IO_REFUSED, [id], count(&counters.bad_tokens));
    let disk = &counters.meter;
    readings.put(&DISK_DURATION, [id, &"read"], disk.reads.snapshot());
    readings.put(&DISK_DURATION, [id, &"write"], disk.writes.snapshot());
    readings.put(&DISK_DURATION, [id, &"journal"], disk.durable_writes.snapshot());
    readings.put(&DISK_DURATION, [id, &"sync"], disk.syncs.snapshot());

    readings.put(&DEVICE_LIMIT, [id], level(&counters.capacity_bytes));
    readings.put(&DEVICE_USAGE, [id], level(&counters.used_bytes));
    readings.put(&JOURNAL_LIMIT, [id], level(&counters.journal_bytes));
    readings.put(&JOURNAL_USAGE, [id], level(&counters.journal_used_bytes));
    readings.put(&JOURNAL_PENDING, [id], level(&counters.journal_pending));
    readings.put(&JOURNAL_BLOCKED, [id], level(&counters.journal_blocked));
    readings.put(&CHECKPOINTS, [id], count(&counters.checkpoints));
    readings.put(&CHECKPOINT_BACKLOG, [id], level(&counters.checkpoint_backlog));

    readings.put(&INDEX_USAGE, [id], level(&counters.index_bytes));
    readings.put(&CACHE_LIMIT, [id], level(&counters.cache_limit_bytes));
    readings.put(&CACHE_USAGE, [id], level(&counters.cache_bytes));
    readings.put(&CACHE_HITS, [id], count(&counters.cache_hits));
    readings.put(&CACHE_MISSES, [id], count(&counters.cache_misses));
    readings.put(&CACHE_BLOCKING_LOADS, [id], count(&counters.blocking_loads));
    readings.put(&CACHE_WAITING, [id], level(&counters.held_frames));

    readings.put(&GROUPS, [id, &"primary"], pg_count(&counters.pgs_primary));
    readings.put(&GROUPS, [id, &"backup"], pg_count(&counters.pgs_secondary));
    readings.put(&GROUPS, [id, &"joining"], pg_count(&counters.pgs_joining));
    readings.put(&GROUPS_STUCK, [id], pg_count(&counters.stuck_pgs));

    readings.put(&RESYNC_SENT, [id], count(&counters.resync_sent_bytes));
    readings.put(&RESYNC_LEFT, [id], level(&counters.resync_left_bytes));
    readings.put(&SCRUB_LEFT, [id], level(&counters.scrub_left_chunks));
    readings.put(&SCRUB_FOUND, [id, &"unreadable"], count(&counters.scrub_bad_blocks));
    readings.put(&SCRUB_FOUND, [id, &"differ"], count(&counters.scrub_mismatches));
    readings.put(&BLOCKS_REPAIRED, [id], count(&counters.repaired_blocks));
    readings.put(&BLOCKS_UNREADABLE, [id], count(&counters.unreadable_blocks));
    readings.put(&CHUNKS_LOST, [id], level(&counters.unreadable_chunks));
    let erasure = &counters.erasure;
    readings.put(&SEALS, [id, &"sealed"], count(&erasure.seals));
    readings.put(&SEALS, [id, &"abandoned"], count(&erasure.abandoned_seals));
    readings.put(&SHARD_READS, [id], count(&erasure.shard_reads));
    readings.put(&DEGRADED_READS, [id], count(&erasure.degraded_reads));
    readings.put(&SHARDS_REBUILT, [id], count(&erasure.rebuilt_shards));
    readings.put(&WRITE_WAITS, [id], count(&erasure.write_waits));
}

fn saturating_i64(value: impl TryInto<i64>) -> i64 {
    value.try_into().unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use pflex_common::telemetry::metrics::REGISTRY;

    use super::*;

    #[test]
    fn device_counters_are_published_as_metrics() {
        let counters = Arc::new(DeviceCounters::default());
        let observer = observe({
            let counters = Arc::clone(&counters);
            move |readings| read(readings, DeviceId(4_711), &counters)
        });
        counters.write_latency.record(Duration::from_millis(3));
        counters.write_latency.record(Duration::from_millis(4));
        counters.meter.durable_writes.record(Duration::from_micros(70));
        counters.written_bytes.store(8_192, Relaxed);
        counters.bad_tokens.store(5, Relaxed);
        counters.capacity_bytes.store(1 << 30, Relaxed);
        counters.used_bytes.store(1 << 20, Relaxed);
        counters.pgs_secondary.store(12, Relaxed);
        counters.resync_left_bytes.store(77, Relaxed);
        counters.scrub_mismatches.store(2, Relaxed);
        counters.checkpoints.store(9, Relaxed);
        counters.journal_blocked.store(3, Relaxed);
        counters.index_bytes.store(640, Relaxed);
        counters.cache_misses.store(6, Relaxed);

        let seen = REGISTRY.snapshot();
        let value = |name: &str, more: &[&str]| {
            let labels = [&["4711"], more].concat();
            seen.value(name, &labels).unwrap_or_else(|| panic!("{name} {labels:?} is missing")).total()
        };
        assert_eq!(value("pflex.sds.io.duration", &["write"]), 2.0);
        assert_eq!(value("pflex.sds.io.duration", &["read"]), 0.0);
        assert_eq!(value("pflex.sds.disk.operation.duration", &["journal"]), 1.0);
        assert_eq!(value("pflex.sds.io.transferred", &["write"]), 8_192.0);
        assert_eq!(value("pflex.sds.io.refused", &[]), 5.0);
        assert_eq!(value("pflex.sds.device.limit", &[]), f64::from(1 << 30));
        assert_eq!(value("pflex.sds.device.usage", &[]), f64::from(1 << 20));
        assert_eq!(value("pflex.sds.group.count", &["backup"]), 12.0);
        assert_eq!(value("pflex.sds.resync.left", &[]), 77.0);
        assert_eq!(value("pflex.sds.scrub.found", &["differ"]), 2.0);
        assert_eq!(value("pflex.sds.checkpoint.completed", &[]), 9.0);
        assert_eq!(value("pflex.sds.journal.blocked", &[]), 3.0);
        assert_eq!(value("pflex.sds.index.usage", &[]), 640.0);
        assert_eq!(value("pflex.sds.cache.misses", &[]), 6.0);

        drop(observer);
        assert!(
            REGISTRY.snapshot().value("pflex.sds.io.refused", &["4711"]).is_none(),
            "a removed device has no series"
        );
    }
}
