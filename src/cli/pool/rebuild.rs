//! `pflex rebuild`: shows and throttles the rebuild of missing replicas. The MDMs start and finish rebuilds
//! automatically.

use std::time::{Duration, Instant};

use clap::{Subcommand, ValueEnum};
use pflex_admin::{Admin, mdm_read};
use pflex_proto::{
    pb::{Pool, RebuildRow, SetRebuildPolicyRequest},
    rebuild_policy::{RebuildMode, RebuildPolicy},
};

use crate::{
    base::{
        error::{Exit, Failure},
        units::{format_duration, format_size, parse_rate},
    },
    cli::{env::CommandEnv, health::component_columns::age, help::name_completion::NameKind, shared::view::ViewArgs},
    connection::{
        lists::list_named,
        session::{Freshness, Session},
    },
    output::{Document, Record, Value},
    steps::rebuild_progress::{self, fetch},
};

/// Default timeout of `--wait`: rebuilding a large server takes hours.
const WAIT_TIMEOUT: Duration = Duration::from_secs(24 * 3_600);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Subcommand, Debug)]
pub(crate) enum Verb {
    /// List running and recently finished rebuilds, drains and rebalances, oldest first.
    #[command(after_help = "A rebuild starts when a placement group lacks an in-sync replica: a server went down or\n\
                      returned without the latest writes, or a device was erased. It waits while no replica can be\n\
                      resynced, and ends when all placement groups of the pool are active. Byte counts are upper\n\
                      bounds, based on the latest reports to the leader.\n\n\
                      Example:\n  pflex rebuild list --pool default --watch")]
    List {
        /// Only this pool.
        #[arg(long, add = NameKind::Pools.candidates())]
        pool: Option<String>,
        /// Only unfinished rebuilds.
        #[arg(long)]
        unfinished: bool,
        #[command(flatten)]
        view: ViewArgs,
    },
    /// Pause all resyncs until `resume`. Degraded placement groups stay degraded.
    #[command(after_help = "Example:\n  pflex rebuild pause --pool default")]
    Pause {
        /// Only this pool [default: all].
        #[arg(long, add = NameKind::Pools.candidates())]
        pool: Option<String>,
    },
    /// Resume paused rebuilds.
    #[command(after_help = "Example:\n  pflex rebuild resume")]
    Resume {
        /// Only this pool [default: all].
        #[arg(long, add = NameKind::Pools.candidates())]
        pool: Option<String>,
    },
    /// Show or change the rate limits of rebuilds and the spare capacity reserved for them.
    #[command(
        after_help = "The limits apply to each device that is the source of a resync: always with `limit`, and\n\
                      with `favor-app-io` only while clients have IO on the device. With the default limits (32 MiB/s,\n\
                      1 chunk), `favor-app-io` is adaptive instead: rebuilds use what applications leave. Omitted\n\
                      options keep their values.\n\n\
                      Examples:\n  \
                      pflex rebuild policy\n  \
                      pflex rebuild policy limit --rate 100MiB --concurrency 4 --pool default"
    )]
    Policy {
        /// When the rebuild limits apply.
        mode: Option<Mode>,
        /// Bytes per second, like 100MB/s; 0 is no limit.
        #[arg(long, value_parser = parse_rate)]
        rate: Option<u64>,
        /// Maximum number of 1 MiB chunks in flight.
        #[arg(long)]
        concurrency: Option<u32>,
        /// Percentage of each device that is reserved for rebuilds and unavailable to clients.
        #[arg(long, value_name = "PERCENT")]
        spare: Option<u32>,
        /// Only this pool [default: all].
        #[arg(long, add = NameKind::Pools.candidates())]
        pool: Option<String>,
    },
    /// Show a pool's latest rebuild, or the rebuild with the given id.
    #[command(after_help = "Example:\n  pflex rebuild show default")]
    Show {
        /// A pool name or a rebuild id.
        #[arg(value_name = "POOL-OR-NUMBER", add = NameKind::Pools.candidates())]
        which: String,
        /// Wait until the rebuild ends [default limit: 24h].
        #[arg(long, conflicts_with_all = ["watch", "stale"])]
        wait: bool,
        #[command(flatten)]
        view: ViewArgs,
    },
}

/// When the rate limits of rebuilds apply.
#[derive(ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mode {
    /// Do not limit rebuilds, except that a busy device copies at most four chunks at a time.
    Unlimited,
    /// Always limit rebuilds.
    Limit,
    /// Adapt rebuilds to the applications' load; if the limits were changed, apply them while clients have IO.
    FavorAppIo,
}

impl From<Mode> for RebuildMode {
    fn from(mode: Mode) -> Self {
        match mode {
            Mode::Unlimited => Self::Unlimited,
            Mode::Limit => Self::Limit,
            Mode::FavorAppIo => Self::FavorAppIo,
        }
    }
}

pub(crate) async fn run(verb: Verb, env: &CommandEnv) -> Result<(), Failure> {
    let session = env.session()?;
    match verb {
        Verb::List { pool, unfinished, view } => {
            view.show(env, async || {
                let pool = pool.clone().unwrap_or_default();
                let rows = fetch(&session, view.freshness(), pool, unfinished).await?;
                Ok(Document::List("rebuilds", rows.iter().map(record).collect()))
            })
            .await
        }
        Verb::Pause { pool } => {
            let change = SetRebuildPolicyRequest { paused: Some(true), ..policy_request(pool) };
            print_policies(env, &set_policy(&session, "pause rebuilds", change).await?)
        }
        Verb::Resume { pool } => {
            let change = SetRebuildPolicyRequest { paused: Some(false), ..policy_request(pool) };
            print_policies(env, &set_policy(&session, "resume rebuilds", change).await?)
        }
        Verb::Policy { mode, rate, concurrency, spare, pool } => {
            let what = "set the rebuild policy";
            let pools = if mode.is_none() && rate.is_none() && concurrency.is_none() && spare.is_none() {
                policies(&session, pool).await?
            } else {
                let mode = mode.map(|mode| RebuildMode::from(mode).number() as i32);
                let change = SetRebuildPolicyRequest {
                    mode,
                    bytes_per_second: rate,
                    concurrency,
                    spare_percent: spare,
                    ..policy_request(pool)
                };
                set_policy(&session, what, change).await?
            };
            print_policies(env, &pools)
        }
        Verb::Show { which, wait: true, .. } => {
            env.print(&Document::One(record(&wait_until_finished(env, &session, &which).await?)))
        }
        Verb::Show { which, view, wait: false } => {
            view.show(env, async || {
                let rows = fetch(&session, view.freshness(), String::new(), false).await?;
                find(&rows, &which).map(|row| Document::One(record(row))).ok_or_else(|| not_found(&which))
            })
            .await
        }
    }
}

async fn wait_until_finished(env: &CommandEnv, session: &Session, which: &str) -> Result<RebuildRow, Failure> {
    let started = Instant::now();
    let limit = env.options.timeout.unwrap_or(WAIT_TIMEOUT);
    let mut bar = rebuild_progress::bar("rebuild");
    let mut id = None;
    loop {
        let rows = fetch(session, Freshness::Linearizable, String::new(), false).await?;
        // Follow the job that was found first, even if the pool starts another one.
        id = id.or_else(|| find(&rows, which).map(|row| row.id));
        let row = rows.into_iter().find(|row| Some(row.id) == id).ok_or_else(|| not_found(which))?;
        if row.finished_revision > 0 {
            return Ok(row);
        }
        if started.elapsed() >= limit {
            let limit = format_duration(limit);
            let left = row.groups_left;
            let why = format!("wait for rebuild {which}: timed out after {limit} with {left} PGs left");
            return Err(Failure::new(Exit::TimedOut, why).remedy("`pflex rebuild list` shows what it waits for"));
        }
        rebuild_progress::show(&mut bar, &row);
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn not_found(which: &str) -> Failure {
    Failure::new(Exit::NotFound, format!("rebuild {which}: no rebuild has this pool name or id"))
        .remedy("see `pflex rebuild list`")
}

fn policy_request(pool: Option<String>) -> SetRebuildPolicyRequest {
    SetRebuildPolicyRequest { pool: pool.unwrap_or_default(), ..Default::default() }
}

async fn set_policy(session: &Session, what: &str, change: SetRebuildPolicyRequest) -> Result<Vec<Pool>, Failure> {
    Ok(session.change(what, Admin::set_rebuild_policy, change).await?.pools)
}

async fn policies(session: &Session, pool: Option<String>) -> Result<Vec<Pool>, Failure> {
    let fresh = Freshness::Linearizable;
    let request = list_named(fresh, pool.as_deref().unwrap_or_default());
    let reply = mdm_read!(session, "list pools", fresh, Admin.list_pools(request))?;
    Ok(reply.pools.into_iter().filter_map(|row| row.pool).collect())
}

fn print_policies(env: &CommandEnv, pools: &[Pool]) -> Result<(), Failure> {
    env.print(&Document::List("policies", pools.iter().map(policy_record).collect()))
}

fn policy_record(pool: &Pool) -> Record {
    let policy = pool.rebuild.and_then(|policy| RebuildPolicy::try_from(policy).ok()).unwrap_or_default();
    let rate = match policy.bytes_per_second {
        0 => "no limit".to_owned(),
        bytes => format!("{}/s", format_size(bytes)),
    };
    Record::named(&pool.name)
        .column("pool", "POOL", &pool.name)
        .column("mode", "MODE", policy.mode.as_str())
        .column("rate", "RATE", rate)
        .hidden("bytes_per_second", policy.bytes_per_second)
        .column("concurrency", "CHUNKS", policy.concurrency)
        .column("spare_percent", "SPARE %", policy.spare_percent)
        .column("paused", "PAUSED", policy.paused)
        .column("adaptive", "ADAPTIVE", policy.is_adaptive())
}

/// Finds a pool's latest rebuild, or a rebuild by id. A numeric pool name takes precedence over an id.
fn find<'a>(rows: &'a [RebuildRow], which: &str) -> Option<&'a RebuildRow> {
    let newest = rows.iter().rev().find(|row| row.pool == which);
    newest.or_else(|| rows.iter().find(|row| Some(row.id) == which.parse().ok()))
}

fn record(row: &RebuildRow) -> Record {
    let total = row.groups_left + row.groups_done;
    let rate = row.bytes_per_second.map_or_else(String::new, |bytes| format!("{}/s", format_size(bytes)));
    let time = |ms: u64| if ms == 0 { Value::Null } else { Value::Time(ms) };
    Record::new(row.id)
        .column("id", "ID", row.id)
        .column("pool", "POOL", &row.pool)
        .column("kind", "KIND", &row.kind)
        .column("state", "STATE", &row.state)
        .column("progress", "PGS DONE", format!("{} of {total}", row.groups_done))
        .hidden("groups_done", row.groups_done)
        .hidden("groups_left", row.groups_left)
        .hidden("copies_left", row.copies_left)
        .column("bytes_left", "BYTES LEFT", row.bytes_left.map_or(Value::Null, Value::Bytes))
        .column("rate", "RATE", rate)
        .hidden("bytes_per_second", row.bytes_per_second)
        .column("eta", "ETA", row.eta_ms.map_or_else(String::new, |ms| format!("about {}", age(ms))))
        .hidden("eta_ms", row.eta_ms)
        .column("waits_for", "WAITS FOR", Value::sentences(row.waits_for.clone()))
        .column("took", "DURATION", age(row.duration_ms))
        .hidden("duration_ms", row.duration_ms)
        .detail("why", "WHY", &row.why)
        .detail("opened_at", "STARTED", time(row.opened_at_ms))
        .detail("finished_at", "DONE", time(row.finished_at_ms))
        .wide("opened_revision", "START REVISION", row.opened_revision)
        .hidden("finished_revision", Some(row.finished_revision).filter(|revision| *revision > 0))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::{Format, render};

    fn row(id: u64, pool: &str) -> RebuildRow {
        RebuildRow {
            id,
            pool: pool.into(),
            state: "running".into(),
            groups_left: 28,
            groups_done: 12,
            ..Default::default()
        }
    }

    #[test]
    fn a_rebuild_is_found_by_pool_or_id() {
        let rows = [row(3, "a"), row(7, "a"), row(5, "b")];
        let found = |which| find(&rows, which).map(|row| row.id);
        assert_eq!(
            [found("a"), found("b"), found("3"), found("9"), found("c")],
            [Some(7), Some(5), Some(3), None, None]
        );
    }

    #[test]
    fn a_table_is_short_and_data_has_numbers() {
        let mut row = row(7, "default");
        row.waits_for = vec!["sds3 is down".into(), "sds4 is down".into()];
        row.bytes_per_second = Some(3 << 20);
        row.bytes_left = Some(30 << 20);
        row.eta_ms = Some(10_000);
        row.duration_ms = 61_000;
        let table = render(&Document::List("rebuilds", vec![record(&row)]), Format::Table);
        for part in ["running", "12 of 40", "30 MiB", "3 MiB/s", "about 10 s", "sds3 is down; sds4 is down", "61 s"] {
            assert!(table.contains(part), "no {part:?} in {table}");
        }
        let json = render(&Document::One(record(&row)), Format::Json);
        assert!(json.contains("\"sds3 is down\","), "{json}");
        for part in ["\"groups_left\": 28", "\"bytes_left\": 31457280", "\"eta_ms\": 10000", "\"finished_at\": null"] {
            assert!(json.contains(part), "no {part:?} in {json}");
        }
    }
}
