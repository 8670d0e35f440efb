//! The columns and rows of the lists of replications and peers. Pure.

use pflex_proto::{
    ids::ClusterId,
    pb::{Peer, PeerState, Replication, ReplicationRole, ReplicationState},
};

use super::{bandwidth_limit, progress_cells};
use crate::web::lists::{
    List,
    rows::{bytes_if_known, link},
    table::{Cell, Column, Tone},
};

pub(super) const REPLICATION_COLUMNS: &[Column] = &[
    ("name", "Name"),
    ("role", "Role"),
    ("state", "State"),
    ("lag_ms", "Lag"),
    ("rpo_ms", "Objective"),
    ("peer", "Peer"),
    ("volumes", "Volumes"),
    ("recovery_point_at", "Recovery point"),
    ("pinned", "Held at an older point while mapped"),
    ("local_written_bytes", "Written here"),
    ("peer_written_bytes", "Written on the peer"),
    ("bandwidth_limit", "Bandwidth"),
    ("last_transfer_bytes", "Last transfer"),
    ("last_transfer_ms", "Last transfer took"),
    ("worker", "Worker"),
    ("problem", "Problem"),
    ("done_bytes", "Progress"),
    ("total_bytes", "Total"),
    ("bytes_per_second", "Rate"),
];

pub(super) fn replication(replication: Replication) -> Vec<Cell> {
    let divergence = replication.divergence.unwrap_or_default();
    let pinned = replication.volumes.iter().filter(|volume| volume.pinned_at_ms != 0);
    let mut row = vec![
        link(List::REPLICATIONS, &replication.name),
        Cell::Text(replication_role(&replication).to_owned()),
        replication_state(&replication),
        Cell::Duration(replication.lag_ms),
        Cell::Duration(Some(replication.rpo_ms)),
        link(List::PEERS, &replication.peer),
        Cell::Names(replication.volumes.iter().map(|volume| volume.name.clone()).collect()),
        Cell::Time(replication.recovery_point_at_ms),
        Cell::Text(pinned.map(|volume| volume.name.as_str()).collect::<Vec<_>>().join(", ")),
        bytes_if_known(divergence.local_bytes),
        bytes_if_known(divergence.peer_bytes),
        bandwidth_limit(replication.bandwidth_limit),
        Cell::Bytes(replication.last_transfer_bytes),
        Cell::Duration(Some(replication.last_transfer_ms).filter(|ms| *ms != 0)),
        Cell::Text(replication.worker),
        Cell::Text(replication.problem),
    ];
    row.extend(progress_cells(replication.progress));
    row
}

pub(crate) fn replication_role(replication: &Replication) -> &'static str {
    match replication.role() {
        ReplicationRole::Unspecified => "unknown",
        ReplicationRole::Primary => "primary",
        ReplicationRole::Standby => "standby",
    }
}

pub(crate) fn replication_state(replication: &Replication) -> Cell {
    let (state, tone) = match replication.state() {
        ReplicationState::Unspecified => ("unknown", Tone::Quiet),
        ReplicationState::InitialSync => ("initial-sync", Tone::Busy),
        ReplicationState::Replicating => ("replicating", Tone::Good),
        ReplicationState::Behind => ("behind", Tone::Warning),
        ReplicationState::Paused => ("paused", Tone::Warning),
        ReplicationState::SwitchingOver => ("switching-over", Tone::Busy),
        ReplicationState::SplitBrain => ("split-brain", Tone::Bad),
        ReplicationState::FailedOver => ("failed-over", Tone::Warning),
    };
    Cell::State(state.to_owned(), tone)
}

pub(super) const PEER_COLUMNS: &[Column] = &[
    ("name", "Name"),
    ("state", "State"),
    ("replications", "Replications"),
    ("workers", "Workers"),
    ("addresses", "Its workers' addresses"),
    ("pool", "Pool for standby volumes"),
    ("cluster_id", "Its cluster id"),
    ("problem", "Problem"),
];

pub(super) fn peer(peer: Peer) -> Vec<Cell> {
    let (state, tone) = match peer.state() {
        PeerState::Unspecified => ("unknown", Tone::Quiet),
        PeerState::Invited => ("invited", Tone::Busy),
        PeerState::Pairing => ("pairing", Tone::Busy),
        PeerState::Connected => ("connected", Tone::Good),
        PeerState::Unreachable => ("unreachable", Tone::Bad),
        PeerState::Unpaired => ("unpaired", Tone::Warning),
    };
    let workers = peer.workers.into_iter().map(|worker| match worker.address.as_str() {
        "" => worker.client,
        address => format!("{}={address}", worker.client),
    });
    vec![
        link(List::PEERS, &peer.name),
        Cell::State(state.to_owned(), tone),
        Cell::Number(peer.replications.into()),
        Cell::Names(workers.collect()),
        Cell::Names(peer.addresses),
        Cell::Text(peer.pool),
        Cell::Text(ClusterId::from_slice(&peer.cluster_id).map(|id| id.to_string()).unwrap_or_default()),
        Cell::Text(peer.problem),
    ]
}

#[cfg(test)]
mod tests {
    use pflex_proto::pb::{Divergence, PeerWorker};
    use serde_json::json;

    use super::*;
    use crate::web::lists::table::Table;

    #[test]
    fn a_split_brain_shows_the_changes_that_are_known() {
        let row = replication(Replication {
            state: ReplicationState::SplitBrain.into(),
            divergence: Some(Divergence { local_bytes: Some(0), peer_bytes: None }),
            ..Default::default()
        });
        assert_eq!(row.len(), REPLICATION_COLUMNS.len());
        let row = Table { columns: REPLICATION_COLUMNS, rows: vec![row], warning: None }.json()[0].take();
        let shown = ["state", "lag_ms", "local_written_bytes", "peer_written_bytes"].map(|key| row[key].clone());
        assert_eq!(json!(shown), json!(["split-brain", null, 0, ""]));
    }

    #[test]
    fn a_worker_is_listed_as_it_is_typed() {
        let worker = |address: &str| PeerWorker { client: "c".into(), address: address.into() };
        let row = peer(Peer { workers: vec![worker(""), worker("h:1")], ..Default::default() });
        assert_eq!((row.len(), row[3].text()), (PEER_COLUMNS.len(), "c, c=h:1".to_owned()));
    }
}
