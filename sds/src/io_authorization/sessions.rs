//! The open IO sessions of one device. A client opens one per volume by presenting an IO token.

use pflex_common::fast_map::FastMap;
use pflex_proto::{
    auth::io_token::{self, Secret, SessionKey, TokenError},
    data::{IoHeader, OpenSession, RefusalCode},
    ids::{ClusterId, Generation, Member, OperationId, ProcessId, SdcId, SessionId, VolumeId},
};

use super::{
    rejection_counters::{AdmissionError, TokenFault},
    single_use_tokens::UsedTokens,
    stale_session_fencing::{Generations, Superseded},
    token_permissions::{AuthContext, Authorization, IoIntent},
};

/// Maximum sessions per connection. An SDC has one for each volume it uses.
const MAX_SESSIONS_PER_CONNECTION: usize = 8192;

/// The id of a data-plane connection of this device; never reused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(crate) struct ConnectionId(pub(crate) u64);

/// Session ids are unique across connections, but a session is valid only on its own connection.
type ScopedSessionId = (ConnectionId, SessionId);

#[derive(Debug)]
struct Session {
    sdc: SdcId,
    volume: VolumeId,
    generation: Generation,
    authorization: Authorization,
    key: SessionKey,
    last_sequence: u64,
    /// The older IO session that this one renews. It is closed when the first request arrives in this one.
    replaces: Option<SessionId>,
}

/// The result of opening a client's IO session.
#[derive(Debug)]
pub(crate) struct OpenedSession {
    pub(crate) session: SessionId,
    /// Set if the new session fences older sessions of this client and volume. Their queued requests must be ordered or
    /// discarded before the client is told that the session is open (safety rule S9).
    pub(crate) supersedes: Option<(SdcId, VolumeId)>,
}

/// The open client IO sessions of one device.
#[derive(Debug)]
pub(crate) struct Sessions {
    cluster: ClusterId,
    own: Member,
    secrets: Vec<Secret>,
    open: FastMap<ScopedSessionId, Session>,
    generations: Generations,
    used: UsedTokens,
    next: SessionId,
}

impl Sessions {
    pub(crate) fn new(cluster: ClusterId, own: Member) -> Self {
        Self {
            cluster,
            own,
            secrets: Vec::new(),
            open: FastMap::default(),
            generations: Generations::default(),
            used: UsedTokens::default(),
            next: SessionId(1),
        }
    }

    /// Installs the secrets from the MDM with which IO tokens are verified.
    pub(crate) fn set_secrets(&mut self, secrets: Vec<Secret>) {
        self.secrets = secrets;
    }

    /// Opens a session for the `sdc` and `process` named in the handshake. `nonce` must be fresh and random.
    ///
    /// # Errors
    /// The reason for the rejection. An unknown signing key gives `NotReady`, because the keys are being fetched
    /// (safety rule S21).
    pub(crate) fn open(
        &mut self,
        connection: ConnectionId,
        (sdc, process): (SdcId, ProcessId),
        request: &OpenSession,
        nonce: &[u8; 16],
        now: AuthContext<'_>,
    ) -> Result<OpenedSession, AdmissionError> {
        let (token, token_key) =
            io_token::verify(&request.token, &self.secrets).map_err(|error| verification_error(&error))?;
        let authorization = Authorization::new(token, self.cluster, sdc, process, request.volume, now)?;
        if request.generation.process != process {
            let why = "cannot open the IO session: its generation number belongs to another client process";
            return Err(AdmissionError::bad_token(TokenFault::Foreign, RefusalCode::NotAuthentic, why));
        }
        if let Some(old) = request.renews {
            let known = self.open.get(&(connection, old));
            let same =
                known.is_some_and(|known| (known.volume, known.generation) == (request.volume, request.generation));
            if !same {
                return Err((RefusalCode::NoSession, format!("there is no IO session {old} to renew")).into());
            }
        }
        if self.open.keys().filter(|(owner, _)| *owner == connection).count() >= MAX_SESSIONS_PER_CONNECTION {
            return Err((RefusalCode::Busy, "too many IO sessions on this connection".into()).into());
        }
        let retires = self.generations.open(sdc, request.volume, request.generation).map_err(|Superseded| {
            (RefusalCode::StaleGeneration, "this client has opened a newer IO session for the volume".into())
        })?;
        if retires {
            self.open.retain(|_, session| (session.sdc, session.volume) != (sdc, request.volume));
        }
        let session = self.next;
        self.next = session.next();
        let opened = Session {
            sdc,
            volume: request.volume,
            generation: request.generation,
            authorization,
            key: token_key.session_key(nonce, &request.generation, self.own.device),
            last_sequence: 0,
            replaces: request.renews,
        };
        self.open.insert((connection, session), opened);
        Ok(OpenedSession { session, supersedes: retires.then_some((sdc, request.volume)) })
    }

    /// Admits a request that is authentic, in sequence, of the newest generation, and allowed by its token.
    /// `verify_mac` verifies the request's MAC under the given key. `attached_token` is the per-IO token and operation
    /// id, if any (safety rule S21). Returns the SDC and the authorisation used.
    ///
    /// # Errors
    /// The reason for the rejection.
    pub(crate) fn admit(
        &mut self,
        connection: ConnectionId,
        io: &IoHeader,
        intent: IoIntent,
        attached_token: Option<(&[u8], OperationId)>,
        verify_mac: impl FnOnce(&SessionKey) -> bool,
        now: AuthContext<'_>,
    ) -> Result<(SdcId, Authorization), AdmissionError> {
        let no_session = || (RefusalCode::NoSession, format!("there is no IO session {}", io.session));
        let session = self.open.get_mut(&(connection, io.session)).ok_or_else(no_session)?;
        if !verify_mac(&session.key) {
            let why = "the IO request's MAC does not match its session key";
            return Err(AdmissionError::bad_token(TokenFault::Forged, RefusalCode::NotAuthentic, why));
        }
        if io.session_sequence <= session.last_sequence {
            let why = "replayed request: its sequence number was already used";
            return Err(AdmissionError::bad_token(TokenFault::Replayed, RefusalCode::NotAuthentic, why));
        }
        session.last_sequence = io.session_sequence;
        if !self.generations.is_newest(session.sdc, session.volume, session.generation) {
            return Err((
                RefusalCode::StaleGeneration,
                "this IO session was superseded by a newer one of the same client".into(),
            )
                .into());
        }
        let authorization = match attached_token {
            None => session.authorization.clone(),
            Some((signed, operation)) => {
                let (token, _) = io_token::verify(signed, &self.secrets).map_err(|error| verification_error(&error))?;
                Authorization::for_operation(token, &session.authorization, self.own, operation, now)?
            }
        };
        authorization.check_io(io, intent, now)?;
        if attached_token.is_some() {
            self.used.mark_used(authorization.token(), now.leader_time)?;
        }
        let admitted = (session.sdc, authorization);
        if let Some(old) = session.replaces.take() {
            self.open.remove(&(connection, old));
        }
        Ok(admitted)
    }

    /// Returns whether the session is open on this connection. That authorises nothing.
    pub(crate) fn is_open(&self, connection: ConnectionId, session: SessionId) -> bool {
        self.open.contains_key(&(connection, session))
    }

    /// Drops the client sessions and session generations of deleted volumes.
    pub(crate) fn forget_volumes(&mut self, deleted: &impl Fn(VolumeId) -> bool) {
        self.open.retain(|_, session| !deleted(session.volume));
        self.generations.forget_volumes(deleted);
    }

    /// Closes all client IO sessions of a data-plane connection.
    pub(crate) fn close(&mut self, connection: ConnectionId) {
        self.open.retain(|(owner, _), _| *owner != connection);
    }
}

fn verification_error(error: &TokenError) -> AdmissionError {
    let (fault, code) = match error {
        TokenError::UnknownKey(_) => (TokenFault::UnknownKey, RefusalCode::NotReady),
        TokenError::Malformed(_) | TokenError::BadSignature => (TokenFault::Forged, RefusalCode::NotAuthentic),
    };
    AdmissionError::bad_token(fault, code, error.to_string())
}

#[cfg(test)]
mod tests {
    use pflex_proto::{
        auth::io_token::{Plan, Rights, Token, TokenKey, TokenMode},
        ids::{
            ByteOffset, ChunkId, ChunkIndex, DeviceId, Epoch, Incarnation, KeyId, LayerId, LogTime, PgId, PoolId,
            SdsId, TokenId, VtreeId,
        },
    };

    use super::*;
    use crate::io_authorization::{
        mdm_timestamp_freshness::LeaderTime,
        token_permissions::tests::{map, token},
    };

    const CONNECTION: ConnectionId = ConnectionId(1);
    const OWN: Member = Member { device: DeviceId(1), sds: SdsId(1), incarnation: Incarnation(4) };
    const LEADER_TIME: LeaderTime = LeaderTime { stamp: LogTime(1), age: std::time::Duration::ZERO };

    fn process() -> ProcessId {
        ProcessId::from_bytes([1; 16])
    }

    fn secret() -> Secret {
        Secret::new(KeyId(1), &[5; 32])
    }

    fn request(counter: u64) -> (OpenSession, TokenKey) {
        let (token, key) = secret().sign(&token());
        let generation = Generation { boot: 1, counter, process: process() };
        (OpenSession { volume: VolumeId(1), generation, token, renews: None }, key)
    }

    fn io(session: SessionId, session_sequence: u64) -> IoHeader {
        IoHeader {
            session,
            session_sequence,
            volume: VolumeId(1),
            pg: PgId { pool: PoolId(1), index: Default::default() },
            epoch: Epoch(1),
            chunk: ChunkId { vtree: VtreeId(1), layer: LayerId(0), index: ChunkIndex(0) },
            offset: 0,
            length: 4096,
        }
    }

    #[test]
    fn a_request_is_admitted_once_under_its_own_session() {
        let map = map(1);
        let now = AuthContext { map: &map, leader_time: Some(LEADER_TIME), grace: None };
        let mut sessions = Sessions::new(map.cluster, OWN);
        let (open, _) = request(1);
        let refused = sessions.open(CONNECTION, (SdcId(3), process()), &open, &[0; 16], now).unwrap_err();
        assert_eq!(refused.code, RefusalCode::NotReady, "the signing key is not known yet");
        assert_eq!(refused.fault, Some(TokenFault::UnknownKey));
        sessions.set_secrets(vec![secret()]);
        let opened = sessions.open(CONNECTION, (SdcId(3), process()), &open, &[0; 16], now).unwrap();
        let io = io(opened.session, 1);
        let mut admit = |connection, authentic| {
            let admitted = sessions.admit(connection, &io, IoIntent::Write, None, |_| authentic, now);
            admitted.map(|(sdc, _)| sdc).map_err(|refused| (refused.code, refused.fault))
        };
        assert_eq!(admit(ConnectionId(2), true), Err((RefusalCode::NoSession, None)), "another connection");
        assert_eq!(admit(CONNECTION, false), Err((RefusalCode::NotAuthentic, Some(TokenFault::Forged))));
        assert_eq!(admit(CONNECTION, true), Ok(SdcId(3)));
        assert_eq!(admit(CONNECTION, true), Err((RefusalCode::NotAuthentic, Some(TokenFault::Replayed))), "replayed");
    }

    #[test]
    fn a_newer_generation_ends_older_sessions() {
        let map = map(1);
        let now = AuthContext { map: &map, leader_time: Some(LEADER_TIME), grace: None };
        let mut sessions = Sessions::new(map.cluster, OWN);
        sessions.set_secrets(vec![secret()]);
        let old = sessions.open(CONNECTION, (SdcId(3), process()), &request(1).0, &[0; 16], now).unwrap();
        let new = sessions.open(ConnectionId(2), (SdcId(3), process()), &request(2).0, &[1; 16], now).unwrap();
        assert_eq!(new.supersedes, Some((SdcId(3), VolumeId(1))));
        let late = sessions.admit(CONNECTION, &io(old.session, 1), IoIntent::Write, None, |_| true, now).unwrap_err();
        assert_eq!((late.code, late.fault), (RefusalCode::NoSession, None));
        let reopened = sessions.open(CONNECTION, (SdcId(3), process()), &request(1).0, &[2; 16], now).unwrap_err();
        assert_eq!(
            (reopened.code, reopened.fault),
            (RefusalCode::StaleGeneration, None),
            "a superseded session does not count as a bad token"
        );
    }

    #[test]
    fn a_replaced_session_lasts_until_the_first_request_in_the_new_one() {
        let map = map(1);
        let now = AuthContext { map: &map, leader_time: Some(LEADER_TIME), grace: None };
        let mut sessions = Sessions::new(map.cluster, OWN);
        sessions.set_secrets(vec![secret()]);
        let (mut open, _) = request(1);
        let first = sessions.open(CONNECTION, (SdcId(3), process()), &open, &[0; 16], now).unwrap().session;
        open.renews = Some(first);
        let second = sessions.open(CONNECTION, (SdcId(3), process()), &open, &[1; 16], now).unwrap();
        assert_eq!(second.supersedes, None);
        let mut admit = |session, sequence| {
            let admitted = sessions.admit(CONNECTION, &io(session, sequence), IoIntent::Write, None, |_| true, now);
            admitted.map(|(sdc, _)| sdc).map_err(|refused| refused.code)
        };
        assert_eq!(admit(first, 1), Ok(SdcId(3)), "sent before the new session was known");
        assert_eq!(admit(second.session, 1), Ok(SdcId(3)));
        assert_eq!(admit(first, 2), Err(RefusalCode::NoSession));
    }

    #[test]
    fn in_per_io_mode_each_request_needs_its_own_single_use_token() {
        let map = map(1);
        let now = AuthContext { map: &map, leader_time: Some(LEADER_TIME), grace: None };
        let mut sessions = Sessions::new(map.cluster, OWN);
        sessions.set_secrets(vec![secret()]);
        let (mut request, _) = request(1);
        let per_io = Token { mode: TokenMode::PerIo, ..token() };
        request.token = secret().sign(&per_io).0;
        let opened = sessions.open(CONNECTION, (SdcId(3), process()), &request, &[0; 16], now).unwrap();
        let plan = Plan { device: OWN.device, incarnation: OWN.incarnation, operation: OperationId(7) };
        let write = Token { id: TokenId(9), to: ByteOffset(4096), plan: Some(plan), ..per_io.clone() };
        let read = Token { id: TokenId(10), rights: Rights::Read, ..write.clone() };
        let mut sequence = 0;
        let mut admit_io = |sessions: &mut Sessions, token: Option<&Token>, intent| {
            sequence += 1;
            let signed = token.map(|token| secret().sign(token).0);
            let attached_token = signed.as_deref().map(|signed| (signed, OperationId(7)));
            let admitted =
                sessions.admit(CONNECTION, &io(opened.session, sequence), intent, attached_token, |_| true, now);
            admitted.map(|(_, authorization)| authorization.token().id).map_err(|refused| refused.code)
        };
        assert_eq!(admit_io(&mut sessions, None, IoIntent::Write), Err(RefusalCode::NoOperationToken));
        assert_eq!(
            admit_io(&mut sessions, Some(&per_io), IoIntent::Write),
            Err(RefusalCode::NotAllowed),
            "the session token is not a per-IO token"
        );
        let wrong = |token: Token| (token, RefusalCode::NotAllowed);
        let with = |plan| Token { plan: Some(plan), ..write.clone() };
        for (token, code) in [
            wrong(Token { to: ByteOffset(8192), ..write.clone() }),
            wrong(Token { sdc: SdcId(4), ..write.clone() }),
            wrong(Token { volume: VolumeId(2), ..write.clone() }),
            wrong(read.clone()),
            wrong(with(Plan { operation: OperationId(8), ..plan })),
            wrong(with(Plan { device: DeviceId(2), ..plan })),
            (with(Plan { incarnation: Incarnation(3), ..plan }), RefusalCode::NotReady),
            (Token { expires: LogTime(1), ..write.clone() }, RefusalCode::TokenExpired),
        ] {
            assert_eq!(admit_io(&mut sessions, Some(&token), IoIntent::Write), Err(code), "{token:?}");
        }
        assert_eq!(admit_io(&mut sessions, Some(&write), IoIntent::Write), Ok(TokenId(9)));
        assert_eq!(
            admit_io(&mut sessions, Some(&write), IoIntent::Write),
            Err(RefusalCode::NotAllowed),
            "the token was already used"
        );
        assert_eq!(admit_io(&mut sessions, Some(&write), IoIntent::Read), Err(RefusalCode::NotAllowed));
        assert_eq!(admit_io(&mut sessions, Some(&read), IoIntent::Read), Ok(TokenId(10)));
        let forged = [secret().sign(&read).0, vec![0]].concat();
        let attached_token = Some((&forged[..], OperationId(7)));
        let refused =
            sessions.admit(CONNECTION, &io(opened.session, 99), IoIntent::Read, attached_token, |_| true, now);
        assert_eq!(refused.unwrap_err().fault, Some(TokenFault::Forged));
    }
}
