//! Answers the requests of an authenticated peer. The MDMs decide what it may do; it can name only its own replications.

mod coverage;
mod receiver;
mod takeover;

use std::time::Duration;

use pflex_proto::pb::ReplicationRole;
use tokio::time::{Instant, timeout};

use self::receiver::Receiver;
pub(super) use self::takeover::Receivers;
use super::{
    aged,
    error::Error,
    link::{
        connection::Connection,
        message::{Begin, Divergence, Message, PeerSide, Show},
    },
    peer::Peer,
};
use crate::status::{Status, Subject};

/// How long a refused connection is drained and its problem is reported, which is longer than the primary's retry
/// interval. Closing with unread data would reset the connection, and could discard the refusal.
const LINGER: Duration = Duration::from_secs(10);

/// Serves a connection until it fails or a request is refused.
pub(super) async fn serve(peer: &Peer, fingerprint: &[u8], connection: Connection) -> Result<(), Error> {
    let mut session = Session { peer, fingerprint, connection, shown: None, shown_at: Instant::now(), status: None };
    let error = loop {
        let request = session.connection.inbox.receive().await;
        match async { session.answer(request?).await }.await {
            Ok(reply) => session.connection.outbox.send(reply).await,
            Err(error) => break error,
        }
    };
    let Session { mut connection, status, .. } = session;
    if let Some(status) = &status {
        status.end_progress();
    }
    // The check of the peer reports a failed link.
    if !matches!(error, Error::Link(_)) {
        if let Some(status) = &status {
            status.set_problem(error.to_string());
        }
        let refusing = async {
            connection.outbox.send(Message::Refusal(error.to_string())).await;
            while connection.inbox.receive().await.is_ok() {}
            drop(connection);
            if status.is_some() {
                std::future::pending::<()>().await;
            }
        };
        drop(timeout(LINGER, refusing).await);
    }
    Err(error)
}

struct Session<'a> {
    peer: &'a Peer,
    fingerprint: &'a [u8],
    connection: Connection,
    /// The UUID and id of the standby that the peer last asked for, on which a refused `Begin` is reported.
    shown: Option<(Vec<u8>, u64)>,
    /// When the last `Show` was answered.
    shown_at: Instant,
    /// Present during a transfer, after it has failed, and while the primary is paused.
    status: Option<Status>,
}

impl Session<'_> {
    async fn answer(&mut self, request: Message) -> Result<Message, Error> {
        let mdm = &self.peer.mdm;
        match request {
            Message::Hello(hello) => self.peer.answer_hello(self.fingerprint, hello).await,
            Message::Show(Show { uuid, is_paused }) => {
                let side = mdm.show(&uuid).await;
                self.shown_at = Instant::now();
                match side {
                    Ok(side) => {
                        self.shown = (side.role() == ReplicationRole::Standby).then_some((uuid, side.id));
                        self.report_pause(is_paused);
                        Ok(Message::Side(PeerSide::of(&side)))
                    }
                    Err(error) if error.code() == Some(tonic::Code::NotFound) => Ok(Message::Side(PeerSide::default())),
                    Err(error) => Err(error.into()),
                }
            }
            Message::SplitBrain(uuid) => {
                // The request repeats each second, and recording is a Raft command.
                if !mdm.show(&uuid).await?.split_brain {
                    mdm.record_peer_role(&uuid, ReplicationRole::Primary).await?;
                }
                Ok(Message::Divergence(Divergence { changed_bytes: self.peer.changed_bytes().get(&uuid).copied() }))
            }
            Message::Begin(begin) => self.receive(&begin).await.map(Message::Done),
            Message::Handover(handover) => {
                Ok(Message::Done(mdm.accept_handover(&handover.uuid, handover.point_id).await?))
            }
            Message::Refusal(_)
            | Message::Side(_)
            | Message::Divergence(_)
            | Message::Ready(_)
            | Message::Batch(_)
            | Message::Progress(_)
            | Message::Commit(_)
            | Message::Done(())
            | Message::Total(_) => Err(request.unexpected("a request")),
        }
    }

    fn report_pause(&mut self, is_paused: bool) {
        let standby = self.shown.as_ref().filter(|_| is_paused);
        if let Some((_, id)) = standby {
            let status = self.peer.context.status.register(Subject::Replication(*id));
            status.set_problem("the primary has paused the replication");
            self.status = Some(status);
        } else if let Some(status) = self.status.take() {
            status.clear_problem();
        }
    }

    async fn receive(&mut self, begin: &Begin) -> Result<(), Error> {
        let arrived = Instant::now();
        let delay = begin.max_delay(self.shown_at.elapsed());
        let max_age_ms = || aged(begin.point.age_ms, delay + arrived.elapsed());
        let register = |id| self.peer.context.status.register(Subject::Replication(id));
        let turn = self.peer.receivers.take_over(&begin.uuid).await?;
        self.report_pause(false);
        self.status = self.shown.take().filter(|(uuid, _)| *uuid == begin.uuid).map(|(_, id)| register(id));
        let side = self.peer.mdm.begin_receive(begin, max_age_ms()).await?;
        let status = self.status.get_or_insert_with(|| register(side.id));
        let mut receiver = Receiver::open(self.peer, status, begin, side, max_age_ms()).await?;
        let outcome = tokio::select! {
            outcome = receiver.run(&mut self.connection) => outcome,
            () = turn.superseded() => Err(Error::Link("a newer connection continues the transfer".to_owned())),
        };
        match outcome {
            // Only after a lost link is it known that no write or flush has failed.
            Err(Error::Link(_)) => receiver.suspend().await,
            Err(_) => {}
            Ok(()) => {
                drop(receiver);
                status.clear_problem();
                status.end_progress();
                self.status = None;
            }
        }
        outcome
    }
}
