//! IO tokens: which client may use which volume until when. A token's record is created here, and the MDM's API layer
//! signs the token (safety rule S20).

use pflex_proto::{
    auth::io_token::Plan,
    ids::{
        ByteCount, ByteOffset, ChunkIndex, DeviceId, LogTime, OperationId, PgId, ProcessId, SdcId, TokenId, VolumeId,
    },
    sizes_and_chunk_to_pg::{CHUNK_SIZE, pg_of},
};

use crate::{
    command::{Answer, ErrorCode, proto},
    state::{
        apply::{CommandRejection, Context, Effect, done, validate},
        feature,
        limits::{MAX_BATCH, MAX_PER_IO_TOKENS, MAX_TOKENS, TOKEN_LIFETIME_MS, TOKEN_RETENTION_MS},
        model::{Access, IoToken, Link, Mapping, Pg, Registration, TokenMode, TokenUse, Volume},
        rows::config::ConfigRow,
    },
};

impl feature::Auth {
    /// Issues IO tokens for the volumes of an SDC (safety rule S20) and for its pending per-io operations (S21). Each
    /// is granted or refused individually.
    pub(in crate::state::apply) fn issue_tokens(&mut self, context: Context, issue: &proto::IssueTokens) -> Effect {
        let id = SdcId(issue.sdc_id);
        let object = format!("sdc {id}");
        let sdc = self.sdcs.get(id);
        let sdc = sdc.ok_or_else(|| CommandRejection::new(ErrorCode::NotFound, &object, "no client has this id"))?;
        let process = validate::process(&object, &issue.process_id)?;
        // Only the client's most recently registered process gets IO tokens, or two processes with one client id would
        // share their rights (safety rule S9).
        if let Some(host) = &sdc.nvme_host {
            if host.claim.as_ref().is_none_or(|claim| claim.process != issue.process_id) {
                return Err(CommandRejection::new(
                    ErrorCode::Stale,
                    object,
                    "the host now does its IO on another path",
                ));
            }
        } else if sdc.registration.as_ref().map_or(self.recovery().catalog_recovery().is_some(), Registration::is_void)
        {
            let what =
                "the cluster was restored from a backup, so the client gets no IO tokens until it registers again";
            return Err(CommandRejection::new(ErrorCode::Precondition, object, what));
        } else if sdc.registration.as_ref().is_none_or(|registration| registration.process != process) {
            let what = format!(
                "client process {process} is not the one that registered last, so it gets no IO tokens; register \
                 first"
            );
            return Err(CommandRejection::new(ErrorCode::Stale, object, what));
        }
        if !sdc.approved {
            return Err(CommandRejection::new(
                ErrorCode::Precondition,
                object,
                "it is not approved, so it gets no IO tokens; run `pflex sdc approve`",
            ));
        }
        let requested = issue.volume_ids.len() + issue.plans.len();
        if requested > MAX_BATCH {
            return Err(validate::limit(object, MAX_BATCH, "volumes and operations in one IO token request"));
        }
        if issue.plans.len() > MAX_PER_IO_TOKENS {
            return Err(validate::limit(object, MAX_PER_IO_TOKENS, "operations in one IO token request"));
        }
        let mut issued = proto::TokensIssued::default();
        for volume in &issue.volume_ids {
            match self.issue_token(context, (id, process), VolumeId(*volume), None) {
                Ok(token) => issued.token_ids.push(token.get()),
                Err(why) => issued.refused.push(proto::TokenRefusal { volume_id: *volume, why }),
            }
        }
        let planned = issue.plans.iter().map(|plan| {
            match self.issue_token(context, (id, process), VolumeId(plan.volume_id), Some(plan)) {
                Ok(token) => proto::PlannedToken { token_id: token.get(), why: String::new() },
                Err(why) => proto::PlannedToken { token_id: 0, why },
            }
        });
        issued.planned = planned.collect();
        // Prune old IO token records after issuing, because only granted requests add records.
        self.drop_old_tokens(context);
        Ok(Answer::TokensIssued(issued))
    }

    fn issue_token(
        &mut self,
        context: Context,
        (sdc, process): (SdcId, ProcessId),
        id: VolumeId,
        plan: Option<&proto::IoPlan>,
    ) -> Result<TokenId, String> {
        let volume = self.volumes.get(id).ok_or("there is no such volume")?;
        // A pool issues no IO tokens during a forced promotion: their holder might still reach the old primary (safety
        // rule S12).
        let frozen = self.pools.get(volume.pool).and_then(|pool| pool.frozen.keys().next());
        if let Some(index) = frozen {
            let pg = PgId { pool: volume.pool, index: *index };
            return Err(format!("placement group {pg} of its pool is frozen for a forced promotion"));
        }
        let mapping = self.mapping(id, sdc).ok_or("the volume is not mapped to this client")?;
        let key = self.cluster().ok_or("the cluster has no secret yet to sign IO tokens with")?.newest_key;
        let mut token = IoToken {
            id: self.counters().token.next(),
            key,
            sdc,
            process,
            volume: id,
            access: mapping.access,
            from: ByteOffset(0),
            to: ByteOffset(volume.size.get()),
            plan: None,
            volume_epoch: volume.epoch,
            issued: context.log_time,
            expires: LogTime(context.log_time.get() + TOKEN_LIFETIME_MS),
            mode: volume.token_mode,
            used: TokenUse::default(),
            link: Link::default(),
        };
        if let Some(wanted) = plan {
            token.plan = Some(self.check_per_io_request(volume, mapping, wanted)?);
            token.from = ByteOffset(wanted.from_byte);
            token.to = ByteOffset(wanted.to_byte);
            token.access = if wanted.write { Access::ReadWrite } else { Access::ReadOnly };
        }
        let mut chain = self.token_chain();
        token.link = token.link_after(chain.head);
        chain.head = token.link;
        let id = self.allocate_id(|counters| {
            counters.token = counters.token.next();
            counters.token
        });
        self.put(ConfigRow::TokenChain(chain));
        self.put(token);
        Ok(id)
    }

    /// Validates a per-io token request and returns the device and operation that the token is bound to.
    fn check_per_io_request(&self, volume: &Volume, mapping: &Mapping, wanted: &proto::IoPlan) -> Result<Plan, String> {
        if volume.token_mode != TokenMode::PerIo {
            return Err("the volume is in lease mode and needs no per-IO tokens".into());
        }
        let from = wanted.from_byte;
        let to = wanted.to_byte;
        let chunk = u64::from(CHUNK_SIZE);
        if from >= to || to > volume.size.get() || from / chunk != (to - 1) / chunk {
            return Err(format!("bytes {from} to {to} are not within one chunk of the volume"));
        }
        if wanted.write && mapping.access != Access::ReadWrite {
            return Err("the mapping is read-only, so the client cannot write to the volume".into());
        }
        let device = DeviceId(wanted.device_id);
        let device = self.devices.get(device).ok_or_else(|| format!("there is no device {device}"))?;
        let serves = |pg: &Pg| pg.has_replica_on(device.id);
        // The device must have a replica of the chunk, or a client could fill any device's table of used per-io tokens.
        if !self.pg_of_chunk(volume, ChunkIndex(from / chunk)).is_some_and(serves) {
            return Err(format!("device {} has no replica of the chunk that contains bytes {from} to {to}", device.id));
        }
        let operation = OperationId(if wanted.write { wanted.operation_id } else { 0 });
        Ok(Plan { device: device.id, incarnation: device.incarnation, operation })
    }

    fn pg_of_chunk(&self, volume: &Volume, chunk: ChunkIndex) -> Option<&Pg> {
        let pool = self.pools.get(volume.pool)?;
        self.pgs.get(PgId { pool: pool.id, index: pg_of(volume.vtree, chunk, pool.pg_count) })
    }

    /// Bounds the table of issued IO tokens (invariant I10): drops records past their retention time, and the oldest
    /// when there are too many. The hash chain's anchor advances with them, so the rest still verifies (S21).
    fn drop_old_tokens(&mut self, context: Context) {
        let excess = self.tokens.len().saturating_sub(MAX_TOKENS);
        let old: Vec<(TokenId, Link)> = self
            .tokens
            .values()
            .enumerate()
            .take_while(|(position, token)| {
                *position < excess || token.expires.get() + TOKEN_RETENTION_MS < context.log_time.get()
            })
            .map(|(_, token)| (token.id, token.link))
            .collect();
        if let Some((_, link)) = old.last() {
            let mut chain = self.token_chain();
            chain.anchor = *link;
            self.put(ConfigRow::TokenChain(chain));
        }
        for (id, _) in old {
            self.remove::<IoToken>(id);
        }
    }

    /// Adds the IO counts that an SDS reported to the records of the IO tokens used. Skips tokens whose record was
    /// dropped.
    pub(in crate::state::apply) fn ack_tokens(&mut self, ack: &proto::AckTokens) -> Effect {
        let object = format!("sds {}", ack.sds_id);
        if !self.sds.contains(ack.sds_id.into()) {
            return Err(CommandRejection::new(ErrorCode::NotFound, object, "no server has this id"));
        }
        if ack.uses.len() > MAX_BATCH {
            return Err(validate::limit(object, MAX_BATCH, "IO tokens in one acknowledgment"));
        }
        for more in &ack.uses {
            self.update::<IoToken>(TokenId(more.token_id), |token| {
                let used = &mut token.used;
                used.reads = used.reads.saturating_add(more.reads);
                used.writes = used.writes.saturating_add(more.writes);
                used.read_bytes = ByteCount(used.read_bytes.get().saturating_add(more.read_bytes));
                used.written_bytes = ByteCount(used.written_bytes.get().saturating_add(more.written_bytes));
            });
        }
        done(0_u64)
    }
}
