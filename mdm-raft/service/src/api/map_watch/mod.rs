//! Watching the cluster map: a full map, or the updates since a revision, and then every update in order.
//!
//! `feed` encodes committed changes once for all watchers and keeps the latest in a ring; `watcher` sends them to one
//! client; `service` writes the pre-encoded bytes. A change costs one copy of its bytes per watcher,
//! and a watcher that stops reading holds only its few queued replies.

mod feed;
mod service;
mod watcher;

use pflex_common::display::format_duration;
use pflex_mdm_raft::MemberStatus;
use pflex_proto::{
    grpc_error_status::{self, Reason},
    ids::Revision,
    pb::WatchRequest,
};
use service::Replies;
use tonic::{Request, Response, Status};
use watcher::Watcher;

use super::{Call, Mdm, error};

pub use feed::MapFeed;
pub(super) use feed::{MAX_FULL_MAPS, MAX_WATCHERS};

/// An MDM without contact to a quorum for this long may miss changes, so it sends its watchers to another MDM. Longer
/// than an election, which takes about 1 s.
const MAX_SILENCE: std::time::Duration = std::time::Duration::from_millis(2_500);
/// The retry delay for a cluster map watcher that was refused or disconnected.
const RETRY_MS: u64 = 100;

/// Serves `Map`.
#[derive(Clone)]
pub(crate) struct MapService {
    mdm: Mdm,
}

impl MapService {
    pub(in crate::api) fn new(mdm: &Mdm) -> Self {
        Self { mdm: mdm.clone() }
    }

    fn watch(&self, request: Request<WatchRequest>) -> Result<Response<Replies>, Status> {
        let call = Call::of(&request)?;
        let is_server = request.get_ref().kind() == pflex_proto::pb::ComponentKind::Sds;
        let WatchRequest { from_revision, cluster_generation, .. } = request.into_inner();
        self.mdm.check_generation(cluster_generation)?;
        let ours = self.mdm.read_local(|state| state.cluster().map_or(0, |cluster| cluster.generation.get()));
        // Each restore from backup starts a new cluster generation, and revisions of different generations are not
        // comparable.
        let other = cluster_generation != 0 && cluster_generation != ours;
        let from = Revision(if other { 0 } else { from_revision });
        if self.mdm.read_local(|state| state.cluster().is_none()) {
            return Err(error::not_bootstrapped());
        }
        self.mdm.check_map_is_current()?;
        let (at, ()) = self.mdm.group().read_stale(|_| ());
        if from > at {
            // Refuse a watcher that is ahead of this MDM, so that its map never goes back to an older revision (safety
            // rule S18).
            let what = format!(
                "this MDM is behind: its cluster map is at revision {at} and the watcher has seen {from}; try \
                     another MDM"
            );
            return Err(grpc_error_status::status(Reason::Behind, what));
        }
        if from != Revision(0) {
            // Fail before the stream starts if the updates were evicted; the watcher then fetches the full map.
            self.mdm.feed().after(from, 0)?;
        }
        let share = self.mdm.shares().watchers.take(call.caller().holder().as_ref())?;
        let Some(slot) = self.mdm.feed().reserve_watcher_slot() else {
            return Err(grpc_error_status::overloaded(
                "this MDM has reached its limit of cluster map watchers; try another MDM",
                RETRY_MS,
            ));
        };
        let (sender, replies) = service::channel();
        tokio::spawn(Watcher::new(sender, self.mdm.clone(), from, is_server, (slot, share)).run());
        Ok(Response::new(replies))
    }
}

impl Mdm {
    /// Fails if this MDM's map may be stale because it has lost contact to the quorum or was removed.
    fn check_map_is_current(&self) -> Result<(), Status> {
        if self.group().member_status() == MemberStatus::Removed {
            let what = "this MDM was removed from the cluster; try another MDM";
            return Err(grpc_error_status::status(Reason::Removed, what));
        }
        let silence = self.group().outage();
        if silence <= MAX_SILENCE {
            return Ok(());
        }
        let elapsed = format_duration(silence);
        let what = format!(
            "this MDM has had no contact with a quorum for {elapsed}, so its map may be outdated; try another MDM"
        );
        Err(grpc_error_status::status(Reason::NoQuorum, what))
    }
}
