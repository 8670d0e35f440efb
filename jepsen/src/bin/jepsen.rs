//! The `jepsen` command: a preset of the chaos run, with the `registers` workload on three servers.
//!
//! Exit status: 0 if the run passed, 1 if a guarantee was violated or the run could not be carried out, 2 for a usage
//! error.

use std::{
    env,
    error::Error,
    path::{Path, PathBuf},
    process::ExitCode,
    time::Duration,
};

use clap::Parser;
use pflex_jepsen::{
    chaos::{
        Options, Parameters,
        command::{execute, exit_status},
        journal,
        nemeses::{self, scenarios},
        workloads::{registers, snapshots},
    },
    checker::{self, Report},
    command_line::{LAST_ROUND, print_note, print_result, seed_from_clock, stop_on_signal},
};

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
    /// A new or empty directory for the report, the history, the logs and, after a failure, the data.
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
    scenarios::KINDS.iter().map(|check| check.name).chain(["all"]).collect()
}

fn main() -> ExitCode {
    let args = Args::parse();
    if let Some(history) = &args.judge {
        return exit_status(judge(history));
    }
    let options = options(&args);
    if options.dir.join(journal::FILE).exists() {
        print_note(format!("error: {} already contains a run; give another --dir", options.dir.display()));
        return ExitCode::from(2);
    }
    let seed = args.seed.is_none().then(|| format!("--seed {}", options.seed));
    let command: Vec<_> = env::args_os().map(|word| word.display().to_string()).chain(seed).collect();
    stop_on_signal(&LAST_ROUND);
    execute(&options, command.join(" "), Vec::new())
}

fn options(args: &Args) -> Options {
    let (pflex, dir) = args.pflex.clone().zip(args.dir.clone()).expect("clap requires both without --judge");
    let named = |name: &str| match name {
        "all" => scenarios::KINDS.to_vec(),
        _ => nemeses::optional().into_iter().filter(|kind| kind.name == name).collect(),
    };
    let (nemeses, seconds) = match args.check.is_empty() {
        true => (named(if args.rough { "rough" } else { "mixed" }), args.seconds),
        false => (args.check.iter().flat_map(|name| named(name)).collect(), 0),
    };
    Options {
        pflex,
        dir,
        seed: args.seed.unwrap_or_else(seed_from_clock),
        time: Duration::from_secs(seconds),
        mdms: 3,
        workloads: [registers::KIND].into_iter().chain(args.snapshots.then_some(snapshots::KIND)).collect(),
        nemeses,
        features: Default::default(),
        otlp: None,
        environment: Vec::new(),
        parameters: Parameters {
            servers: 3,
            sdcs: args.sdcs,
            hosts: args.hosts,
            clients: args.clients,
            blocks: args.blocks,
            max_think_time: Duration::from_millis(args.think_ms),
            stall_limit: Duration::from_millis(args.stall_ms),
            ..Parameters::default()
        },
    }
}

/// Checks a recorded history again, and returns whether it is linearizable.
fn judge(history: &Path) -> Result<bool, Box<dyn Error>> {
    let events = registers::load_history(history).map_err(|error| format!("{}: {error}", history.display()))?;
    let Report { findings, operations, reads, writes, unknown, failed, longest_us } = checker::check(&events)?;
    findings.iter().for_each(|finding| print_result(format!("VIOLATION {finding}")));
    print_result(format!(
        "{}: {operations} operations ({reads} reads, {writes} writes, {unknown} writes unknown, {failed} failed), \
         longest {} ms",
        if findings.is_empty() { "linearizable" } else { "FAILED" },
        longest_us / 1000
    ));
    Ok(findings.is_empty())
}
