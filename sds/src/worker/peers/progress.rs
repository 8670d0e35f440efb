//! Exchanges progress reports on the replication links, by which the cores tell a busy peer from a failed one
//! ([`PeerProgress`]).
//!
//! Reports travel behind the link's other messages, so each also marks a position in that queue. On a slow link they
//! are late, so any received byte confirms the last one.
//!
//! An idle link is silent. A device asks for reports until the peer has finished its last message, and answers while it
//! is asked. It counts any other input as a request too, because the report that asks may be far behind.

use std::{
    collections::{HashMap, VecDeque},
    time::Duration,
};

use pflex_proto::{
    data::{DIGESTS_SINCE, Progress},
    frame::FrameKind,
    ids::DeviceId,
};

use super::{
    links::Links,
    space_report::{LinkReport, SpaceReport},
};
use crate::{
    io_authorization::ConnectionId,
    replication::{LinkProgress, PeerProgress, Time, limits::TICK},
    store::{Store, Ticket},
    worker::network::connection_table::Connections,
};

pub(crate) const REPORT_INTERVAL: Duration = Duration::from_millis(200);
/// A link without input for this long has missed two reports. An event loop without a tick for this long was paused.
const SILENCE: Duration = Duration::from_millis(500);
/// A disk counts as working until it has been stuck at one change for this long. Healthy disks pause for a second or
/// two under load. With the peers' timeout this stays below the default `liveness.device_stall_ms`.
const DISK_PAUSE: Duration = Duration::from_secs(3);
/// An unchanged report of space is repeated for this long, in case the peer's map was late.
const SPACE_REPEATED_FOR: Duration = Duration::from_secs(3);
/// Afterwards it is repeated at this interval.
const SPACE_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum reports of one peer that wait for the disk. Later ones are not echoed.
const MAX_UNFINISHED: usize = 64;

/// Numbers the peers' requests for digests in the order of their arrival.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(crate) struct ReadNumber(pub(crate) u64);

/// The progress of this device and of its peers.
#[derive(Debug, Default)]
pub(crate) struct ProgressReports {
    links: HashMap<ConnectionId, LinkReports>,
    /// The store's oldest change that is not durable, and since when it has been the oldest.
    oldest_change: (Option<Ticket>, Time),
    /// Likewise for the unanswered requests for digests.
    oldest_read: (Option<ReadNumber>, Time),
    ticked_at: Time,
    reported_at: Time,
}

#[derive(Debug, Default)]
struct LinkReports {
    peer: LinkProgress,
    is_peer_working: bool,
    /// When input last arrived, or waited for this device.
    heard_at: Time,
    /// The peer's `sent_at` values, each with the newest change and request for digests that preceded it here.
    unfinished: VecDeque<(u64, Ticket, ReadNumber)>,
    finished: u64,
    /// When this device last sent a message.
    sent_at: Time,
    /// When the peer last asked for reports, or may have.
    asked_at: Option<Time>,
    /// The last report since the last tick has asked for none.
    is_peer_idle: bool,
    /// The last report of space, since when it has been the same, and when it was last sent.
    space: Option<(SpaceReport, Time, Time)>,
}

/// What the event loop has received and not yet handled.
pub(crate) struct Inbox<F> {
    /// Tells whether received frames of a link wait.
    pub(crate) holds_frames_of: F,
    /// The event loop takes no more frames from any link.
    pub(crate) is_blocked: bool,
}

impl ProgressReports {
    pub(crate) fn on_report(&mut self, store: &Store, last_read: ReadNumber, link: ConnectionId, report: Progress) {
        self.links.entry(link).or_default().on_report(report, store.last_ticket(), last_read);
    }

    /// Sends the reports that are due, and returns the peers' progress. The reports of `space` are sent at once.
    pub(crate) fn tick(
        &mut self,
        now: Time,
        (store, oldest_read): (&Store, Option<ReadNumber>),
        links: &Links,
        connections: &mut Connections,
        inbox: &Inbox<impl Fn(ConnectionId) -> bool>,
        mut space: HashMap<DeviceId, SpaceReport>,
    ) -> PeerProgress {
        let was_paused = now.since(std::mem::replace(&mut self.ticked_at, now)) > SILENCE;
        let oldest = (store.oldest_pending(), oldest_read);
        let is_disk_working = self.is_disk_working(now, oldest) && store.poison().is_none();
        let is_due = now.since(self.reported_at) >= REPORT_INTERVAL || !space.is_empty();
        if is_due {
            self.reported_at = now;
        }
        self.links.retain(|id, _| connections.get(*id).is_some());
        let mut progress = PeerProgress::default();
        for (member, id) in links.replication_links() {
            let Some(connection) = connections.get_mut(id) else { continue };
            let link = self.links.entry(id).or_default();
            let is_unread = connection.socket.is_throttled() || (inbox.is_blocked && connection.is_readable());
            link.observe(
                now,
                connection.socket.take_received(),
                was_paused || is_unread || (inbox.holds_frames_of)(id),
            );
            // Expires after 0.7: a server of 0.6.0 takes silence for a link that has failed.
            if connection.take_sent() || connection.version < DIGESTS_SINCE {
                link.sent_at = now;
            }
            progress.0.insert(member, link.peer);
            let space = space.remove(&member.device).filter(|report| link.is_space_due(now, report));
            if is_due && (link.is_wanted(now) || space.is_some()) {
                let report = LinkReport { progress: link.report(now, oldest, is_disk_working), space };
                connections.notify(id, FrameKind::Progress, &report);
            }
        }
        progress
    }

    fn is_disk_working(&mut self, now: Time, (change, read): Oldest) -> bool {
        let change_waited = waited(&mut self.oldest_change, change, now);
        change_waited.max(waited(&mut self.oldest_read, read, now)) < DISK_PAUSE
    }
}

/// The oldest change that is not durable, and the oldest request for digests that is not answered.
type Oldest = (Option<Ticket>, Option<ReadNumber>);

/// Returns for how long `oldest` has been the oldest of its kind.
fn waited<T: PartialEq>(last: &mut (Option<T>, Time), oldest: Option<T>, now: Time) -> Duration {
    if oldest.is_none() || oldest != last.0 {
        *last = (oldest, now);
    }
    now.since(last.1)
}

impl LinkReports {
    fn on_report(&mut self, report: Progress, last_change: Ticket, last_read: ReadNumber) {
        self.peer.finished = Time(report.finished);
        self.is_peer_working = report.is_working;
        self.is_peer_idle = report.sent_at == 0;
        if !self.is_peer_idle && self.unfinished.len() < MAX_UNFINISHED {
            self.unfinished.push_back((report.sent_at, last_change, last_read));
        }
    }

    /// Records a tick. While the link `is_unread`, the peer's replies may be waiting here.
    fn observe(&mut self, now: Time, has_received: bool, is_unread: bool) {
        if has_received || is_unread {
            self.heard_at = now;
        }
        let is_peer_idle = std::mem::take(&mut self.is_peer_idle);
        if (has_received && !is_peer_idle) || is_unread {
            self.asked_at = Some(now);
        }
        if (has_received && self.is_peer_working) || is_unread {
            // Dated a tick back, so that sampling does not delay the removal of a frozen peer.
            self.peer.working_at = Time(now.0.saturating_sub(TICK.as_nanos() as u64));
        }
    }

    /// Returns whether the peer has yet to finish a message of this device.
    fn is_waiting(&self) -> bool {
        self.peer.finished < self.sent_at
    }

    fn is_wanted(&self, now: Time) -> bool {
        self.is_waiting() || !self.unfinished.is_empty() || self.asked_at.is_some_and(|at| now.since(at) < SILENCE)
    }

    /// Returns whether to send this report of space, and records it if so.
    fn is_space_due(&mut self, now: Time, report: &SpaceReport) -> bool {
        let is_wanted = self.is_wanted(now);
        let Some((_, since, sent_at)) = self.space.as_mut().filter(|(last, ..)| last == report) else {
            self.space = Some((report.clone(), now, now));
            return true;
        };
        let is_due = is_wanted || now.since(*since) < SPACE_REPEATED_FOR || now.since(*sent_at) >= SPACE_INTERVAL;
        if is_due {
            *sent_at = now;
        }
        is_due
    }

    fn report(&mut self, now: Time, (oldest_change, oldest_read): Oldest, is_disk_working: bool) -> Progress {
        let is_finished = |(_, change, read): &mut (u64, Ticket, ReadNumber)| {
            oldest_change.is_none_or(|oldest| *change < oldest) && oldest_read.is_none_or(|oldest| *read < oldest)
        };
        while let Some((sent_at, ..)) = self.unfinished.pop_front_if(is_finished) {
            self.finished = sent_at;
        }
        let is_working = is_disk_working && now.since(self.heard_at) < SILENCE;
        Progress { sent_at: if self.is_waiting() { now.0 } else { 0 }, finished: self.finished, is_working }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn second(seconds: u64) -> Time {
        Time(seconds * 1_000_000_000)
    }

    #[test]
    fn a_report_is_echoed_once_the_changes_before_it_are_durable() {
        let mut link = LinkReports::default();
        for (sent_at, change) in [(100, 5), (200, 9)] {
            link.on_report(Progress { sent_at, finished: 0, is_working: true }, Ticket(change), ReadNumber::default());
        }
        let echoed =
            [Some(5), Some(6), Some(9), None].map(|oldest| link.report(Time(0), (oldest.map(Ticket), None), true));
        assert_eq!(echoed.map(|report| report.finished), [0, 100, 100, 200]);
    }

    /// Returns the reports that each end of a link sends in each of 20 s. The first end sends a message in second 5,
    /// which the other's disk finishes in second 15.
    fn reports_per_second() -> Vec<[usize; 2]> {
        let mut ends = [LinkReports::default(), LinkReports::default()];
        let mut has_input = [false; 2];
        let mut counts = vec![[0; 2]; 20];
        for tick in 1..100 {
            let now = Time(tick * REPORT_INTERVAL.as_nanos() as u64);
            if now == second(5) {
                ends[0].sent_at = now;
                has_input[1] = true;
            }
            for (own, peer) in [(0, 1), (1, 0)] {
                ends[own].observe(now, std::mem::take(&mut has_input[own]), false);
                if ends[own].is_wanted(now) {
                    let pending = (own == 1 && now < second(15)).then_some(Ticket(1));
                    let report = ends[own].report(now, (pending, None), true);
                    assert!(report.is_working || own == 0, "a peer with a deep queue must count as working");
                    ends[peer].on_report(report, Ticket(1), ReadNumber::default());
                    has_input[peer] = true;
                    counts[tick as usize / 5][own] += 1;
                }
            }
        }
        counts
    }

    #[test]
    fn a_link_has_reports_only_while_a_message_is_unfinished() {
        let counts = reports_per_second();
        assert_eq!(counts[..5], [[0, 0]; 5]);
        assert_eq!(counts[5..15], [[5, 5]; 10]);
        assert_eq!(counts[16..], [[0, 0]; 4]);
    }

    #[test]
    fn an_unchanged_report_of_space_is_repeated_rarely() {
        let mut link = LinkReports::default();
        let report = |at| SpaceReport { free: u64::from(at >= 25), ..SpaceReport::default() };
        let sent = Vec::from_iter((0..30).filter(|at| link.is_space_due(second(*at), &report(*at))));
        assert_eq!(sent, [0, 1, 2, 12, 22, 25, 26, 27]);
    }

    #[test]
    fn a_report_is_not_echoed_while_an_earlier_request_for_digests_waits_for_the_disk() {
        let mut link = LinkReports::default();
        let read = ReadNumber(1);
        link.on_report(Progress { sent_at: 100, finished: 0, is_working: true }, Ticket(0), read);
        assert_eq!([Some(read), None].map(|oldest| link.report(Time(0), (None, oldest), true).finished), [0, 100]);
        let mut reports = ProgressReports::default();
        assert_eq!([1, 2, 9].map(|at| reports.is_disk_working(second(at), (None, Some(read)))), [true, true, false]);
    }

    #[test]
    fn a_slow_disk_is_working_but_a_hung_disk_or_a_one_way_link_is_not() {
        let mut reports = ProgressReports::default();
        assert!((1..20).all(|at| reports.is_disk_working(second(at), (Some(Ticket(at / 3)), None))));
        assert!(!reports.is_disk_working(second(21), (Some(Ticket(6)), None)));
        assert!((22..40).all(|at| reports.is_disk_working(second(at), (None, None))));

        let mut link = LinkReports::default();
        link.observe(second(1), true, false);
        assert!(
            link.report(second(1), (None, None), true).is_working
                && !link.report(second(1), (None, None), false).is_working
        );
        link.observe(second(2), false, false);
        assert!(!link.report(second(2), (None, None), true).is_working);
    }

    #[test]
    fn a_peer_gets_more_time_while_it_works_or_its_replies_are_unread() {
        let gets_time = |is_working, has_received, is_unread| {
            let mut link = LinkReports::default();
            link.on_report(Progress { sent_at: 0, finished: 0, is_working }, Ticket(0), ReadNumber::default());
            link.observe(second(9), has_received, is_unread);
            link.peer.working_at > second(8)
        };
        assert!(gets_time(true, true, false) && gets_time(false, false, true));
        assert!(!gets_time(true, false, false), "a frozen peer");
        assert!(!gets_time(false, true, false), "a peer with a hung disk");
    }
}
