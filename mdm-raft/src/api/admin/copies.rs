//! Changing the number of copies of a pool.

use pflex_common::size::format_size;
use pflex_proto::{
    pb,
    status::{self, Reason},
};
use tonic::Status;

use crate::{
    api::{Api, convert, error},
    command::{Answer, Body, proto},
    state::model::Pool,
};

impl Api {
    pub(super) async fn change_copies(&self, request: pb::SetCopiesRequest) -> Result<pb::Pool, Status> {
        let pb::SetCopiesRequest { request, pool: name, copies } = request;
        self.data_fits(&name, copies).await?;
        let body = Body::SetCopies(proto::SetCopies { pool: name.clone(), copies });
        let (_, Answer::Done(done)) = self.propose_once(request, body).await? else { return Err(error::odd_answer()) };
        let id = done.id as u32;
        let row = self.look(|state| state.pool(id.into()).map(convert::pool));
        Ok(row.unwrap_or_else(|| pb::Pool { id, name, copies, ..pb::Pool::default() }))
    }

    /// Refuses further copies that would fill the pool. How much it holds is known to the leader only, not to the state.
    async fn data_fits(&self, name: &str, copies: u32) -> Result<(), Status> {
        let reported = self.reports().used_bytes();
        let (_, space) = self
            .read(false, |state| {
                let pool = state
                    .pool_by_name(&state.resolve(pb::EntityKind::Pool, name))
                    .filter(|pool| copies > pool.copies)?;
                Some((state.used_of(pool, &reported), state.room_of(&Pool { copies, ..pool.clone() }).get()))
            })
            .await?;
        let Some((used, room)) = space.filter(|(used, room)| used > room) else { return Ok(()) };
        let (used, room) = (format_size(used), format_size(room));
        let what =
            format!("pool {name}: it holds {used}, and with {copies} copies it has room for {room}; add devices first");
        Err(status::status(Reason::NoCapacity, what))
    }
}
