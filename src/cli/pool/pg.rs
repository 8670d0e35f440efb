//! `pflex pg`: lists placement groups (PGs), and force-promotes an out-of-sync replica when the in-sync ones are gone.
//! That loses writes, so only an operator may do it (safety rule S12).

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Instant,
};

use clap::Subcommand;
use pflex_admin::{
    Admin, mdm_read,
    pg::{self, PgState},
};
use pflex_proto::pb::{FreezePgRequest, ListPgsRequest, Pg, Pool, PromotePgRequest, UnfreezePgRequest};

use crate::{
    base::{
        error::{Exit, Failure},
        units::format_duration,
    },
    cli::{
        env::CommandEnv,
        help::name_completion::NameKind,
        shared::{lookup::Names, view::ViewArgs},
    },
    connection::{
        lists::list_all,
        session::{Freshness, Session},
    },
    output::{Document, Record, Value},
    steps::change::run_confirmed,
    terminal::confirm::ConfirmArgs,
};

/// Default timeout of a forced replica promotion. It waits 70 s for old IO tokens to expire, and a new MDM leader
/// restarts that wait.
const PROMOTE_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(300);
const POLL_INTERVAL: std::time::Duration = std::time::Duration::from_secs(2);

#[derive(Subcommand, Debug)]
pub(crate) enum Verb {
    /// List the placement groups.
    #[command(after_help = "Example:\n  pflex pg list --pool default --unhealthy")]
    List {
        /// Only PGs of this pool.
        #[arg(long, add = NameKind::Pools.candidates())]
        pool: Option<String>,
        /// Only PGs that lack a replica or shards.
        #[arg(long)]
        unhealthy: bool,
        #[command(flatten)]
        view: ViewArgs,
    },
    /// Show a placement group.
    #[command(after_help = "Example:\n  pflex pg show default.17")]
    Show {
        /// The PG: its pool's name or id, a dot, and its index.
        #[arg(value_name = "POOL.NUMBER")]
        pg: String,
        #[command(flatten)]
        view: ViewArgs,
    },
    /// Make an out-of-sync replica the only replica, losing the writes that only the others have.
    #[command(
        after_help = "Use this when all in-sync replicas of a placement group (PG) are permanently down. Writes\n\
                      made since the chosen replica fell out of sync are lost.\n\n\
                      The PG is frozen first: no volume of its pool gets new tokens, so their IO waits. Once all\n\
                      older tokens have expired (70 s, or immediately if the old replicas are proven dead), the\n\
                      replica is promoted. If most servers are unreachable, it also waits for their grace, or for\n\
                      `pflex sds confirm-off`. If the command is interrupted, the PG stays frozen: run it again, or\n\
                      run `pflex pg unfreeze`. An old replica that returns later is resynced from the promoted\n\
                      one.\n\n\
                      Example:\n  pflex pg force-promote default.17 --copy sds2 --yes"
    )]
    ForcePromote {
        /// The PG: its pool's name or id, a dot, and its index.
        #[arg(value_name = "POOL.NUMBER")]
        pg: String,
        /// The replica to promote: its device id or its server's name.
        #[arg(long, value_name = "DEVICE-OR-SDS")]
        copy: String,
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
    /// Cancel a forced promotion that has not completed.
    #[command(after_help = "Example:\n  pflex pg unfreeze default.17")]
    Unfreeze {
        /// The PG: its pool's name or id, a dot, and its index.
        #[arg(value_name = "POOL.NUMBER")]
        pg: String,
    },
}

pub(crate) async fn run(verb: Verb, env: &CommandEnv) -> Result<(), Failure> {
    let session = env.session()?;
    match verb {
        Verb::List { pool, unhealthy, view } => {
            view.show(env, async || {
                let table = PgTable::load(&session, view.freshness(), pool.clone().unwrap_or_default()).await?;
                let rows = table.pgs.iter().filter(|pg| !unhealthy || table.health(pg) != PgState::Active);
                Ok(Document::List("pgs", rows.map(|pg| table.record(pg)).collect()))
            })
            .await
        }
        Verb::Show { pg, view } => {
            view.show(env, async || {
                let table = PgTable::load(&session, view.freshness(), String::new()).await?;
                let (_, pg) = table.find(&pg)?;
                Ok(Document::One(table.record(pg)))
            })
            .await
        }
        Verb::ForcePromote { pg, copy, confirm } => force_promote(env, &session, &pg, &copy, confirm).await,
        Verb::Unfreeze { pg } => {
            let table = PgTable::load(&session, Freshness::Linearizable, String::new()).await?;
            let (pool, found) = table.find(&pg)?;
            let request = UnfreezePgRequest { request: None, pool: pool.name.clone(), index: index(found) };
            session.change(&format!("unfreeze pg {pg}"), Admin::unfreeze_pg, request).await?;
            eprintln!("pg {pg} is no longer frozen; volumes of pool {} get IO tokens again", pool.name);
            Ok(())
        }
    }
}

async fn force_promote(
    env: &CommandEnv,
    session: &Session,
    name: &str,
    copy: &str,
    confirm: ConfirmArgs,
) -> Result<(), Failure> {
    let what = format!("promote a replica of pg {name}");
    let table = PgTable::load(session, Freshness::Linearizable, String::new()).await?;
    let (pool, pg) = table.find(name)?;
    let device_id = table.find_replica(pg, copy)?;
    let id = id(pg);
    let lost: Vec<String> = pg.in_sync.iter().map(|member| table.devices.name_of(member.device_id)).collect();
    let action = format!(
        "promote the replica of pg {id} on {}, permanently lose the writes held only by {} (their blocks then read \
         as older data or zeros, without an error), and pause IO on every volume of pool {} meanwhile",
        table.devices.name_of(device_id),
        lost.join(", "),
        pool.name
    );
    let pool = pool.name.clone();
    let index = index(pg);
    let request = FreezePgRequest { request: None, pool: pool.clone(), index, device_id };
    let freeze = async |session: &Session| session.change(&what, Admin::freeze_pg, request).await;
    let Some(frozen) = run_confirmed(session, confirm, &action, &id, freeze).await? else { return Ok(()) };
    eprintln!(
        "pg {id} is frozen; {} volumes of pool {pool} get no new IO tokens until the promotion ends",
        frozen.volumes.len()
    );
    let started = Instant::now();
    let wait = env.options.timeout.unwrap_or(PROMOTE_TIMEOUT);
    let mut has_explained = false;
    loop {
        let request = PromotePgRequest { request: None, pool: pool.clone(), index, device_id };
        let reply = session.change(&what, Admin::promote_pg, request).await?;
        if reply.wait_ms == 0 {
            eprintln!(
                "promoted the replica of pg {id} on {}; the writes held only by {} are lost",
                table.devices.name_of(device_id),
                lost.join(", ")
            );
            if !frozen.volumes.is_empty() {
                let volumes = frozen.volumes.join(", ");
                eprintln!("verify or restore these volumes, which may now have older data or zeros: {volumes}");
            }
            let table = PgTable::load(session, Freshness::Linearizable, String::new()).await?;
            return env.print(&Document::One(table.record(&reply.pg.unwrap_or_default())));
        }
        let left = std::time::Duration::from_millis(reply.wait_ms);
        if !reply.why.is_empty() && !std::mem::replace(&mut has_explained, true) {
            eprintln!("{}", reply.why);
        }
        if started.elapsed() >= wait {
            let why =
                format!("{what}: timed out; the PG is frozen, and older IO tokens expire in {}", format_duration(left));
            return Err(Failure::new(Exit::TimedOut, why)
                .remedy("run the command again to resume, or cancel with `pflex pg unfreeze`"));
        }
        if started.elapsed() < POLL_INTERVAL {
            eprintln!("waiting {} for older IO tokens to expire before the replica is promoted", format_duration(left));
        }
        tokio::time::sleep(left.min(POLL_INTERVAL)).await;
    }
}

/// The placement groups that `pflex pg` prints, with their pools and device names.
struct PgTable {
    pgs: Vec<Pg>,
    pools: BTreeMap<u32, Pool>,
    devices: Names,
    in_service: BTreeSet<u32>,
    has_coded_pgs: bool,
}

impl PgTable {
    /// Loads the PGs of `pool`, or of all pools if it is empty.
    async fn load(session: &Session, fresh: Freshness, pool: String) -> Result<Self, Failure> {
        let request = ListPgsRequest { stale: fresh.is_stale(), pool };
        let pgs = mdm_read!(session, "list placement groups", fresh, Admin.list_pgs(request))?.pgs;
        let rows = mdm_read!(session, "list pools", fresh, Admin.list_pools(list_all(fresh)))?.pools;
        let pools = rows.into_iter().filter_map(|row| row.pool).map(|pool| (pool.id, pool)).collect();
        let servers = mdm_read!(session, "list servers", fresh, Admin.list_sds(list_all(fresh)))?.sds;
        let in_service = servers.iter().flat_map(|row| &row.devices).filter(|it| it.alive).map(|it| it.id).collect();
        let has_coded_pgs = pgs.iter().any(|pg| pg.erasure.is_some());
        Ok(Self { pgs, pools, devices: Names::of_devices(&servers), in_service, has_coded_pgs })
    }

    fn find(&self, name: &str) -> Result<(&Pool, &Pg), Failure> {
        let (pool, number) = name
            .rsplit_once('.')
            .and_then(|(pool, number)| Some((pool, number.parse::<u32>().ok()?)))
            .ok_or_else(|| Failure::new(Exit::Usage, format!("pg {name}: expected POOL.NUMBER, like default.17")))?;
        let pool = self.pools.values().find(|row| row.name == pool || row.id.to_string() == pool);
        let pg = pool.and_then(|pool| self.pgs.iter().find(|pg| pg_pool(pg) == pool.id && index(pg) == number));
        pool.zip(pg).ok_or_else(|| {
            Failure::new(Exit::NotFound, format!("pg {name}: there is no such placement group"))
                .remedy("see `pflex pg list`")
        })
    }

    /// Resolves `--copy` (a device id, `SERVER/ID` or a server name) to the device of one of the PG's replicas.
    fn find_replica(&self, pg: &Pg, copy: &str) -> Result<u32, Failure> {
        let on = |device: &u32| {
            let name = self.devices.name_of(*device);
            let number = device.to_string();
            number == copy || name == copy || name.split_once('/').is_some_and(|(server, _)| server == copy)
        };
        pg::replicas(pg).find(on).ok_or_else(|| {
            let replicas: Vec<String> = pg::replicas(pg).map(|device| self.devices.name_of(device)).collect();
            Failure::new(Exit::NotFound, format!("pg {} has no replica on {copy}", id(pg)))
                .remedy(format!("its replicas are on {}", replicas.join(", ")))
        })
    }

    fn health(&self, pg: &Pg) -> PgState {
        pg::state(pg, |device| self.in_service.contains(&device))
    }

    /// The device whose replica an operator is forcibly promoting to primary of this PG, if any.
    fn promotion_target(&self, pg: &Pg) -> Option<u32> {
        let pool = self.pools.get(&pg_pool(pg))?;
        pool.frozen.iter().find(|frozen| frozen.index == index(pg)).map(|frozen| frozen.device_id)
    }

    fn state(&self, pg: &Pg) -> &'static str {
        match self.health(pg) {
            PgState::Unavailable if self.promotion_target(pg).is_some() => "frozen",
            PgState::Unavailable => "unavailable",
            PgState::Degraded => "degraded",
            PgState::Active => "active",
        }
    }

    fn record(&self, pg: &Pg) -> Record {
        let pool = self.pools.get(&pg_pool(pg)).map(|pool| pool.name.clone()).unwrap_or_default();
        let names = |devices: &mut dyn Iterator<Item = u32>| -> Vec<String> {
            devices.map(|device| self.devices.name_of(device)).collect()
        };
        let primary =
            Some(pg.primary_device_id).filter(|device| *device != 0).map(|device| self.devices.name_of(device));
        let in_sync = names(&mut pg.in_sync.iter().map(|member| member.device_id));
        let replicas = names(&mut pg::replicas(pg));
        let holders = names(&mut pg::holders(pg));
        let complete = names(&mut pg::complete_holders(pg));
        // A table names the exceptions, or a row would list ten devices twice.
        let incomplete: Vec<&str> = holders.iter().filter(|it| !complete.contains(it)).map(String::as_str).collect();
        let complete_text = match (holders.is_empty(), incomplete.is_empty()) {
            (true, _) => String::new(),
            (false, true) => "all".to_owned(),
            (false, false) => format!("not {}", incomplete.join(", ")),
        };
        let list = |names: &[String]| Value::List(names.iter().map(|name| Value::from(name.as_str())).collect());
        Record::new(id(pg))
            .column("id", "ID", id(pg))
            .column("pool", "POOL", pool)
            .column("state", "STATE", self.state(pg))
            .column("primary_device", "PRIMARY", primary)
            .column("in_sync_text", "IN SYNC", in_sync.join(", "))
            .column("copies_text", "REPLICAS", replicas.join(", "))
            .wide("epoch", "EPOCH", pg.epoch)
            .hidden("in_sync", list(&in_sync))
            .hidden("copies", list(&replicas))
            .wide(
                "moves_from",
                "MOVES FROM",
                Some(pg.leaving_device_id).filter(|id| *id != 0).map(|id| self.devices.name_of(id)),
            )
            .hidden("may_yet_serve", list(&names(&mut fallback_replicas(pg))))
            .hidden("frozen_for", self.promotion_target(pg).map(|device| self.devices.name_of(device)))
            .hidden("forced", pg.forced)
            .shown_if(self.has_coded_pgs, |record| {
                let record = record.column("holders", "HOLDERS", list(&holders).labelled(holders.join(", ")));
                record.column("complete", "COMPLETE", list(&complete).labelled(complete_text))
            })
    }
}

/// Replicas that have left the in-sync set but still have every write, because the PG's primary has not started serving
/// without them yet (safety rule S11).
fn fallback_replicas(pg: &Pg) -> impl Iterator<Item = u32> + '_ {
    let in_sync = |device: &u32| pg.in_sync.iter().any(|member| member.device_id == *device);
    pg.fallback_device_ids.iter().copied().filter(move |device| !in_sync(device))
}

fn pg_pool(pg: &Pg) -> u32 {
    pg.id.as_ref().map_or(0, |id| id.pool_id)
}

fn index(pg: &Pg) -> u32 {
    pg.id.as_ref().map_or(0, |id| id.index)
}

/// The PG's id in the form that `pflex why` and the event log print.
fn id(pg: &Pg) -> String {
    format!("{}.{}", pg_pool(pg), index(pg))
}
