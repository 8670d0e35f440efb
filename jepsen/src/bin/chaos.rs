//! The `chaos` command, which `make chaos` runs.
//!
//! Exit status: 0 if the run passed, 1 if it failed, was interrupted or could not be carried out, 2 for a usage error.

use std::{
    env,
    fmt::Display,
    fs, io,
    path::{Path, PathBuf},
    process::{Command, ExitCode},
    time::Duration,
};

use clap::Parser;
use pflex_jepsen::{
    chaos::{self, Options, Verdict, nemeses, report, workloads},
    cluster::{Features, probe_otlp_endpoint},
    command_line::{INTERRUPTED, is_interrupted, print_note, print_result, seed_from_clock, stop_on_signal},
};

/// The value of `--nemesis` for a run without faults.
const NO_NEMESIS: &str = "none";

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
    let sudo_caller = sudo_caller();
    let command = repeat_command(&options, sudo_caller.is_some());
    print_note(&command);
    for (name, why) in &skipped {
        print_note(format!("skipping {name}: {why}"));
    }
    if let Some(Err(why)) = options.otlp.as_deref().map(probe_otlp_endpoint) {
        print_note(format!("warning: cannot connect to the OTLP endpoint ({why}); telemetry is lost until it is up"));
    }
    stop_on_signal(&INTERRUPTED);
    let reported = chaos::run(&options, &is_interrupted).and_then(|mut verdict| {
        (verdict.command, verdict.skipped) = (command, skipped);
        if is_interrupted() {
            verdict.failures.push("the run was interrupted, so its final checks are incomplete".to_owned());
        }
        Ok(print_report(&options.dir, &verdict)?)
    });
    if let Some(owner) = sudo_caller {
        change_owner(&options.dir, &owner);
    }
    let context = if is_interrupted() { "the run was interrupted: " } else { "" };
    exit_status(reported.map_err(|error| format!("{context}{error}")))
}

/// Returns `UID:GID` of the user who started this process as root with `sudo`.
fn sudo_caller() -> Option<String> {
    let id = |name| env::var(name).ok()?.parse::<u32>().ok();
    rustix::process::geteuid().is_root().then_some(format!("{}:{}", id("SUDO_UID")?, id("SUDO_GID")?))
}

/// Gives a run's files to `owner`, who could otherwise not delete them, not even with `make clean`.
fn change_owner(dir: &Path, owner: &str) {
    let status = Command::new("chown").args(["-R", "-h", owner, "--"]).arg(dir).status();
    if !status.is_ok_and(|status| status.success()) {
        print_note(format!("warning: some files in {} still belong to root", dir.display()));
    }
}

/// Writes and prints the report, and returns whether the run passed.
fn print_report(dir: &Path, verdict: &Verdict) -> io::Result<bool> {
    print_result(report::write(dir, verdict)?);
    Ok(verdict.problems().is_empty())
}

fn exit_status(passed: Result<bool, impl Display>) -> ExitCode {
    match passed {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            print_note(format!("error: {error}"));
            ExitCode::FAILURE
        }
    }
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
    let workloads =
        select("workload", &workloads::ALL, &args.workload, |kind| kind.name, |kind| (kind.unavailable)(), skipped)?;
    let unavailable = |kind: &nemeses::NemesisKind| {
        conflict(kind.name, args.features, &workloads).map(str::to_owned).or_else(kind.unavailable)
    };
    let nemeses = match args.nemesis == [NO_NEMESIS] {
        true => Vec::new(),
        false => select("nemesis", &nemeses::all(), &args.nemesis, |kind| kind.name, unavailable, skipped)?,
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
    })
}

/// Returns why a nemesis cannot be combined with these features and workloads, if so.
fn conflict(nemesis: &str, features: Features, workloads: &[workloads::WorkloadKind]) -> Option<&'static str> {
    let all_flush = workloads.iter().all(|kind| [workloads::SATURATION, "nvme", "metadata"].contains(&kind.name));
    match nemesis {
        "membership" | "restore" if features.tls => Some("with TLS, its new MDMs would need certificates"),
        "clock" if features.tls => Some("with TLS, it would expire the run's login"),
        "kill-all" | "power-cut" | "overlap" if features.writeback && !all_flush => {
            Some("a writeback pool may lose unflushed writes, which only saturation, nvme and metadata allow for")
        }
        _ => None,
    }
}

/// Returns the named items, or by default all that are available. Naming an unavailable one is an error.
fn select<T: Copy>(
    what: &str,
    all: &[T],
    names: &[String],
    name_of: impl Fn(&T) -> &'static str,
    unavailable: impl Fn(&T) -> Option<String>,
    skipped: &mut Vec<(String, String)>,
) -> Result<Vec<T>, String> {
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
    let features: String = options.features.names().iter().map(|name| name.to_uppercase() + "=1 ").collect();
    format!(
        "make chaos {}{features}SEED={} TIME={}s MDMS={} WORKLOAD={} NEMESIS={}",
        if with_sudo { "SUDO=sudo " } else { "" },
        options.seed,
        options.time.as_secs(),
        options.mdms,
        workloads.join(","),
        if nemeses.is_empty() { NO_NEMESIS.to_owned() } else { nemeses.join(",") }
    )
}

fn catalog() -> String {
    let line = |name: &str, description: &str| format!("  {name:<18} {description}\n");
    let workloads: String = workloads::ALL.iter().map(|kind| line(kind.name, kind.description)).collect();
    let nemeses: String = nemeses::all().iter().map(|kind| line(kind.name, kind.description)).collect();
    format!("Workloads:\n{workloads}\nNemeses:\n{nemeses}")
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
