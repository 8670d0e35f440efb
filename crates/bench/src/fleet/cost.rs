//! Measures the real processes while the fleet runs.

use std::{fs, time::Duration};

use anyhow::Context as _;
use pflex_common::mdm::MdmClient;
use serde_json::{Value, json};

use super::{Fleet, client::create_volume};
use crate::{latency::Latencies, processor_time::Sample};

const NEW_VOLUMES: u32 = 21;
const NEW_VOLUME_INTERVAL: Duration = Duration::from_millis(500);

/// Returns what the processes of `--pids` use during `work`, and what the fleet does meanwhile.
pub(super) async fn during(fleet: &Fleet, work: impl Future<Output = anyhow::Result<()>>) -> anyhow::Result<Value> {
    let pids = &fleet.args.pids;
    let samples = || pids.iter().map(|pid| Sample::take(*pid)).collect::<anyhow::Result<Vec<_>>>();
    let packets = || pids.first().map_or(Ok([0; 2]), |pid| packets(*pid));
    let term = fleet.streams.term();
    let counts_before = fleet.counts.since(&Default::default());
    let packets_before = packets()?;
    let samples_before = samples()?;
    let begun = std::time::Instant::now();
    work.await?;
    let seconds = begun.elapsed().as_secs_f64();
    let percent = |(now, before): (&Sample, _)| {
        let usage = now.since(before);
        (usage.processor_ms / usage.wall_ms * 1_000.0).round() / 10.0
    };
    let percents: Vec<f64> = samples()?.iter().zip(&samples_before).map(percent).collect();
    let rate = |(now, before): (u64, u64)| ((now - before) as f64 / seconds).round();
    let rates: Vec<f64> = packets()?.into_iter().zip(packets_before).map(rate).collect();
    Ok(json!({
        "percent_of_core": percents,
        "packets_received": rates[0],
        "packets_sent": rates[1],
        "same_leader": fleet.streams.term() == term,
        "seconds": seconds.round(),
        "counts": fleet.counts.since(&counts_before),
    }))
}

/// Like [`during`], for `--seconds`.
pub(super) async fn steady(fleet: &Fleet) -> anyhow::Result<Value> {
    let wait = async {
        tokio::time::sleep(Duration::from_secs(fleet.args.seconds)).await;
        Ok(())
    };
    during(fleet, wait).await
}

/// Like [`during`], with the time that each of some new volumes takes.
pub(super) async fn of_new_volumes(fleet: &Fleet, client: &MdmClient) -> anyhow::Result<Value> {
    let mut latencies = Latencies::default();
    let create = async {
        for number in 0..NEW_VOLUMES {
            let begun = std::time::Instant::now();
            create_volume(client, &format!("bench-{}-{number}", fleet.incarnation), &fleet.pool_name(number)).await?;
            latencies.record(begun.elapsed());
            tokio::time::sleep(NEW_VOLUME_INTERVAL).await;
        }
        Ok(())
    };
    let mut cost = during(fleet, create).await?;
    cost["latency"] = latencies.summary(NEW_VOLUME_INTERVAL * NEW_VOLUMES);
    Ok(cost)
}

/// Returns the packets that a process's network namespace has received and sent, without those on the loopback.
fn packets(pid: u32) -> anyhow::Result<[u64; 2]> {
    let table = fs::read_to_string(format!("/proc/{pid}/net/dev")).with_context(|| format!("process {pid}"))?;
    let rows = table.lines().filter_map(|line| line.split_once(':')).filter(|(name, _)| name.trim() != "lo");
    let sum =
        |column| rows.clone().filter_map(|(_, row)| row.split_whitespace().nth(column)?.parse::<u64>().ok()).sum();
    Ok([sum(1), sum(9)])
}
