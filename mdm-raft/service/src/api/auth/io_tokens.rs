//! Issues IO tokens: a Raft command records them, and this file signs them. A client (SDC) gets tokens and their keys,
//! never the cluster's signing secret (invariant I7).

use pflex_common::{certificate::ProcessRole, map::MappingIdentity};
use pflex_mdm_core::{
    command::{Answer, Body, proto},
    state::{
        State,
        model::{Access, IoToken, Link, TokenUse as Used},
    },
};
use pflex_proto::{
    auth::io_token::{Rights, Secret, Token},
    grpc_error_status::{self, Reason},
    ids::{ClusterId, KeyId, SdsId, TokenId, VolumeId},
    pb::{
        AckTokensReply, AckTokensRequest, AuditTokensReply, AuditTokensRequest, IoPlan, IssueTokensReply,
        IssueTokensRequest, IssuedToken, KeysReply, KeysRequest, ListTokensReply, ListTokensRequest, PlannedToken,
        RotateSecretReply, RotateSecretRequest, SecretKey, TokenRefusal, TokenRow, TokenUse, tokens_server::Tokens,
    },
};
use ring::rand::{SecureRandom as _, SystemRandom};
use tonic::{Request, Response, Status};

use super::{grace::Grace, token_usage::TokenUsage};
use crate::{
    api::{Call, Mdm, cluster::service::ClusterService, error, nvme::gateways_service::GatewaysService},
    metrics,
};

/// The maximum number of IO tokens per list reply; filter by volume to see others.
const MAX_ROWS: usize = 10_000;
/// The default number of IO tokens per list reply.
const DEFAULT_ROWS: usize = 1_000;
const SECRET_BYTES: usize = 32;

/// Serves `Tokens`.
#[derive(Clone)]
pub(crate) struct TokensService {
    mdm: Mdm,
    usage: TokenUsage,
    gateways: GatewaysService,
    grace: Grace,
}

#[tonic::async_trait]
impl Tokens for TokensService {
    async fn issue(&self, request: Request<IssueTokensRequest>) -> Result<Response<IssueTokensReply>, Status> {
        let call = &Call::of(&request)?;
        let mut request = request.into_inner();
        call.check_caller_identity(ProcessRole::Sdc, self.gateways.token_holder(request.sdc_id, &request.process_id)?)?;
        if !request.volume_ids.is_empty() {
            self.grace.check_renewal().await?;
        }
        let encrypted = if request.encrypts { Vec::new() } else { self.reject_encrypted_volumes(&mut request) };
        let body = Body::IssueTokens(proto::IssueTokens {
            sdc_id: request.sdc_id,
            process_id: request.process_id,
            volume_ids: request.volume_ids,
            plans: request.plans.into_iter().map(plan).collect(),
        });
        let (_, answer) = call.propose(request.request, body).await?;
        let Answer::TokensIssued(issued) = answer else { return Err(error::unexpected_result()) };
        let cluster = self.mdm.cluster();
        let (tokens, planned): (Vec<_>, Vec<_>) = self.mdm.read_local(|state| {
            let signed = |id: u64| state.token(TokenId(id)).and_then(|record| sign(state, cluster, record));
            let tokens = issued.token_ids.iter().filter_map(|id| signed(*id)).collect();
            let planned = issued.planned.iter().map(|planned| {
                // The IO token's record may already have been evicted; the client then requests a new token.
                let issued = signed(planned.token_id).unwrap_or_default();
                let IssuedToken { token, mapped_epoch, writable_epoch, .. } = issued;
                PlannedToken { token, why: planned.why.clone(), mapped_epoch, writable_epoch }
            });
            (tokens, planned.collect())
        });
        metrics::tokens("volume", tokens.len(), issued.refused.len());
        let unplanned = planned.iter().filter(|planned| planned.token.is_empty()).count();
        metrics::tokens("operation", planned.len() - unplanned, unplanned);
        let refused = issued.refused.into_iter().map(|r| TokenRefusal { volume_id: r.volume_id, why: r.why });
        let refused = refused.chain(encrypted).collect();
        let log_time_ms = self.mdm.log_time().get();
        let grace_s = self.mdm.read_local(|state| state.auth().grace_s());
        Ok(Response::new(IssueTokensReply { tokens, refused, log_time_ms, planned, grace_s }))
    }

    async fn ack(&self, request: Request<AckTokensRequest>) -> Result<Response<AckTokensReply>, Status> {
        let call = &Call::of(&request)?;
        let request = request.into_inner();
        call.check_caller_identity(ProcessRole::Sds, request.sds_id)?;
        self.usage.record(request).await?;
        Ok(Response::new(AckTokensReply {}))
    }

    /// Returns the IO token signing secrets, but only to the registered process of an SDS.
    async fn keys(&self, request: Request<KeysRequest>) -> Result<Response<KeysReply>, Status> {
        let call = &Call::of(&request)?;
        let request = request.into_inner();
        call.check_caller_identity(ProcessRole::Sds, request.sds_id)?;
        let (_, keys) = call
            .read(false, |state| {
                let sds = state.sds(SdsId(request.sds_id))?;
                let process = sds.registration.as_ref()?.process;
                (process.as_bytes().as_slice() == request.process_id).then(|| {
                    let key = |(id, secret): (KeyId, &pflex_mdm_core::state::model::Secret)| SecretKey {
                        key_id: id.get(),
                        secret: secret.0.to_vec(),
                    };
                    state.all_secrets().map(key).collect()
                })
            })
            .await?;
        let what = format!(
            "server #{}: only its registered process may fetch the IO token keys; register first",
            request.sds_id
        );
        // A server exits on `NotAllowed`, which tells it that another process has taken its place.
        let is_awaited = self.mdm.read_local(|state| state.awaits_registration(SdsId(request.sds_id)));
        let reason = if is_awaited { Reason::Precondition } else { Reason::NotAllowed };
        let keys = keys.ok_or_else(|| grpc_error_status::status(reason, what))?;
        Ok(Response::new(KeysReply { keys }))
    }

    async fn list(&self, request: Request<ListTokensRequest>) -> Result<Response<ListTokensReply>, Status> {
        let call = &Call::of(&request)?;
        let request = request.into_inner();
        let now = self.mdm.log_time();
        let limit = match request.limit {
            0 => DEFAULT_ROWS,
            limit => MAX_ROWS.min(limit as usize),
        };
        let (_, tokens) = call
            .read(request.stale, |state| {
                state
                    .find_tokens(request.volume_id.into(), request.token_id.into())
                    .take(limit)
                    .map(|token| row(token, token.expires <= now))
                    .collect()
            })
            .await?;
        Ok(Response::new(ListTokensReply { tokens, log_time_ms: now.get() }))
    }

    async fn audit(&self, request: Request<AuditTokensRequest>) -> Result<Response<AuditTokensReply>, Status> {
        let call = &Call::of(&request)?;
        let (revision, (chain, records)) = call.read_copy(request.into_inner().stale, State::token_records).await?;
        let audit = move || AuditTokensReply {
            records: records.len() as u64,
            oldest_id: records.first().map_or(0, |token| token.id.get()),
            newest_id: records.last().map_or(0, |token| token.id.get()),
            broken_at: chain.verify(&records).err().map_or(0, TokenId::get),
            revision: revision.get(),
            anchor: hexadecimal(chain.anchor),
            head: hexadecimal(chain.head),
        };
        // The audit computes up to a quarter of a million hashes, so keep it off the async workers.
        let audited = tokio::task::spawn_blocking(audit).await;
        audited.map(Response::new).map_err(|error| grpc_error_status::status(Reason::Internal, error.to_string()))
    }
}

fn hexadecimal(link: Link) -> String {
    link.0.iter().map(|byte| format!("{byte:02x}")).collect()
}

impl ClusterService {
    /// Creates a new generation of the IO token signing secret. The leader's reconciler completes the rotation.
    pub(in crate::api) async fn start_secret_rotation(
        &self,
        call: &Call,
        request: RotateSecretRequest,
    ) -> Result<RotateSecretReply, Status> {
        self.mdm.require_leader()?;
        let mut secret = vec![0; SECRET_BYTES];
        let random = SystemRandom::new().fill(&mut secret);
        random.map_err(|_| {
            grpc_error_status::status(
                Reason::Internal,
                "cannot create a secret for signing IO tokens: the system random number generator failed",
            )
        })?;
        let rotate = Body::RotateSecret(proto::RotateSecret { secret });
        match call.propose_once(request.request, rotate).await? {
            (_, Answer::Done(created)) => Ok(RotateSecretReply { key_id: u32::try_from(created.id).unwrap_or(0) }),
            _ => Err(error::unexpected_result()),
        }
    }
}

impl TokensService {
    pub(in crate::api) fn new(mdm: &Mdm, usage: &TokenUsage, gateways: &GatewaysService, grace: &Grace) -> Self {
        Self { mdm: mdm.clone(), usage: usage.clone(), gateways: gateways.clone(), grace: grace.clone() }
    }

    /// Removes encrypted volumes from the request of a client without encryption support, and returns the refusals.
    /// Such a client would write plain text to the volume and read ciphertext as data.
    fn reject_encrypted_volumes(&self, request: &mut IssueTokensRequest) -> Vec<TokenRefusal> {
        let why = "the volume is encrypted, and this client's release does not support encryption; upgrade the client";
        self.mdm.read_local(|state| {
            let is_encrypted =
                |id: u64| state.volume(VolumeId(id)).is_some_and(|volume| !volume.wrapped_key.is_empty());
            // The client matches results to its planned operations by position, so keep those on encrypted volumes but
            // clear their volume id.
            request.plans.iter_mut().filter(|plan| is_encrypted(plan.volume_id)).for_each(|plan| plan.volume_id = 0);
            let refused = request.volume_ids.extract_if(.., |id| is_encrypted(*id));
            refused.map(|volume_id| TokenRefusal { volume_id, why: why.to_owned() }).collect()
        })
    }
}

fn plan(plan: IoPlan) -> proto::IoPlan {
    let IoPlan { volume_id, device_id, operation_id, write, from_byte, to_byte } = plan;
    proto::IoPlan { volume_id, device_id, operation_id, write, from_byte, to_byte }
}

/// Signs a recorded IO token. Deterministic given the secret, so a retry returns the same bytes.
fn sign(state: &State, cluster: ClusterId, record: &IoToken) -> Option<IssuedToken> {
    let secret = Secret::new(record.key, &state.secret(record.key)?.0);
    let token = Token {
        cluster,
        key: record.key,
        id: record.id,
        sdc: record.sdc,
        process: record.process,
        volume: record.volume,
        rights: match record.access {
            Access::ReadOnly => Rights::Read,
            Access::ReadWrite => Rights::ReadWrite,
        },
        from: record.from,
        to: record.to,
        volume_epoch: record.volume_epoch,
        issued: record.issued,
        expires: record.expires,
        mode: record.mode,
        plan: record.plan,
    };
    let (signed, key) = secret.sign(&token);
    // If the mapping has ended since the token was issued, the token's epoch is an upper bound of its identity.
    let ended = MappingIdentity { mapped: record.volume_epoch, writable: record.volume_epoch };
    let identity = state.mapping(record.volume, record.sdc).map_or(ended, |mapping| mapping.identity);
    Some(IssuedToken {
        mapped_epoch: identity.mapped.get(),
        writable_epoch: identity.writable.get(),
        volume_id: record.volume.get(),
        token: signed,
        token_key: key.as_bytes().to_vec(),
        expires_log_ms: record.expires.get(),
    })
}

fn row(token: &IoToken, expired: bool) -> TokenRow {
    let Used { reads, writes, read_bytes, written_bytes } = token.used;
    let state = match (expired, token.used == Used::default()) {
        (true, _) => "expired",
        (false, false) => "used",
        (false, true) => "issued",
    };
    TokenRow {
        token_id: token.id.get(),
        sdc_id: token.sdc.get(),
        volume_id: token.volume.get(),
        state: state.to_owned(),
        key_id: token.key.get(),
        issued_log_ms: token.issued.get(),
        expires_log_ms: token.expires.get(),
        from_byte: token.from.0,
        to_byte: token.to.0,
        device_id: token.plan.map_or(0, |plan| plan.device.get()),
        operation_id: token.plan.map_or(0, |plan| plan.operation.get()),
        r#use: Some(TokenUse {
            token_id: token.id.get(),
            reads,
            writes,
            read_bytes: read_bytes.get(),
            written_bytes: written_bytes.get(),
        }),
    }
}
