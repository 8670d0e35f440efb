//! `bench-mdm`: generates load on a Raft group of metadata managers, or the same load on etcd.
//!
//! It starts no processes: `scripts/bench/bench-mdm.sh` and `bench-fleet.sh` do, and call this program for each figure.
//! Every command prints one JSON object on one line.
//!
//! Reading order: `pflex_or_etcd_client` (the operations on either system), `closed_loop_load` (clients that each have
//! one operation in flight), `latency`, `failover_time` (the cost of a leader's death), `failover_gap` (the longest
//! stall of writes), `bulk_create` (many objects), `fleet` (hundreds of played servers and clients),
//! `snapshot_churn` (memory over many operations), `scale` (the cost of one object among many), which
//! uses `processor_time`.

mod bulk_create;
mod closed_loop_load;
mod failover_gap;
mod failover_time;
mod fleet;
mod latency;
mod pflex_or_etcd_client;
mod processor_time;
mod scale;
mod snapshot_churn;

use std::time::Duration;

use clap::{Parser, Subcommand, ValueEnum};
use pflex_common::net::Endpoint;

/// Use jemalloc: the benchmark clients share the CPUs with the MDMs or etcd, and glibc's malloc took an eighth of their
/// time.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// Load on the metadata managers, or the same on etcd.
#[derive(Parser, Debug)]
#[command(name = "bench-mdm")]
struct Args {
    #[command(subcommand)]
    command: Command,
    /// The members' client ports.
    #[arg(long, global = true, value_delimiter = ',', value_name = "HOST:PORT,...")]
    at: Vec<Endpoint>,
}

/// Which system is measured.
#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
enum System {
    /// pflex's metadata managers.
    Pflex,
    /// etcd, for comparison.
    Etcd,
}

#[derive(Subcommand, Debug)]
enum Command {
    /// Durable writes: renames a volume, or puts a key.
    Writes(LoadArgs),
    /// Linearizable reads of one volume or one key.
    Reads(LoadArgs),
    /// No-op health checks, which measure the maximum gRPC call rate between these clients and servers.
    Empty(LoadArgs),
    /// Writes for a while and prints the longest time between two acknowledgements.
    Gap(LoadArgs),
    /// Kills or freezes the leader under writes, and prints the time until the next acknowledged write.
    Failover(failover_time::FailoverArgs),
    /// Creates pools and volumes as fast as possible.
    Fill(bulk_create::FillArgs),
    /// Plays storage servers and clients, and measures the MDMs or one real server among them.
    Fleet(fleet::FleetArgs),
    /// Creates and deletes snapshots, and samples an MDM's memory. Needs real storage servers.
    Churn(snapshot_churn::ChurnArgs),
    /// Adds volumes, and measures the processor time of idling and of operations on one object. Needs a real cluster.
    Scale(scale::ScaleArgs),
}

#[derive(clap::Args, Debug)]
struct LoadArgs {
    #[arg(long)]
    system: System,
    /// Number of clients, each with its own connection and one operation in flight.
    #[arg(long, default_value_t = 1)]
    clients: u32,
    #[arg(long, default_value_t = 8)]
    seconds: u64,
}

impl LoadArgs {
    fn duration(&self) -> Duration {
        Duration::from_secs(self.seconds)
    }
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let args = Args::parse();
    anyhow::ensure!(!args.at.is_empty(), "give the members' addresses with --at");
    let line = match args.command {
        Command::Writes(load) => closed_loop_load::run(closed_loop_load::Kind::Write, &load, args.at).await?,
        Command::Reads(load) => closed_loop_load::run(closed_loop_load::Kind::Read, &load, args.at).await?,
        Command::Empty(load) => closed_loop_load::run(closed_loop_load::Kind::Empty, &load, args.at).await?,
        Command::Gap(load) => failover_gap::run(&load, args.at).await?,
        Command::Failover(failover) => failover_time::run(&failover, args.at).await?,
        Command::Fill(fill) => bulk_create::run(&fill, args.at).await?,
        Command::Fleet(fleet) => fleet::run(&fleet, args.at).await?,
        Command::Churn(churn) => snapshot_churn::run(&churn, args.at).await?,
        Command::Scale(scale) => scale::run(&scale, args.at).await?,
    };
    println!("{line}");
    Ok(())
}
