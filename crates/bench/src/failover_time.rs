//! Measures one failover: the time from a signal to the leader until the next acknowledged write.
//!
//! A signal takes effect some time after it is sent, so the old leader may still acknowledge a few writes. A client has
//! therefore recovered at the end of its longest wait after the signal, not at its first acknowledgement.

use std::{
    sync::{Arc, OnceLock},
    time::{Duration, Instant},
};

use anyhow::Context as _;
use pflex_common::{mdm::CallTimeouts, net::Endpoint};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;
use tokio::task::JoinSet;

use crate::{
    System,
    failover_gap::PAUSE,
    pflex_or_etcd_client::{Client, DEFAULT_TIMEOUTS},
};

/// One client starts at each of three members.
const CLIENTS: u32 = 3;
const LOAD_BEFORE_SIGNAL: Duration = Duration::from_millis(400);
/// Each client stops after this many writes since the signal, more than a dying leader can acknowledge.
const WRITES_AFTER_SIGNAL: usize = 20;
/// An etcd follower forwards a write to the dead leader and never answers it. With long attempts the result would be
/// the client's timeout, not etcd's election.
const ETCD_ATTEMPT: Duration = Duration::from_millis(100);

#[derive(clap::Args, Debug)]
pub(crate) struct FailoverArgs {
    #[arg(long)]
    system: System,
    /// The leader's process id.
    #[arg(long, value_parser = clap::value_parser!(i32).range(2..))]
    pid: i32,
    /// Sends SIGSTOP instead of SIGKILL.
    #[arg(long)]
    freeze: bool,
    /// The timeout of one attempt. By default pflex's own, and 100 on etcd.
    #[arg(long)]
    attempt_ms: Option<u64>,
}

pub(crate) async fn run(args: &FailoverArgs, at: Vec<Endpoint>) -> anyhow::Result<String> {
    let leader = Pid::from_raw(args.pid).context("--pid is not a process id")?;
    let attempt = args.attempt_ms.map(Duration::from_millis).unwrap_or(match args.system {
        System::Pflex => DEFAULT_TIMEOUTS.attempt,
        System::Etcd => ETCD_ATTEMPT,
    });
    let signalled_at = Arc::new(OnceLock::new());
    let mut clients = JoinSet::new();
    for n in 0..CLIENTS {
        let client = Client::open(args.system, &at, n).await.with_context(|| format!("client {n}"))?;
        clients.spawn(write_through(client, CallTimeouts { attempt, ..DEFAULT_TIMEOUTS }, signalled_at.clone()));
    }
    tokio::time::sleep(LOAD_BEFORE_SIGNAL).await;
    let now = Instant::now();
    kill_process(leader, if args.freeze { Signal::STOP } else { Signal::KILL }).context("signal the leader")?;
    signalled_at.get_or_init(|| now);
    let mut recovered_ms = Vec::new();
    while let Some(client) = clients.join_next().await {
        recovered_ms.push(client.context("a client task failed")??.as_millis());
    }
    Ok(json!({ "next_write_ms": recovered_ms.iter().min(), "all_clients_ms": recovered_ms.iter().max() }).to_string())
}

/// Writes through the failover, and returns the time from the signal until this client recovered.
async fn write_through(
    mut client: Client,
    timeouts: CallTimeouts,
    signalled_at: Arc<OnceLock<Instant>>,
) -> anyhow::Result<Duration> {
    let mut acknowledged = Vec::new();
    while acknowledged.len() < WRITES_AFTER_SIGNAL {
        client.write_within(timeouts).await?;
        acknowledged.extend(signalled_at.get().map(Instant::elapsed));
        tokio::time::sleep(PAUSE).await;
    }
    Ok(end_of_longest_wait(&acknowledged))
}

/// Returns the acknowledgement that ended the longest wait. All times count from the signal.
fn end_of_longest_wait(acknowledged: &[Duration]) -> Duration {
    let starts = std::iter::once(&Duration::ZERO).chain(acknowledged);
    let longest = starts.zip(acknowledged).max_by_key(|(start, end)| end.saturating_sub(**start));
    longest.map_or(Duration::ZERO, |(_, end)| *end)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn late_acknowledgements_of_the_old_leader_are_no_recovery() {
        let recovered = |times: [u64; 4]| end_of_longest_wait(&times.map(Duration::from_millis)).as_millis();
        assert_eq!(recovered([1, 7, 180, 186]), 180);
        assert_eq!(recovered([150, 156, 190, 196]), 150);
    }
}
