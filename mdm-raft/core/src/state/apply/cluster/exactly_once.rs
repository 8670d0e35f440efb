//! Exactly-once sessions (safety rule S17): a command is executed once, and every retry gets its first outcome.

use std::ops::Bound;

use pflex_proto::{
    ids::{ClientId, ClientSequence},
    pb::ErrorCause,
};
use prost::Message as _;

use crate::{
    command::{Answer, Body, Command, ErrorCode, Outcome, proto},
    state::{
        State,
        apply::{CommandRejection, Context, Effect, validate},
        feature,
        limits::{MAX_OUTCOMES_PER_SESSION, MAX_SESSIONS, SESSION_IDLE_MS},
        model::{Session, StoredOutcome, UserId},
    },
};

impl State {
    /// Executes a command, unless it is a retry whose outcome is already stored in the caller's exactly-once session.
    pub(in crate::state::apply) fn execute_once(&mut self, context: Context, command: &Command) -> Outcome {
        if command.client_id == 0 {
            return self.execute(context, command);
        }
        let client = ClientId(command.client_id);
        let sequence = ClientSequence(command.client_sequence);
        let fingerprint = fingerprint(command);
        match self.sessions_mut().first_outcome(context, client, sequence, fingerprint) {
            Err(refusal) => return Outcome::new(context.revision, refusal.into_answer()),
            #[cfg(feature = "planted-bugs")]
            Ok(Some(outcome)) if crate::planted_bugs::forgets_outcome(self, &outcome) => {
                return self.execute(context, command);
            }
            Ok(Some(outcome)) => return outcome,
            Ok(None) => {}
        }
        self.sessions_mut().touch_session(context, client, ClientSequence(command.low_water).min(sequence));
        if self.sessions.get(client).is_some_and(|session| session.stored_weight >= MAX_OUTCOMES_PER_SESSION) {
            let what = format!(
                "this API session has {MAX_OUTCOMES_PER_SESSION} unacknowledged results; acknowledge them with \
                     `low_water`"
            );
            let refusal = CommandRejection::new(ErrorCode::Limit, format!("session {client}"), what);
            // This outcome is not stored: the command did not run, and a retry will run once the client has
            // acknowledged earlier outcomes.
            return Outcome::new(context.revision, refusal.into_answer());
        }
        let outcome = self.execute(context, command);
        let must_wait = outcome.error().is_some_and(|error| error.cause() == ErrorCause::Flattening);
        // The command may have closed its own exactly-once session, in which case no outcome is stored.
        if self.sessions.contains(client) && !must_wait {
            let kept = StoredOutcome { client, sequence, fingerprint, outcome: outcome.clone() };
            self.sessions
                .update(client, |session| session.stored_weight = session.stored_weight.saturating_add(kept.weight()));
            self.outcomes.put(kept);
        }
        outcome
    }
}

impl feature::Sessions {
    /// Returns the stored outcome of a retried API request, or `None` if the request is new.
    fn first_outcome(
        &mut self,
        context: Context,
        client: ClientId,
        sequence: ClientSequence,
        fingerprint: u32,
    ) -> Result<Option<Outcome>, CommandRejection> {
        let object = format!("session {client}");
        let idle = |session: &Session| context.log_time.get().saturating_sub(session.last_seen.get()) > SESSION_IDLE_MS;
        let low_water = match self.sessions.get(client) {
            Some(session) if !idle(session) => session.low_water,
            Some(_) | None => {
                self.remove_session(client);
                let what = "this API session has expired or is unknown, so the request may or may not have been \
                     executed; check the result, then open a new session";
                return Err(CommandRejection::new(ErrorCode::SessionExpired, object, what));
            }
        };
        if sequence.get() == 0 {
            return Err(validate::invalid(object, "request sequence numbers begin at 1"));
        }
        if let Some(kept) = self.outcomes.get((client, sequence)) {
            return if kept.fingerprint == fingerprint {
                Ok(Some(kept.outcome.clone()))
            } else {
                Err(validate::invalid(
                    object,
                    format!("request sequence {sequence} was already used for another request; use a new number"),
                ))
            };
        }
        if sequence < low_water {
            let what = format!(
                "request sequence {sequence} is below the low-water mark {low_water}: its result was already \
                     acknowledged"
            );
            return Err(CommandRejection::new(ErrorCode::OutcomeForgotten, object, what));
        }
        Ok(None)
    }

    /// Returns the outcome that a retry of this request would get.
    pub fn stored_outcome(&self, client: ClientId, sequence: ClientSequence) -> Option<&Outcome> {
        self.outcomes.get((client, sequence)).map(|kept| &kept.outcome)
    }

    /// Returns the outcome of `command` if an earlier attempt of it has been applied.
    pub fn outcome_of_retry(&self, command: &Command) -> Option<&Outcome> {
        let kept = self.outcomes.get((ClientId(command.client_id), ClientSequence(command.client_sequence)))?;
        #[cfg(feature = "planted-bugs")]
        if crate::planted_bugs::forgets_outcome(self, &kept.outcome) {
            return None;
        }
        (kept.fingerprint == fingerprint(command)).then_some(&kept.outcome)
    }

    /// Returns every exactly-once session in id order, including expired ones that are not purged yet.
    pub fn all_sessions(&self) -> impl ExactSizeIterator<Item = &Session> {
        self.sessions.values()
    }

    /// Replaces a stored outcome when the operation that the request started has finished. Does nothing if none is
    /// stored.
    pub(in crate::state::apply) fn replace_outcome(&mut self, request: (ClientId, ClientSequence), outcome: Outcome) {
        let Some(before) = self.outcomes.get(request).cloned() else { return };
        let old_weight = before.weight();
        let kept = StoredOutcome { outcome, ..before };
        self.update::<Session>(kept.client, |session| {
            session.stored_weight = session.stored_weight.saturating_sub(old_weight) + kept.weight()
        });
        self.put(kept);
    }

    /// Updates an exactly-once session's last-seen time, and drops the outcomes of requests below `low_water`, which
    /// the client has received.
    fn touch_session(&mut self, context: Context, client: ClientId, low_water: ClientSequence) {
        let answered: Vec<_> = self
            .outcomes
            .range((client, ClientSequence(0))..(client, low_water))
            .map(|kept| ((kept.client, kept.sequence), kept.weight()))
            .collect();
        for (key, _) in &answered {
            self.remove::<StoredOutcome>(*key);
        }
        let gone = answered.iter().fold(0, |sum: u32, (_, weight)| sum.saturating_add(*weight));
        self.update::<Session>(client, |session| {
            session.last_seen = context.log_time;
            session.low_water = session.low_water.max(low_water);
            session.stored_weight = session.stored_weight.saturating_sub(gone);
        });
    }

    fn remove_session(&mut self, client: ClientId) {
        if self.remove::<Session>(client).is_none() {
            return;
        }
        let all = (Bound::Included((client, ClientSequence(0))), Bound::Included((client, ClientSequence(u64::MAX))));
        let kept: Vec<_> = self.outcomes.range(all).map(|kept| kept.sequence).collect();
        for sequence in kept {
            self.remove::<StoredOutcome>((client, sequence));
        }
    }

    pub(in crate::state::apply) fn open_session(
        &mut self,
        context: Context,
        open: &proto::OpenClientSession,
        project: &str,
    ) -> Effect {
        let name = validate::text("session", "name", &open.name)?;
        // Idle exactly-once sessions are purged here, the only place where the table can be full.
        let idle: Vec<_> = self
            .sessions
            .values()
            .filter(|s| context.log_time.get().saturating_sub(s.last_seen.get()) > SESSION_IDLE_MS)
            .map(|session| session.client)
            .collect();
        if self.sessions.len() - idle.len() >= MAX_SESSIONS {
            return Err(validate::limit("session", MAX_SESSIONS, "sessions"));
        }
        for client in idle {
            self.remove_session(client);
        }
        let client = self.allocate_id(|counters| {
            counters.client = counters.client.next();
            counters.client
        });
        let user = Some(UserId(open.user_id)).filter(|user| user.0 != 0);
        let last_seen = context.log_time;
        let low_water = ClientSequence(0);
        self.put(Session { client, name, last_seen, low_water, stored_weight: 0, user, project: project.to_owned() });
        Ok(Answer::SessionOpened(proto::SessionOpened { client_id: client.get() }))
    }

    pub(in crate::state::apply) fn close_session(&mut self, command: &Command) -> Effect {
        self.remove_session(ClientId(command.client_id));
        crate::state::apply::done(0_u64)
    }
}

/// Returns a checksum of the command body, which distinguishes a retry from a reused sequence number.
fn fingerprint(command: &Command) -> u32 {
    let mut body = command.body.clone();
    // A command's retry fingerprint omits password hashes: they are salted, so they differ between retries.
    match &mut body {
        Some(Body::CreateUser(create)) => create.password_hash.clear(),
        Some(Body::ChangeUser(change)) => change.password_hash.clear(),
        // The leader decides this for each attempt, from the state and from what it knows of the client.
        Some(Body::MapVolume(map)) => map.records_identity = false,
        Some(Body::MapVolumeIf(map)) => map.records_identity = false,
        Some(_) | None => {}
    }
    let body_only = Command { body, ..Command::default() };
    crc32c::crc32c(&body_only.encode_to_vec())
}
