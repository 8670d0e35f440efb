//! What holds a volume's IO back right now: a limit, and the slowest disk and link on its way.
//!
//! The MDMs do not know this, so it comes from two samples of the counters of the volume's clients and its pool's
//! servers. A process that does not answer is left out; the MDM's findings name those that are down.

use std::{collections::BTreeSet, time::Duration};

use futures::{StreamExt as _, stream};
use pflex_admin::{
    mdm_read,
    probe::{self, ProbeResult},
};
use pflex_common::{
    display::{format_us, names::format_names},
    net::{Endpoint, TlsContext},
    telemetry::latency_histogram::Snapshot,
};
use pflex_mdm_core::state::describe_limits;
use pflex_proto::pb::{
    Addresses, DeviceStats, Latency, Link, LinkState, LinksRequest, Sdc, SdsRow, Volume, VolumeStats,
};
use tokio::time::{sleep, timeout};

use crate::{
    base::error::Failure,
    cli::{nvme::is_host, volume},
    connection::{
        lists::list_all,
        session::{Freshness, Session},
    },
};

const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// Each probe takes two of the usual 1,024 open files.
const MAX_CONCURRENT_PROBES: usize = 256;
/// The most that the MDM lists. Faulty links come first.
const MAX_LINKS: u32 = 4_096;

/// Sentences about a volume's present IO. Empty for an idle volume.
#[derive(Default)]
pub(super) struct Bottlenecks {
    pub(super) is_throttled: bool,
    pub(super) causes: Vec<String>,
}

/// Counters by the name of their client, NVMe host or device.
type Sample<T> = Vec<(String, T)>;

pub(super) async fn measure(session: &Session, name: &str) -> Result<Bottlenecks, Failure> {
    let fresh = Freshness::Linearizable;
    let volume = volume::find(session, fresh, "measure", name).await?;
    if volume.mappings.is_empty() {
        return Ok(Bottlenecks::default());
    }
    let tls = session.tls();
    let clients = mdm_read!(session, "list clients", fresh, Admin.list_sdcs(list_all(fresh)))?.sdcs;
    let clients = serving(&volume, clients.into_iter().filter_map(|row| row.sdc).collect());
    let io_before = sample_clients(&clients, &volume, tls).await;
    if !io_before.iter().any(|(_, stats)| is_busy(stats)) {
        return Ok(Bottlenecks::default());
    }
    let mut servers = mdm_read!(session, "list servers", fresh, Admin.list_sds(list_all(fresh)))?.sds;
    servers.iter_mut().for_each(|row| row.devices.retain(|device| device.alive && device.pool_id == volume.pool_id));
    servers.retain(|row| !row.devices.is_empty());
    let disks_before = sample_disks(&servers, tls).await;
    sleep(SAMPLE_INTERVAL).await;
    let (io, disks) = tokio::join!(sample_clients(&clients, &volume, tls), sample_disks(&servers, tls));

    let mut causes: Vec<_> = pairs(&io_before, &io).filter_map(throttling).collect();
    let is_throttled = !causes.is_empty();
    causes.extend(latency(&io_before, &io));
    causes.extend(slowest_disk(&disks_before, &disks));
    let server_ends = servers.iter().flat_map(|row| &row.sds).map(|sds| format!("sds {}", sds.name));
    let ends = clients.iter().map(|sdc| format!("sdc {}", sdc.name)).chain(server_ends).collect();
    let request = LinksRequest { name: String::new(), limit: MAX_LINKS };
    // An MDM that cannot list links does not spoil the rest.
    let links = mdm_read!(session, "list links", fresh, Insight.links(request)).unwrap_or_default().links;
    causes.extend(slowest_link(&links, &ends));
    Ok(Bottlenecks { is_throttled, causes })
}

/// Keeps the clients that do the volume's IO. That of an NVMe host is done by its gateway.
fn serving(volume: &Volume, mut all: Vec<Sdc>) -> Vec<Sdc> {
    let mapped = all.iter().filter(|sdc| volume.mappings.iter().any(|mapping| mapping.sdc_id == sdc.id));
    let worker = |sdc: &Sdc| sdc.nvme.filter(|_| is_host(sdc)).map_or(sdc.id, |role| role.gateway_id);
    let ids: BTreeSet<u32> = mapped.map(worker).collect();
    all.retain(|sdc| ids.contains(&sdc.id));
    all
}

fn is_busy(stats: &VolumeStats) -> bool {
    stats.in_flight > 0 || stats.waiting > 0 || stats.reads_per_second + stats.writes_per_second > 0.0
}

async fn sample_clients(clients: &[Sdc], volume: &Volume, tls: &TlsContext) -> Sample<VolumeStats> {
    let probes = stream::iter(clients).map(|sdc| ask(sdc.addresses.as_ref(), tls, probe::client));
    let answers: Vec<_> = probes.buffered(MAX_CONCURRENT_PROBES).collect().await;
    let mut sample = Vec::new();
    for (sdc, stats) in clients.iter().zip(answers) {
        let Some(stats) = stats else { continue };
        let hosts = stats.hosts.into_iter().map(|host| (host.name, host.volumes));
        for (name, volumes) in [(sdc.name.clone(), stats.volumes)].into_iter().chain(hosts) {
            sample.extend(volumes.into_iter().find(|it| it.volume_id == volume.id).map(|it| (name, it)));
        }
    }
    sample
}

async fn sample_disks(servers: &[SdsRow], tls: &TlsContext) -> Sample<DeviceStats> {
    let probes = stream::iter(servers)
        .map(|row| ask(row.sds.as_ref().and_then(|sds| sds.addresses.as_ref()), tls, probe::server));
    let answers: Vec<_> = probes.buffered(MAX_CONCURRENT_PROBES).collect().await;
    let mut sample = Vec::new();
    for (row, stats) in servers.iter().zip(answers) {
        let Some((sds, stats)) = row.sds.as_ref().zip(stats) else { continue };
        let in_pool = stats.devices.into_iter().filter(|it| row.devices.iter().any(|device| device.id == it.device_id));
        sample.extend(in_pool.map(|it| (format!("device {} of sds {}", it.device_id, sds.name), it)));
    }
    sample
}

async fn ask<'a, T, A: Future<Output = ProbeResult<T>>>(
    addresses: Option<&Addresses>,
    tls: &'a TlsContext,
    probe: impl FnOnce(Endpoint, Duration, &'a TlsContext) -> A,
) -> Option<T> {
    let endpoint = addresses?.management.parse().ok()?;
    // A probe applies its limit twice: to the connection and to the call.
    match timeout(PROBE_TIMEOUT, probe(endpoint, PROBE_TIMEOUT, tls)).await.ok()? {
        ProbeResult::Serving(stats) => Some(stats),
        ProbeResult::Refused | ProbeResult::Unresponsive | ProbeResult::Unreachable => None,
    }
}

/// Returns the name and both counters of everything that is in both samples.
fn pairs<'a, T>(before: &'a [(String, T)], now: &'a [(String, T)]) -> impl Iterator<Item = (&'a str, &'a T, &'a T)> {
    let earlier = |name: &str| before.iter().find(|(other, _)| other == name).map(|(_, counters)| counters);
    now.iter().filter_map(move |(name, counters)| Some((name.as_str(), earlier(name)?, counters)))
}

fn throttling((client, before, now): (&str, &VolumeStats, &VolumeStats)) -> Option<String> {
    let limits = describe_limits(now.iops_limit, now.bandwidth_limit)?;
    let delayed = now.throttled.saturating_sub(before.throttled);
    let wait = now.throttled_us.saturating_sub(before.throttled_us).checked_div(delayed);
    let effect = match wait {
        Some(us) => format!("requests wait {} for it", format_us(us as f64)),
        None if now.waiting > 0 => "requests are waiting for it".to_owned(),
        None => return None,
    };
    Some(format!("it is throttled on {client} by its limit of {limits}: {effect}"))
}

fn latency(before: &[(String, VolumeStats)], now: &[(String, VolumeStats)]) -> Option<String> {
    let pairs: Vec<_> = pairs(before, now).collect();
    let interval =
        pairs.iter().map(|(_, before, now)| histogram(&now.latencies, "").since(&histogram(&before.latencies, "")));
    let mean = mean_us(&Snapshot::merge(interval))?;
    let clients: Vec<&str> = pairs.iter().map(|(name, ..)| *name).collect();
    Some(format!("its requests take {} on average on {}", format_us(mean as f64), format_names(&clients)))
}

fn slowest_disk(before: &[(String, DeviceStats)], now: &[(String, DeviceStats)]) -> Option<String> {
    let of_disk = |stats: &DeviceStats| histogram(&stats.latencies, "disk.");
    let means = pairs(before, now)
        .filter_map(|(name, before, now)| Some((mean_us(&of_disk(now).since(&of_disk(before)))?, name)));
    let mut means: Vec<_> = means.collect();
    means.sort_unstable();
    let (us, name) = means.pop()?;
    let others = means.get(means.len() / 2).map(|(us, _)| format!("; the others take {}", format_us(*us as f64)));
    let time = format_us(us as f64);
    Some(format!("the slowest disk of its pool is {name}, with {time} per operation{}", others.unwrap_or_default()))
}

/// Loss costs more than distance, so it ranks first.
fn slowest_link(links: &[Link], ends: &BTreeSet<String>) -> Option<String> {
    let own = links.iter().filter(|link| ends.contains(&link.from) && ends.contains(&link.to));
    let link = own.max_by_key(|link| (link.state() != LinkState::Ok, link.loss_percent(), link.rtt_us))?;
    let round_trip =
        link.rtt_us.map_or_else(|| "no answer".to_owned(), |us| format!("a round trip of {}", format_us(us.into())));
    Some(format!(
        "its slowest link is {} to {}, with {round_trip} and {} % loss",
        link.from,
        link.to,
        link.loss_percent()
    ))
}

/// Merges the histograms of the operations whose names begin with `prefix`.
fn histogram(latencies: &[Latency], prefix: &str) -> Snapshot {
    Snapshot::merge(latencies.iter().filter(|latency| latency.of.starts_with(prefix)).map(Snapshot::from))
}

fn mean_us(histogram: &Snapshot) -> Option<u64> {
    histogram.sum_us.checked_div(histogram.count())
}

#[cfg(test)]
mod tests {
    use pflex_proto::pb::LatencyBucket;

    use super::*;

    #[test]
    fn a_limit_throttles_only_while_it_delays_requests() {
        let before = VolumeStats { iops_limit: 50, throttled: 100, throttled_us: 9_000_000, ..VolumeStats::default() };
        assert_eq!(throttling(("sdc1", &before, &before)), None);
        let now = VolumeStats { throttled: 125, throttled_us: 13_000_000, ..before.clone() };
        let expected = "it is throttled on sdc1 by its limit of 50 IOPS: requests wait 160.0 ms for it";
        assert_eq!(throttling(("sdc1", &before, &now)).unwrap(), expected);
        assert!(throttling(("sdc1", &before, &VolumeStats { waiting: 1, ..before.clone() })).is_some());
    }

    #[test]
    fn the_slowest_disk_is_that_of_the_interval() {
        let disk = |name: &str, count: u64, sum_us: u64| {
            let buckets = vec![LatencyBucket { most_us: 1_000_000, count }];
            let latencies = vec![Latency { of: "disk.read".into(), sum_us, buckets }];
            (name.to_owned(), DeviceStats { latencies, ..DeviceStats::default() })
        };
        let before = [disk("a", 10, 9_000_000), disk("b", 10, 1_000), disk("idle", 1, 900_000)];
        let now = [disk("a", 20, 9_001_000), disk("b", 20, 81_000), disk("idle", 1, 900_000), disk("new", 1, 900_000)];
        let expected = "the slowest disk of its pool is b, with 8.0 ms per operation; the others take 100 µs";
        assert_eq!(slowest_disk(&before, &now).unwrap(), expected);
        assert_eq!(slowest_disk(&now, &now), None);
    }

    #[test]
    fn the_slowest_link_is_on_the_way_of_the_volume() {
        let link = |from: &str, to: &str, lost, us| Link {
            from: from.into(),
            to: to.into(),
            state: LinkState::Ok.into(),
            probes: 10,
            lost,
            rtt_us: Some(us),
            ..Link::default()
        };
        let links =
            [link("sdc c", "sds a", 0, 900), link("sds a", "sds b", 1, 200), link("sdc other", "sds a", 9, 5_000)];
        let ends = ["sdc c", "sds a", "sds b"].map(str::to_owned).into();
        let expected = "its slowest link is sds a to sds b, with a round trip of 200 µs and 10 % loss";
        assert_eq!(slowest_link(&links, &ends).unwrap(), expected);
    }
}
