//! Completes the entry into protected maintenance once all replicas have left the server. It depends only on the state,
//! so a new leader simply continues. The state machine checks again that the server is still empty.

use crate::{
    command::{Body, proto},
    state::{State, model::Sds},
};

/// Returns a command for each server that is ready to enter maintenance.
pub fn commands(state: &State) -> Vec<Body> {
    if state.is_recovering() {
        return Vec::new();
    }
    let empty = state
        .all_sds()
        .filter(|sds| sds.is_preparing_maintenance() && state.topology().replica_count_of_sds(sds.id) == 0);
    let enter = |sds: &Sds| {
        Body::EnterMaintenance(proto::EnterMaintenance {
            name: sds.name.clone(),
            protected: true,
            prepared: true,
            used: Vec::new(),
        })
    };
    empty.map(enter).collect()
}
