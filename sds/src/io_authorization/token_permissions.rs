//! Authorisation: what an IO token with a verified signature allows at a given time.

use pflex_common::{
    clock::MonotonicTime,
    grace::{Permit, Verdict},
    map::{Access, ClusterMap, VolumeInfo},
};
use pflex_proto::{
    auth::io_token::{IS_CHECKED, Rights, Token, TokenMode},
    data::{IoHeader, RefusalCode},
    ids::{ByteOffset, ClusterId, Member, OperationId, ProcessId, SdcId, VolumeId},
    sizes_and_chunk_to_pg::{CHUNK_SIZE, pg_of},
};

use super::{
    mdm_timestamp_freshness::LeaderTime,
    rejection_counters::{AdmissionError, TokenFault},
};

/// The inputs for authorising an IO request, other than its IO token.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AuthContext<'a> {
    /// The newest cluster map, against which the IO request is authorized.
    pub(crate) map: &'a ClusterMap,
    /// The newest timestamp from an MDM leader. `None` before the first: token expiry cannot be checked then, so no IO
    /// is admitted (safety rule S20).
    pub(crate) leader_time: Option<LeaderTime>,
    /// Which expired tokens are accepted, and the present time (safety rule S41).
    pub(crate) grace: Option<(&'a Permit, MonotonicTime)>,
}

impl AuthContext<'_> {
    /// Returns whether a token has expired, and has no attested grace.
    pub(crate) fn has_expired(self, token: &Token) -> bool {
        self.leader_time.is_some_and(|it| it.now() >= token.expires) && self.grace_of(token) != Verdict::Attested
    }

    fn grace_of(self, token: &Token) -> Verdict {
        match self.grace.zip(self.leader_time).filter(|_| token.mode != TokenMode::PerIo) {
            Some(((permit, now), leader_time)) => permit.judge(token.expires, leader_time.now(), now),
            None => Verdict::Over,
        }
    }
}

/// What a client's IO request wants to do.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum IoIntent {
    /// The client's request reads data, or queries whether any exists.
    Read,
    /// The client's request changes the volume's data.
    Write,
    /// The client's request makes earlier writes durable. It names a placement group and no range.
    Flush,
}

/// A client session's right to do IO: its IO token, with the signature already verified.
#[derive(Clone, Debug)]
pub(crate) struct Authorization {
    token: Token,
}

impl Authorization {
    /// Validates a token for a session of `sdc` in `process` on `volume`.
    ///
    /// # Errors
    /// If the token is for another client, volume or cluster, is expired or revoked, is too far ahead of this server's
    /// last MDM timestamp (see `mdm_timestamp_freshness`), or is a per-IO token.
    pub(crate) fn new(
        token: Token,
        cluster: ClusterId,
        sdc: SdcId,
        process: ProcessId,
        volume: VolumeId,
        now: AuthContext<'_>,
    ) -> Result<Self, AdmissionError> {
        if token.plan.is_some() {
            let what = format!("token {}: a per-IO token cannot open an IO session", token.id);
            return Err(AdmissionError::bad_token(TokenFault::Foreign, RefusalCode::NotAllowed, what));
        }
        Self::validate(token, cluster, (sdc, process), volume, now)
    }

    /// Validates a per-IO token that was presented in the session authorised by `session` (safety rule S21).
    ///
    /// # Errors
    /// As [`Self::new`], and if the token is for another operation, device or incarnation.
    pub(crate) fn for_operation(
        token: Token,
        session: &Self,
        own: Member,
        operation: OperationId,
        now: AuthContext<'_>,
    ) -> Result<Self, AdmissionError> {
        let owner = &session.token;
        let id = token.id;
        let no = |what: &str| {
            Err(AdmissionError::bad_token(
                TokenFault::Foreign,
                RefusalCode::NotAllowed,
                format!("IO token {id}: {what}"),
            ))
        };
        let Some(plan) = token.plan else { return no("not a per-IO token") };
        if plan.device != own.device {
            return no("issued for another device");
        }
        if plan.operation != operation {
            return no("issued for another operation");
        }
        if plan.incarnation != own.incarnation {
            // The per-IO token was issued before the MDM knew that the device had been reopened; the next one will be
            // valid. Return a retryable error, so that the client keeps its session token, which is still good.
            return Err((
                RefusalCode::NotReady,
                format!("IO token {id} was issued for another incarnation of the device (it has restarted)"),
            )
                .into());
        }
        Self::validate(token, owner.cluster, (owner.sdc, owner.process), owner.volume, now)
    }

    fn validate(
        token: Token,
        cluster: ClusterId,
        (sdc, process): (SdcId, ProcessId),
        volume: VolumeId,
        now: AuthContext<'_>,
    ) -> Result<Self, AdmissionError> {
        let no = |what: &str| {
            Err(AdmissionError::bad_token(
                TokenFault::Foreign,
                RefusalCode::NotAllowed,
                format!("IO token {}: {what}", token.id),
            ))
        };
        if token.cluster != cluster {
            return no("issued by another cluster");
        }
        if token.sdc != sdc || token.process != process {
            return no("issued to another client or process");
        }
        if token.volume != volume {
            return no("issued for another volume");
        }
        let authorization = Self { token };
        authorization.check_valid(now)?;
        let has_grace = now.grace_of(&authorization.token) == Verdict::Attested;
        now.leader_time.map_or(Ok(()), |leader_time| leader_time.check_fresh(&authorization.token, has_grace))?;
        Ok(authorization)
    }

    /// Returns the IO token on which this authorisation rests.
    pub(crate) const fn token(&self) -> &Token {
        &self.token
    }

    /// Checks that the token is neither expired nor revoked by a higher volume epoch (safety rule S20). Returns its
    /// volume.
    ///
    /// # Errors
    /// If the token is expired or revoked, or this server cannot tell.
    pub(crate) fn check_valid<'a>(&self, now: AuthContext<'a>) -> Result<&'a VolumeInfo, AdmissionError> {
        let Some(leader_time) = now.leader_time else {
            let why = "cannot check IO token expiry: this server has not reached an MDM leader since it started";
            return Err((RefusalCode::NotReady, why.into()).into());
        };
        let id = self.token.id;
        if leader_time.now() >= self.token.expires {
            match now.grace_of(&self.token) {
                Verdict::Attested => {}
                // The client keeps its token and retries.
                Verdict::Unattested => {
                    let why = "this server hears no MDM leader, and reaches too few servers to use the grace";
                    return Err((RefusalCode::NotReady, why.into()).into());
                }
                Verdict::Over => {
                    let why = format!("IO token {id} expired");
                    return Err(AdmissionError::bad_token(TokenFault::Expired, RefusalCode::TokenExpired, why));
                }
            }
        }
        let Some(volume) = now.map.volumes.get(&self.token.volume) else {
            // The volume was deleted, or is newer than this server's cluster map. Either way the client fetches a new
            // IO token.
            return Err((
                RefusalCode::TokenExpired,
                format!("volume {} is not in this server's cluster map", self.token.volume),
            )
                .into());
        };
        if volume.epoch > self.token.volume_epoch {
            return Err(AdmissionError::bad_token(
                TokenFault::Revoked,
                RefusalCode::TokenExpired,
                format!("IO token {id} was revoked"),
            ));
        }
        if volume.epoch < self.token.volume_epoch {
            return Err((
                RefusalCode::NotReady,
                "this server's cluster map does not have the volume's new epoch yet, which the IO token names".into(),
            )
                .into());
        }
        Ok(volume)
    }

    /// Checks that the token allows this IO at this time.
    ///
    /// # Errors
    /// The reason for rejecting the IO.
    pub(crate) fn check_io(&self, io: &IoHeader, intent: IoIntent, now: AuthContext<'_>) -> Result<(), AdmissionError> {
        if !IS_CHECKED {
            return Ok(());
        }
        let volume = self.check_valid(now)?;
        if io.volume != self.token.volume {
            let why = "the IO session was opened for another volume than the request names";
            return Err(AdmissionError::bad_token(TokenFault::Foreign, RefusalCode::NotAllowed, why));
        }
        if !self.matches_io(io, intent) {
            let why = format!("IO token {} was issued for another operation", self.token.id);
            return Err(AdmissionError::bad_token(TokenFault::Foreign, RefusalCode::NotAllowed, why));
        }
        Ok(self.check_scope(volume, io, intent, now)?)
    }

    /// Returns whether a per-IO token matches this IO's range and direction (safety rule S21). Always true for session
    /// tokens.
    fn matches_io(&self, io: &IoHeader, intent: IoIntent) -> bool {
        let from = u128::from(io.chunk.index.0) * u128::from(CHUNK_SIZE) + u128::from(io.offset);
        let range = (from, from + u128::from(io.length));
        let named = (u128::from(self.token.from.0), u128::from(self.token.to.0));
        let reads = self.token.rights == Rights::Read;
        self.token.plan.is_none() || (named == range && reads == (intent == IoIntent::Read))
    }

    /// Checks the IO's access mode, range and placement against a valid token and its volume.
    fn check_scope(
        &self,
        volume: &VolumeInfo,
        io: &IoHeader,
        intent: IoIntent,
        now: AuthContext<'_>,
    ) -> Result<(), (RefusalCode, String)> {
        if intent == IoIntent::Write && self.token.rights != Rights::ReadWrite {
            return Err((
                RefusalCode::NotAllowed,
                "the mapping is read-only, so this client cannot write to the volume".into(),
            ));
        }
        // Revoking access raises the volume's epoch, and this token's epoch equals the one in the cluster map. So if
        // the token names a mapping or size that the map lacks, nothing was revoked: the map is out of date.
        let behind = |what| Err((RefusalCode::NotReady, format!("this server's cluster map does not have {what} yet")));
        let mapped_rw = volume.mapping(self.token.sdc).is_some_and(|mapping| mapping.access == Access::ReadWrite);
        if intent == IoIntent::Write && !mapped_rw {
            return behind("the read-write mapping");
        }
        if intent == IoIntent::Flush {
            return if (io.offset, io.length) != (0, 0) {
                Err((RefusalCode::BadRange, "a flush request must not have a byte range".into()))
            } else if io.pg.pool != volume.pool && volume.layers.is_plain() {
                // A volume with snapshot layers may have moved to another pool, and its client may still need to flush
                // its writes in the old one (safety rule S14).
                Err((
                    RefusalCode::BadRequest,
                    format!("placement group {} belongs to another pool than the volume", io.pg),
                ))
            } else {
                Ok(())
            };
        }
        if self.token.mode == TokenMode::PerIo && self.token.plan.is_none() {
            let what = "the volume is in per-io mode: each operation needs its own IO token";
            return Err((RefusalCode::NoOperationToken, what.into()));
        }
        if !io.range_is_valid() {
            return Err((RefusalCode::BadRange, format!("range {}+{} is not inside a chunk", io.offset, io.length)));
        }
        let from =
            io.chunk.index.0.checked_mul(u64::from(CHUNK_SIZE)).and_then(|start| start.checked_add(io.offset.into()));
        let to = from.and_then(|from| from.checked_add(io.length.into()));
        let (Some(from), Some(to)) = (from, to) else {
            return Err((RefusalCode::BadRange, "the offset exceeds the maximum volume size".into()));
        };
        if to > volume.size.0 && to <= self.token.to.0 {
            return behind("the volume's new size");
        }
        if to > volume.size.0 {
            return Err((RefusalCode::BadRange, format!("bytes {from}..{to} are beyond the end of the volume")));
        }
        if ByteOffset(from) < self.token.from || ByteOffset(to) > self.token.to {
            // The volume has grown since the IO token was issued; a newer token covers the range.
            return Err((
                RefusalCode::TokenExpired,
                format!("IO token {} does not cover bytes {from}..{to}", self.token.id),
            ));
        }
        if io.chunk.vtree != volume.vtree && !volume.layers.is_plain() {
            return Err((
                RefusalCode::NotReady,
                "the volume has moved to another pool; the client or this server has an outdated cluster map".into(),
            ));
        }
        if io.chunk.vtree != volume.vtree || io.chunk.layer != volume.layer {
            return Err((RefusalCode::BadRequest, "the requested chunk does not belong to this volume".into()));
        }
        let here = now.map.pg_of(volume, io.chunk.index);
        if here != Some(io.pg) && may_map_to_pg(volume, io) {
            // Either the client or this server does not know of a PG split yet (safety rule S25).
            return Err((
                RefusalCode::WrongEpoch,
                format!("chunk {} is in another placement group after a PG split", io.chunk),
            ));
        }
        if here != Some(io.pg) {
            return Err((RefusalCode::BadRequest, format!("chunk {} is not in placement group {}", io.chunk, io.pg)));
        }
        Ok(())
    }
}

/// Returns whether the IO's chunk would belong to the PG that the IO names if the pool had another PG count, as before
/// or after a PG split.
fn may_map_to_pg(volume: &VolumeInfo, io: &IoHeader) -> bool {
    let mut counts = (0..32).map(|exponent| 1 << exponent);
    io.pg.pool == volume.pool && counts.any(|count| pg_of(volume.vtree, io.chunk.index, count) == io.pg.index)
}

#[cfg(test)]
pub(super) mod tests {
    use pflex_proto::{
        ids::{ChunkId, ChunkIndex, Epoch, KeyId, LayerId, LogTime, SessionId, TokenId, VolumeEpoch, VtreeId},
        pb,
    };

    use super::*;

    pub(crate) fn map(volume_epoch: u64) -> ClusterMap {
        map_with(volume_message(volume_epoch))
    }

    fn volume_message(volume_epoch: u64) -> pb::Volume {
        let mapping = pb::Mapping { sdc_id: 3, access: pb::Access::ReadWrite.into(), ..Default::default() };
        pb::Volume {
            id: 1,
            name: "v".into(),
            pool_id: 1,
            size_bytes: 8 << 20,
            vtree_id: 1,
            epoch: volume_epoch,
            mappings: vec![mapping],
            ..Default::default()
        }
    }

    fn map_with(volume: pb::Volume) -> ClusterMap {
        ClusterMap::from_full(pb::ClusterMap {
            cluster_id: vec![9; 16],
            revision: 1,
            pools: vec![pb::Pool { id: 1, pg_count: 1, copies: 2, ..Default::default() }],
            volumes: vec![volume],
            ..Default::default()
        })
        .unwrap()
    }

    pub(crate) fn token() -> Token {
        Token {
            cluster: ClusterId::from_bytes([9; 16]),
            key: KeyId(1),
            id: TokenId(5),
            sdc: SdcId(3),
            process: ProcessId::from_bytes([1; 16]),
            volume: VolumeId(1),
            rights: Rights::ReadWrite,
            from: ByteOffset(0),
            to: ByteOffset(8 << 20),
            volume_epoch: VolumeEpoch(1),
            issued: LogTime(0),
            expires: LogTime(60_000),
            mode: TokenMode::Lease,
            plan: None,
        }
    }

    pub(crate) fn authorization() -> Authorization {
        Authorization { token: token() }
    }

    fn io(chunk: u64, offset: u32, length: u32) -> IoHeader {
        IoHeader {
            session: SessionId(1),
            session_sequence: 1,
            volume: VolumeId(1),
            pg: pflex_proto::ids::PgId { pool: pflex_proto::ids::PoolId(1), index: Default::default() },
            epoch: Epoch(1),
            chunk: ChunkId { vtree: VtreeId(1), layer: LayerId(0), index: ChunkIndex(chunk) },
            offset,
            length,
        }
    }

    fn check(token: Token, map: &ClusterMap, at: Option<u64>, io: &IoHeader, writes: bool) -> Option<RefusalCode> {
        let leader_time = at.map(|at| LeaderTime { stamp: LogTime(at), age: std::time::Duration::ZERO });
        let now = AuthContext { map, leader_time, grace: None };
        let authorization =
            Authorization::new(token, map.cluster, SdcId(3), ProcessId::from_bytes([1; 16]), VolumeId(1), now);
        let intent = if writes { IoIntent::Write } else { IoIntent::Read };
        authorization
            .and_then(|authorization| authorization.check_io(io, intent, now))
            .err()
            .map(|refused| refused.code)
    }

    #[test]
    fn an_expired_token_has_the_grace_unless_it_is_revoked_foreign_or_for_single_operations() {
        use std::time::Duration;

        use pflex_common::grace::{Attester, Terms};
        use pflex_proto::ids::{ClusterGeneration, Revision, SdsId};

        let at = |seconds| MonotonicTime::from_start(Duration::from_secs(seconds));
        let mut attester = Attester::new(SdsId(1), ClusterGeneration(1));
        let terms = Terms { revision: Revision(1), length: Duration::from_secs(900), attesters: vec![SdsId(1)] };
        attester.observe(token().issued, terms);
        let permit = attester.permit(at(600));
        let open = |token: Token, epoch, process, seconds| {
            let leader_time = Some(LeaderTime { stamp: token.issued, age: Duration::from_secs(seconds) });
            let now = AuthContext { map: &map(epoch), leader_time, grace: Some((&permit, at(seconds))) };
            let cluster = token.cluster;
            let sdc = token.sdc;
            let volume = token.volume;
            Authorization::new(token, cluster, sdc, process, volume, now).err().map(|refused| refused.code)
        };
        let own = token().process;
        let has_expired = |seconds| {
            let leader_time = Some(LeaderTime { stamp: token().issued, age: Duration::from_secs(seconds) });
            AuthContext { map: &map(1), leader_time, grace: Some((&permit, at(seconds))) }.has_expired(&token())
        };
        assert_eq!([600, 610].map(has_expired), [false, true]);
        assert_eq!(open(token(), 1, own, 600), None);
        assert_eq!(open(token(), 1, own, 610), Some(RefusalCode::NotReady), "the attestation has run out");
        assert_eq!(open(token(), 1, own, 1_000), Some(RefusalCode::TokenExpired));
        assert_eq!(open(token(), 2, own, 600), Some(RefusalCode::TokenExpired));
        assert_eq!(open(token(), 1, ProcessId::from_bytes([7; 16]), 600), Some(RefusalCode::NotAllowed));
        assert_eq!(open(Token { mode: TokenMode::PerIo, ..token() }, 1, own, 600), Some(RefusalCode::TokenExpired));
    }

    #[test]
    fn a_flush_names_a_placement_group_and_no_range() {
        let map = map(1);
        let leader_time = Some(LeaderTime { stamp: LogTime(10), age: std::time::Duration::ZERO });
        let now = AuthContext { map: &map, leader_time, grace: None };
        let flush = IoHeader { chunk: ChunkId::default(), ..io(0, 0, 0) };
        let allowed = |io| authorization().check_io(&io, IoIntent::Flush, now).map_err(|refused| refused.code);
        assert_eq!(allowed(flush), Ok(()));
        assert_eq!(allowed(IoHeader { length: 1, ..flush }), Err(RefusalCode::BadRange));
        assert_eq!(allowed(IoHeader { pg: Default::default(), ..flush }), Err(RefusalCode::BadRequest));
        assert_eq!(allowed(IoHeader { volume: VolumeId(2), ..flush }), Err(RefusalCode::NotAllowed));
        let read = authorization().check_io(&flush, IoIntent::Read, now).map_err(|refused| refused.code);
        assert_eq!(read, Err(RefusalCode::BadRange), "only a flush may have no range");
    }

    #[test]
    fn a_token_from_before_the_volume_grew_is_outdated_not_out_of_range() {
        let small = Token { to: ByteOffset(4 << 20), ..token() };
        assert_eq!(check(small.clone(), &map(1), Some(10), &io(3, 0, 4096), true), None);
        assert_eq!(check(small, &map(1), Some(10), &io(4, 0, 4096), true), Some(RefusalCode::TokenExpired));
    }

    #[test]
    fn a_token_newer_than_the_map_is_retried_not_rejected() {
        let unmapped = |mappings| {
            let volume = pb::Volume { mappings, ..volume_message(1) };
            map_with(volume)
        };
        let read_only = pb::Mapping { sdc_id: 3, access: pb::Access::ReadOnly.into(), ..Default::default() };
        for map in [unmapped(vec![]), unmapped(vec![read_only])] {
            assert_eq!(check(token(), &map, Some(10), &io(0, 0, 4096), true), Some(RefusalCode::NotReady));
        }
        let grown = Token { to: ByteOffset(16 << 20), ..token() };
        assert_eq!(check(grown.clone(), &map(1), Some(10), &io(8, 0, 4096), true), Some(RefusalCode::NotReady));
        assert_eq!(check(grown, &map(1), Some(10), &io(16, 0, 4096), true), Some(RefusalCode::BadRange));
    }

    #[test]
    fn a_valid_token_allows_what_it_names_and_nothing_else() {
        let map = map(1);
        assert_eq!(check(token(), &map, Some(10), &io(0, 0, 4096), true), None);
        let cases = [
            (io(8, 0, 4096), RefusalCode::BadRange),
            (io(7, 1 << 20, 1), RefusalCode::BadRange),
            (io(u64::MAX, 0, 1), RefusalCode::BadRange),
            (IoHeader { volume: VolumeId(2), ..io(0, 0, 1) }, RefusalCode::NotAllowed),
            (IoHeader { pg: Default::default(), ..io(0, 0, 1) }, RefusalCode::BadRequest),
        ];
        for (io, code) in cases {
            assert_eq!(check(token(), &map, Some(10), &io, true), Some(code), "{io:?}");
        }
    }

    #[test]
    fn expiry_revocation_and_unknown_time_are_checked() {
        let io = io(0, 0, 4096);
        assert_eq!(check(token(), &map(1), None, &io, false), Some(RefusalCode::NotReady));
        assert_eq!(check(token(), &map(1), Some(60_000), &io, false), Some(RefusalCode::TokenExpired));
        assert_eq!(check(token(), &map(2), Some(10), &io, false), Some(RefusalCode::TokenExpired));
        assert_eq!(check(token(), &map(0), Some(10), &io, false), Some(RefusalCode::NotReady));
    }

    #[test]
    fn rights_and_owner_are_checked() {
        let read_only = Token { rights: Rights::Read, ..token() };
        assert_eq!(check(read_only.clone(), &map(1), Some(1), &io(0, 0, 1), false), None);
        assert_eq!(check(read_only, &map(1), Some(1), &io(0, 0, 1), true), Some(RefusalCode::NotAllowed));
        for foreign in [
            Token { sdc: SdcId(4), ..token() },
            Token { process: ProcessId::from_bytes([2; 16]), ..token() },
            Token { volume: VolumeId(7), ..token() },
            Token { cluster: ClusterId::from_bytes([8; 16]), ..token() },
        ] {
            assert_eq!(check(foreign, &map(1), Some(1), &io(0, 0, 1), false), Some(RefusalCode::NotAllowed));
        }
    }
}
