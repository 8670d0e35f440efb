//! Actions that create, change and delete replications.

use pflex_proto::pb::{
    ChangeReplicationRequest, CreateReplicationRequest, ReplicationReference, ReplicationRole, VolumeToReplicate,
};

use super::{
    BANDWIDTH, CONFIRM, MINUTE_MS, VOLUME_GROUP, choose, exact_duration, failover::find, items, page_of, pairs, trimmed,
};
use crate::web::{
    action::{
        Action, ActionError, ActionParams, Call, Done, Field, FieldKind, FormLocation, Prefill, Subject, field,
        optional, prefill::exact_size, volumes,
    },
    lists::List,
};

const DEFAULT_RPO_MS: u64 = 5 * MINUTE_MS;

pub(super) const PAGE: FormLocation = FormLocation::Object(List::REPLICATIONS);
pub(super) const REPLICATION: Field = field("replication", "Replication", FieldKind::Object);
const NAME: Field = field("name", "Name of the replication", FieldKind::NewName);
const PEER: Field = optional("peer", "Peer", FieldKind::Existing);
const RPO: Field = optional("rpo", "Recovery point objective", FieldKind::Text)
    .hint("How old the standby's data may be, from 15s to 24h");
const VOLUMES: &str = "Like db,wal, or db=db-copy for another name on the peer";

pub(super) const ACTIONS: &[Action] = &[
    Action::new(
        "replications/create",
        FormLocation::List(List::REPLICATIONS),
        "Replicate volumes",
        "Keeps a standby copy of the volumes on the peer, always at one common point in time.",
    )
    .fields(&[NAME, field("volumes", "Volumes", FieldKind::Text).hint(VOLUMES), PEER, RPO, BANDWIDTH])
    .prefill(|subject| Box::pin(async { Ok(defaults(subject)) }))
    .creates(List::REPLICATIONS)
    .run(|call| Box::pin(create(call, "volumes"))),
    Action::new(
        "volumes/replicate",
        volumes::PAGE,
        "Replicate",
        "Keeps a standby copy on the peer. Volumes that must be consistent with each other need one replication.",
    )
    .fields(&[volumes::VOLUME, NAME, PEER, RPO, BANDWIDTH])
    .group(VOLUME_GROUP)
    .when(|subject| !subject.name.contains('@') && subject.poll.offsite.replication_of(subject.name).is_none())
    .prefill(|subject| Box::pin(async { Ok(defaults(subject).value("name", subject.name)) }))
    .creates(List::REPLICATIONS)
    .run(|call| Box::pin(create(call, "volume"))),
    Action::new("replications/change", PAGE, "Change", "Empty fields are left unchanged.")
        .fields(&[
            REPLICATION,
            RPO,
            BANDWIDTH,
            optional("add", "Volumes to add", FieldKind::Text).hint(VOLUMES),
            optional("remove", "Volumes to remove", FieldKind::Text).hint("The peer keeps them as ordinary volumes"),
        ])
        .when(is_primary)
        .in_rows()
        .prefill(|subject| Box::pin(present(subject)))
        .run(|call| Box::pin(change(call))),
    Action::new("replications/pause", PAGE, "Pause", "Nothing is sent until you resume, so the lag grows.")
        .fields(&[REPLICATION])
        .when(|subject| is_primary(subject) && !matches!(subject.cell("state").as_str(), "paused" | "split-brain"))
        .in_rows()
        .run(|call| Box::pin(set_paused(call, true))),
    Action::new("replications/resume", PAGE, "Resume", "Sends the changes since the last recovery point.")
        .fields(&[REPLICATION])
        .when(|subject| is_primary(subject) && subject.cell("state") == "paused")
        .in_rows()
        .run(|call| Box::pin(set_paused(call, false))),
    Action::new(
        "replications/delete",
        PAGE,
        "Delete",
        "Ends the replication on this cluster and keeps its volumes. Replicating them again sends all their data.",
    )
    .fields(&[REPLICATION, CONFIRM])
    .in_rows()
    .risk(|call| Box::pin(standby_becomes_writable(call)))
    .run(|call| Box::pin(delete(call))),
];

pub(super) fn is_primary(subject: &Subject<'_>) -> bool {
    subject.cell("role") == "primary"
}

fn defaults(subject: &Subject<'_>) -> Prefill {
    let peers = subject.poll.offsite.peers.iter().map(|peer| &peer.name);
    choose("peer", peers.collect()).value("rpo", exact_duration(DEFAULT_RPO_MS))
}

async fn present(subject: &Subject<'_>) -> Result<Prefill, ActionError> {
    let shown = |key, format: fn(u64) -> String| subject.cell(key).parse().map(format).unwrap_or_default();
    let rpo = shown("rpo_ms", exact_duration);
    let bandwidth = shown("bandwidth_limit", exact_size);
    Ok(Prefill::default().value("rpo", rpo).value("bandwidth", bandwidth))
}

async fn create(Call { caller, params, .. }: Call<'_>, field: &str) -> Result<Done, ActionError> {
    let name = params.text("name")?;
    let volumes = volumes(params, field);
    if volumes.is_empty() {
        return Err(ActionError::missing(field));
    }
    let request = CreateReplicationRequest {
        request: None,
        name: name.clone(),
        peer: trimmed(params, "peer"),
        volumes,
        rpo_ms: params.optional("rpo", ActionParams::duration_ms)?.unwrap_or(DEFAULT_RPO_MS),
        bandwidth_limit: params.optional("bandwidth", ActionParams::rate)?.unwrap_or(0),
    };
    let peer = caller.create_replication(request).await?.peer;
    let text = format!("Replication {name} was created. Peer {peer} has a standby copy after the initial sync.");
    Ok(Done::new(text).go_to(page_of(List::REPLICATIONS, &name)).object(name))
}

async fn change(call: Call<'_>) -> Result<Done, ActionError> {
    let params = call.params;
    let change = ChangeReplicationRequest {
        rpo_ms: params.optional("rpo", ActionParams::duration_ms)?,
        bandwidth_limit: params.optional("bandwidth", ActionParams::rate)?,
        add: volumes(params, "add"),
        remove: items(params, "remove").map(str::to_owned).collect(),
        ..Default::default()
    };
    apply(call, change, "changed").await
}

async fn set_paused(call: Call<'_>, paused: bool) -> Result<Done, ActionError> {
    let change = ChangeReplicationRequest { paused: Some(paused), ..Default::default() };
    apply(call, change, if paused { "paused" } else { "resumed" }).await
}

async fn apply(call: Call<'_>, change: ChangeReplicationRequest, verb: &str) -> Result<Done, ActionError> {
    let request = ChangeReplicationRequest { name: call.params.text("replication")?, ..change };
    let name = call.caller.change_replication(request).await?.name;
    Ok(Done::new(format!("Replication {name} was {verb}.")))
}

async fn standby_becomes_writable(call: Call<'_>) -> Option<String> {
    let replication = find(call).await.filter(|replication| replication.role() == ReplicationRole::Standby)?;
    Some(format!("the standby volumes become writable, and receive nothing more from peer {}", replication.peer))
}

async fn delete(Call { caller, params, .. }: Call<'_>) -> Result<Done, ActionError> {
    let name = params.text("replication")?;
    params.confirm(&name)?;
    let done = Done::new(format!("Replication {name} was deleted. Its volumes are kept."));
    caller.delete_replication(ReplicationReference { request: None, name }).await?;
    Ok(done)
}

fn volumes(params: &ActionParams, name: &str) -> Vec<VolumeToReplicate> {
    pairs(params, name).map(|(volume, standby_name)| VolumeToReplicate { volume, standby_name }).collect()
}
