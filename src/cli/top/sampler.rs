//! Fetches the counters of all servers and clients once per interval, and sends a report of their differences.

use std::{collections::HashMap, time::Duration};

use futures::{StreamExt as _, stream};
use pflex_admin::{probe, probe::ProbeResult};
use pflex_common::{
    clock::wall_ms,
    net::{Endpoint, TlsContext},
};
use tokio::{
    sync::{mpsc, watch},
    time::{MissedTickBehavior, timeout},
};

use super::{
    Report,
    overview::{Overview, Process},
    rates::{Kind, ProcessLoad, Sample},
};

/// Each request holds a socket, and the usual limit is 1,024 open files.
const MAX_CONCURRENT_REQUESTS: usize = 256;
const MAX_REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs until the receiver of the reports is dropped. The first round only sets the baseline.
pub(super) async fn run(
    tls: &TlsContext,
    interval: Duration,
    latest: watch::Receiver<Overview>,
    reports: mpsc::Sender<Report>,
) {
    // Shorter than the interval, so that a frozen process does not delay the next round.
    let limit = (interval * 3 / 4).min(MAX_REQUEST_TIMEOUT);
    let mut ticks = tokio::time::interval(interval);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut baselines: HashMap<(Kind, String), Sample> = HashMap::new();
    for round in 0_u64.. {
        ticks.tick().await;
        let overview = latest.borrow().clone();
        let mut report = Report { at_ms: wall_ms(), ..Report::default() };
        let requests = stream::iter(&overview.processes).map(|process| sample(process, limit, tls));
        let samples: Vec<_> = requests.buffered(MAX_CONCURRENT_REQUESTS).collect().await;
        let mut earlier = std::mem::take(&mut baselines);
        for (Process { kind, name, .. }, sample) in overview.processes.iter().zip(samples) {
            let key = (*kind, name.clone());
            let baseline = earlier.remove(&key);
            match &sample {
                Some(sample) => {
                    let parts = baseline.as_ref().and_then(|baseline| sample.since(baseline));
                    report.loads.extend(parts.map(|parts| ProcessLoad { kind: *kind, name: name.clone(), parts }));
                }
                None => report.unanswered.push(format!("{} {name}", kind.as_str())),
            }
            // A silent process keeps its baseline: one that answers only every other round still gets rates.
            baselines.extend(sample.or(baseline).map(|sample| (key, sample)));
        }
        report.overview = overview;
        if round > 0 && reports.send(report).await.is_err() {
            return;
        }
    }
}

async fn sample(process: &Process, limit: Duration, tls: &TlsContext) -> Option<Sample> {
    let endpoint: Endpoint = process.management.parse().ok()?;
    let request = async {
        match process.kind {
            Kind::Client => answer(probe::client(endpoint, limit, tls).await).map(Sample::of_client),
            Kind::Server => {
                answer(probe::server(endpoint, limit, tls).await).map(|stats| Sample::of_server(&process.name, stats))
            }
        }
    };
    // A probe applies its limit twice: to the connection and to the call.
    timeout(limit, request).await.ok().flatten()
}

fn answer<T>(result: ProbeResult<T>) -> Option<T> {
    match result {
        ProbeResult::Serving(stats) => Some(stats),
        ProbeResult::Refused | ProbeResult::Unresponsive | ProbeResult::Unreachable => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_frozen_process_is_named_and_does_not_hold_back_the_report() {
        let frozen = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let management = frozen.local_addr().unwrap().to_string();
        let processes = vec![Process { kind: Kind::Server, name: "sds2".into(), management }];
        let (_publish, latest) = watch::channel(Overview { processes, ..Overview::default() });
        let (send, mut reports) = mpsc::channel(1);
        let tls = TlsContext::plaintext();
        let report = tokio::select! {
            () = run(&tls, Duration::from_millis(20), latest, send) => None,
            report = reports.recv() => report,
        };
        assert_eq!(report.unwrap().unanswered, ["server sds2"]);
    }
}
