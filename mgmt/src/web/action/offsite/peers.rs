//! Actions that pair this cluster with another one.

use pflex_proto::pb::{
    AddPeerRequest, ChangePeerRequest, InvitePeerRequest, PeerSettings, PeerWorker, RemovePeerRequest,
};

use super::{CONFIRM, page_of, pairs, trimmed};
use crate::{
    formatting,
    web::{
        action::{
            Action, ActionError, ActionParams, Call, Done, Field, FieldKind, FormLocation, Prefill, Subject, field,
            optional,
        },
        lists::List,
    },
};

const DEFAULT_VALID_MS: u64 = 3_600_000;

const LIST: FormLocation = FormLocation::List(List::PEERS);
const PAGE: FormLocation = FormLocation::Object(List::PEERS);
const PEER: Field = field("peer", "Peer", FieldKind::Object);
const NAME: Field =
    field("name", "Name for the other cluster", FieldKind::NewName).hint("An existing peer is paired again");
const WORKERS: Field = optional("workers", "Workers", FieldKind::Text)
    .hint("The clients that move the data, each with the address that the peer reaches, like sdc1,sdc2=HOST:PORT");
const POOL: Field = optional("pool", "Pool for standby volumes", FieldKind::Pool);

pub(super) const ACTIONS: &[Action] = &[
    Action::new("peers/invite", LIST, "Invite a peer", "Creates a token, with which the other cluster adds this one.")
        .admin()
        .fields(&[
            NAME,
            WORKERS,
            POOL,
            optional("valid_for", "Token is valid for", FieldKind::Text).hint("Like 30m or 2d; 1h if empty"),
        ])
        .creates(List::PEERS)
        .returns(&[("token", "The pairing token, which is not shown again")])
        .run(|call| Box::pin(invite(call))),
    Action::new("peers/add", LIST, "Add a peer", "Pairs this cluster with the one that created the token.")
        .admin()
        .fields(&[NAME, field("token", "Token", FieldKind::Password), WORKERS, POOL])
        .run(|call| Box::pin(add(call))),
    Action::new("peers/change", PAGE, "Change", "Empty fields are left unchanged.")
        .admin()
        .fields(&[PEER, WORKERS, POOL])
        .in_rows()
        .prefill(|subject| Box::pin(present(subject)))
        .run(|call| Box::pin(change(call))),
    Action::new("peers/remove", PAGE, "Remove", "The other cluster loses its access. Pairing again needs a new token.")
        .admin()
        .fields(&[PEER, CONFIRM])
        .in_rows_when(|subject| subject.cell("replications") == "0")
        .prefill(|subject| Box::pin(removable(subject)))
        .run(|call| Box::pin(remove(call))),
];

/// The workers are listed with their effective addresses. Submitting these would fix an address that is now derived.
async fn present(subject: &Subject<'_>) -> Result<Prefill, ActionError> {
    Ok(Prefill::default().value("pool", subject.cell("pool")))
}

async fn removable(subject: &Subject<'_>) -> Result<Prefill, ActionError> {
    Ok(match subject.cell("replications").as_str() {
        "0" => Prefill::default(),
        _ => Prefill::blocked("Delete the peer's replications to remove it."),
    })
}

async fn invite(Call { caller, params, .. }: Call<'_>) -> Result<Done, ActionError> {
    let name = params.text("name")?;
    let valid_ms = params.optional("valid_for", ActionParams::duration_ms)?.unwrap_or(DEFAULT_VALID_MS);
    let request = InvitePeerRequest { request: None, peer: name.clone(), settings: settings(params), valid_ms };
    let token = caller.invite_peer(request).await?.token;
    let valid = formatting::duration(valid_ms);
    let text = format!("Add a peer with this token on the other cluster within {valid}. It is not shown again.");
    Ok(Done::new(text).token(token).go_to(page_of(List::PEERS, &name)).object(name))
}

async fn add(Call { caller, params, .. }: Call<'_>) -> Result<Done, ActionError> {
    let name = params.text("name")?;
    let token = trimmed(params, "token");
    if token.is_empty() {
        return Err(ActionError::missing("token"));
    }
    let request = AddPeerRequest { request: None, peer: name.clone(), settings: settings(params), token };
    caller.add_peer(request).await?;
    Ok(Done::new(format!("Peer {name} was added; a worker now completes the pairing."))
        .go_to(page_of(List::PEERS, &name)))
}

async fn change(Call { caller, params, .. }: Call<'_>) -> Result<Done, ActionError> {
    let peer = params.text("peer")?;
    let done = Done::new(format!("Peer {peer} was changed."));
    let request = ChangePeerRequest { request: None, peer, settings: settings(params) };
    caller.change_peer(request).await?;
    Ok(done)
}

async fn remove(Call { caller, params, .. }: Call<'_>) -> Result<Done, ActionError> {
    let peer = params.text("peer")?;
    params.confirm(&peer)?;
    let done = Done::new(format!("Peer {peer} was removed.")).go_to(List::REPLICATIONS.path());
    caller.remove_peer(RemovePeerRequest { request: None, peer }).await?;
    Ok(done)
}

fn settings(params: &ActionParams) -> Option<PeerSettings> {
    let workers = pairs(params, "workers").map(|(client, address)| PeerWorker { client, address });
    Some(PeerSettings { workers: workers.collect(), pool: trimmed(params, "pool") })
}
