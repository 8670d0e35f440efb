//! `pflex pool rebalance`: moves replicas so that each device holds its fair share, or shows the plan.

use std::time::{Duration, Instant};

use pflex_admin::{Admin, mdm_read};
use pflex_proto::pb::{ListRebuildsRequest, PlanRebalanceReply, PlanRebalanceRequest, RebalanceRequest};

use crate::{
    base::{
        error::{Exit, Failure},
        units::{format_duration, format_size},
    },
    cli::{env::CommandEnv, shared::lookup::Names},
    connection::session::{Freshness, Session},
    output::{self, Document, Format, Record, Value},
    steps::{change, rebuild_progress},
};

/// Default timeout of `--wait`: rebalancing a large pool takes hours.
const WAIT_TIMEOUT: Duration = Duration::from_secs(24 * 3_600);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    /// Show the planned moves without starting them.
    #[arg(long)]
    dry_run: bool,
    /// Wait until the rebalance ends [default limit: 24h].
    #[arg(long, conflicts_with_all = ["dry_run", "cancel"])]
    wait: bool,
    /// Cancel the rebalance. Replicas that have not moved yet stay in place.
    #[arg(long, conflicts_with = "dry_run")]
    cancel: bool,
}

pub(crate) async fn run(env: &CommandEnv, session: &Session, pool: &str, args: &Args) -> Result<(), Failure> {
    let what = format!("rebalance pool {pool}");
    let request = RebalanceRequest { request: None, pool: pool.to_owned(), cancel: args.cancel };
    let start = async |session: &Session| session.change(&what, Admin::rebalance, request).await;
    if args.dry_run {
        // Print the rebalance plan first: a read-only user may see it, but fails the permission check that follows.
        dry_run(env, session, &what, pool).await?;
        return change::dry_run(session, start).await;
    }
    let moves = start(session).await?.moves;
    match moves {
        _ if args.cancel => eprintln!("cancelled the rebalance of pool {pool}"),
        0 => eprintln!("pool {pool} is balanced; nothing to move"),
        _ => eprintln!("pool {pool}: moving {moves} replicas; follow the progress with `pflex rebuild list`"),
    }
    if !args.wait {
        return Ok(());
    }
    let limit = env.options.timeout.unwrap_or(WAIT_TIMEOUT);
    let deadline = Instant::now() + limit;
    let mut bar = rebuild_progress::bar("rebalance");
    loop {
        let fresh = Freshness::Linearizable;
        let request = ListRebuildsRequest { stale: false, pool: pool.to_owned(), unfinished: true };
        let rows = mdm_read!(session, &what, fresh, Work.list_rebuilds(request))?.rebuilds;
        let Some(row) = rows.iter().find(|row| row.kind == "rebalance") else { return Ok(()) };
        rebuild_progress::show(&mut bar, row);
        if Instant::now() >= deadline {
            let waits = row.waits_for.join("; ");
            let why = format!(
                "{what}: timed out after {} with {} PGs left; {waits}",
                format_duration(limit),
                row.groups_left
            );
            return Err(Failure::new(Exit::TimedOut, why)
                .remedy("the rebalance continues; follow it with `pflex rebuild list`"));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn dry_run(env: &CommandEnv, session: &Session, what: &str, pool: &str) -> Result<(), Failure> {
    let fresh = Freshness::Linearizable;
    let devices = Names::devices(session, fresh).await?;
    let request = PlanRebalanceRequest { stale: false, pool: pool.to_owned() };
    let plan = mdm_read!(session, what, fresh, Topology.plan_rebalance(request))?;
    match env.format(Format::Table) {
        format @ (Format::Table | Format::Wide | Format::Csv | Format::Name) => {
            let moves = plan.moves.iter().map(|step| {
                let from = devices.name_of(step.from_device_id);
                let to = devices.name_of(step.to_device_id);
                Record::new(pg(step))
                    .column("pg", "PG", pg(step))
                    .column("from", "FROM", from)
                    .column("to", "TO", to)
                    .column("bytes", "BYTES", plan.bytes_per_copy.map_or(Value::Null, Value::Bytes))
            });
            output::print(&Document::List("moves", moves.collect()), format)?;
            summary(&plan, &devices).iter().for_each(|line| eprintln!("{line}"));
            Ok(())
        }
        format @ (Format::Json | Format::Yaml) => output::print(&Document::One(record(pool, &plan, &devices)), format),
    }
}

fn pg(step: &pflex_proto::pb::CopyMove) -> String {
    let pg = step.pg.unwrap_or_default();
    format!("{}.{}", pg.pool_id, pg.index)
}

/// Summarizes a rebalance plan: how much data moves, and the imbalance before and after.
fn summary(plan: &PlanRebalanceReply, devices: &Names) -> Vec<String> {
    let percent = |permille: u32| format!("{}.{} %", permille / 10, permille % 10);
    let amount = match plan.bytes_per_copy {
        Some(bytes) => format!(", about {}", format_size(bytes.saturating_mul(plan.moves.len() as u64))),
        None => String::new(),
    };
    let mut lines = vec![
        format!("{} of {} replicas would move{amount}; the minimum is {}", plan.moves.len(), plan.copies, plan.least),
        format!(
            "the largest deviation of a device from its fair share is {} now and {} afterwards",
            percent(plan.imbalance_before_permille),
            percent(plan.imbalance_after_permille)
        ),
    ];
    if plan.moves.len() > plan.least as usize {
        lines.push(
            "moves beyond the minimum keep replicas apart, or let more devices take part in a rebuild".to_owned(),
        );
    }
    if !plan.out_of_service_device_ids.is_empty() {
        let names: Vec<String> = plan.out_of_service_device_ids.iter().map(|id| devices.name_of(*id)).collect();
        lines.push(format!("the plan excludes devices that are down: {}", names.join(", ")));
    }
    lines
}

fn record(pool: &str, plan: &PlanRebalanceReply, devices: &Names) -> Record {
    let step = |step: &pflex_proto::pb::CopyMove| {
        Value::Object(vec![
            ("pg", pg(step).into()),
            ("from", devices.name_of(step.from_device_id).into()),
            ("to", devices.name_of(step.to_device_id).into()),
            ("from_device_id", step.from_device_id.into()),
            ("to_device_id", step.to_device_id.into()),
            ("bytes", plan.bytes_per_copy.map_or(Value::Null, Value::Bytes)),
        ])
    };
    let moved = plan.bytes_per_copy.map(|bytes| bytes.saturating_mul(plan.moves.len() as u64));
    Record::new(pool)
        .column("pool", "POOL", pool)
        .column("revision", "REVISION", plan.revision)
        .column("moves_total", "MOVES", plan.moves.len())
        .column("least_moves", "MIN", plan.least)
        .column("copies", "COPIES", plan.copies)
        .column("moved_bytes", "BYTES", moved.map_or(Value::Null, Value::Bytes))
        .column("imbalance_before_permille", "IMBALANCE", plan.imbalance_before_permille)
        .column("imbalance_after_permille", "IMBALANCE AFTER", plan.imbalance_after_permille)
        .column("out_of_service_device_ids", "OUT OF SERVICE", plan.out_of_service_device_ids.clone())
        .column("moves", "MOVED", Value::List(plan.moves.iter().map(step).collect()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn summary_shows_moves_and_imbalance() {
        let plan = PlanRebalanceReply {
            moves: vec![pflex_proto::pb::CopyMove::default(); 3],
            least: 3,
            copies: 16,
            imbalance_before_permille: 1_000,
            imbalance_after_permille: 67,
            bytes_per_copy: Some(1 << 20),
            out_of_service_device_ids: vec![4],
            ..PlanRebalanceReply::default()
        };
        let lines = summary(&plan, &Names::default());
        assert_eq!(lines[0], "3 of 16 replicas would move, about 3 MiB; the minimum is 3");
        assert_eq!(
            lines[1],
            "the largest deviation of a device from its fair share is 100.0 % now and 6.7 % afterwards"
        );
        assert!(lines[2].ends_with("down: #4"), "{lines:?}");
        let unknown = summary(&PlanRebalanceReply { bytes_per_copy: None, ..plan }, &Names::default());
        assert_eq!(unknown[0], "3 of 16 replicas would move; the minimum is 3");
    }
}
