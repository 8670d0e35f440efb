//! The `Placement` service, through which primaries propose new placement group configurations.

use pflex_common::certificate::ProcessRole;
use pflex_mdm_core::command::{Answer, Body, proto};
use pflex_proto::{
    ids::{PgId, PgIndex, PoolId},
    pb::{self, PgProposalResult, ReconfigureReply, ReconfigureRequest, placement_server::Placement},
};
use tonic::{Request, Response, Status};

use super::{Api, convert, error};

#[tonic::async_trait]
impl Placement for Api {
    async fn reconfigure(&self, request: Request<ReconfigureRequest>) -> Result<Response<ReconfigureReply>, Status> {
        let request = request.into_inner();
        self.check_caller_identity(ProcessRole::Sds, request.sds_id)?;
        let member = |member: pb::Member| proto::Member {
            device_id: member.device_id,
            sds_id: member.sds_id,
            incarnation: member.incarnation,
        };
        let proposals = request
            .proposals
            .into_iter()
            .map(|proposal| {
                let pg = proposal.pg.unwrap_or_default();
                proto::Proposal {
                    pool_id: pg.pool_id,
                    index: pg.index,
                    expected_epoch: proposal.expected_epoch,
                    in_sync: proposal.in_sync.into_iter().map(member).collect(),
                    primary_device_id: proposal.primary_device_id,
                    activate: proposal.activate,
                    lost_writes_device_id: proposal.lost_writes_device_id,
                    unheard_device_id: proposal.unheard_device_id,
                    complete_holders: proposal.complete_holders.into_iter().map(member).collect(),
                    incomplete_device_ids: proposal.incomplete_device_ids,
                }
            })
            .collect();
        let body = Body::ReconfigurePgs(proto::ReconfigurePgs {
            sds_id: request.sds_id,
            process_id: request.process_id,
            proposals,
        });
        let (revision, answer) = self.propose(request.request, body).await?;
        let Answer::Reconfigured(reconfigured) = answer else { return Err(error::unexpected_result()) };
        let results = reconfigured
            .results
            .into_iter()
            .map(|result| PgProposalResult {
                accepted: result.accepted,
                why: result.why,
                made: result.current.as_ref().filter(|_| result.accepted).and_then(|config| self.pg_if_current(config)),
                current: result.current.as_ref().map(convert::pg_config),
            })
            .collect();
        Ok(Response::new(ReconfigureReply { revision: revision.get(), results }))
    }
}

impl Api {
    /// Returns the full PG row for the partial configuration in a command's result, or `None` if a newer epoch has
    /// replaced it.
    fn pg_if_current(&self, config: &proto::PgConfig) -> Option<pb::Pg> {
        let id = PgId { pool: PoolId(config.pool_id), index: PgIndex(config.index) };
        self.read_local(|state| state.pg(id).filter(|pg| pg.config.epoch.get() == config.epoch).map(convert::pg))
    }
}
