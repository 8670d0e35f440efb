//! `pflex sdc stats`: live statistics of mapped volumes, fetched from each client's management port.

use pflex_admin::{
    mdm_read,
    probe::{self},
};
use pflex_common::net::TlsContext;
use pflex_proto::pb::{SdcRow, VolumeStats};

use super::device_stats::quantile;
use crate::{
    base::{error::Failure, units::format_size},
    cli::{env::CommandEnv, nvme::is_host, shared::view::ViewArgs, topology::probe::for_table},
    connection::{
        lists::{list_all, list_named},
        session::Session,
    },
    output::{Document, Record, Value},
};

pub(crate) async fn show(
    env: &CommandEnv,
    session: &Session,
    sdc: Option<String>,
    view: &ViewArgs,
) -> Result<(), Failure> {
    view.show(env, async || {
        let fresh = view.freshness();
        let request = sdc.as_ref().map_or_else(|| list_all(fresh), |name| list_named(fresh, name));
        let rows = mdm_read!(session, "list clients", fresh, Admin.list_sdcs(request))?.sdcs;
        // The statistics of an NVMe host are at its gateway.
        let host = rows.first().and_then(|row| row.sdc.as_ref()).filter(|row| sdc.is_some() && is_host(row)).cloned();
        let rows = match host.as_ref().and_then(|host| host.nvme) {
            Some(role) => {
                let mut all = mdm_read!(session, "list clients", fresh, Admin.list_sdcs(list_all(fresh)))?.sdcs;
                all.retain(|row| row.sdc.as_ref().is_some_and(|sdc| sdc.id == role.gateway_id));
                all
            }
            None => rows,
        };
        let only = host.map(|host| host.id);
        let answers = futures::future::join_all(rows.iter().map(|row| client_records(row, only, session.tls()))).await;
        Ok(Document::List("statistics", answers.into_iter().flatten().collect()))
    })
    .await
}

/// Returns the rows of a client and of the NVMe hosts whose IO it does, or those of `only_host`.
async fn client_records(row: &SdcRow, only_host: Option<u32>, tls: &TlsContext) -> Vec<Record> {
    let Some(sdc) = row.sdc.as_ref().filter(|sdc| !is_host(sdc)) else { return Vec::new() };
    let who = format!("client {}", sdc.name);
    let Some(stats) = for_table(&who, sdc.addresses.as_ref(), tls, probe::client).await else {
        return Vec::new();
    };
    if stats.resumed {
        eprintln!("{who}: serving from its saved cluster map and IO tokens; no MDM has answered it yet");
    }
    let own = stats.volumes.iter().filter(|_| only_host.is_none()).map(|volume| record(&sdc.name, volume));
    let hosts = stats.hosts.iter().filter(|host| only_host.is_none_or(|id| id == host.host_id));
    own.chain(hosts.flat_map(|host| host.volumes.iter().map(|volume| record(&host.name, volume)))).collect()
}

fn record(sdc: &str, volume: &VolumeStats) -> Record {
    let per_second = |bytes: f64| format!("{}/s", format_size(bytes as u64));
    let p = |operation: &str, part: f64| quantile(&volume.latencies, operation, part).map(Value::micros);
    // An absent IOPS or bandwidth limit is printed as null, because 0 could be read as "nothing allowed".
    let limit = |value: u64| Some(value).filter(|value| *value > 0);
    Record::new(&volume.name)
        .sorted_by(format!("{} {sdc}", volume.name))
        .column("volume", "VOLUME", &volume.name)
        .column("sdc", "SDC", sdc)
        .wide("access", "ACCESS", if volume.read_only { "ro" } else { "rw" })
        .column("reads_per_second", "READS/S", volume.reads_per_second.round() as u64)
        .column("writes_per_second", "WRITES/S", volume.writes_per_second.round() as u64)
        .column("read_rate", "READ", per_second(volume.read_bytes_per_second))
        .hidden("read_bytes_per_second", volume.read_bytes_per_second.round() as u64)
        .column("write_rate", "WRITTEN", per_second(volume.written_bytes_per_second))
        .hidden("written_bytes_per_second", volume.written_bytes_per_second.round() as u64)
        .column("read_p99_us", "READ P99", p("read", 0.99))
        .column("write_p99_us", "WRITE P99", p("write", 0.99))
        .wide("read_p50_us", "READ P50", p("read", 0.5))
        .wide("write_p50_us", "WRITE P50", p("write", 0.5))
        .wide("flush_p99_us", "FLUSH P99", p("flush", 0.99))
        .wide("reads", "READS", volume.reads)
        .wide("read_bytes", "READ BYTES", Value::Bytes(volume.read_bytes))
        .wide("writes", "WRITES", volume.writes)
        .wide("written_bytes", "WRITTEN BYTES", Value::Bytes(volume.written_bytes))
        .wide("retries", "RETRIES", volume.retries)
        .column("errors", "ERRORS", volume.errors)
        .wide("longest_stall_us", "LONGEST STALL", Value::micros(volume.longest_stall_us))
        .column("iops_limit", "IOPS LIMIT", limit(volume.iops_limit))
        .column(
            "bandwidth_limit_bytes",
            "BYTES/S LIMIT",
            limit(volume.bandwidth_limit).map_or(Value::Null, Value::Bytes),
        )
        .column("throttled", "THROTTLED", volume.throttled)
        .wide("throttled_us", "THROTTLED FOR", Value::micros(volume.throttled_us))
        .wide("waiting", "WAITING", volume.waiting)
        .wide("device", "DEVICE", volume.attachment.as_ref().map(|attachment| &attachment.device))
}

#[cfg(test)]
mod tests {
    use pflex_proto::pb::{Latency, LatencyBucket};

    use super::*;
    use crate::output::{Format, render};

    #[test]
    fn volume_stats_become_a_row() {
        let buckets = vec![LatencyBucket { most_us: 399, count: 99 }, LatencyBucket { most_us: 9_999, count: 1 }];
        let volume = VolumeStats {
            name: "db".into(),
            writes_per_second: 499.6,
            latencies: vec![Latency { of: "write".into(), sum_us: 0, buckets }],
            iops_limit: 500,
            throttled: 7,
            ..Default::default()
        };
        let list = Document::List("statistics", vec![record("sdc1", &volume)]);
        let json = render(&list, Format::Json);
        for part in [
            "\"writes_per_second\": 500",
            "\"write_p99_us\": 399",
            "\"read_p99_us\": null",
            "\"iops_limit\": 500",
            "\"bandwidth_limit_bytes\": null",
            "\"throttled\": 7",
        ] {
            assert!(json.contains(part), "no {part:?} in {json}");
        }
        let table = render(&list, Format::Table);
        assert!(table.contains("sdc1") && table.contains("399 µs"), "{table}");
    }
}
