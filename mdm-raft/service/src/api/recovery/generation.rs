//! Refuses callers of another cluster, generation or history, and stops this MDM when the cluster has gone on without
//! it (safety rules S18, S19 and S39).

use pflex_common::{certificate::ProcessRole, clock::wall_ms, display::format_duration, net::Peer};
use pflex_mdm_core::state::State;
use pflex_proto::{
    auth::rules::{RequiredAccess, Rule},
    grpc_error_status::{self, Reason},
    ids::{ClusterGeneration, MdmId},
    pb::{ErrorCause, SupersedeRequest},
};
use tonic::{Status, codegen::http::HeaderMap};

use crate::api::{Mdm, auth::access_control::Admission};

/// A generation is the second of its restore, and a request takes time to arrive.
const RESTORE_TIME_MARGIN_MS: u64 = 3_000;

impl Admission {
    /// Refuses a request whose caller claims another cluster id, a newer generation, or revisions that this MDM lacks.
    pub(in crate::api) fn check_cluster(
        &self,
        path: &str,
        headers: &HeaderMap,
        peer: Option<&Peer>,
    ) -> Result<(), Status> {
        let text = |key: &str| headers.get(key).map(|value| String::from_utf8_lossy(value.as_bytes()));
        let cluster = text(grpc_error_status::CLUSTER_ID);
        if let Some(theirs) = cluster.as_ref().filter(|theirs| theirs.parse().ok() != Some(self.mdm.cluster().0)) {
            return Err(self.wrong_cluster(&theirs.chars().take(40).collect::<String>()));
        }
        if Rule::of(path).crosses_generations {
            return Ok(());
        }
        let generation = text(grpc_error_status::CLUSTER_GENERATION).and_then(|text| text.parse().ok()).unwrap_or(0);
        // A command line proves nothing: it may have talked to a restored cluster that no server ever joined.
        let is_daemon = || matches!(Rule::of(path).access, RequiredAccess::Server | RequiredAccess::Component);
        if generation > self.mdm.group().generation().get()
            && cluster.is_some()
            && is_daemon()
            && self.is_trusted_peer(peer)
        {
            self.mdm.group().hear_of_generation(ClusterGeneration(generation));
        }
        self.mdm.check_generation(generation)?;
        self.rollback.check_caller_history(headers)
    }

    pub(in crate::api) fn accept_supersession(
        &self,
        request: &SupersedeRequest,
        peer: Option<&Peer>,
    ) -> Result<(), Status> {
        if request.cluster_id != self.mdm.cluster().as_bytes() {
            return Err(self.wrong_cluster("another one"));
        }
        if !self.is_trusted_peer(peer) {
            let what = "only an MDM or a server of the cluster can supersede this MDM";
            return Err(grpc_error_status::status(Reason::NotAllowed, what));
        }
        self.mdm.group().hear_of_generation(ClusterGeneration(request.cluster_generation));
        let refusal = || grpc_error_status::status(Reason::Precondition, "this MDM has no older generation");
        self.mdm.group().superseded_by().get().map(drop).ok_or_else(refusal)
    }

    /// Whether the peer's word of a newer generation counts. A client's does not: one host could then stop the cluster.
    fn is_trusted_peer(&self, peer: Option<&Peer>) -> bool {
        let is_trusted = |state: &State| match peer.and_then(Peer::identity) {
            Some(member) if member.cluster != self.mdm.cluster() => false,
            // The restored cluster has MDMs that this one has never known.
            Some(member) if member.role == ProcessRole::Mdm => !state.auth().is_removed_mdm(MdmId(member.id)),
            Some(member) => {
                member.role == ProcessRole::Sds && state.auth().process_name(member.role, member.id).is_some()
            }
            None => !state.auth().requires_authentication() || peer.is_some_and(Peer::is_cluster_process),
        };
        !peer.is_some_and(Peer::is_forbidden_plaintext) && self.mdm.read_local(is_trusted)
    }

    fn wrong_cluster(&self, theirs: &str) -> Status {
        let what = format!("wrong cluster: this is cluster {}, but the caller belongs to {theirs}", self.mdm.cluster());
        grpc_error_status::status(Reason::WrongCluster, what)
    }
}

impl Mdm {
    /// Refuses the request if this MDM or its caller knows of a newer generation.
    pub(crate) fn check_generation(&self, theirs: u64) -> Result<(), Status> {
        let id = self.group().identity().node;
        let ours = self.group().generation().get();
        let is_caller_ahead = ours != 0 && theirs > ours;
        if let Some(generation) = self.group().superseded_by().get() {
            // Every program answers `not-leader` by trying its other addresses, where the restored cluster may be.
            let reason = if is_caller_ahead { Reason::OlderGeneration } else { Reason::NotLeader };
            return Err(grpc_error_status::with_cause(
                reason,
                ErrorCause::Superseded,
                superseded_message(id, generation),
            ));
        }
        if !is_caller_ahead {
            return Ok(());
        }
        let what = format!(
            "this MDM predates a restore of the cluster's metadata: it has cluster generation {ours} and the caller \
             has seen {theirs}; stop this MDM"
        );
        Err(grpc_error_status::status(Reason::OlderGeneration, what))
    }

    /// Whether a process that last followed an older generation this long ago did so after the restore.
    pub(in crate::api) fn followed_former_mdms(&self, ms_ago: Option<u64>) -> bool {
        let restored_at_ms = self.group().generation().get().saturating_mul(1_000);
        ms_ago.is_some_and(|ago| wall_ms().saturating_sub(ago) > restored_at_ms.saturating_add(RESTORE_TIME_MARGIN_MS))
            && self.read_local(|state| state.health().tracks_losses())
    }
}

/// Says why an MDM no longer serves.
pub(crate) fn superseded_message(id: MdmId, generation: ClusterGeneration) -> String {
    let ago = format_duration(std::time::Duration::from_secs((wall_ms() / 1_000).saturating_sub(generation.get())));
    format!(
        "MDM {id} is superseded: the cluster was restored without it {ago} ago (generation {generation}); stop it, and \
         delete its data directory"
    )
}
