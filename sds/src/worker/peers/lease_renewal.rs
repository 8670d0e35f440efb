//! The lease protocol between replicas: requests leases periodically and soon after a change, and answers requests.
//!
//! Only reads need leases, so a device without a client renews none. A new client needs two round trips before its first
//! read, and the leases need one.

use std::{collections::HashMap, time::Duration};

use bytes::Bytes;
use pflex_common::{clock::MonotonicTime, frame_io::Frame};
use pflex_proto::{frame::FrameKind, ids::Member};

use super::links::Links;
use crate::{
    io_authorization::ConnectionId,
    replication::limits,
    worker::{
        context::env::Env,
        network::{connection_table::Connections, wire},
        pg::table::PgTable,
    },
};

/// Minimum interval between two rounds of lease requests.
const MIN_ROUND_INTERVAL: Duration = Duration::from_millis(5);

/// Coalesces lease requests. One grant covers all shared PGs, so a burst of new epochs needs only a few.
#[derive(Debug, Default)]
pub(crate) struct LeaseRenewal {
    /// The peers to ask for read leases in the next round of requests; `None` if no round is due.
    scheduled: Option<Recipients>,
    last: MonotonicTime,
    /// Nothing reads from this device, so its leases expire.
    is_asleep: bool,
    /// The time of the last lease request to each peer that has not answered.
    unanswered: HashMap<Member, MonotonicTime>,
}

/// The peers that a round of lease requests goes to.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Recipients {
    /// For a routine renewal: peers that have answered, or whose request is older than
    /// [`limits::LEASE_UNANSWERED`].
    Responsive,
    /// Request read leases from all peers, even those that have not answered the last request.
    All,
}

impl LeaseRenewal {
    /// Schedules a read lease request to all peers as soon as possible.
    pub(crate) const fn schedule(&mut self) {
        self.scheduled = Some(Recipients::All);
    }

    /// Schedules a request for the leases that have expired while nothing read from this device.
    pub(crate) fn wake(&mut self) {
        if std::mem::take(&mut self.is_asleep) {
            self.scheduled = self.scheduled.max(Some(Recipients::Responsive));
        }
    }

    /// Schedules the periodic renewal of read leases when it is due.
    pub(crate) fn tick(&mut self, now: MonotonicTime, has_readers: bool) {
        self.is_asleep = !has_readers;
        if has_readers && now.since(self.last) >= limits::LEASE_RENEWAL {
            self.scheduled = self.scheduled.max(Some(Recipients::Responsive));
        }
    }

    /// Returns whether lease requests are scheduled. After most events none are, which saves reading the clock.
    pub(crate) const fn is_scheduled(&self) -> bool {
        self.scheduled.is_some()
    }

    /// Starts a scheduled round of lease requests and returns its recipients; `None` if none is scheduled or the last
    /// one was too recent.
    pub(crate) fn begin_round(&mut self, now: MonotonicTime) -> Option<Recipients> {
        if now.since(self.last) < MIN_ROUND_INTERVAL {
            return None;
        }
        let recipients = self.scheduled.take()?;
        self.last = now;
        // Forget lease requests that have been unanswered for so long that the peer is probably gone.
        self.unanswered.retain(|_, since| now.since(*since) < 2 * limits::LEASE_UNANSWERED);
        Some(recipients)
    }

    /// Returns whether to send peer `member` a lease request in this round, and if so records it as unanswered.
    pub(crate) fn should_request(&mut self, now: MonotonicTime, member: Member, recipients: Recipients) -> bool {
        let waits = self.unanswered.get(&member).is_some_and(|since| now.since(*since) < limits::LEASE_UNANSWERED);
        if waits && recipients == Recipients::Responsive {
            return false;
        }
        self.unanswered.insert(member, now);
        true
    }

    /// Records that a peer has answered the last lease request.
    pub(crate) fn record_answer(&mut self, member: Member) {
        self.unanswered.remove(&member);
    }

    /// Returns the time until the scheduled lease requests may be sent; `None` if none are scheduled.
    pub(crate) fn time_until_round(&self) -> Option<Duration> {
        self.scheduled.map(|_| MIN_ROUND_INTERVAL.saturating_sub(MonotonicTime::now().since(self.last)))
    }

    /// Sends lease requests to the peers that are due.
    pub(crate) fn request_leases(
        &mut self,
        env: &Env,
        links: &Links,
        connections: &mut Connections,
        pgs: &mut PgTable,
        clock: MonotonicTime,
    ) {
        let Some(recipients) = self.begin_round(clock) else { return };
        let now = env.time();
        for (member, id) in links.lease_links() {
            if !self.should_request(clock, member, recipients) {
                continue;
            }
            let request = pgs.leases_mut().request(now, member);
            connections.push(id, FrameKind::Lease, 0, &wire::LeaseMessage::Request(request), Bytes::new());
        }
    }

    /// Grants a peer's lease request, or records its grant. After an error the caller must close the link.
    pub(crate) fn on_frame(
        &mut self,
        env: &Env,
        connections: &mut Connections,
        pgs: &mut PgTable,
        id: ConnectionId,
        member: Member,
        frame: &Frame,
    ) -> Result<(), String> {
        let message = match frame.message::<wire::LeaseMessage>() {
            Ok(message) if frame.header.kind == FrameKind::Lease => message,
            Ok(_) => return Err("unexpected frame on a read-lease connection between servers".to_owned()),
            Err(error) => return Err(error.to_string()),
        };
        let now = env.time();
        match message {
            wire::LeaseMessage::Request(request) if request.from == member => {
                let shared = pgs.iter().filter_map(|(pg, replica)| {
                    let config = env.map.pgs.get(pg)?;
                    let shares = config.replicas.contains(&member.device) || config.member(member.device).is_some();
                    Some((*pg, replica.core.epoch().filter(|_| shares)?))
                });
                let shared = shared.collect();
                if let Some(grant) = pgs.leases_mut().grant(now, &request, shared) {
                    connections.push(id, FrameKind::Lease, 0, &wire::LeaseMessage::Grant(grant), Bytes::new());
                }
            }
            wire::LeaseMessage::Grant(grant) if grant.from == member => {
                self.record_answer(member);
                pgs.leases_mut().on_grant(now, grant);
            }
            wire::LeaseMessage::Request(_) | wire::LeaseMessage::Grant(_) => {
                return Err("read-lease message from the wrong sender".to_owned());
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use pflex_proto::ids::{DeviceId, Incarnation, SdsId};

    use super::*;
    use crate::worker::peers::lease_renewal::LeaseRenewal;

    #[test]
    fn a_device_without_readers_requests_nothing_until_a_client_connects() {
        let at = |ms| MonotonicTime::from_start(Duration::from_millis(ms));
        let mut renewal = LeaseRenewal::default();
        renewal.tick(at(10_000), false);
        assert_eq!(renewal.begin_round(at(10_000)), None);
        renewal.wake();
        assert_eq!(renewal.begin_round(at(10_001)), Some(Recipients::Responsive));
        renewal.wake();
        assert_eq!(renewal.begin_round(at(10_100)), None, "further clients find the leases");
    }

    #[test]
    fn an_unresponsive_peer_gets_fewer_requests_unless_something_changed() {
        let member = |n| Member { device: DeviceId(n), sds: SdsId(n), incarnation: Incarnation(1) };
        let responsive = member(1);
        let unresponsive = member(2);
        let mut renewal = LeaseRenewal::default();
        let mut requested = Vec::new();
        for ms in (1_000..4_000).step_by(50) {
            let now = MonotonicTime::from_start(Duration::from_millis(ms));
            renewal.tick(now, true);
            if ms == 2_700 {
                renewal.schedule();
            }
            let Some(recipients) = renewal.begin_round(now) else { continue };
            let members = [responsive, unresponsive]
                .into_iter()
                .filter(|member| renewal.should_request(now, *member, recipients));
            requested.push((ms, members.count()));
            renewal.record_answer(responsive);
        }
        assert_eq!(requested, [(1_000, 2), (1_500, 1), (2_000, 2), (2_500, 1), (2_700, 2), (3_200, 1), (3_700, 2)]);
    }
}
