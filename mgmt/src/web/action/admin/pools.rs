//! Creating, changing and deleting pools.

use std::time::Duration;

use pflex_admin::{
    mdm_read,
    pool::{Protection, Scheme, Split, parse_compression, scheme_message},
};
use pflex_common::display::safety_warnings;
use pflex_proto::{
    pb::{
        Compression, CreatePoolRequest, DeleteRequest, ListRequest, PoolRow, RenameKind, SetCompressionRequest,
        SetCopiesRequest, SetMinInSyncRequest, SetPoolThresholdsRequest, SetRebuildPolicyRequest, WritePolicy,
    },
    rebuild_policy::{RebuildMode, RebuildPolicy},
};
use tokio::time::{Instant, sleep};

use super::{AGAIN, NAME, NEW_NAME, placement_choices, present_name, rename};
use crate::{
    cluster::Caller,
    web::{
        action::{
            Action, ActionError, ActionParams, Call, Done, Field, FieldKind, FormLocation, Prefill, Subject, field,
            optional, prefill::exact_size,
        },
        lists::List,
    },
};

/// The MDM's limit. Checked here too, because the MDM would reject a larger target only after the splits up to it.
const MAX_PG_COUNT: u32 = 16_384;
/// How long one request waits for servers between PG splits. Proxies commonly give up after a minute.
const SPLIT_TIMEOUT: Duration = Duration::from_secs(40);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

const HERE: FormLocation = FormLocation::Object(List::Pools);
const POOL: Field = field("pool", "Pool", FieldKind::Object);
const WRITE_POLICY: FieldKind = FieldKind::Choice(&[
    ("sync", "sync: once it is on disk"),
    ("writeback", "writeback: once it is in memory; a flush makes it durable"),
]);
const ERASURE: FieldKind = FieldKind::Choice(&[
    ("none", "none: keep copies"),
    ("2+1", "2+1: survives 1 failure, stores 1.5 times the data, needs 3 servers"),
    ("2+2", "2+2: survives 2 failures, stores 2 times the data, needs 4 servers"),
    ("4+1", "4+1: survives 1 failure, stores 1.25 times the data, needs 5 servers"),
    ("4+2", "4+2: survives 2 failures, stores 1.5 times the data, needs 6 servers"),
    ("8+2", "8+2: survives 2 failures, stores 1.25 times the data, needs 10 servers"),
]);
const COMPRESSION: FieldKind = FieldKind::Choice(&[("none", "none"), ("lz4", "lz4: fast"), ("zstd", "zstd: smaller")]);
const MODE: FieldKind = FieldKind::Choice(&[
    ("favor-app-io", "adaptively; with changed limits, while clients have IO"),
    ("limit", "always"),
    ("unlimited", "never"),
]);

pub(super) const ACTIONS: &[Action] = &[
    Action::new(
        "pools/create",
        FormLocation::List(List::Pools),
        "Create a pool",
        "A pool stores volumes on devices of one protection domain. Add a device to it on the device's page.",
    )
    .fields(&[
        NAME,
        field("domain", "Protection domain", FieldKind::Existing),
        optional("copies", "Copies", FieldKind::Number).hint("1 to 3; 2 by default. Empty with erasure coding"),
        optional("erasure", "Erasure coding", ERASURE).hint("It cannot be changed. Healing needs one more server"),
        optional("compression", "Compression", COMPRESSION).hint("Only with erasure coding"),
        optional("min_in_sync", "Minimum of in-sync replicas", FieldKind::Number)
            .hint("Writes wait below it. 1 by default, or the parity shards; 2 is recommended for 3 copies"),
        optional("placement_groups", "Placement groups", FieldKind::Number)
            .hint("A power of two, which stays fixed; if empty, it grows with the pool"),
        optional("write_policy", "Acknowledge a write", WRITE_POLICY),
    ])
    .prefill(|subject| Box::pin(defaults(subject)))
    .creates(List::Pools)
    .run(|call| Box::pin(create(call))),
    Action::new("pools/rename", HERE, "Rename", "Its volumes and their IO are unaffected.")
        .fields(&[POOL, NEW_NAME])
        .prefill(|subject| Box::pin(present_name(subject)))
        .run(|call| Box::pin(rename(call, List::Pools, RenameKind::Pool, "pool"))),
    Action::new(
        "pools/set-copies",
        HERE,
        "Change copies",
        "Each copy is on another server or fault set. IO continues. Fewer copies take effect at once.",
    )
    .fields(&[
        POOL,
        field("copies", "Copies", FieldKind::Number),
        optional("again", "To confirm fewer copies, type the pool's name", FieldKind::Optional),
    ])
    .when(|subject| subject.cell("erasure").is_empty())
    .prefill(|subject| Box::pin(async { Ok(Prefill::default().value("copies", subject.cell("copies"))) }))
    .run(|call| Box::pin(set_copies(call))),
    Action::new(
        "pools/set-compression",
        HERE,
        "Compression",
        "It applies to the data that the pool seals from now on. Incompressible data is stored as it is.",
    )
    .fields(&[POOL, field("compression", "Compression", COMPRESSION)])
    .when(|subject| !subject.cell("erasure").is_empty())
    .prefill(|subject| Box::pin(async { Ok(Prefill::default().value("compression", subject.cell("compression"))) }))
    .run(|call| Box::pin(set_compression(call))),
    Action::new(
        "pools/set-min-in-sync",
        HERE,
        "Minimum of in-sync replicas",
        "While a placement group has fewer replicas in sync, its writes wait and its reads continue.",
    )
    .fields(&[POOL, field("min_in_sync", "Replicas", FieldKind::Number).hint("2 is recommended for 3 copies")])
    .prefill(|subject| Box::pin(async { Ok(Prefill::default().value("min_in_sync", subject.cell("min_in_sync"))) }))
    .run(|call| Box::pin(set_min_in_sync(call))),
    Action::new(
        "pools/set-pgs",
        HERE,
        "Split placement groups",
        "More placement groups spread data over more devices. IO continues. A split cannot be undone, and the count \
         is fixed afterwards.",
    )
    .fields(&[
        POOL,
        field("placement_groups", "Placement groups", FieldKind::Number)
            .hint("A power of two, at least the present count"),
    ])
    .prefill(|subject| {
        Box::pin(async { Ok(Prefill::default().value("placement_groups", subject.cell("placement_groups"))) })
    })
    .run(|call| Box::pin(split(call))),
    Action::new(
        "pools/auto-pgs",
        HERE,
        "Split automatically",
        "Placement groups are split as the pool gains devices. A split cannot be undone. This setting rules out a \
         downgrade to 0.4.0.",
    )
    .fields(&[POOL])
    .when(|subject| subject.cell("pg_mode") == "fixed")
    .run(|call| Box::pin(split_automatically(call))),
    Action::new(
        "pools/set-thresholds",
        HERE,
        "Capacity thresholds",
        "Alerts are raised when the pool's fullest device reaches these levels. 0 follows the cluster's setting.",
    )
    .fields(&[
        POOL,
        optional("filling_percent", "Filling up, in percent", FieldKind::Number),
        optional("nearly_full_percent", "Nearly full, in percent", FieldKind::Number),
    ])
    .prefill(|subject| Box::pin(present_thresholds(subject)))
    .run(|call| Box::pin(set_thresholds(call))),
    Action::new(
        "pools/set-rebuild-policy",
        HERE,
        "Rebuild policy",
        "The limits apply to each device that is the source of a resync. Adaptive pacing needs the defaults, \
         32MiB and 1 chunk. An empty field is left unchanged.",
    )
    .fields(&[
        POOL,
        optional("mode", "Limit rebuilds", MODE),
        optional("rate", "Bytes per second", FieldKind::Size).hint("Like 100MiB; 0 is unlimited"),
        optional("concurrency", "Chunks in flight", FieldKind::Number),
        optional("spare_percent", "Spare capacity, in percent", FieldKind::Number)
            .hint("Reserved for rebuilds on each device"),
    ])
    .prefill(|subject| Box::pin(present_policy(subject)))
    .run(|call| Box::pin(set_policy(call))),
    Action::new("pools/delete", HERE, "Delete", "The pool must have no volumes. Its devices remain, without a pool.")
        .fields(&[POOL, AGAIN])
        .when(|subject| subject.cell("provisioned_bytes") == "0")
        .in_rows()
        .run(|call| Box::pin(delete(call))),
];

async fn fetch(caller: &Caller, name: &str) -> Result<PoolRow, ActionError> {
    let request = ListRequest { stale: false, name: name.to_owned(), brief: false };
    let mut pools = mdm_read!(caller, Admin.list_pools(request))?.pools;
    pools.pop().ok_or_else(|| ActionError::Precondition(format!("pool {name} does not exist")))
}

fn pg_count(params: &ActionParams, name: &str) -> Result<u32, ActionError> {
    match params.number::<u32>(name)? {
        count if count.is_power_of_two() && count <= MAX_PG_COUNT => Ok(count),
        _ => Err(ActionError::field(name, format!("must be a power of two up to {MAX_PG_COUNT}, like 64 or 256"))),
    }
}

fn minimum(params: &ActionParams, name: &str, copies: u32) -> Result<u32, ActionError> {
    match params.number::<u32>(name)? {
        minimum if (1..=copies).contains(&minimum) => Ok(minimum),
        _ => Err(ActionError::field(name, format!("must be from 1 to the number of copies ({copies})"))),
    }
}

fn scheme(params: &ActionParams, name: &str) -> Result<Option<Scheme>, ActionError> {
    params.parsed(name, |text| match text {
        "none" => Ok(None),
        _ => text.parse::<Scheme>().map(Some).map_err(|unknown| unknown.to_string()),
    })
}

fn compression(params: &ActionParams, name: &str) -> Result<Compression, ActionError> {
    params.parsed(name, parse_compression)
}

async fn defaults(subject: &Subject<'_>) -> Result<Prefill, ActionError> {
    Ok(placement_choices(subject).await?.value("write_policy", "sync"))
}

fn create_request(params: &ActionParams) -> Result<CreatePoolRequest, ActionError> {
    let name = params.text("name")?;
    let erasure = params.optional("erasure", scheme)?.flatten().map(scheme_message);
    let compression = params.optional("compression", compression)?.unwrap_or_default();
    // In a request for a coded pool, 0 leaves the value to the scheme.
    let (copies, default_minimum) = match (erasure, params.optional("copies", ActionParams::number::<u32>)?) {
        (Some(_), Some(_)) => return Err(ActionError::field("copies", "must be empty with erasure coding")),
        (Some(_), None) => (0, 0),
        (None, _) if compression != Compression::None => {
            return Err(ActionError::field("compression", "must be `none` without erasure coding"));
        }
        (None, None) => (2, 1),
        (None, Some(copies @ 1..=3)) => (copies, 1),
        (None, Some(_)) => return Err(ActionError::field("copies", "must be 1, 2 or 3")),
    };
    let replicas = erasure.map_or(copies, |scheme| scheme.parity_shards + 1);
    let min_in_sync = params.optional("min_in_sync", |params, name| minimum(params, name, replicas))?;
    let is_writeback = params.optional("write_policy", |params, name| params.choice(name, "writeback", "sync"))?;
    Ok(CreatePoolRequest {
        name,
        domain: params.text("domain")?,
        copies,
        min_in_sync: min_in_sync.unwrap_or(default_minimum),
        erasure,
        compression: compression.into(),
        pg_count: params.optional("placement_groups", pg_count)?.unwrap_or(0),
        write_policy: if is_writeback == Some(true) { WritePolicy::Writeback } else { WritePolicy::Sync }.into(),
        ..Default::default()
    })
}

async fn create(Call { caller, params, .. }: Call<'_>) -> Result<Done, ActionError> {
    let request = create_request(params)?;
    let name = request.name.clone();

    let pool = caller.create_pool(request).await?;

    let mut done = Done::new(format!("Pool {name} was created.")).warning(safety_warnings::min_in_sync(&pool));
    // The pool exists, so a failure to describe it must not look like a failure to create it.
    let row = if pool.erasure.is_some() { fetch(caller, &name).await.ok() } else { None };
    if let Some(Protection { scheme, healing }) = row.as_ref().and_then(Protection::of) {
        done.text += &format!(" It {scheme}.");
        match healing {
            Ok(text) => done.text += &format!(" It {text}."),
            Err(text) => done.warnings.push(format!("pool {name} {text}")),
        }
    }
    Ok(done.object(name))
}

async fn set_compression(Call { caller, params, .. }: Call<'_>) -> Result<Done, ActionError> {
    let pool = params.text("pool")?;
    let compression = compression(params, "compression")?;
    let request = SetCompressionRequest { request: None, pool: pool.clone(), compression: compression.into() };
    caller.set_compression(request).await?;
    Ok(Done::new(match compression {
        Compression::None => format!("Pool {pool} does not compress new stripes."),
        Compression::Lz4 | Compression::Zstd => {
            format!("Pool {pool} compresses new stripes with {}.", compression.label())
        }
    }))
}

async fn set_copies(Call { caller, params, .. }: Call<'_>) -> Result<Done, ActionError> {
    let pool = params.text("pool")?;
    let copies = params.number::<u32>("copies")?;
    if copies == 0 {
        return Err(ActionError::field("copies", "must be at least 1"));
    }
    let before = fetch(caller, &pool).await?.pool.unwrap_or_default().copies;
    if copies < before && params.raw("again").trim() != pool {
        let why = format!("must be “{pool}”: going from {before} copies to {copies} discards replicas");
        return Err(ActionError::field("again", why));
    }
    let request = SetCopiesRequest { request: None, pool: pool.clone(), copies };
    let changed = caller.set_copies(request).await?;
    let noun = if copies == 1 { "copy" } else { "copies" };
    let resync = if copies > before { " The new replicas are resyncing; see Rebuilds." } else { "" };
    Ok(Done::new(format!("Pool {pool} keeps {copies} {noun}.{resync}")).warning(safety_warnings::min_in_sync(&changed)))
}

async fn set_min_in_sync(Call { caller, params, .. }: Call<'_>) -> Result<Done, ActionError> {
    let pool = params.text("pool")?;
    let copies = fetch(caller, &pool).await?.pool.unwrap_or_default().copies;
    let min_in_sync = minimum(params, "min_in_sync", copies)?;
    let request = SetMinInSyncRequest { request: None, pool: pool.clone(), min_in_sync };
    let changed = caller.set_min_in_sync(request).await?;
    let done = Done::new(format!("The minimum of in-sync replicas of pool {pool} is {min_in_sync}."));
    Ok(done.warning(safety_warnings::min_in_sync(&changed)))
}

async fn split(Call { caller, params, .. }: Call<'_>) -> Result<Done, ActionError> {
    let pool = params.text("pool")?;
    let target = pg_count(params, "placement_groups")?;
    let deadline = Instant::now() + SPLIT_TIMEOUT;
    loop {
        let row = fetch(caller, &pool).await?;
        let count = row.pool.as_ref().map_or(0, |pool| pool.pg_count);
        if count > target {
            return Err(ActionError::field("placement_groups", format!("cannot go below the present {count}")));
        }
        match caller.split_pool(&row, target).await? {
            Split::Done => return Ok(Done::new(format!("Pool {pool} has {target} placement groups."))),
            Split::Doubled(_) => {}
            Split::Waiting(_) if Instant::now() < deadline => sleep(POLL_INTERVAL).await,
            Split::Waiting(devices) => {
                return Err(ActionError::Precondition(format!(
                    "pool {pool} has {count} placement groups, and {devices} devices have not applied its last change; \
                     check the servers, then repeat this to resume"
                )));
            }
        }
    }
}

async fn split_automatically(Call { caller, params, .. }: Call<'_>) -> Result<Done, ActionError> {
    let pool = params.text("pool")?;
    caller.split_pool_automatically(pool.clone()).await?;
    Ok(Done::new(format!("Pool {pool} is split automatically as it grows.")))
}

async fn present_thresholds(subject: &Subject<'_>) -> Result<Prefill, ActionError> {
    let row = fetch(&subject.viewer.caller, subject.name).await?;
    let prefill = Prefill::default().value("filling_percent", row.filling_percent);
    Ok(prefill.value("nearly_full_percent", row.nearly_full_percent))
}

async fn set_thresholds(Call { caller, params, .. }: Call<'_>) -> Result<Done, ActionError> {
    let percent = |params: &ActionParams, name: &str| match params.number::<u32>(name)? {
        percent @ 0..=100 => Ok(percent),
        _ => Err(ActionError::field(name, "must be at most 100")),
    };
    let pool = params.text("pool")?;
    let request = SetPoolThresholdsRequest {
        request: None,
        pool: pool.clone(),
        filling_percent: params.optional("filling_percent", percent)?,
        nearly_full_percent: params.optional("nearly_full_percent", percent)?,
    };
    caller.set_pool_thresholds(request).await?;
    Ok(Done::new(format!("The capacity thresholds of pool {pool} were set.")))
}

async fn present_policy(subject: &Subject<'_>) -> Result<Prefill, ActionError> {
    let stored = fetch(&subject.viewer.caller, subject.name).await?.pool.and_then(|pool| pool.rebuild);
    let policy = stored.and_then(|policy| RebuildPolicy::try_from(policy).ok()).unwrap_or_default();
    Ok(Prefill::default()
        .value("mode", policy.mode)
        .value("rate", exact_size(policy.bytes_per_second))
        .value("concurrency", policy.concurrency)
        .value("spare_percent", policy.spare_percent))
}

async fn set_policy(Call { caller, params, .. }: Call<'_>) -> Result<Done, ActionError> {
    let mode = |params: &ActionParams, name: &str| {
        let found = RebuildMode::from_word(params.raw(name).trim());
        found.ok_or_else(|| ActionError::field(name, "must be favor-app-io, limit or unlimited"))
    };
    let pool = params.text("pool")?;
    let request = SetRebuildPolicyRequest {
        pool: pool.clone(),
        mode: params.optional("mode", mode)?.map(|mode| mode.number() as i32),
        bytes_per_second: params.optional("rate", ActionParams::rate)?,
        concurrency: params.optional("concurrency", ActionParams::number)?,
        spare_percent: params.optional("spare_percent", ActionParams::number)?,
        ..Default::default()
    };
    caller.set_rebuild_policy(request).await?;
    Ok(Done::new(format!("The rebuild policy of pool {pool} was set.")))
}

async fn delete(Call { caller, params, .. }: Call<'_>) -> Result<Done, ActionError> {
    let name = params.text("pool")?;
    params.confirm(&name)?;
    caller.delete_pool(DeleteRequest { request: None, name: name.clone() }).await?;
    Ok(Done::new(format!("Pool {name} was deleted.")))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn request(mut fields: Value) -> Result<CreatePoolRequest, ActionError> {
        fields["name"] = json!("ec");
        fields["domain"] = json!("default");
        create_request(&ActionParams::from_json(fields).unwrap())
    }

    #[test]
    fn the_form_offers_every_scheme_and_each_makes_a_request() {
        let FieldKind::Choice(choices) = ERASURE else { panic!("the field is a drop-down list") };
        let requested = choices.iter().map(|(value, _)| request(json!({"erasure": value})).unwrap());
        let requested: Vec<_> = requested.map(|it| (it.erasure, it.copies, it.min_in_sync)).collect();
        assert_eq!(requested[0], (None, 2, 1));
        assert_eq!(requested[1..], Scheme::ALL.map(|scheme| (Some(scheme_message(scheme)), 0, 0)));
    }

    #[test]
    fn a_conflict_is_shown_at_its_field() {
        for (fields, at) in [
            (json!({"erasure": "3+3"}), "erasure"),
            (json!({"erasure": "4+2", "copies": 2}), "copies"),
            (json!({"erasure": "2+1", "min_in_sync": 3}), "min_in_sync"),
            (json!({"compression": "lz4"}), "compression"),
        ] {
            assert_eq!(request(fields).unwrap_err().field_name(), Some(at));
        }
    }
}
