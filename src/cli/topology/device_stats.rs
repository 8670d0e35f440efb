//! `pflex device stats`: live device statistics, fetched from each server's management port.

use pflex_admin::{mdm_read, probe};
use pflex_common::net::TlsContext;
use pflex_proto::pb::{DeviceStats, Latency, SdsRow};

use crate::{
    base::{error::Failure, units::format_size},
    cli::{env::CommandEnv, shared::view::ViewArgs, topology::probe::for_table},
    connection::{
        lists::{list_all, list_named},
        session::Session,
    },
    output::{Document, Record, Value},
};

pub(crate) async fn show(
    env: &CommandEnv,
    session: &Session,
    sds: Option<String>,
    view: &ViewArgs,
) -> Result<(), Failure> {
    view.show(env, async || {
        let fresh = view.freshness();
        let request = sds.as_ref().map_or_else(|| list_all(fresh), |name| list_named(fresh, name));
        let rows = mdm_read!(session, "list devices", fresh, Admin.list_sds(request))?.sds;
        let answers = futures::future::join_all(rows.iter().map(|row| server_records(row, session.tls()))).await;
        Ok(Document::List("statistics", answers.into_iter().flatten().collect()))
    })
    .await
}

async fn server_records(row: &SdsRow, tls: &TlsContext) -> Vec<Record> {
    let Some(sds) = &row.sds else { return Vec::new() };
    let who = format!("server {}", sds.name);
    let Some(stats) = for_table(&who, sds.addresses.as_ref(), tls, probe::server).await else {
        return Vec::new();
    };
    for device in &stats.refused {
        eprintln!("{who}: device {} is refused and left unchanged: {}", device.path, device.why);
    }
    stats.devices.iter().map(|device| record(&sds.name, device)).collect()
}

fn record(sds: &str, device: &DeviceStats) -> Record {
    let rates = device.rates.unwrap_or_default();
    let per_second = |bytes: f64| format!("{}/s", format_size(bytes as u64));
    let p = |operation: &str, part: f64| quantile(&device.latencies, operation, part).map(Value::micros);
    let journal_percent = match device.journal_bytes {
        0 => 0,
        bytes => device.journal_used_bytes.saturating_mul(100) / bytes,
    };
    Record::new(device.device_id)
        .sorted_by(sds)
        .column("id", "ID", device.device_id)
        .column("sds", "SDS", sds)
        .column("reads_per_second", "READS/S", rates.reads_per_second.round() as u64)
        .column("writes_per_second", "WRITES/S", rates.writes_per_second.round() as u64)
        .column("read_rate", "READ", per_second(rates.read_bytes_per_second))
        .hidden("read_bytes_per_second", rates.read_bytes_per_second.round() as u64)
        .column("write_rate", "WRITTEN", per_second(rates.written_bytes_per_second))
        .hidden("written_bytes_per_second", rates.written_bytes_per_second.round() as u64)
        .column("read_p99_us", "READ P99", p("client.read", 0.99))
        .column("write_p99_us", "WRITE P99", p("client.write", 0.99))
        .wide("read_p50_us", "READ P50", p("client.read", 0.5))
        .wide("write_p50_us", "WRITE P50", p("client.write", 0.5))
        .wide("disk_read_p99_us", "DISK READ P99", p("disk.read", 0.99))
        .wide("disk_journal_p99_us", "JOURNAL P99", p("disk.journal", 0.99))
        .wide("disk_sync_p99_us", "SYNC P99", p("disk.sync", 0.99))
        .wide("resync_rate", "RESYNC", per_second(rates.resync_bytes_per_second))
        .hidden("resync_bytes_per_second", rates.resync_bytes_per_second.round() as u64)
        .column("used_bytes", "USED", Value::Bytes(device.used_bytes))
        .column("capacity_bytes", "CAPACITY", Value::Bytes(device.capacity_bytes))
        .wide("journal_percent", "JOURNAL %", journal_percent)
        .column("why", "PROBLEM", &device.why)
}

/// The latency quantile `part` of `operation`, in microseconds, since the process started.
pub(crate) fn quantile(latencies: &[Latency], operation: &str, part: f64) -> Option<u64> {
    let found = latencies.iter().find(|latency| latency.of == operation)?;
    let buckets = found.buckets.iter().map(|bucket| (bucket.most_us, bucket.count)).collect();
    pflex_common::telemetry::latency_histogram::Snapshot { sum_us: found.sum_us, buckets }.quantile_us(part)
}

#[cfg(test)]
mod tests {
    use pflex_proto::pb::{DeviceRates, LatencyBucket};

    use super::*;
    use crate::output::{Format, render};

    #[test]
    fn device_stats_become_a_row() {
        let bucket = |most_us, count| LatencyBucket { most_us, count };
        let device = DeviceStats {
            device_id: 3,
            rates: Some(DeviceRates { writes_per_second: 1234.4, written_bytes_per_second: 5e6, ..Default::default() }),
            latencies: vec![Latency {
                of: "client.write".into(),
                sum_us: 0,
                buckets: vec![bucket(399, 98), bucket(511, 1), bucket(9_999, 1)],
            }],
            journal_bytes: 1000,
            journal_used_bytes: 370,
            why: "it is full".into(),
            ..Default::default()
        };
        let list = Document::List("statistics", vec![record("sds1", &device)]);
        let json = render(&list, Format::Json);
        for part in
            ["\"writes_per_second\": 1234", "\"write_p99_us\": 511", "\"read_p99_us\": null", "\"journal_percent\": 37"]
        {
            assert!(json.contains(part), "no {part:?} in {json}");
        }
        assert!(render(&list, Format::Table).contains("it is full"));
    }
}
