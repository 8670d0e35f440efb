//! The `chaos` command, which `make chaos` runs.
//!
//! Exit status: 0 if the run passed, 1 if it failed, was interrupted or could not be carried out, 2 for a usage error.

use std::{fs, path::PathBuf, process::ExitCode, time::Duration};

use clap::Parser;
use pflex_jepsen::{
    chaos::{
        Options, Parameters,
        command::{execute, exit_status, print_report, sudo_caller},
        nemeses::{self, acceptance, scenarios},
        report, workloads,
    },
    cluster::Features,
    command_line::{INTERRUPTED, print_note, seed_from_clock, stop_on_signal},
    raw_disk,
};

/// The value of `--nemesis` for a run without faults.
const NO_NEMESIS: &str = "none";
/// Enough that each round of a default run has chunks of its own.
const COLD_CHUNKS: u64 = 64;
/// The other nemeses of a default run on raw disks.
const BESIDE_RAW_DISKS: [&str; 3] = ["kill-server", "kill-all", "servers-down"];

/// Starts a cluster, runs workloads on it while faults are injected, and checks safety and liveness.
#[derive(Parser, Debug)]
#[command(name = "chaos", after_help = catalog())]
struct Args {
    /// The binary to test.
    #[arg(long, required_unless_present = "report")]
    pflex: Option<PathBuf>,
    /// A new or empty directory for the cluster and the report.
    #[arg(long, required_unless_present = "report")]
    dir: Option<PathBuf>,
    /// How long to inject faults, such as 90s, 5m or 1h. Each nemesis gets at least one round.
    #[arg(long, default_value = "3m", value_parser = parse_time)]
    time: Duration,
    /// When an acceptance check injects its fault; its load runs for --time.
    #[arg(long, default_value = "20s", value_parser = parse_time)]
    fault_at: Duration,
    /// Repeats a run's choices, though not its timing [default: from the clock].
    #[arg(long)]
    seed: Option<u64>,
    /// The number of MDMs.
    #[arg(long, default_value = "3", value_parser = ["3", "5"])]
    mdms: String,
    /// Comma-separated workloads [default: all that this machine and user can run].
    #[arg(long, value_delimiter = ',', value_name = "NAMES")]
    workload: Vec<String>,
    /// Comma-separated nemeses, or `none` [default: all that this machine and user can run].
    #[arg(long, value_delimiter = ',', value_name = "NAMES")]
    nemesis: Vec<String>,
    /// Give each process a network namespace of its own, even if no nemesis needs that (needs root).
    #[arg(long)]
    hosts: bool,
    #[command(flatten)]
    features: Features,
    /// Send the cluster's traces, metrics and logs to this OTLP endpoint.
    #[arg(long, value_name = "URL")]
    otlp: Option<String>,
    /// Only write the report of the finished run in this directory again.
    #[arg(long, value_name = "DIR", exclusive = true)]
    report: Option<PathBuf>,
}

fn main() -> ExitCode {
    let args = Args::parse();
    if let Some(dir) = &args.report {
        return exit_status(report::saved_verdict(dir).and_then(|verdict| print_report(dir, &verdict)));
    }
    let mut skipped = Vec::new();
    let options = match options(&args, &mut skipped) {
        Ok(options) => options,
        Err(why) => {
            print_note(format!("error: {why}"));
            return ExitCode::from(2);
        }
    };
    stop_on_signal(&INTERRUPTED);
    execute(&options, repeat_command(&options, sudo_caller().is_some()), skipped)
}

fn options(args: &Args, skipped: &mut Vec<(String, String)>) -> Result<Options, String> {
    let (pflex, dir) = args.pflex.clone().zip(args.dir.clone()).expect("clap requires both without --report");
    if fs::read_dir(&dir).is_ok_and(|mut entries| entries.next().is_some()) {
        return Err(format!("{} is not empty; give another --dir", dir.display()));
    }
    if let Some(feature) = args.features.names().first()
        && let Some(why) = nemeses::hosts_unavailable()
    {
        return Err(format!("--{feature} cannot be used here: {why}"));
    }
    if let Some(why) = args.hosts.then(nemeses::hosts_unavailable).flatten() {
        return Err(format!("--hosts cannot be used here: {why}"));
    }
    if let Some(why) = args.features.raw.then(raw_disk::unavailable).flatten() {
        return Err(format!("--raw cannot be used here: {why}"));
    }
    let mut parameters =
        Parameters { fault_at: args.fault_at, hosts: args.hosts, cold_chunks: COLD_CHUNKS, ..Parameters::default() };
    let mut workloads = Vec::new();
    if let Some(check) = args.nemesis.iter().find(|name| acceptance::is_check(name)) {
        let has_variant =
            !args.features.names().is_empty() || args.features.erasure.is_some() || args.features.copies.is_some();
        if args.nemesis.len() > 1 || !args.workload.is_empty() || has_variant || args.mdms != "3" {
            return Err(format!("{check} has its own load and cluster; give no other nemesis, workload or variant"));
        }
        if args.fault_at >= args.time {
            return Err(format!("--fault-at {:?} is not before --time {:?}", args.fault_at, args.time));
        }
        parameters = acceptance::parameters(check, parameters);
    } else {
        let kinds = [&workloads::ALL[..], &workloads::OPTIONAL];
        workloads = select("workload", kinds, &args.workload, |kind| kind.name, |kind| (kind.unavailable)(), skipped)?;
    }
    if args.nemesis.iter().any(|name| name == "links") {
        // Clients on most machines make the choice between two sides matter.
        parameters.sdcs = 4;
    }
    let mut default = nemeses::all();
    let mut optional = nemeses::optional();
    if let Some(scheme) = args.features.erasure {
        parameters.servers = scheme.servers();
        default.extend(nemeses::for_coded_pools());
        if workloads.iter().all(|kind| kind.name != workloads::cold::KIND.name) {
            workloads.push(workloads::cold::KIND);
        }
    } else {
        optional.extend(nemeses::for_coded_pools());
    }
    if args.features.raw {
        optional.extend(default.extract_if(.., |kind| !BESIDE_RAW_DISKS.contains(&kind.name)));
        default.extend(nemeses::for_raw_disks());
    } else {
        optional.extend(nemeses::for_raw_disks());
    }
    let unavailable = |kind: &nemeses::NemesisKind| {
        conflict(kind.name, args.features, &workloads).map(str::to_owned).or_else(kind.unavailable)
    };
    let nemeses = match args.nemesis == [NO_NEMESIS] {
        true => Vec::new(),
        false => select("nemesis", [&default, &optional], &args.nemesis, |kind| kind.name, unavailable, skipped)?,
    };
    fs::create_dir_all(&dir).map_err(|error| format!("cannot create {}: {error}", dir.display()))?;
    Ok(Options {
        pflex,
        dir,
        seed: args.seed.unwrap_or_else(seed_from_clock),
        time: args.time,
        mdms: args.mdms.parse().expect("clap allows only 3 and 5"),
        workloads,
        nemeses,
        features: args.features,
        otlp: args.otlp.clone(),
        environment: Vec::new(),
        parameters,
    })
}

/// Returns why a nemesis cannot be combined with these features and workloads, if so.
fn conflict(nemesis: &str, features: Features, workloads: &[workloads::WorkloadKind]) -> Option<&'static str> {
    let all_flush =
        workloads.iter().all(|kind| [workloads::SATURATION, "nvme", "metadata", "cold"].contains(&kind.name));
    let is_for_raw_disks = nemeses::for_raw_disks().iter().any(|kind| kind.name == nemesis);
    match nemesis {
        "membership" | "restore" | "recover" | "recover-split" if features.tls => {
            Some("with TLS, its new MDMs would need certificates")
        }
        "servers-down" | "lost-disks" if features.erasure.is_none() => Some("it needs --erasure"),
        "lost-boot-disk" | "lost-disks" if features.tls => Some("with TLS, the server would need a new certificate"),
        "clock" if features.tls => Some("with TLS, it would expire the run's login"),
        // A restore or a recovery restarts all servers too.
        "kill-all" | "power-cut" | "overlap" | "mixed" | "rough" | "restore" | "recover" | "recover-split"
            if features.writeback && !all_flush =>
        {
            Some("a writeback pool may lose unflushed writes, which only saturation, nvme, metadata and cold allow for")
        }
        "full-disk" | "slow-disk" | "power-cut" | "damaged-blocks" | "damaged-metadata" | "moved-disk"
        | "lost-disks"
            if features.raw =>
        {
            Some("it needs devices that are files")
        }
        _ if is_for_raw_disks && !features.raw => Some("it needs --raw"),
        _ if is_for_raw_disks || scenarios::KINDS.iter().any(|kind| kind.name == nemesis) => {
            workloads.iter().all(|kind| kind.name != "registers").then_some("it needs the workload registers")
        }
        _ => None,
    }
}

/// Returns the named items, or by default all that are available. Naming an unavailable one is an error.
fn select<T: Copy>(
    what: &str,
    [default, optional]: [&[T]; 2],
    names: &[String],
    name_of: impl Fn(&T) -> &'static str,
    unavailable: impl Fn(&T) -> Option<String>,
    skipped: &mut Vec<(String, String)>,
) -> Result<Vec<T>, String> {
    let all = &[default, if names.is_empty() { &[] } else { optional }].concat();
    let known: Vec<_> = all.iter().map(&name_of).collect();
    if let Some(unknown) = names.iter().find(|name| !known.contains(&name.as_str())) {
        return Err(format!("there is no {what} {unknown:?}; choose from {}", known.join(", ")));
    }
    let mut selected = Vec::new();
    for item in all {
        let name = name_of(item);
        if !names.is_empty() && !names.iter().any(|wanted| wanted == name) {
            continue;
        }
        match unavailable(item) {
            None => selected.push(*item),
            Some(why) if names.is_empty() => skipped.push((name.to_owned(), why)),
            Some(why) => return Err(format!("the {what} {name} cannot run here: {why}")),
        }
    }
    Ok(selected)
}

/// Returns the `make` command that repeats a run. It names every selection, because the defaults depend on the machine.
fn repeat_command(options: &Options, with_sudo: bool) -> String {
    let workloads: Vec<_> = options.workloads.iter().map(|kind| kind.name).collect();
    let nemeses: Vec<_> = options.nemeses.iter().map(|kind| kind.name).collect();
    let mut features: String = options.features.names().iter().map(|name| name.to_uppercase() + "=1 ").collect();
    features.extend(options.features.copies.map(|copies| format!("COPIES={copies} ")));
    features.extend(options.features.erasure.map(|scheme| format!("ERASURE={scheme} ")));
    features.extend(options.features.compression.map(|compression| format!("COMPRESSION={} ", compression.name())));
    let load = match nemeses.iter().any(|name| acceptance::is_check(name)) {
        true => format!("ARGS=--fault-at={}s", options.parameters.fault_at.as_secs()),
        false if options.parameters.hosts => format!("ARGS=--hosts WORKLOAD={}", workloads.join(",")),
        false => format!("WORKLOAD={}", workloads.join(",")),
    };
    format!(
        "make chaos {}{features}SEED={} TIME={}s MDMS={} {load} NEMESIS={}",
        if with_sudo { "SUDO=sudo " } else { "" },
        options.seed,
        options.time.as_secs(),
        options.mdms,
        if nemeses.is_empty() { NO_NEMESIS.to_owned() } else { nemeses.join(",") }
    )
}

fn catalog() -> String {
    let line = |name: &str, description: &str| format!("  {name:<19} {description}\n");
    let workloads =
        |all: &[workloads::WorkloadKind]| all.iter().map(|kind| line(kind.name, kind.description)).collect();
    let nemeses = |all: Vec<nemeses::NemesisKind>| all.iter().map(|kind| line(kind.name, kind.description)).collect();
    let sections: [(_, String); 6] = [
        ("Workloads", workloads(&workloads::ALL)),
        ("Workloads that run only if named", workloads(&workloads::OPTIONAL)),
        ("Nemeses", nemeses(nemeses::all())),
        ("Further nemeses with --erasure", nemeses(nemeses::for_coded_pools())),
        ("Nemeses with --raw", nemeses(nemeses::for_raw_disks())),
        ("Nemeses that run only if named", nemeses(nemeses::optional())),
    ];
    sections.map(|(title, lines)| format!("{title}:\n{lines}")).join("\n")
}

/// Parses a whole number of seconds, minutes or hours. A bare number is seconds.
fn parse_time(text: &str) -> Result<Duration, String> {
    let (number, unit) = text.split_at(text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len()));
    let unit_seconds = match unit.trim() {
        "" | "s" => Some(1),
        "m" | "min" => Some(60),
        "h" => Some(3_600),
        _ => None,
    };
    let seconds = number.parse::<u32>().ok().zip(unit_seconds).map(|(number, unit)| u64::from(number) * unit);
    seconds.map(Duration::from_secs).ok_or_else(|| "expected a duration such as 90s, 5m or 1h".to_owned())
}
