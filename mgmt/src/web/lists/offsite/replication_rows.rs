//! The columns and rows of the lists of replications and peers. Pure.

use pflex_proto::{
    ids::ClusterId,
    pb::{Peer, PeerState, Replication, ReplicationRole, ReplicationState},
};

use super::{bandwidth_limit, progress_cells};
use crate::web::lists::{
    List,
    columns::rows,
    rows::link,
    table::{Integer, Text, Tone},
};

rows! {
    pub(super) REPLICATION_COLUMNS, fn replication(replication: Replication) {
        let divergence = replication.divergence.unwrap_or_default();
        let pinned = replication.volumes.iter().filter(|volume| volume.pinned_at_ms != 0);
        let [done, total, rate] = progress_cells(replication.progress);
        "name", "Name": TEXT = link(List::REPLICATIONS, &replication.name),
        "role", "Role": TEXT = replication_role(&replication),
        "state", "State": TEXT = replication_state(&replication),
        "lag_ms", "Lag": DURATION = replication.lag_ms,
        "rpo_ms", "Objective": INTEGER = Integer::Millis(replication.rpo_ms),
        "peer", "Peer": TEXT = link(List::PEERS, &replication.peer),
        "volumes", "Volumes": TEXT =
            Text::Names(replication.volumes.iter().map(|volume| volume.name.clone()).collect()),
        "recovery_point_at", "Recovery point": TIME = replication.recovery_point_at_ms,
        "pinned", "Held at an older point while mapped": TEXT =
            pinned.map(|volume| volume.name.as_str()).collect::<Vec<_>>().join(", "),
        "local_written_bytes", "Written here": IF_KNOWN = divergence.local_bytes.map(Integer::Bytes),
        "peer_written_bytes", "Written on the peer": IF_KNOWN = divergence.peer_bytes.map(Integer::Bytes),
        "bandwidth_limit", "Bandwidth": INTEGER = bandwidth_limit(replication.bandwidth_limit),
        "last_transfer_bytes", "Last transfer": INTEGER = Integer::Bytes(replication.last_transfer_bytes),
        "last_transfer_ms", "Last transfer took": DURATION = Some(replication.last_transfer_ms).filter(|ms| *ms != 0),
        "worker", "Worker": TEXT = replication.worker,
        "problem", "Problem": TEXT = replication.problem,
        "done_bytes", "Progress": IF_KNOWN = done,
        "total_bytes", "Total": IF_KNOWN = total,
        "bytes_per_second", "Rate": IF_KNOWN = rate,
    }
}

pub(crate) fn replication_role(replication: &Replication) -> &'static str {
    match replication.role() {
        ReplicationRole::Unspecified => "unknown",
        ReplicationRole::Primary => "primary",
        ReplicationRole::Standby => "standby",
    }
}

pub(crate) fn replication_state(replication: &Replication) -> Text {
    let (state, tone) = match replication.state() {
        ReplicationState::Unspecified => ("unknown", Tone::Quiet),
        ReplicationState::InitialSync => ("initial-sync", Tone::Busy),
        ReplicationState::Replicating => ("replicating", Tone::Good),
        ReplicationState::Behind => ("behind", Tone::Warning),
        ReplicationState::Paused => ("paused", Tone::Warning),
        ReplicationState::SwitchingOver => ("switching-over", Tone::Busy),
        ReplicationState::SplitBrain => ("split-brain", Tone::Bad),
        ReplicationState::FailedOver => ("failed-over", Tone::Warning),
        ReplicationState::NoPrimary => ("no-primary", Tone::Bad),
    };
    Text::State(state.to_owned(), tone)
}

rows! {
    pub(super) PEER_COLUMNS, fn peer(peer: Peer) {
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
        "name", "Name": TEXT = link(List::PEERS, &peer.name),
        "state", "State": TEXT = Text::State(state.to_owned(), tone),
        "replications", "Replications": INTEGER = peer.replications,
        "workers", "Workers": TEXT = Text::Names(workers.collect()),
        "addresses", "Its workers' addresses": TEXT = Text::Names(peer.addresses),
        "pool", "Pool for standby volumes": TEXT = peer.pool,
        "cluster_id", "Its cluster id": TEXT =
            ClusterId::from_slice(&peer.cluster_id).map(|id| id.to_string()).unwrap_or_default(),
        "problem", "Problem": TEXT = peer.problem,
    }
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
