//! `pflex pool`: manages storage pools, which provide volumes with capacity and redundancy.

pub(super) mod create;
pub(super) mod erasure;
pub(super) mod pg;
pub(super) mod pg_split;
pub(super) mod rebalance;
pub(super) mod rebuild;
pub(super) mod scrub;
pub(super) mod set_copies;
mod thresholds;

use clap::Subcommand;
use pflex_admin::{Admin, mdm_read, pool::parse_compression};
use pflex_common::display::{format_ms, safety_warnings, size::format_size};
use pflex_proto::pb::{
    Compression, DeleteRequest, EntityKind, ListRequest, Pool, PoolRow, RebuildEstimate, RenameKind,
    SetCompressionRequest, SetMinInSyncRequest, WritePolicy,
};

use super::{
    CommandEnv,
    help::name_completion::NameKind,
    shared::{
        label_selector::ListArgs,
        lookup::Names,
        verbs::{self, ObjectKind},
        view::ViewArgs,
    },
};
use crate::{
    base::error::Failure,
    connection::{
        lists::{freshness, list_named},
        session::{Freshness, Session},
    },
    output::{Document, Format, Record, Value},
    steps::pool::fetch_pool,
    terminal::confirm::ConfirmArgs,
};

#[derive(Subcommand, Debug)]
pub(super) enum Verb {
    /// Create a pool, which keeps copies or is erasure-coded.
    #[command(
        after_help = "A new pool takes the devices of its protection domain that have no pool. An erasure-coded\n\
                            pool needs devices on K+M servers or fault sets, and on one more to heal.\n\n\
                            Examples:\n  pflex pool create fast --domain default --copies 2\n  \
                            pflex pool create safe --domain default --copies 3 --min-in-sync 2\n  \
                            pflex pool create bulk --erasure 4+2 --compression lz4"
    )]
    Create(create::Args),
    /// List the pools.
    #[command(after_help = "Example:\n  pflex pool list -o wide")]
    List {
        #[command(flatten)]
        view: ListArgs,
    },
    /// Show a pool.
    #[command(after_help = "Example:\n  pflex pool show default -o json")]
    Show {
        #[arg(add = NameKind::Pools.candidates())]
        name: String,
        #[command(flatten)]
        view: ViewArgs,
    },
    /// Rename a pool.
    #[command(after_help = "Example:\n  pflex pool rename fast faster")]
    Rename {
        #[arg(add = NameKind::Pools.candidates())]
        name: String,
        new_name: String,
    },
    /// Fix a pool's number of placement groups, splitting them while IO continues, or make it automatic.
    #[command(
        after_help = "Each placement group splits into two on the same devices, so no data is copied; replicas are\n\
                      rebalanced automatically afterwards. A split cannot be undone. All servers and clients must\n\
                      run a release that supports splits; the error names those that do not.\n\n\
                      Examples:\n  pflex pool set-pgs default 128\n  pflex pool set-pgs default auto"
    )]
    SetPgs {
        #[arg(add = NameKind::Pools.candidates())]
        name: String,
        /// The new count: a power of two, at least the current count. With auto, the pool is split as it grows.
        #[arg(value_parser = pg_split::parse_pg_count)]
        count: pg_split::PgCount,
    },
    /// Change a pool's number of copies, while IO continues.
    #[command(after_help = "Example:\n  pflex pool set-copies default 3 --wait")]
    SetCopies {
        #[arg(add = NameKind::Pools.candidates())]
        name: String,
        #[command(flatten)]
        how: set_copies::Args,
    },
    /// Set how an erasure-coded pool compresses the data that it seals from now on.
    #[command(after_help = "Example:\n  pflex pool set-compression bulk lz4")]
    SetCompression {
        #[arg(add = NameKind::Pools.candidates())]
        name: String,
        /// The method: none, lz4 (fast) or zstd (smaller).
        #[arg(value_parser = parse_compression)]
        compression: Compression,
    },
    /// Set how many replicas must be in sync for a write. With fewer, writes wait and reads continue.
    #[command(after_help = "Example:\n  pflex pool set-min-in-sync default 2")]
    SetMinInSync {
        #[arg(add = NameKind::Pools.candidates())]
        name: String,
        /// From 1 to the pool's number of copies; 2 is recommended for 3 copies.
        #[arg(value_parser = clap::value_parser!(u32).range(1..))]
        replicas: u32,
    },
    /// Set the fill levels at which a pool is reported. `pflex pool show` shows those in effect.
    #[command(after_help = "Examples:\n  pflex pool set-thresholds fast --filling 60 --nearly-full 75\n  \
                            pflex pool set-thresholds fast --filling default --nearly-full default")]
    SetThresholds {
        #[arg(add = NameKind::Pools.candidates())]
        name: String,
        #[command(flatten)]
        levels: thresholds::Args,
    },
    /// Move replicas so that each device holds its fair share. Automatic while the setting rebalance.auto is 1.
    #[command(
        after_help = "A few placement groups move at a time (setting rebalance.groups_per_device), and redundancy\n\
                      is never reduced. `pflex rebuild list` shows the progress.\n\n\
                      Example:\n  pflex pool rebalance default --dry-run\n  pflex pool rebalance default --wait"
    )]
    Rebalance {
        #[arg(add = NameKind::Pools.candidates())]
        name: String,
        #[command(flatten)]
        how: rebalance::Args,
    },
    /// Start a scrub: read and compare all replicas, and repair unreadable data from another replica.
    ///
    /// The scrub runs in the background at the rate set by scrub.rate_mib_s. Scrubs also start automatically every
    /// scrub.interval_s. `pflex pool show` shows the progress and the last result.
    #[command(after_help = "Example:\n  pflex pool scrub default --wait")]
    Scrub {
        #[arg(add = NameKind::Pools.candidates())]
        name: String,
        /// Wait until the scrub ends; fail if some data is unreadable on every replica.
        #[arg(long)]
        wait: bool,
    },
    /// Delete a pool that has no volumes.
    #[command(after_help = "Example:\n  pflex pool delete fast --yes")]
    Delete {
        #[arg(add = NameKind::Pools.candidates())]
        name: String,
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
}

pub(super) fn parse_power_of_two(text: &str) -> Result<u32, String> {
    match text.parse::<u32>() {
        Ok(count) if count.is_power_of_two() => Ok(count),
        _ => Err("the number of placement groups must be a power of two, like 64 or 256".to_owned()),
    }
}

pub(super) async fn run(verb: Verb, env: &CommandEnv) -> Result<(), Failure> {
    let session = env.session()?;
    match verb {
        Verb::Create(args) => {
            let name = args.name.clone();
            create::run(&session, args).await?;
            print_created(env, &session, &name).await
        }
        Verb::List { view } => verbs::list::<Pools>(env, &session, &view).await,
        Verb::Show { name, view } => verbs::show::<Pools>(env, &session, &name, &view).await,
        Verb::Rename { name, new_name } => {
            verbs::rename::<Pools>(env, &session, RenameKind::Pool, &name, &new_name).await
        }
        Verb::SetPgs { name, count } => {
            pg_split::run(env, &session, &name, count).await?;
            verbs::print::<Pools>(env, &session, &name).await
        }
        Verb::SetCopies { name, how } => {
            set_copies::run(env, &session, &name, how).await?;
            verbs::print::<Pools>(env, &session, &name).await
        }
        Verb::SetCompression { name, compression } => {
            let request = SetCompressionRequest { request: None, pool: name.clone(), compression: compression.into() };
            session.change(&format!("set the compression of pool {name}"), Admin::set_compression, request).await?;
            verbs::print::<Pools>(env, &session, &name).await
        }
        Verb::SetMinInSync { name, replicas } => {
            let what = format!("set the minimum of in-sync replicas of pool {name}");
            let request = SetMinInSyncRequest { request: None, pool: name.clone(), min_in_sync: replicas };
            warn_of_min_in_sync(&session.change(&what, Admin::set_min_in_sync, request).await?);
            verbs::print::<Pools>(env, &session, &name).await
        }
        Verb::SetThresholds { name, levels } => {
            thresholds::run(&session, &name, levels).await?;
            verbs::print::<Pools>(env, &session, &name).await
        }
        Verb::Rebalance { name, how } => rebalance::run(env, &session, &name, &how).await,
        Verb::Scrub { name, wait } => {
            scrub::run(env, &session, &name, wait).await?;
            verbs::print::<Pools>(env, &session, &name).await
        }
        Verb::Delete { name, confirm } => verbs::remove::<Pools>(&session, &name, confirm).await,
    }
}

/// Prints a new pool, and warns if it cannot take data. A table has one row: most of a pool's page is still empty.
async fn print_created(env: &CommandEnv, session: &Session, name: &str) -> Result<(), Failure> {
    let what = format!("show pool {name}");
    if let Some(warning) = lack_of_devices(&fetch_pool(session, &what, name).await?) {
        eprintln!("warning: {warning}");
    }
    if env.format(Format::Table) != Format::Table {
        return verbs::print::<Pools>(env, session, name).await;
    }
    let records = Pools::records(session, &what, list_named(Freshness::Linearizable, name)).await?;
    env.print(&Document::List(Pools::PLURAL, records))
}

/// A coded pool's protection says this in its own terms.
fn lack_of_devices(row: &PoolRow) -> Option<String> {
    let Pool { name, copies, .. } =
        row.pool.as_ref().filter(|pool| pool.erasure.is_none() && row.pgs_unassigned > 0)?;
    let needed =
        if *copies == 1 { "a device".to_owned() } else { format!("devices on {copies} servers or fault sets") };
    Some(format!(
        "pool {name} takes no data, and the cluster is degraded, until it has {needed}; add disks with `pflex setup \
         add-disk DISK --pool {name}`, or undo this with `pflex pool delete {name}`"
    ))
}

fn warn_of_min_in_sync(pool: &Pool) {
    if let Some(warning) = safety_warnings::min_in_sync(pool) {
        eprintln!("warning: {warning}");
    }
}

struct Pools;

impl ObjectKind for Pools {
    const ENTITY: EntityKind = EntityKind::Pool;
    const NOUN: &'static str = "pool";
    const PLURAL: &'static str = "pools";
    const COMMAND: &'static str = "pool";

    async fn records(session: &Session, what: &str, request: ListRequest) -> Result<Vec<Record>, Failure> {
        let fresh = freshness(&request);
        let domains = Names::domains(session, fresh).await?;
        let reply = mdm_read!(session, what, fresh, Admin.list_pools(request))?;
        let has_coded = reply.pools.iter().flat_map(|row| &row.pool).any(|pool| pool.erasure.is_some());
        let record = |row: &PoolRow| record(row, &domains).shown_if(has_coded, |record| erasure::columns(record, row));
        Ok(reply.pools.iter().map(record).collect())
    }

    async fn remove(session: &Session, what: &str, request: DeleteRequest) -> Result<(), Failure> {
        session.change(what, Admin::delete_pool, request).await.map(drop)
    }
}

fn record(row: &PoolRow, domains: &Names) -> Record {
    let pool: Pool = row.pool.clone().unwrap_or_default();
    let policy = match pool.write_policy() {
        WritePolicy::Sync | WritePolicy::Unspecified => "sync",
        WritePolicy::Writeback => "writeback",
    };
    let copies = match pool.erasure {
        Some(_) => Value::from(pool.copies).labelled(format!("{} until sealed", pool.copies)),
        None => pool.copies.into(),
    };
    let record = Record::named(&pool.name)
        .column("name", "NAME", &pool.name)
        .wide("id", "ID", pool.id)
        .column("domain", "DOMAIN", domains.name_of(pool.domain_id))
        .column("copies", "COPIES", copies)
        .column("write_policy", "WRITE POLICY", policy)
        .column("capacity_bytes", "CAPACITY", Value::Bytes(row.capacity_bytes))
        .column("provisioned_bytes", "PROVISIONED", Value::Bytes(row.provisioned_bytes))
        .column("used_bytes", "USED", Value::Bytes(row.used_bytes))
        .column("writable_bytes", "LEFT", row.writable_bytes.map(Value::Bytes))
        .detail("full_percent", "FULL %", row.full_percent)
        .column("pgs", "PGS", pool.pg_count)
        .wide("pgs_active", "ACTIVE", row.pgs_active)
        .column("pgs_degraded", "DEGRADED", row.pgs_degraded)
        .column("pgs_unavailable", "UNAVAILABLE", row.pgs_unavailable)
        .wide("pgs_unassigned", "UNASSIGNED", row.pgs_unassigned)
        .wide("devices_to_follow", "DEVICES TO SPLIT", row.devices_to_follow);
    scrub::columns(record, row.scrub.as_ref())
        .detail("filling_percent", "FILLING AT %", row.filling_percent)
        .detail("nearly_full_percent", "NEARLY FULL AT %", row.nearly_full_percent)
        .detail("min_in_sync", "MIN IN SYNC", pool.min_in_sync.max(1))
        .detail("pgs_below_min_in_sync", "PGS BELOW MIN", row.pgs_below_min_in_sync)
        .detail("pg_mode", "PG MODE", if row.automatic_pgs { "automatic" } else { "fixed" })
        .detail("rebuild_partners", "REBUILD PARTNERS", row.rebuild_estimate.map(|it| it.partners))
        .detail("rebuild_seconds", "REBUILD TIME", row.rebuild_estimate.map(rebuild_time))
}

fn rebuild_time(estimate: RebuildEstimate) -> Value {
    let time = format_ms(estimate.seconds.saturating_mul(1_000));
    let rate = format_size(estimate.bytes_per_second);
    Value::Labelled(Box::new(estimate.seconds.into()), format!("{time} for one device, at {rate}/s from each partner"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_pool_without_enough_devices_is_reported() {
        let pool = Some(Pool { name: "fast".into(), copies: 3, ..Pool::default() });
        let placed = PoolRow { pool, ..PoolRow::default() };
        assert_eq!(lack_of_devices(&placed), None);
        let warning = lack_of_devices(&PoolRow { pgs_unassigned: 64, ..placed }).unwrap();
        assert!(warning.contains("devices on 3 servers") && warning.contains("--pool fast"), "{warning}");
    }

    #[test]
    fn placement_groups_come_in_powers_of_two() {
        assert_eq!(parse_power_of_two("64"), Ok(64));
        for bad in ["0", "3", "-1", "x"] {
            assert!(parse_power_of_two(bad).is_err(), "{bad}");
        }
    }
}
