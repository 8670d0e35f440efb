//! The `RefusedTokens` service: counts of IO tokens that SDSs rejected, by sender.

use std::net::IpAddr;

use pflex_common::certificate::ProcessRole;
use pflex_mdm_core::{
    command::{Body, proto},
    state::model::{self, RejectionCounts, RejectionSource},
};
use pflex_proto::{
    grpc_error_status::{self, Reason},
    pb::{
        BadTokens, BadTokensRow, ListBadTokensReply, ListBadTokensRequest, NoteBadTokensReply, NoteBadTokensRequest,
        refused_tokens_server::RefusedTokens,
    },
};
use tonic::{Request, Response, Status};

use crate::api::{Call, Mdm};

/// Serves `RefusedTokens`.
#[derive(Clone)]
pub(crate) struct RefusedTokensService {
    mdm: Mdm,
}

impl RefusedTokensService {
    pub(in crate::api) fn new(mdm: &Mdm) -> Self {
        Self { mdm: mdm.clone() }
    }
}

#[tonic::async_trait]
impl RefusedTokens for RefusedTokensService {
    async fn note(&self, request: Request<NoteBadTokensRequest>) -> Result<Response<NoteBadTokensReply>, Status> {
        let call = &Call::of(&request)?;
        let request = request.into_inner();
        call.check_caller_identity(ProcessRole::Sds, request.sds_id)?;
        let sources = request.sources.iter().map(to_log_form).collect::<Result<_, _>>()?;
        let note = proto::NoteBadTokens { sds_id: request.sds_id, sources };
        call.propose(request.request, Body::NoteBadTokens(note)).await?;
        Ok(Response::new(NoteBadTokensReply {}))
    }

    async fn list(&self, request: Request<ListBadTokensRequest>) -> Result<Response<ListBadTokensReply>, Status> {
        let call = &Call::of(&request)?;
        let (_, rows) = call
            .read(request.into_inner().stale, |state| {
                state.rejected_tokens_newest_first().into_iter().map(row).collect()
            })
            .await?;
        Ok(Response::new(ListBadTokensReply { rows, log_time_ms: self.mdm.log_time().get() }))
    }
}

fn to_log_form(source: &BadTokens) -> Result<proto::BadTokens, Status> {
    let address = match source.address.as_str() {
        "" => Vec::new(),
        address => match address.parse() {
            Ok(IpAddr::V4(v4)) => v4.to_ipv6_mapped().octets().to_vec(),
            Ok(IpAddr::V6(v6)) => v6.octets().to_vec(),
            Err(_) => {
                return Err(grpc_error_status::status(
                    Reason::Invalid,
                    "invalid report of rejected IO tokens: their source is not a valid IP address",
                ));
            }
        },
    };
    Ok(proto::BadTokens {
        sdc_id: source.sdc_id,
        address,
        forged: source.forged,
        expired: source.expired,
        revoked: source.revoked,
        replayed: source.replayed,
        foreign: source.foreign,
        unknown_key: source.unknown_key,
    })
}

fn row(row: &model::RejectedTokens) -> BadTokensRow {
    let RejectionCounts { forged, expired, revoked, replayed, foreign, unknown_key } = row.refused;
    let address = if row.source == RejectionSource::OTHERS { String::new() } else { row.source.address.to_string() };
    let sdc_id = row.source.sdc.get();
    BadTokensRow {
        refused: Some(BadTokens { sdc_id, address, forged, expired, revoked, replayed, foreign, unknown_key }),
        sds_id: row.by.get(),
        first_log_ms: row.first.get(),
        last_log_ms: row.last.get(),
    }
}
