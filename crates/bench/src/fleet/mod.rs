//! A fleet of simulated storage servers and clients that puts an idle cluster's load on the metadata managers: a
//! heartbeat per second from each server, a token renewal every 15 s from each client, and from both health reports
//! and a map watch. No data is served.
//!
//! Prints the CPU time that each MDM member used meanwhile, and then the cost of leader changes.
//!
//! Reading order: `component` (one server or client), `streams` (the counters), `leader_change` (leader changes).

mod component;
mod leader_change;
mod request_and_stream_stats;

use std::{
    fs,
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::Context as _;
use pflex_common::{
    mdm::{CallTimeouts, MdmClient},
    net::{Endpoint, TlsContext, listen},
};
use pflex_proto::pb::ComponentKind;
use serde_json::{Value, json};
use tokio::{
    sync::{Semaphore, watch},
    task::JoinSet,
};

use self::{
    component::Component,
    leader_change::LeaderChange,
    request_and_stream_stats::{Counts, CountsSnapshot, Streams},
};

const RETRY_POLICY: CallTimeouts = CallTimeouts::within(Duration::from_secs(60));
/// Number of simulated servers and clients that register with the MDM concurrently.
const CONCURRENT_REGISTRATIONS: usize = 64;
/// The simulated components start spread over this time per component to avoid load peaks: each map watch begins with a
/// full cluster map, and this one process has to receive them all.
const SPREAD_PER_COMPONENT: Duration = Duration::from_millis(24);
/// Extra wait before measuring, after every simulated component has the cluster map.
const SETTLE: Duration = Duration::from_secs(5);
/// Timeout for all heartbeat and map streams to come up; beyond it the MDMs are considered broken.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(clap::Args, Clone, Debug)]
pub(crate) struct FleetArgs {
    /// Storage servers, one device each.
    #[arg(long, default_value_t = 512)]
    sds: u32,
    /// Storage clients, one mapped volume each.
    #[arg(long, default_value_t = 2_048)]
    sdc: u32,
    #[arg(long, default_value_t = 30)]
    seconds: u64,
    /// Processes whose CPU time is measured in the steady state.
    #[arg(long, value_delimiter = ',')]
    pids: Vec<u32>,
    /// Leadership transfers to perform afterwards.
    #[arg(long, default_value_t = 0)]
    transfers: u32,
    /// Leader kills to measure after that. The caller kills the leader each time `kill the leader` is printed on
    /// stderr.
    #[arg(long, default_value_t = 0)]
    kills: u32,
}

pub(crate) async fn run(args: &FleetArgs, at: Vec<Endpoint>) -> anyhow::Result<String> {
    let counts = Arc::new(Counts::default());
    let streams = Arc::new(Streams::new(args.sds, args.sdc));
    let started = Instant::now();
    let spread = SPREAD_PER_COMPONENT * (args.sds + args.sdc);
    let mut fleet = JoinSet::new();
    let mut arriving = JoinSet::new();
    let permits = Arc::new(Semaphore::new(CONCURRENT_REGISTRATIONS));
    let (registered_sender, all_registered) = watch::channel(false);
    // The control port that all simulated servers share: it accepts the MDM leader's liveness probes and sends nothing.
    let listener = listen("control", &Endpoint::new("127.0.0.1", 0)).await?;
    let control = listener.local_addr()?.to_string();
    fleet.spawn(async move { while listener.accept().await.is_ok() {} });
    for (kind, count) in [(ComponentKind::Sds, args.sds), (ComponentKind::Sdc, args.sdc)] {
        for n in 0..count {
            let (at, permits, control) = (at.clone(), permits.clone(), control.clone());
            arriving.spawn(async move {
                let _turn = permits.acquire().await?;
                Component::register(kind, n, at, control).await.with_context(|| format!("{kind:?} {n}"))
            });
        }
        while let Some(component) = arriving.join_next().await {
            let component = component.context("a registration task failed")??;
            let (counts, streams, all_registered) = (counts.clone(), streams.clone(), all_registered.clone());
            fleet.spawn(async move { component.run(&counts, &streams, spread, all_registered).await });
        }
    }
    let arrival = started.elapsed();
    eprintln!("{} servers and {} clients registered in {arrival:.1?}", args.sds, args.sdc);
    registered_sender.send_replace(true);
    tokio::time::sleep(spread).await;
    settle(&streams).await?;
    let (begin, used_before, term) = (Instant::now(), processor_times(&args.pids)?, streams.term());
    let before = counts.since(&CountsSnapshot::default());
    tokio::time::sleep(Duration::from_secs(args.seconds)).await;
    let (did, used, wall) = (counts.since(&before), processor_times(&args.pids)?, begin.elapsed());
    let cores: Vec<f64> = used.iter().zip(&used_before).map(|(now, then)| (now - then) / wall.as_secs_f64()).collect();
    let same_leader = streams.term() == term;
    let client = MdmClient::new("bench-fleet", at, &TlsContext::plaintext());
    let leader_changes =
        (0..args.transfers).map(|_| LeaderChange::Transfer).chain((0..args.kills).map(|_| LeaderChange::Kill));
    let mut changes = Vec::new();
    for how in leader_changes {
        changes.push(leader_change::observe(how, &client, &counts, &streams).await?);
    }
    fleet.abort_all();
    Ok(json!({
        "sds": args.sds, "sdc": args.sdc,
        "arrival_ms": arrival.as_millis(), "same_leader": same_leader,
        "beats": did.heartbeats, "reports": did.reports, "renewals": did.renewals,
        "map_updates": did.updates, "map_messages": did.messages, "failures": did.failures,
        "cores": cores.iter().map(|cores| json!((cores * 1000.0).round() / 1000.0)).collect::<Vec<Value>>(),
        "changes": changes,
    })
    .to_string())
}

/// Waits until all simulated servers and clients have their MDM streams up and the startup load has passed.
async fn settle(streams: &Streams) -> anyhow::Result<()> {
    let begun = Instant::now();
    while streams.count_without_watch() > 0 || streams.count_without_heartbeat_after(0) > 0 {
        anyhow::ensure!(
            begun.elapsed() < SETTLE_TIMEOUT,
            "{} servers have no heartbeat stream and {} map watches are missing",
            streams.count_without_heartbeat_after(0),
            streams.count_without_watch()
        );
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    tokio::time::sleep(SETTLE).await;
    Ok(())
}

/// Returns the CPU seconds that each process has used so far.
fn processor_times(pids: &[u32]) -> anyhow::Result<Vec<f64>> {
    pids.iter()
        .map(|pid| {
            let stat = fs::read_to_string(format!("/proc/{pid}/stat")).with_context(|| format!("process {pid}"))?;
            // In `/proc/PID/stat` the command name, in brackets, may hold blanks; utime and stime are the 12th and 13th
            // fields after it, in hundredths of a second on every Linux.
            let fields = stat.rsplit_once(") ").context("a stat line has a name in brackets")?.1;
            let ticks: f64 =
                fields.split(' ').skip(11).take(2).map(|field| field.parse::<f64>().unwrap_or_default()).sum();
            Ok(ticks / 100.0)
        })
        .collect()
}
