//! The `jepsen` command: runs a cluster of real processes under injected faults.
//!
//! Exit status: 0 if the run passed, 1 if a guarantee was violated or the run could not be carried out, 2 for a usage
//! error.

use std::{
    path::PathBuf,
    process::ExitCode,
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use clap::Parser;
use pflex_jepsen::{
    command_line::{print_note, print_result, seed_from_clock, stop_on_signal},
    partitions::{SCENARIOS, Scenario},
    run::{Config, Faults, HISTORY, check_history_file, run},
    snapshots::Method,
};

/// Not `INTERRUPTED`: after a signal this command still waits for the cluster to heal, and does its final reads.
static STOP: AtomicBool = AtomicBool::new(false);

/// Starts a cluster, reads and writes a volume while processes are killed and paused, and checks that the history is
/// linearizable.
#[derive(Parser, Debug)]
#[command(name = "jepsen", after_help = "Example:\n  jepsen --pflex target/release/pflex --seconds 300 --dir /tmp/run")]
struct Args {
    /// The binary to test.
    #[arg(long, required_unless_present = "judge")]
    pflex: Option<PathBuf>,
    /// How long to inject faults.
    #[arg(long, default_value_t = 60)]
    seconds: u64,
    /// Reproduces a fault schedule, though not its timing [default: from the clock].
    #[arg(long)]
    seed: Option<u64>,
    /// A new or empty directory for the history and, after a failure, logs and data.
    #[arg(long, required_unless_present = "judge")]
    dir: Option<PathBuf>,
    /// The number of SDCs that the volume is mapped to; clients are assigned round-robin.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=8))]
    sdcs: u32,
    /// The number of concurrent clients.
    #[arg(long, default_value_t = 6, value_parser = clap::value_parser!(u32).range(1..=32))]
    clients: u32,
    /// The number of blocks that the clients contend for.
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u64).range(1..=4096))]
    blocks: u64,
    /// A client's maximum think time between two operations, in ms.
    #[arg(long, default_value_t = 10)]
    think_ms: u64,
    /// Run each process in its own network namespace, and also inject network faults. Requires root.
    #[arg(long)]
    hosts: bool,
    /// Run this network partition scenario instead of random faults; may be repeated, and `all` runs every scenario.
    /// Implies --hosts.
    #[arg(long, value_name = "NAME", value_parser = check_names(), conflicts_with_all = ["seconds", "rough"])]
    check: Vec<String>,
    /// The maximum IO latency in scenarios that expect IO to continue, in ms.
    #[arg(long, default_value_t = 4_000, requires = "check")]
    stall_ms: u64,
    /// Inject faults into servers while others are still down: IO may stall, but no data may be lost.
    #[arg(long)]
    rough: bool,
    /// Also take group snapshots of two more volumes under dependent writes, and check each.
    #[arg(long)]
    snapshots: bool,
    /// Only check this recorded history again.
    #[arg(long, value_name = "FILE", exclusive = true)]
    judge: Option<PathBuf>,
}

fn check_names() -> Vec<&'static str> {
    SCENARIOS.iter().map(|check| check.name).chain(["all"]).collect()
}

fn faults(args: &Args) -> Faults {
    let time = Duration::from_secs(args.seconds);
    let named = |name: &String| Scenario::named(name).map_or(SCENARIOS.to_vec(), |check| vec![check]);
    match args {
        Args { check, .. } if !check.is_empty() => Faults::Checks {
            checks: check.iter().flat_map(named).collect(),
            stall_limit: Duration::from_millis(args.stall_ms),
        },
        Args { rough: true, .. } => Faults::RoughFor(time),
        _ => Faults::For(time),
    }
}

fn main() -> ExitCode {
    let args = Args::parse();
    let outcome = match (&args.judge, &args.pflex, &args.dir) {
        (Some(history), ..) => check_history_file(history),
        (None, Some(pflex), Some(dir)) => {
            if dir.join(HISTORY).exists() {
                print_note(format!("error: {} already contains a run; give another --dir", dir.display()));
                return ExitCode::from(2);
            }
            let seed = args.seed.unwrap_or_else(seed_from_clock);
            print_note(format!("seed {seed}"));
            let config = Config {
                pflex: pflex.clone(),
                dir: dir.clone(),
                seed,
                sdcs: args.sdcs,
                clients: args.clients,
                blocks: args.blocks,
                max_think_time: Duration::from_millis(args.think_ms),
                faults: faults(&args),
                hosts: args.hosts || !args.check.is_empty(),
                // Partition scenarios test availability, so one final read suffices. After random faults, read every
                // replica.
                verify_each_replica: args.check.is_empty(),
                snapshots: args.snapshots.then_some(Method::Group),
            };
            stop_on_signal(&STOP);
            run(&config, &|| STOP.load(Ordering::Relaxed))
        }
        (None, ..) => unreachable!("the command line requires both"),
    };
    match outcome {
        Ok(verdict) => {
            print_result(&verdict);
            if verdict.passed() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
        }
        Err(error) => {
            print_note(format!("error: {error}"));
            ExitCode::FAILURE
        }
    }
}
