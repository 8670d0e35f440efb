//! Creates and deletes snapshots as fast as possible, and samples an MDM's memory against the number of operations.

use std::{cell::Cell, fs, time::Duration};

use anyhow::Context as _;
use futures::future::try_join_all;
use pflex_common::{
    mdm::{CallTimeouts, MdmClient},
    net::{Endpoint, TlsContext},
};
use pflex_proto::pb::{
    CreateSnapshotsRequest, CreateVolumeRequest, DeleteSnapshotsRequest, SnapshotTarget, admin_client::AdminClient,
    snapshots_client::SnapshotsClient,
};
use serde_json::{Value, json};

/// Longer than the 30 s after which the MDM gives up on a snapshot.
const RETRY_POLICY: CallTimeouts = CallTimeouts::within(Duration::from_secs(60));
/// Snapshots that each volume keeps, as under a schedule.
const KEPT: u64 = 4;

#[derive(clap::Args, Debug)]
pub(crate) struct ChurnArgs {
    /// The process id of the MDM whose memory is sampled.
    #[arg(long)]
    pid: u32,
    /// Snapshot creations and deletions in total.
    #[arg(long, default_value_t = 400_000)]
    operations: u64,
    /// Number of samples after the initial one.
    #[arg(long, default_value_t = 20)]
    samples: u64,
    /// Number of clients, each with its own volume and one operation in flight.
    #[arg(long, default_value_t = 16)]
    clients: u32,
}

pub(crate) async fn run(args: &ChurnArgs, at: Vec<Endpoint>) -> anyhow::Result<String> {
    let connect = |n| MdmClient::new(format!("churn-{n}"), at.clone(), &TlsContext::plaintext());
    let mut clients: Vec<_> =
        (0..args.clients).map(|n| Churner { client: connect(n), volume: format!("churn-{n}"), taken: 0 }).collect();
    try_join_all(clients.iter().map(Churner::create_volume)).await?;
    let done = Cell::new(0);
    let mut series = vec![sample(args.pid, 0)?];
    for n in 1..=args.samples {
        let until = args.operations * n / args.samples;
        try_join_all(clients.iter_mut().map(|client| client.churn(&done, until))).await?;
        series.push(sample(args.pid, done.get())?);
    }
    Ok(json!({ "series": series }).to_string())
}

/// A client that takes snapshots of its own volume and deletes the oldest.
struct Churner {
    client: MdmClient,
    volume: String,
    taken: u64,
}

impl Churner {
    async fn create_volume(&self) -> anyhow::Result<()> {
        let volume = CreateVolumeRequest { name: self.volume.clone(), size_bytes: 1 << 20, ..Default::default() };
        let call = |connection, request| {
            let volume = CreateVolumeRequest { request: Some(request), ..volume.clone() };
            async move { AdminClient::new(connection).create_volume(volume).await }
        };
        self.client.write(RETRY_POLICY, call).await.with_context(|| format!("create volume {}", self.volume))?;
        Ok(())
    }

    /// Runs until all clients together have `done` at least `until` operations.
    async fn churn(&mut self, done: &Cell<u64>, until: u64) -> anyhow::Result<()> {
        while done.get() < until {
            self.create_snapshot(self.taken).await?;
            done.set(done.get() + 1);
            if let Some(oldest) = self.taken.checked_sub(KEPT) {
                self.delete_snapshot(oldest).await?;
                done.set(done.get() + 1);
            }
            self.taken += 1;
        }
        Ok(())
    }

    async fn create_snapshot(&self, number: u64) -> anyhow::Result<()> {
        let call = |connection, request| {
            let targets = vec![SnapshotTarget { volume: self.volume.clone(), name: format!("s{number}") }];
            let create = CreateSnapshotsRequest { request: Some(request), targets, ..Default::default() };
            async move { SnapshotsClient::new(connection).create(create).await }
        };
        self.client.write(RETRY_POLICY, call).await.with_context(|| format!("create {}@s{number}", self.volume))?;
        Ok(())
    }

    async fn delete_snapshot(&self, number: u64) -> anyhow::Result<()> {
        let call = |connection, request| {
            let snapshots = vec![format!("{}@s{number}", self.volume)];
            let delete = DeleteSnapshotsRequest { request: Some(request), snapshots, ..Default::default() };
            async move { SnapshotsClient::new(connection).delete(delete).await }
        };
        self.client.write(RETRY_POLICY, call).await.with_context(|| format!("delete {}@s{number}", self.volume))?;
        Ok(())
    }
}

/// Reads a process's resident memory, and its anonymous part, which excludes the program's code.
fn sample(pid: u32, operations: u64) -> anyhow::Result<Value> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).with_context(|| format!("process {pid}"))?;
    let mib = |key: &str| {
        let kib =
            status.lines().find_map(|line| line.strip_prefix(key)?.split_whitespace().next()?.parse::<u64>().ok());
        kib.map(|kib| kib / 1024).with_context(|| format!("the status of process {pid} has no {key}"))
    };
    Ok(json!({ "operations": operations, "resident_mib": mib("VmRSS:")?, "anonymous_mib": mib("RssAnon:")? }))
}
