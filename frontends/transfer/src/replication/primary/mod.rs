//! Drives one replication: on the primary, and on a standby until it has handed over.
//!
//! Each round reads both sides and takes one step, so the driver has no state that another worker would need.

mod decision;
pub(super) mod sender;
mod source;

use std::{sync::Arc, time::Duration};

use pflex_proto::pb::{self, ReplicationSide};
use rand::RngExt as _;
use tokio::{
    sync::{Semaphore, watch},
    time::{Instant, timeout},
};

use self::{
    decision::{Step, common_point, next_step},
    sender::Transfer,
    source::Source,
};
use super::{
    aged,
    error::Error,
    link::{
        connection::Connection,
        message::{Handover, Message, PeerSide, Position, Show},
    },
    mdm::Transferred,
    peer::{Peer, within},
};
use crate::status::{Status, Subject};

const MIN_RETRY: Duration = Duration::from_millis(200);
/// Well below the shortest objective.
const MAX_RETRY: Duration = Duration::from_secs(3);
/// The timeout of a request that only needs the peer's MDMs.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
/// The MDM abandons a snapshot barrier after 30 s.
const POINT_TIMEOUT: Duration = Duration::from_secs(35);
/// A snapshot barrier that takes longer is shown as the replication's problem.
const SLOW_POINT: Duration = Duration::from_secs(8);
const POINT_POLL: Duration = Duration::from_millis(25);
/// The pause between two counts of the changes in a split brain.
const DIVERGENCE_INTERVAL: Duration = Duration::from_secs(10);
/// How often the peer is asked for its count, and whether it is still a primary.
const SPLIT_BRAIN_CHECK: Duration = Duration::from_secs(1);
/// Concurrent transfers to one peer, which bounds memory. Initial syncs have their own share, as they can take days.
const MAX_INITIAL_TRANSFERS: usize = 8;
const MAX_INCREMENTAL_TRANSFERS: usize = 32;

/// The operator's settings of a replication. A change wakes its driver, and applies to a running transfer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Settings {
    rpo_ms: u64,
    bandwidth_limit: u64,
    paused: bool,
    switching_over: bool,
}

impl Settings {
    pub(super) fn of(side: &ReplicationSide) -> Self {
        let ReplicationSide { rpo_ms, bandwidth_limit, paused, switching_over, .. } = *side;
        Self { rpo_ms, bandwidth_limit, paused, switching_over }
    }
}

pub(super) struct TransferSlots {
    initial: Semaphore,
    incremental: Semaphore,
}

impl Default for TransferSlots {
    fn default() -> Self {
        Self { initial: Semaphore::new(MAX_INITIAL_TRANSFERS), incremental: Semaphore::new(MAX_INCREMENTAL_TRANSFERS) }
    }
}

/// Advances the replication of `assigned` until the future is dropped.
pub(super) async fn drive(peer: Arc<Peer>, assigned: ReplicationSide, settings: watch::Receiver<Settings>) {
    let ReplicationSide { id, uuid, name, .. } = assigned;
    let status = peer.context.status.register(Subject::Replication(id));
    // Starting at the replication's id spreads the replications over the peer's workers.
    let mut driver = Driver {
        peer,
        uuid,
        status,
        settings,
        connection: None,
        next_address: id as usize,
        last_duration: Duration::ZERO,
        had_standby: false,
        newest_point: None,
        count_due: None,
    };
    let mut retry = MIN_RETRY;
    let mut logged = None;
    loop {
        driver.settings.mark_unchanged();
        let outcome = driver.round().await;
        driver.status.end_progress();
        let pause = match outcome {
            Ok(pause) => {
                driver.status.clear_problem();
                if logged.take().is_some() {
                    tracing::info!(replication = name, "replication works again");
                }
                retry = MIN_RETRY;
                pause
            }
            Err(error) => {
                driver.forget_divergence();
                let problem = error.to_string();
                if logged.as_ref() != Some(&problem) {
                    tracing::warn!(replication = name, "replication is interrupted: {problem}");
                }
                driver.status.set_problem(problem.clone());
                logged = Some(problem);
                let pause = retry.mul_f64(rand::rng().random_range(0.5..=1.0));
                retry = (retry * 2).min(MAX_RETRY);
                pause
            }
        };
        if let Ok(Err(_unassigned)) = timeout(pause, driver.settings.changed()).await {
            return;
        }
    }
}

struct Driver {
    peer: Arc<Peer>,
    uuid: Vec<u8>,
    status: Status,
    settings: watch::Receiver<Settings>,
    /// Kept between rounds that leave it idle.
    connection: Option<Connection>,
    next_address: usize,
    /// The duration of the last incremental transfer.
    last_duration: Duration,
    /// Whether the peer was seen to have a point. The MDM forgets that once the peer has none.
    had_standby: bool,
    /// The id of the newest point, and when this driver first saw it.
    newest_point: Option<(u64, Instant)>,
    /// When the changes of a split brain are counted again; `None` without a split brain.
    count_due: Option<Instant>,
}

impl Drop for Driver {
    fn drop(&mut self) {
        self.forget_divergence();
    }
}

impl Driver {
    /// Takes one step, and returns the pause before the next. The peer is asked first, so that no points are taken
    /// during an outage.
    async fn round(&mut self) -> Result<Duration, Error> {
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => self.peer.dial(&mut self.next_address).await?,
        };
        let show = Show::message(self.uuid.clone(), self.settings.borrow().paused);
        let reply = within(REQUEST_TIMEOUT, connection.call(show)).await?;
        let Message::Side(remote) = reply else { return Err(reply.unexpected("Side")) };
        let answered_at = Instant::now();
        let local = self.read_local().await?;
        let step = next_step(&local, &remote);
        if step != Step::MeasureDivergence {
            self.forget_divergence();
        }
        let mut pause = Duration::ZERO;
        let keep_connection = match step {
            Step::Wait(wait) => {
                pause = wait;
                true
            }
            Step::RecordPeerRole(role) => self.peer.mdm.record_peer_role(&self.uuid, role).await.map(|()| true)?,
            Step::MeasureDivergence => {
                pause = SPLIT_BRAIN_CHECK;
                // Only the worker that drives the peer's side has its count, so try them in turn.
                self.measure_divergence(&mut connection, &remote).await?
                    || self.peer.assignment().peer_addresses.len() == 1
            }
            Step::Confirm(id) => {
                self.peer.mdm.confirm_point(&self.uuid, id, Transferred::default()).await.map(|()| true)?
            }
            Step::Send(id) => self.send(&mut connection, local, &remote, answered_at, Some(id)).await?,
            Step::TakePointAndSend => self.send(&mut connection, local, &remote, answered_at, None).await?,
            Step::HandOver(point_id) => {
                let request = Message::Handover(Handover { uuid: self.uuid.clone(), point_id });
                match within(REQUEST_TIMEOUT, connection.call(request)).await? {
                    Message::Done(()) => true,
                    other => return Err(other.unexpected("Done")),
                }
            }
        };
        self.connection = keep_connection.then_some(connection);
        Ok(pause)
    }

    /// Reads this side. The ages of its points are by the MDM's wall clock; setting that back must not stop the cycles.
    async fn read_local(&mut self) -> Result<ReplicationSide, Error> {
        let mut local = self.peer.mdm.show(&self.uuid).await?;
        self.had_standby |= local.confirmed_point_id != 0;
        if let Some(newest) = local.points.last_mut() {
            let seen = self.newest_point.filter(|(id, _)| *id == newest.id).unwrap_or((newest.id, Instant::now()));
            newest.age_ms = newest.age_ms.max(seen.1.elapsed().as_millis() as u64);
            self.newest_point = Some(seen);
        }
        Ok(local)
    }

    /// Sends the given point, or else a new one, and confirms it. Returns `false` if a pause stopped the transfer.
    async fn send(
        &mut self,
        connection: &mut Connection,
        mut local: ReplicationSide,
        remote: &PeerSide,
        answered_at: Instant,
        point_id: Option<u64>,
    ) -> Result<bool, Error> {
        let mut read_at = answered_at;
        let slots = &self.peer.slots;
        let is_incremental = common_point(&local, remote).is_some();
        let _slot = if is_incremental { &slots.incremental } else { &slots.initial }.acquire().await;
        let point = match local.points.iter().find(|point| Some(point.id) == point_id) {
            Some(point) => point.clone(),
            None => {
                let point;
                (local, point) = self.take_point(remote).await?;
                read_at = Instant::now();
                point
            }
        };
        let context = &self.peer.context;
        let status = &self.status;
        let transfer = Transfer {
            context,
            status,
            local: &local,
            read_at,
            peer: remote,
            answered_at,
            point: &point,
            expected: self.last_duration,
        };
        match transfer.run(connection, &mut self.settings).await {
            Ok(Some(sent)) => {
                self.last_duration = Duration::from_millis(if is_incremental { sent.duration_ms } else { 0 });
                self.peer.mdm.confirm_point(&self.uuid, point.id, sent).await?;
                Ok(true)
            }
            Ok(None) => Ok(false),
            Err(Error::Refused(why)) if !remote.exists && self.had_standby => Err(Error::Other(format!(
                "the replication was deleted on the peer, which refuses to create it again ({why}); delete it here too, \
                 or rename the peer's volumes"
            ))),
            Err(error) => Err(error),
        }
    }

    async fn take_point(&self, remote: &PeerSide) -> Result<(ReplicationSide, pb::RecoveryPoint), Error> {
        let id = rand::rng().random_range(1..=u64::MAX);
        let started = Instant::now();
        let mut is_slow = false;
        while started.elapsed() < POINT_TIMEOUT {
            let asked = Instant::now();
            let local = self.peer.mdm.take_point(&self.uuid, id, remote.point_ids()).await?;
            if let Some(mut point) = local.points.iter().find(|point| point.id == id).cloned() {
                // The reply may have been delayed, but the point is not older than the first request.
                point.age_ms = aged(point.age_ms, asked.elapsed()).min(aged(0, started.elapsed()));
                if is_slow {
                    self.status.clear_problem();
                }
                return Ok((local, point));
            }
            is_slow = started.elapsed() >= SLOW_POINT;
            if is_slow {
                self.status.set_problem("a recovery point's snapshot is waiting for the storage servers");
            }
            tokio::time::sleep(POINT_POLL.max(started.elapsed() / 10)).await;
        }
        Err(Error::Other("cannot take a recovery point: the snapshot timed out; see `pflex event list`".to_owned()))
    }

    /// A count that is no longer renewed must not be shown: the operator decides by it which side to discard.
    fn forget_divergence(&mut self) {
        self.count_due = None;
        self.peer.changed_bytes().remove(&self.uuid);
        self.status.set_divergence(None);
    }

    /// Reports the bytes changed on both sides. Returns whether the peer's worker knew its count.
    async fn measure_divergence(&mut self, connection: &mut Connection, remote: &PeerSide) -> Result<bool, Error> {
        let reply = within(REQUEST_TIMEOUT, connection.call(Message::SplitBrain(self.uuid.clone()))).await?;
        let Message::Divergence(theirs) = reply else { return Err(reply.unexpected("Divergence")) };
        if self.count_due.is_none_or(|due| due <= Instant::now()) {
            let (local, point) = self.take_point(remote).await?;
            let sources = Source::open_all(&self.peer.context.volumes, &point, &local, remote).await?;
            let changed = source::count(&sources, Position::default()).await?;
            self.peer.changed_bytes().insert(self.uuid.clone(), changed.bytes);
            self.count_due = Some(Instant::now() + DIVERGENCE_INTERVAL);
        }
        let local_bytes = self.peer.changed_bytes().get(&self.uuid).copied();
        self.status.set_divergence(Some(pb::Divergence { local_bytes, peer_bytes: theirs.changed_bytes }));
        Ok(theirs.changed_bytes.is_some())
    }
}
