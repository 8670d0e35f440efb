//! The action that resolves differences between a volume's replicas.

use std::collections::BTreeSet;

use pflex_admin::mdm_read;
use pflex_common::input::parse_size;
use pflex_proto::{
    health::Code,
    pb::{KeepReplicasRequest, ListDifferencesRequest},
};

use super::{
    Action, ActionError, ActionParams, Call, Done, FieldKind, Prefill, Subject, field, optional,
    volumes::{CONFIRM, PAGE, VOLUME},
};

pub(super) const ACTIONS: &[Action] = &[Action::new(
    "volumes/keep-replicas",
    PAGE,
    "Keep one server's replicas",
    "Where the replicas of this volume, its snapshots or its clones differ, those of one server overwrite the others. \
     Unmount the volume first, and check each server's data with `pflex volume export --replicas-of`.",
)
.fields(&[
    VOLUME,
    field("server", "Server whose replicas are right", FieldKind::Text),
    optional("offset", "From offset", FieldKind::Size).hint("Like 64MiB; empty: from the start"),
    optional("length", "Length", FieldKind::Size).hint("Like 1MiB; empty: to the end"),
    CONFIRM,
])
.admin()
.when(|subject| subject.poll.status.has(Code::ReplicasDiffer))
.prefill(|subject| Box::pin(servers(subject)))
.run(|call| Box::pin(keep(call)))];

async fn servers(subject: &Subject<'_>) -> Result<Prefill, ActionError> {
    let request = ListDifferencesRequest { volume: subject.name.to_owned(), ..Default::default() };
    let differences = mdm_read!(subject.viewer.caller, Topology.list_differences(request))?.differences;
    let servers: BTreeSet<String> = differences.into_iter().flat_map(|difference| difference.servers).collect();
    Ok(Prefill::offered_if(!servers.is_empty()).choices("server", servers))
}

async fn keep(Call { caller, params, .. }: Call<'_>) -> Result<Done, ActionError> {
    let volume = params.text("volume")?;
    let sds = params.text("server")?;
    let size = |name| params.optional(name, |params: &ActionParams, name| params.parsed(name, parse_size));
    let length = size("length")?;
    if length == Some(0) {
        return Err(ActionError::field("length", "must not be 0"));
    }
    let request = KeepReplicasRequest {
        request: None,
        volume: volume.clone(),
        sds: sds.clone(),
        offset_bytes: size("offset")?.unwrap_or(0),
        length_bytes: length.unwrap_or(0),
    };
    params.confirm(&volume)?;
    let chunks = caller.keep_replicas(request).await?.chunks;
    Ok(Done::new(format!(
        "The replicas of {sds} now overwrite the others for {chunks} chunks. Keep {volume} unmounted until its finding \
         has ended."
    )))
}
