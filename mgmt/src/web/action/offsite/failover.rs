//! Actions that test a standby, and that change which cluster is the primary.

use pflex_admin::mdm_read;
use pflex_proto::{
    grpc_error_status::split_remedy,
    pb::{
        CloneStandbyRequest, DemoteRequest, ErrorCause, ListRequest, Replication, ReplicationReference,
        ReplicationRole, ReplicationState,
    },
};

use super::{
    CONFIRM,
    replications::{PAGE, REPLICATION, is_primary},
    with_worker_timeout,
};
use crate::{
    cluster::explain,
    formatting,
    web::{
        action::{
            Action, ActionError, ActionParams, Call, Creates, Done, FieldKind, Prefill, Subject, field, optional,
        },
        api_collections::Collection,
        lists::List,
    },
};

const DEFAULT_SUFFIX: &str = "-test";

pub(super) const ACTIONS: &[Action] = &[
    Action::new(
        "replications/test",
        PAGE,
        "Test a failover",
        "Creates writable clones of the standby volumes at the newest recovery point. Replication goes on.",
    )
    .fields(&[REPLICATION, optional("suffix", "Suffix of the clones' names", FieldKind::NewName)])
    .when(is_usable_standby)
    .in_rows()
    .prefill(|_| Box::pin(async { Ok(Prefill::default().value("suffix", DEFAULT_SUFFIX)) }))
    .creates_in(Creates::Several(Collection::List(List::Volumes)))
    .run(|call| Box::pin(clone_standby(call))),
    Action::new(
        "replications/switchover",
        PAGE,
        "Switch over",
        "Sends the last changes, and then the peer becomes the primary; nothing is lost. Unmap the volumes first.",
    )
    .fields(&[REPLICATION, CONFIRM])
    .when(|subject| is_primary(subject) && matches!(subject.cell("state").as_str(), "replicating" | "behind"))
    .in_rows()
    .run(|call| Box::pin(switchover(call))),
    Action::new(
        "replications/failover",
        PAGE,
        "Fail over",
        "This cluster becomes the primary without asking the peer. Writes after the recovery point are missing here.",
    )
    .admin()
    .fields(&[REPLICATION, CONFIRM])
    .when(|subject| is_usable_standby(subject) || matches!(subject.cell("state").as_str(), "switching-over" | "no-primary"))
    .in_rows()
    .ask(|call| Box::pin(async move { find(call).await.as_ref().map(failover_loss) }))
    .returns(&[("recovery_point_at", "The time of the data; later writes on the peer are missing")])
    .run(|call| Box::pin(failover(call))),
    Action::new(
        "replications/demote",
        PAGE,
        "Demote",
        "Ends the split brain: this cluster becomes the standby, and its volumes get the peer's data. Unmap them first.",
    )
    .admin()
    .fields(&[REPLICATION, field("discard_changes", "Discard what was written here", FieldKind::Flag), CONFIRM])
    .when(|subject| subject.cell("state") == "split-brain")
    .in_rows()
    .ask(|call| Box::pin(async move { find(call).await.as_ref().map(demotion_loss) }))
    .run(|call| Box::pin(demote(call))),
];

fn is_usable_standby(subject: &Subject<'_>) -> bool {
    subject.cell("role") == "standby" && !subject.cell("recovery_point_at").is_empty()
}

/// Reads the action's replication for a confirmation. If that fails, the action itself reports why.
pub(super) async fn find(Call { caller, params, .. }: Call<'_>) -> Option<Replication> {
    let request = ListRequest { stale: false, name: params.text("replication").ok()?, brief: false };
    mdm_read!(caller, Replications.list(request)).ok()?.replications.pop()
}

fn failover_loss(replication: &Replication) -> String {
    let peer = &replication.peer;
    let is_pinned = replication.volumes.iter().any(|volume| volume.pinned_at_ms != 0);
    let readers = if is_pinned { ". The data of the mapped volumes will change, so unmap them first" } else { "" };
    let loss = match replication.lag_ms {
        _ if replication.role() == ReplicationRole::Primary => {
            format!("this cancels the switchover to peer {peer}, and this cluster stays the primary")
        }
        _ if replication.state() == ReplicationState::NoPrimary => {
            format!("the data here will replace that of a standby on peer {peer}")
        }
        Some(lag_ms) => format!(
            "the data here is {} old, and what was written on peer {peer} since then will be missing. If the peer \
             still works, switch over there instead",
            formatting::duration(lag_ms)
        ),
        None => format!("the age of the data here is unknown, and later writes on peer {peer} will be missing"),
    };
    loss + readers
}

fn demotion_loss(replication: &Replication) -> String {
    let divergence = replication.divergence.unwrap_or_default();
    let amount = |bytes: Option<u64>| bytes.map_or_else(|| "an unknown amount".to_owned(), formatting::size);
    format!(
        "since the common recovery point, {} was written here and {} on peer {}. The peer's data will replace what is \
         here, which is kept only in safety snapshots",
        amount(divergence.local_bytes),
        amount(divergence.peer_bytes),
        replication.peer
    )
}

async fn clone_standby(Call { caller, params, .. }: Call<'_>) -> Result<Done, ActionError> {
    let suffix = params.optional("suffix", ActionParams::text)?.unwrap_or_else(|| DEFAULT_SUFFIX.to_owned());
    let request = CloneStandbyRequest { request: None, name: params.text("replication")?, suffix };
    let reply = with_worker_timeout(caller).clone_standby(request).await?;
    let objects: Vec<_> = reply.clones.into_iter().map(|clone| clone.name).collect();
    let age = formatting::duration(formatting::now_ms().saturating_sub(reply.recovery_point_at_ms));
    let text =
        format!("Created {}, with data that is {age} old. Delete the clones after the test.", objects.join(", "));
    Ok(Done { objects, ..Done::new(text) })
}

async fn switchover(Call { caller, params, .. }: Call<'_>) -> Result<Done, ActionError> {
    let Replication { name, peer, .. } = with_worker_timeout(caller).switchover(confirmed(params)?).await?;
    Ok(Done::new(format!("Replication {name} is switching over; peer {peer} becomes the primary.")))
}

async fn failover(Call { caller, params, .. }: Call<'_>) -> Result<Done, ActionError> {
    let request = confirmed(params)?;
    let name = request.name.clone();
    let reply = with_worker_timeout(caller).failover(request).await?;
    let age = match reply.recovery_point_at_ms {
        0 => "of unknown age".to_owned(),
        _ => format!("{} old", formatting::duration(reply.age_ms)),
    };
    let text = format!("This cluster is the primary of replication {name}. Its recovery point is {age}.");
    Ok(Done::new(text).value("recovery_point_at", formatting::time(reply.recovery_point_at_ms)))
}

async fn demote(Call { caller, params, .. }: Call<'_>) -> Result<Done, ActionError> {
    let name = confirmed(params)?.name;
    let discard_changes = params.flag("discard_changes")?;
    let request = DemoteRequest { request: None, name: name.clone(), discard_changes };
    let reply = with_worker_timeout(caller).demote(request).await.map_err(|error| {
        if error.refusal_cause() != ErrorCause::Diverged {
            return ActionError::from(error);
        }
        // The MDM's remedy names the command line's flag.
        let why = explain(&error);
        let reworded = |how| {
            format!("{}; {how} to replace them with the peer's data, or demote the other side", split_remedy(&why).0)
        };
        ActionError::Precondition(reworded("set `discard_changes`"))
            .advise("discard_changes", reworded("tick this box"))
    })?;
    let kept = match reply.safety_snapshots.as_slice() {
        [] => String::new(),
        names => format!(" Its previous data is in {}, until you delete these snapshots.", names.join(", ")),
    };
    Ok(Done::new(format!("This cluster is the standby of replication {name}.{kept}")))
}

fn confirmed(params: &ActionParams) -> Result<ReplicationReference, ActionError> {
    let name = params.text("replication")?;
    params.confirm(&name)?;
    Ok(ReplicationReference { request: None, name })
}

#[cfg(test)]
mod tests {
    use pflex_proto::pb::Divergence;

    use super::*;

    #[test]
    fn the_confirmations_say_what_is_lost() {
        let standby = Replication {
            peer: "east".into(),
            role: ReplicationRole::Standby.into(),
            lag_ms: Some(42_000),
            divergence: Some(Divergence { local_bytes: Some(3 << 20), peer_bytes: None }),
            ..Default::default()
        };
        assert!(failover_loss(&standby).starts_with("the data here is 42 s old"));
        assert!(demotion_loss(&standby).contains("3 MiB was written here and an unknown amount on peer east"));
    }
}
