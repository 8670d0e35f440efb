//! Linearizable reads by ReadIndex: a quorum confirms that this member leads, then the state catches up, then it is
//! read.
//!
//! openraft coalesces reads: those that arrive while a heartbeat round is in flight share the next round.

use openraft::{
    ReadPolicy,
    errors::{LinearizableReadError, RaftError},
};
use pflex_mdm_core::state::State;
use pflex_proto::ids::Revision;

use super::{Group, LeaderInfo};

/// Why a linearizable read was not served.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ReadError {
    /// This MDM is not the Raft leader; retry the linearizable read at the leader.
    #[error("this MDM is not the leader (term {term})")]
    NotLeader {
        /// The Raft leader at which to retry the linearizable read, if known.
        leader: Option<LeaderInfo>,
        /// The highest Raft term seen by the MDM that refused the read because it is not the leader.
        term: u64,
    },
    /// No quorum confirmed this MDM's leadership in time, the state did not catch up, or Raft stopped.
    #[error("no quorum of MDMs confirmed the read: {reason}")]
    Unconfirmed {
        /// Why no quorum of MDMs confirmed the linearizable read.
        reason: String,
    },
}

impl Group {
    /// Waits until the state here holds everything that was acknowledged before the call.
    ///
    /// # Errors
    /// When this MDM does not lead or cannot prove that it does.
    pub async fn read_barrier(&self) -> Result<(), ReadError> {
        #[cfg(feature = "planted-bugs")]
        if crate::planted_bugs::skips_read_barrier(self) {
            return Ok(());
        }
        if let Some(term) = self.quorum_lost_term() {
            return Err(ReadError::NotLeader { leader: None, term });
        }
        let timeout = self.0.config.read_timeout;
        let unconfirmed = |reason: String| ReadError::Unconfirmed { reason };
        let confirmed = tokio::time::timeout(timeout, self.0.raft.get_read_linearizer(ReadPolicy::ReadIndex)).await;
        let linearizer = match confirmed.map_err(|_| unconfirmed("timed out".into()))? {
            Ok(linearizer) => linearizer,
            Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(forward))) => {
                let (leader, term) = self.redirect_target(forward);
                return Err(ReadError::NotLeader { leader, term });
            }
            Err(error) => return Err(unconfirmed(error.to_string())),
        };
        match linearizer.try_await_ready(&self.0.raft, Some(timeout)).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(behind)) => Err(unconfirmed(format!("the applied state is behind: {behind}"))),
            Err(fatal) => Err(unconfirmed(fatal.to_string())),
        }
    }

    /// Runs `f` on a state that holds everything acknowledged before the call. Keep `f` short: applying waits for it.
    ///
    /// # Errors
    /// As [`read_barrier`](Self::read_barrier).
    pub async fn read<T>(&self, f: impl FnOnce(&State) -> T) -> Result<(Revision, T), ReadError> {
        self.read_barrier().await?;
        Ok(self.read_stale(f))
    }
}
