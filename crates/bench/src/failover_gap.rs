//! Measures the longest time in which no client's write was acknowledged.
//!
//! The script disturbs the cluster meanwhile. Clients start at different members; each has its own connections and
//! finds the new leader by itself, as a cluster's components would. They pause between writes, because a saturated
//! machine has gaps of its own.

use std::{
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use anyhow::Context as _;
use pflex_common::net::Endpoint;
use serde_json::json;
use tokio::task::JoinSet;

use crate::{LoadArgs, pflex_or_etcd_client::Client};

/// Delay between a benchmark client's writes, far shorter than the failover gap that is measured.
pub(crate) const PAUSE: Duration = Duration::from_millis(5);

/// The acknowledged writes of all benchmark clients together.
struct Acknowledged {
    last: Instant,
    longest: Duration,
    count: u64,
}

impl Acknowledged {
    fn record(&mut self) {
        let now = Instant::now();
        self.longest = self.longest.max(now - self.last);
        self.last = now;
        self.count += 1;
    }
}

pub(crate) async fn run(args: &LoadArgs, at: Vec<Endpoint>) -> anyhow::Result<String> {
    let mut opened = Vec::new();
    for n in 0..args.clients {
        opened.push(Client::open(args.system, &at, n).await.with_context(|| format!("client {n}"))?);
    }
    let acknowledged = Arc::new(Mutex::new(Acknowledged { last: Instant::now(), longest: Duration::ZERO, count: 0 }));
    let end = Instant::now() + args.duration();
    let mut clients = JoinSet::new();
    for mut client in opened {
        let acknowledged = acknowledged.clone();
        clients.spawn(async move {
            while Instant::now() < end {
                client.write().await?;
                acknowledged.lock().expect("no code panics while it holds this lock").record();
                tokio::time::sleep(PAUSE).await;
            }
            anyhow::Ok(())
        });
    }
    while let Some(client) = clients.join_next().await {
        client.context("a client task failed")??;
    }
    let all = acknowledged.lock().expect("no code panics while it holds this lock");
    Ok(json!({ "writes": all.count, "longest_gap_ms": all.longest.as_millis() }).to_string())
}
