//! Changing the set of MDMs. Each call advances a change by one step, and repeating an action resumes it.

use std::time::Duration;

use pflex_admin::{
    mdm_read,
    members::{MembershipChange, require_member},
};
use pflex_common::net::Endpoint;
use pflex_proto::pb::{AddNodeRequest, ClusterStatusRequest, RemoveNodeRequest, ReplaceNodeRequest};
use tokio::time::{Instant, sleep};

use crate::{
    cluster::Caller,
    web::{
        action::{Action, ActionError, ActionParams, Call, Done, Field, FieldKind, FormLocation, field, optional},
        lists::List,
    },
};

/// How long one request drives a change. Proxies commonly give up after a minute.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(40);
const STEP_INTERVAL: Duration = Duration::from_millis(100);

const OF_MDM: FormLocation = FormLocation::Object(List::Members);
const MDM: Field = field("mdm", "MDM", FieldKind::Object);
const AGAIN: Field = field("again", "Type its number", FieldKind::ConfirmName);
const ID: Field =
    field("id", "Number of the new MDM", FieldKind::Number).hint("The id in its configuration; never used before");
const ADDRESS: Field = field("address", "Its API address", FieldKind::Text).hint("Like 10.0.0.4:8001");
const SPARE: Field = optional("spare", "As a spare", FieldKind::Flag).hint("It votes only in place of a failed MDM");
const SHRINK: Field = optional("shrink", "Shrink the quorum", FieldKind::Flag).hint("No spare takes its vote");
const RAFT_ADDRESS: Field =
    optional("raft_address", "Its Raft address", FieldKind::Optional).hint("As the new MDM reports it if empty");

pub(super) const ACTIONS: &[Action] = &[
    Action::new(
        "cluster/add",
        FormLocation::List(List::Members),
        "Add a running MDM",
        "For an MDM with a handwritten configuration that has a join section. It votes once it has caught up.",
    )
    .admin()
    .fields(&[ID, ADDRESS, RAFT_ADDRESS, SPARE])
    .run(|call| Box::pin(add(call))),
    Action::new(
        "cluster/replace",
        OF_MDM,
        "Replace MDM",
        "Replaces an MDM, running or not, with a running one that has a handwritten configuration. An MDM that joins \
         with a token at the same address replaces it by itself.",
    )
    .admin()
    .fields(&[MDM, AGAIN, ID, ADDRESS, RAFT_ADDRESS])
    .in_rows()
    .run(|call| Box::pin(replace(call))),
    Action::new(
        "cluster/remove",
        OF_MDM,
        "Remove MDM",
        "Its number can never be used again. Unless a spare takes its vote, the quorum may survive fewer failures. \
         Refused if the remaining MDMs would have no quorum.",
    )
    .admin()
    .fields(&[MDM, AGAIN, SHRINK])
    .in_rows()
    .when(|subject| subject.poll.status.members.len() != 1)
    .run(|call| Box::pin(remove(call))),
];

/// Returns the confirmed number of the MDM to remove.
async fn old_member(Call { caller, params, .. }: Call<'_>) -> Result<u64, ActionError> {
    let id = params.mdm_id("mdm")?;
    params.confirm(&format!("mdm{id}")).or_else(|_| params.confirm(&id.to_string()))?;
    let status = mdm_read!(caller, Cluster.status(ClusterStatusRequest::default()))?;
    require_member(&status, id).map_err(|_| ActionError::Precondition(format!("MDM {id} is not in the cluster")))?;
    Ok(id)
}

fn new_member(params: &ActionParams) -> Result<AddNodeRequest, ActionError> {
    let address = |params: &ActionParams, name: &str| {
        params.parsed(name, |text| text.parse::<Endpoint>().map(|at| at.to_string()).map_err(|why| why.to_string()))
    };
    match params.mdm_id("id")? {
        0 => Err(ActionError::field("id", "must be at least 1")),
        id => Ok(AddNodeRequest {
            id,
            api_address: address(params, "address")?,
            raft_address: params.optional("raft_address", address)?.unwrap_or_default(),
            ..AddNodeRequest::default()
        }),
    }
}

async fn add(Call { caller, params, .. }: Call<'_>) -> Result<Done, ActionError> {
    let request = AddNodeRequest { spare: params.flag("spare")?, ..new_member(params)? };
    complete(caller, format!("MDM {} was added.", request.id), MembershipChange::Add(request)).await
}

async fn replace(call: Call<'_>) -> Result<Done, ActionError> {
    let new = new_member(call.params)?;
    let old = old_member(call).await?;
    let text = format!("MDM {old} was replaced with MDM {}.", new.id);
    complete(call.caller, text, MembershipChange::Replace(ReplaceNodeRequest { old, new: Some(new) })).await
}

async fn remove(call: Call<'_>) -> Result<Done, ActionError> {
    let shrink = call.params.flag("shrink")?;
    let id = old_member(call).await?;
    let change = MembershipChange::Remove(RemoveNodeRequest { id, force: false, shrink });
    complete(call.caller, format!("MDM {id} was removed."), change).await
}

async fn complete(caller: &Caller, text: String, change: MembershipChange) -> Result<Done, ActionError> {
    let deadline = Instant::now() + CHANGE_TIMEOUT;
    loop {
        let reply = caller.change_members(&change).await?;
        if reply.done {
            let voters: Vec<_> = reply.voters.iter().map(u64::to_string).collect();
            return Ok(Done::new(format!("{text} Voting members: {}.", voters.join(", "))));
        }
        if Instant::now() >= deadline {
            let why = format!("the change is not finished ({}); repeat it to resume", reply.step);
            return Err(ActionError::Precondition(why));
        }
        sleep(STEP_INTERVAL).await;
    }
}
