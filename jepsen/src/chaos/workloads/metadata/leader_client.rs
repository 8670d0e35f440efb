//! Finds the leader, and repeats a request until its outcome is known.

use std::{
    io,
    net::SocketAddr,
    thread,
    time::{Duration, Instant},
};

use super::api::Attempt;
use crate::{
    chaos::grpc::{CallError, MdmClient},
    cluster::Access,
};

/// Short, so that a frozen leader is soon left, and so that retries overlap with attempts that are still running.
const FIRST_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeouts grow to this, so that a slow cluster still answers.
const MAX_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_PAUSE: Duration = Duration::from_millis(20);
/// A request that every attempt left unexecuted is abandoned after this time. That tests the MDMs' promise that it
/// never takes effect.
const ABANDON_AFTER: Duration = Duration::from_secs(1);

/// A client that follows the leader.
pub(super) struct LeaderClient {
    access: Access,
    client: MdmClient,
    target: Option<SocketAddr>,
}

impl LeaderClient {
    /// Creates a client for the calling thread.
    pub(super) fn new(access: &Access) -> io::Result<Self> {
        Ok(Self { access: access.clone(), client: MdmClient::new(access)?, target: None })
    }

    /// Returns the MDM that the next call goes to first. After a final answer, it is the one that answered.
    pub(super) fn leader(&self) -> Option<SocketAddr> {
        self.target
    }

    /// Repeats `send` until an MDM gives a final answer, or the request is abandoned as not executed. The outcome stays
    /// unknown only if `give_up` returns true.
    pub(super) fn call<T>(
        &mut self,
        give_up: impl Fn() -> bool,
        send: impl Fn(Attempt<'_>) -> Result<T, CallError>,
    ) -> Result<T, CallError> {
        let started = Instant::now();
        let mut timeout = FIRST_TIMEOUT;
        let mut unknown = None;
        let mut mdm = self.member(self.target, None);
        loop {
            let sent = Instant::now();
            let (error, hint) = match send(Attempt { client: &mut self.client, mdm, timeout }) {
                Err(error @ CallError::NotExecuted { leader, .. }) => (error, leader),
                Err(error @ CallError::Unknown(_)) => (unknown.insert(error).clone(), None),
                answer @ (Ok(_) | Err(CallError::Rejected { .. })) => {
                    self.target = Some(mdm);
                    return answer;
                }
            };
            mdm = self.member(hint, Some(mdm));
            if give_up() || (unknown.is_none() && started.elapsed() > ABANDON_AFTER) {
                // The next call goes on from here, or an unreachable first MDM would use up the time of every call.
                self.target = Some(mdm);
                return Err(unknown.unwrap_or(error));
            }
            if sent.elapsed() >= timeout {
                timeout = (timeout * 3 / 2).min(MAX_TIMEOUT);
            }
            thread::sleep(RETRY_PAUSE);
        }
    }

    /// Returns `preferred` if it is a member of the test cluster, or else the member after `failed`.
    fn member(&self, preferred: Option<SocketAddr>, failed: Option<SocketAddr>) -> SocketAddr {
        let mdms = self.access.mdms();
        let position = |wanted: Option<SocketAddr>| mdms.iter().position(|(_, address)| Some(*address) == wanted);
        let next = position(preferred).or_else(|| Some(position(failed)? + 1)).unwrap_or(0);
        mdms[next % mdms.len()].1
    }
}
