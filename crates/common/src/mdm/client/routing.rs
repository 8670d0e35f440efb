//! Which MDM the next attempt goes to.

use std::time::Duration;

use pflex_proto::grpc_error_status;
use tokio::time::Instant;
use tonic::{Status, service::interceptor::InterceptedService};

use super::{MdmClient, State, hinted_leader};
use crate::{
    certificate::ProcessRole,
    mdm::{
        call_metadata::{CallMetadata, Connection},
        plaintext_secret_guard::SecretGuard,
    },
    net::{Dial as _, Endpoint, ExpectedPeer},
    telemetry::rpc::InstrumentedChannel,
};

/// How long the search for the leader skips an MDM that did not answer: about one election. Each attempt on a frozen
/// leader costs a whole timeout.
pub(super) const SKIP_UNREACHABLE_FOR: Duration = Duration::from_secs(1);

impl MdmClient {
    /// Returns a connection to an MDM other than the last one tried, for streams that followers serve too.
    pub fn any_member(&self) -> (Endpoint, Connection) {
        let endpoint = self.state().next_member(|mdm| self.shared.detours.is_silent(mdm));
        (endpoint.clone(), self.connection(&endpoint, None, &[]))
    }

    /// Reports an error from an [`any_member`](Self::any_member) connection, so that a rolled-back MDM is logged once.
    pub(crate) fn report_refusal(&self, endpoint: &Endpoint, error: &Status) {
        self.shared.history.log_refusal(endpoint, error);
    }

    /// Returns a connection to the last known MDM leader or a follower that relays to it, else to the next MDM. Report a
    /// wrong guess with [`Self::report_not_leader`].
    pub fn leader_guess(&self) -> (Endpoint, Connection) {
        self.leader_guess_within(None)
    }

    pub(super) fn leader_guess_within(&self, timeout: Option<Duration>) -> (Endpoint, Connection) {
        let endpoint = {
            let mut state = self.state();
            let failed = state.unreachable.clone().filter(|(_, at)| at.elapsed() < SKIP_UNREACHABLE_FOR);
            let has_failed = |mdm: &Endpoint| failed.as_ref().is_some_and(|(failed, _)| failed == mdm);
            let is_skipped = |mdm: &Endpoint| has_failed(mdm) || self.shared.detours.is_silent(mdm);
            state.leader.clone().unwrap_or_else(|| state.next_member(is_skipped))
        };
        (endpoint.clone(), self.connection(&endpoint, timeout, &self.unreachable_members()))
    }

    /// Records that `endpoint` failed or is not the leader, and follows any leader hint in `error`.
    pub fn report_not_leader(&self, endpoint: &Endpoint, error: &Status) {
        self.shared.history.log_refusal(endpoint, error);
        let mut state = self.state();
        if grpc_error_status::reason(error).is_none() {
            state.unreachable = Some((endpoint.clone(), Instant::now()));
        }
        match hinted_leader(error) {
            Some(leader) if leader != *endpoint => state.leader = Some(leader),
            _ if state.leader.as_ref() == Some(endpoint) => state.leader = None,
            _ => {}
        }
    }

    fn connection(&self, endpoint: &Endpoint, timeout: Option<Duration>, unreachable: &[Endpoint]) -> Connection {
        let history_position = self.shared.history.newest().map(|position| (position, self.shared.name.clone()));
        let tls = self.tls();
        let mut state = self.state();
        let new = || endpoint.channel_to(ExpectedPeer::role(ProcessRole::Mdm), tls);
        let channel = state.channels.entry(endpoint.clone()).or_insert_with(new).clone();
        let unreachable = unreachable.iter().map(ToString::to_string).reduce(|all, next| format!("{all},{next}"));
        let metadata = CallMetadata {
            cluster: state.cluster,
            generation: state.generation,
            timeout,
            history_position,
            token: state.token.clone(),
            unreachable: unreachable.and_then(|list| list.try_into().ok()),
        };
        InterceptedService::new(InstrumentedChannel::new(SecretGuard::new(channel, endpoint, tls)), metadata)
    }
}

impl State {
    /// Returns the MDM after the last one asked, round-robin. It is one to skip only if all are.
    fn next_member(&mut self, is_skipped: impl Fn(&Endpoint) -> bool) -> Endpoint {
        let member = |step: usize| &self.members[self.next_index.wrapping_add(step) % self.members.len()];
        let step = (1..=self.members.len()).find(|step| !is_skipped(member(*step))).unwrap_or(1);
        let member = member(step).clone();
        self.next_index = self.next_index.wrapping_add(step);
        member
    }
}
