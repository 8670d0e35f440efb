//! `pflex bench`: measures IOPS, bandwidth and latency on a temporary volume.
//!
//! The command writes only to a volume that it has just created, and addresses it by id, so it cannot damage data.

mod job;

use std::time::Duration;

use pflex_admin::Admin;
use pflex_proto::pb::{Access, CreateVolumeRequest, Volume};

use self::job::{FILL, JOBS, Job, Limit, MAX_DEPTH, MIB, Measurement};
use super::{
    CommandEnv, Target,
    help::name_completion::NameKind,
    transfer::{
        client::{Client, ClientArgs},
        leftovers::discard,
    },
};
use crate::{
    base::{
        error::Failure,
        signals::Signals,
        units::{format_size, parse_timeout, parse_volume_size},
    },
    output::{Document, Record, Value},
};

/// The smallest volume in which the concurrent requests of a sequential job do not overlap.
const MIN_SIZE: u64 = 4 * MIB;

#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:\n  pflex bench\n  pflex bench --pool fast --size 4GiB --duration 30s -o json")]
pub(crate) struct Args {
    #[command(flatten)]
    pub(crate) target: Target,
    /// The pool in which the temporary volume is created.
    #[arg(long, default_value = "default", add = NameKind::Pools.candidates())]
    pool: String,
    /// The size of the temporary volume, which is filled before the first job.
    #[arg(long, default_value = "256MiB", value_parser = parse_size)]
    size: u64,
    /// How long each of the six jobs runs.
    #[arg(long, default_value = "5s", value_parser = parse_timeout, value_name = "TIME")]
    duration: Duration,
    #[command(flatten)]
    client: ClientArgs,
}

pub(crate) async fn run(args: Args, env: &CommandEnv) -> Result<(), Failure> {
    let session = &env.session()?;
    let client = Client::choose(session, args.client).await?;
    // Listen before the volume exists, so that no signal can end the process between its creation and deletion.
    let mut signals = Signals::listen()?;
    let name = format!("bench-{:016x}", rand::random::<u64>());
    let what = format!("create temporary volume {name}");
    let request = CreateVolumeRequest { name, pool: args.pool, size_bytes: args.size, ..Default::default() };
    let volume: Volume = session.change(&what, Admin::create_volume, request).await?;

    let jobs = signals.interrupt(run_jobs(&client, &volume, args.duration));
    let measured = client.while_mapped(&volume, Access::ReadWrite, jobs).await;
    let deleted = discard(session, volume.id).await;
    let left_over = format!("temporary volume {0} is left over; run `pflex volume delete {0}`", volume.name);
    match measured {
        Ok(records) => {
            env.print(&Document::List("jobs", records))?;
            deleted.map_err(|failure| failure.add_remedy(Some(left_over)))
        }
        Err(failure) => Err(failure.add_remedy(deleted.is_err().then_some(left_over))),
    }
}

async fn run_jobs(client: &Client<'_>, volume: &Volume, duration: Duration) -> Result<Vec<Record>, Failure> {
    let mut disks = Vec::new();
    for _ in 0..MAX_DEPTH {
        disks.push(client.open(volume, None).await?);
    }
    // Reads of unwritten blocks touch no disk, and first writes also allocate, so both would distort the results.
    eprintln!("filling temporary volume {} ({})", volume.name, format_size(volume.size_bytes));
    FILL.run(&mut disks, Limit::OnePass).await.map_err(|error| client.failure(error))?;
    let mut records = Vec::new();
    for (number, job) in (1..).zip(&JOBS) {
        eprintln!("job {number} of {}: {}", JOBS.len(), job.name);
        let measurement = job.run(&mut disks, Limit::Time(duration)).await.map_err(|error| client.failure(error))?;
        records.push(record(job, &measurement));
    }
    Ok(records)
}

fn record(job: &Job, measurement: &Measurement) -> Record {
    let Measurement { latencies, elapsed } = measurement;
    let per_second = latencies.count() as f64 / elapsed.as_secs_f64();
    Record::new(job.name)
        .column("name", "JOB", job.name)
        .column("block_size_bytes", "BLOCK", Value::Bytes(job.block_size))
        .column("depth", "DEPTH", job.depth)
        .column("iops", "IOPS", per_second.round() as u64)
        .column("per_second_bytes", "BANDWIDTH/S", Value::Bytes((per_second * job.block_size as f64) as u64))
        .column("p50_us", "P50", latencies.quantile_us(0.5).map(Value::micros))
        .column("p99_us", "P99", latencies.quantile_us(0.99).map(Value::micros))
        .column("p999_us", "P99.9", latencies.quantile_us(0.999).map(Value::micros))
        .wide("requests", "REQUESTS", latencies.count())
        .wide("elapsed_ms", "ELAPSED (ms)", elapsed.as_millis() as u64)
}

fn parse_size(text: &str) -> Result<u64, String> {
    Some(parse_volume_size(text)?)
        .filter(|size| *size >= MIN_SIZE)
        .ok_or_else(|| format!("the size must be at least {}", format_size(MIN_SIZE)))
}
