//! The stream of cluster map updates: opens it on one MDM after another, and resumes where the last one ended.

use std::{convert::Infallible, time::Duration};

use pflex_proto::{
    grpc_error_status::{self, Reason},
    ids::{ClusterGeneration, Revision},
    pb::{ComponentKind, WatchReply, WatchRequest, map_client::MapClient, watch_reply::Event},
    pg_config::MalformedMessage,
};
use tokio::time::Instant;
use tonic::Status;

use crate::{
    display::format_duration,
    mdm::{
        Connection, MdmClient,
        backoff::{Backoff, jittered},
    },
};

/// Stream idle timeout. MDMs send a message every second, so a silent one is stuck and the next is tried.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3);
/// After this long without a message, a probe checks whether the MDM can be reached at all.
const PROBE_AFTER: Duration = Duration::from_millis(1_300);
/// Initial timeout for opening a map stream, short so that an unreachable MDM costs little. It doubles with each
/// consecutive timeout, so a slow MDM eventually succeeds.
const OPEN_TIMEOUT: Duration = Duration::from_millis(500);
/// Cap on the retry delay that an MDM asks for.
const MAX_RETRY_AFTER: Duration = Duration::from_secs(2);

/// The receiver of a stream of cluster map updates.
pub trait UpdateSink: Sync {
    /// Returns the generation and revision of the map received so far; `None` before the first full map.
    fn position(&self) -> Option<(ClusterGeneration, Revision)>;

    /// Applies one message. An error ends the stream.
    fn receive(&self, reply: WatchReply) -> impl Future<Output = Result<(), StreamError>> + Send;

    /// Called when a stream has ended or could not be opened.
    fn disconnected(&self, _error: &StreamError) {}
}

/// Why the stream of map updates from one MDM ended.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum StreamError {
    #[error("{}", .0.message())]
    Status(#[from] Status),
    #[error("the MDM sent nothing for {}", format_duration(*.0))]
    IdleTimeout(Duration),
    #[error("ended")]
    Ended,
    #[error("the MDM sent a malformed cluster map")]
    Malformed(#[from] MalformedMessage),
    #[error("the MDM is behind: it has revision {theirs} of the cluster map, this process has {ours}")]
    Behind { theirs: Revision, ours: Revision },
    #[error("cluster map updates out of order: revision {theirs} after {ours}")]
    OutOfOrder { theirs: Revision, ours: Revision },
    #[error("the MDM belongs to another cluster")]
    OtherCluster,
    #[error(
        "the MDM has cluster generation {theirs}, but this process has seen generation {ours}; the MDM predates a \
         restore from backup"
    )]
    OlderGeneration { theirs: ClusterGeneration, ours: ClusterGeneration },
}

impl StreamError {
    /// Returns whether this stream error requires a full cluster map rather than incremental updates.
    pub(super) fn needs_full_map(&self) -> bool {
        match self {
            // There is no telling which map updates are missing, so a full map is needed.
            Self::Malformed(_) | Self::OutOfOrder { .. } => true,
            Self::Status(_)
            | Self::IdleTimeout(_)
            | Self::Ended
            | Self::Behind { .. }
            | Self::OtherCluster
            | Self::OlderGeneration { .. } => false,
        }
    }

    /// Returns whether the MDM no longer has the updates that this process is missing.
    fn is_compacted(&self) -> bool {
        matches!(self, Self::Status(status) if grpc_error_status::reason(status) == Some(Reason::Compacted))
    }

    /// Returns the retry delay that the MDM asked for, or zero.
    fn retry_after(&self) -> Duration {
        let Self::Status(status) = self else { return Duration::ZERO };
        grpc_error_status::retry_after_ms(status).map_or(Duration::ZERO, Duration::from_millis).min(MAX_RETRY_AFTER)
    }
}

/// Feeds the cluster map and its updates to `sink` until the future is dropped, failing over between MDMs.
pub async fn stream_updates(client: &MdmClient, kind: ComponentKind, id: u32, sink: &impl UpdateSink) {
    let mut stream =
        UpdateStream { kind, id, begin: StartMode::Resume, open_timeout: OPEN_TIMEOUT, backoff: Backoff::STREAM };
    loop {
        let (endpoint, connection) = client.any_member();
        let Err(error) = stream.follow(connection, sink, || client.until_unreachable(&endpoint, PROBE_AFTER)).await;
        tracing::debug!(%endpoint, %error, "the stream of cluster map updates ended; trying the next MDM");
        sink.disconnected(&error);
        if let StreamError::Status(status) = &error {
            client.report_refusal(&endpoint, status);
        }
        stream.begin = stream.begin.after_error(&error, client.members().len());
        tokio::time::sleep(jittered(stream.backoff.pause(Instant::now()).max(error.retry_after()))).await;
    }
}

/// How a stream of cluster map updates begins.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum StartMode {
    /// Resume from the current map's revision, or fetch a full map if there is none.
    Resume,
    /// Resume at another MDM. A restarted MDM has no updates from before its start, but the others probably have them,
    /// and hundreds of full maps would delay a failover by seconds.
    ResumeElsewhere { attempts_left: usize },
    /// Fetch a full cluster map. Stays in effect across failed MDMs until one arrives.
    FullMap,
}

impl StartMode {
    fn after_error(self, error: &StreamError, members: usize) -> Self {
        let elsewhere = |attempts_left| match attempts_left {
            0 => Self::FullMap,
            attempts_left => Self::ResumeElsewhere { attempts_left },
        };
        match self {
            _ if error.needs_full_map() => Self::FullMap,
            Self::Resume if error.is_compacted() => elsewhere(members.saturating_sub(1)),
            Self::ResumeElsewhere { .. } if error.is_compacted() => Self::FullMap,
            Self::ResumeElsewhere { attempts_left } => elsewhere(attempts_left - 1),
            Self::Resume | Self::FullMap => self,
        }
    }
}

/// The state that carries over from one MDM's stream to the next.
struct UpdateStream {
    kind: ComponentKind,
    id: u32,
    begin: StartMode,
    open_timeout: Duration,
    backoff: Backoff,
}

impl UpdateStream {
    async fn follow<F: Future<Output = Status>>(
        &mut self,
        connection: Connection,
        sink: &impl UpdateSink,
        until_unreachable: impl Fn() -> F,
    ) -> Result<Infallible, StreamError> {
        // A full map holds 131,072 volumes at the limit; tonic's default of 4 MiB would not.
        let mut client = MapClient::new(connection).max_decoding_message_size(1 << 30);
        let (from_revision, cluster_generation) = match self.begin {
            StartMode::Resume | StartMode::ResumeElsewhere { .. } => {
                sink.position().map_or((0, 0), |(generation, revision)| (revision.0, generation.0))
            }
            StartMode::FullMap => (0, 0),
        };
        let request = WatchRequest { from_revision, kind: self.kind.into(), id: self.id, cluster_generation };
        let timeout = self.open_timeout;
        self.open_timeout = (timeout * 2).min(IDLE_TIMEOUT);
        let opened = tokio::time::timeout(timeout, client.watch(request))
            .await
            .map_err(|_| StreamError::IdleTimeout(timeout))?;
        self.open_timeout = OPEN_TIMEOUT;
        let mut stream = opened?.into_inner();
        loop {
            let next = tokio::select! {
                biased;
                next = tokio::time::timeout(IDLE_TIMEOUT, stream.message()) => next,
                error = until_unreachable() => return Err(error.into()),
            };
            let reply = next.map_err(|_| StreamError::IdleTimeout(IDLE_TIMEOUT))??.ok_or(StreamError::Ended)?;
            let is_full = matches!(reply.event, Some(Event::Full(_)));
            sink.receive(reply).await?;
            if is_full || self.begin != StartMode::FullMap {
                self.begin = StartMode::Resume;
            }
            self.backoff.reset();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn compacted() -> StreamError {
        grpc_error_status::compacted("list again".to_owned(), Revision(20)).into()
    }

    fn fetches_full_map(members: usize, errors: &[StreamError]) -> bool {
        errors.iter().fold(StartMode::Resume, |mode, error| mode.after_error(error, members)) == StartMode::FullMap
    }

    #[test]
    fn the_other_members_are_asked_for_updates_that_one_has_compacted() {
        assert!(!fetches_full_map(3, &[compacted()]));
        assert!(!fetches_full_map(3, &[compacted(), StreamError::Ended]));
    }

    #[test]
    fn a_full_map_is_fetched_if_no_other_member_supplies_the_updates() {
        assert!(fetches_full_map(1, &[compacted()]));
        assert!(fetches_full_map(5, &[compacted(), compacted(), StreamError::Ended]));
        assert!(fetches_full_map(3, &[compacted(), StreamError::Ended, StreamError::Ended]));
    }
}
