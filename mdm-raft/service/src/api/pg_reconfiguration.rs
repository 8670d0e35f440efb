//! The `Placement` service, through which primaries propose new placement group configurations.

use std::collections::BTreeMap;

use pflex_common::certificate::ProcessRole;
use pflex_links::LinkEnd;
use pflex_mdm_core::command::{Answer, Body, proto};
use pflex_proto::{
    ids::{DeviceId, PgId, PgIndex, PoolId, ProcessId, SdsId},
    pb::{self, PgProposalResult, ReconfigureReply, ReconfigureRequest, placement_server::Placement},
};
use tonic::{Request, Response, Status};

use super::{Call, Mdm, convert, error, health::links::Links};

/// Serves `Placement`.
#[derive(Clone)]
pub(crate) struct PlacementService {
    mdm: Mdm,
    links: Links,
}

#[tonic::async_trait]
impl Placement for PlacementService {
    async fn reconfigure(&self, request: Request<ReconfigureRequest>) -> Result<Response<ReconfigureReply>, Status> {
        let call = &Call::of(&request)?;
        let request = request.into_inner();
        call.check_caller_identity(ProcessRole::Sds, request.sds_id)?;
        let ids: Vec<PgId> = request.proposals.iter().map(|it| (&it.pg.unwrap_or_default()).into()).collect();
        let deferred = self.deferred_evictions(&request);
        if !deferred.is_empty() && deferred.iter().all(|is_deferred| *is_deferred) {
            let revision = self.mdm.read_local(|state| state.revision().get());
            let results = ids.into_iter().map(|id| self.deferral(id)).collect();
            return Ok(Response::new(ReconfigureReply { revision, results }));
        }
        let proposals = request
            .proposals
            .into_iter()
            .zip(&deferred)
            .filter(|(_, is_deferred)| !**is_deferred)
            .map(|(proposal, _)| {
                let pg = proposal.pg.unwrap_or_default();
                proto::Proposal {
                    pool_id: pg.pool_id,
                    index: pg.index,
                    expected_epoch: proposal.expected_epoch,
                    in_sync: proposal.in_sync.into_iter().map(convert::command_member).collect(),
                    primary_device_id: proposal.primary_device_id,
                    activate: proposal.activate,
                    lost_writes_device_id: proposal.lost_writes_device_id,
                    unheard_device_id: proposal.unheard_device_id,
                    complete_holders: proposal.complete_holders.into_iter().map(convert::command_member).collect(),
                    incomplete_device_ids: proposal.incomplete_device_ids,
                }
            })
            .collect();
        let body = Body::ReconfigurePgs(proto::ReconfigurePgs {
            sds_id: request.sds_id,
            process_id: request.process_id,
            proposals,
        });
        let (revision, answer) = call.propose(request.request, body).await?;
        let Answer::Reconfigured(reconfigured) = answer else { return Err(error::unexpected_result()) };
        let mut decided = reconfigured.results.into_iter().map(|result| PgProposalResult {
            accepted: result.accepted,
            why: result.why,
            made: result.current.as_ref().filter(|_| result.accepted).and_then(|config| self.pg_if_current(config)),
            current: result.current.as_ref().map(convert::pg_config),
        });
        let result = |(id, is_deferred)| if is_deferred { Some(self.deferral(id)) } else { decided.next() };
        let results = ids.into_iter().zip(deferred).map_while(result).collect();
        Ok(Response::new(ReconfigureReply { revision: revision.get(), results }))
    }
}

impl PlacementService {
    pub(in crate::api) fn new(mdm: &Mdm, links: &Links) -> Self {
        Self { mdm: mdm.clone(), links: links.clone() }
    }

    /// Returns for each proposal whether it evicts a replica or a holder that does not answer, before it is known which
    /// side of their link is cut off (safety rule S40).
    fn deferred_evictions(&self, request: &ReconfigureRequest) -> Vec<bool> {
        let proposer = SdsId(request.sds_id);
        let is_registered =
            |process: &ProcessId| self.mdm.read_local(|it| it.sds(proposer).is_some_and(|it| it.runs(*process)));
        let process = ProcessId::from_slice(&request.process_id).ok().filter(is_registered);
        let Some(process) = process.filter(|_| self.mdm.require_leader().is_ok()) else {
            return vec![false; request.proposals.len()];
        };
        if !request.links.is_empty() {
            self.links.record_links(LinkEnd::Server(proposer), process, &request.links);
        }
        self.mdm.read_local(|state| {
            let (mut arbiter, now) = self.mdm.liveness().links();
            let mut verdicts = BTreeMap::new();
            let is_deferred = |proposal: &pb::PgProposal| {
                let pg = proposal.pg.as_ref().and_then(|id| state.pg(id.into()));
                let is_current = pg.is_some_and(|pg| pg.config.epoch.get() == proposal.expected_epoch);
                let devices = proposal.incomplete_device_ids.iter().chain([&proposal.unheard_device_id]);
                let mut devices = devices.filter_map(|id| state.device(DeviceId(*id))).filter(|device| device.alive);
                let mut may_evict = |sds| *verdicts.entry(sds).or_insert_with(|| arbiter.may_evict(now, proposer, sds));
                is_current && devices.any(|device| !may_evict(device.sds))
            };
            request.proposals.iter().map(is_deferred).collect()
        })
    }

    /// Returns a rejection, after which the primary proposes again.
    fn deferral(&self, id: PgId) -> PgProposalResult {
        let why = "the leader is finding out which server is cut off".to_owned();
        let current = self.mdm.read_local(|state| state.pg(id).map(convert::pg));
        PgProposalResult { accepted: false, why, current, made: None }
    }

    /// Returns the full PG row for the partial configuration in a command's result, or `None` if a newer epoch has
    /// replaced it.
    fn pg_if_current(&self, config: &proto::PgConfig) -> Option<pb::Pg> {
        let id = PgId { pool: PoolId(config.pool_id), index: PgIndex(config.index) };
        self.mdm.read_local(|state| state.pg(id).filter(|pg| pg.config.epoch.get() == config.epoch).map(convert::pg))
    }
}
