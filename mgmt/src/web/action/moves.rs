//! Actions that move a volume to another pool or flatten it. The servers copy the data in the background.

use pflex_proto::pb::{CancelMoveRequest, MoveVolumeRequest};
use tonic::Code;

use super::{
    Action, ActionError, Call, Done, FieldKind, Prefill, Subject, field,
    snapshots::with_barrier_timeout,
    volumes::{PAGE, VOLUME, find_volume},
};

pub(super) const ACTIONS: &[Action] = &[
    Action::new(
        "volumes/move",
        PAGE,
        "Move to a pool",
        "Copies the volume and its snapshots to the pool in the background, also while it is in use.",
    )
    .fields(&[VOLUME, field("pool", "Pool", FieldKind::Existing)])
    .prefill(|subject| Box::pin(other_pools(subject)))
    .run(|call| Box::pin(move_to_pool(call))),
    Action::new(
        "volumes/flatten",
        PAGE,
        "Flatten",
        "Copies the data that this clone shares with its source, in the background. The copy needs space.",
    )
    .fields(&[VOLUME])
    .prefill(|subject| Box::pin(is_clone(subject)))
    .run(|call| Box::pin(flatten(call))),
    Action::new(
        "volumes/cancel-move",
        PAGE,
        "Cancel the move",
        "Stops the move or flatten. The volume stays in its pool, and the copied data is freed.",
    )
    .fields(&[VOLUME])
    .prefill(|subject| Box::pin(async { Ok(Prefill::offered_if(subject.is_moving().await?)) }))
    .run(|call| Box::pin(cancel(call))),
];

/// A snapshot moves only with its volume.
async fn can_move(subject: &Subject<'_>) -> Result<bool, ActionError> {
    let volume = subject.volume().await?;
    Ok(!volume.frozen && !volume.name.contains('@') && !subject.is_moving().await?)
}

async fn other_pools(subject: &Subject<'_>) -> Result<Prefill, ActionError> {
    let own = subject.volume().await?.pool_id;
    let prefill = Prefill::offered_if(can_move(subject).await?);
    let pools = subject.poll.pools.iter().filter_map(|row| row.pool.as_ref()).filter(|pool| pool.id != own);
    Ok(prefill.choices("pool", pools.map(|pool| &pool.name)))
}

async fn is_clone(subject: &Subject<'_>) -> Result<Prefill, ActionError> {
    // Trees and volumes take their ids from one counter, so only a volume that joined an existing tree is newer than it.
    let volume = subject.volume().await?;
    Ok(Prefill::offered_if(volume.vtree_id < volume.id && can_move(subject).await?))
}

async fn move_to_pool(call: Call<'_>) -> Result<Done, ActionError> {
    let name = call.params.text("volume")?;
    let pool = call.params.text("pool")?;
    Ok(Done::new(match begin(call, &name, &pool).await? {
        true => format!("Volume {name} is moving to pool {pool}."),
        false => format!("Volume {name} is already in pool {pool}."),
    }))
}

async fn flatten(call: Call<'_>) -> Result<Done, ActionError> {
    let name = call.params.text("volume")?;
    Ok(Done::new(match begin(call, &name, "").await? {
        true => format!("Volume {name} is being flattened."),
        false => format!("Volume {name} shares no data with another volume, so there is nothing to flatten."),
    }))
}

/// Begins a move, or a flatten if `pool` is empty. Returns whether there is anything to copy.
async fn begin(call: Call<'_>, volume: &str, pool: &str) -> Result<bool, ActionError> {
    let tree_id = find_volume(call.caller, volume).await?.vtree_id;
    let request = MoveVolumeRequest { request: None, volume: volume.to_owned(), pool: pool.to_owned() };
    let reply = with_barrier_timeout(call.caller)
        .move_volume(request)
        .await
        .map_err(|error| ActionError::from(error).at_if(Code::NotFound, "pool"))?;
    Ok(reply.to_tree_id != tree_id)
}

async fn cancel(Call { caller, params, .. }: Call<'_>) -> Result<Done, ActionError> {
    let volume = params.text("volume")?;
    let done = Done::new(format!("The move of volume {volume} was cancelled."));
    let request = CancelMoveRequest { request: None, volume };
    caller.cancel_move(request).await?;
    Ok(done)
}
