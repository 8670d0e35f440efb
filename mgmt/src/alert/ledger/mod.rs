//! What the consoles of a cluster have sent and acknowledged, as one of them knows it.
//!
//! The MDMs keep a mark for each open alert that was sent on a channel. A channel's sender compares the marks with its
//! own alerts and sends the difference, so a successor carries on where a dead sender stopped. A mark is recorded only
//! after its delivery: a sender's death can repeat a message, but not lose that of an alert that is still open.

use std::collections::{BTreeMap, BTreeSet};

use pflex_proto::pb::{AlertClaim, AlertMark};

use super::{Alert, Finding, Rule, Severity};

/// For this long after a failed delivery, other consoles are preferred.
const IMPAIRED_MS: u64 = 60_000;
/// An acknowledgement may come from a console that has seen its alert this much sooner.
const POLL_LAG_MS: u64 = 4_000;
/// The most marks in one exchange with the MDM.
const MAX_CHANGES: usize = 256;
/// The channel of an acknowledgement's mark.
const ACKNOWLEDGED: &str = "";

/// A mark's channel, rule and object.
type Key = (String, String, String);

/// What a console does about a channel.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub(crate) enum Duty {
    /// The channel is not the cluster's, so this console sends all changes of its alerts there.
    #[default]
    Own,
    Standby,
    Sender,
}

pflex_proto::spelled! {
    /// What a notification reports.
    #[derive(Clone, Copy, PartialEq, Eq, Debug)]
    pub(crate) enum Event {
        Raised = "raised",
        Worse = "worse",
        Resolved = "resolved",
    }
}

/// A console's alerts, and how far they can be trusted.
pub(crate) struct Sight<'a> {
    pub(crate) open: &'a [Alert],
    /// When the cluster was polled; `None` if the last poll failed.
    pub(crate) polled_at_ms: Option<u64>,
    /// Whether this console has yet to see an object's certificate.
    pub(crate) is_certificate_unknown: &'a dyn Fn(&str) -> bool,
}

/// A message that is due. It has the console and the id of its alert's first message, by which receivers match them.
#[derive(Debug)]
pub(crate) struct Notice {
    pub(crate) ticket: Ticket,
    pub(crate) event: Event,
    pub(crate) console: String,
    /// Without a text if it is resolved.
    pub(crate) alert: Alert,
}

/// Identifies a delivery.
#[derive(Clone, Debug)]
pub(crate) struct Ticket(Key, u64);

#[derive(Debug, Default)]
pub(crate) struct Ledger {
    console: String,
    channels: BTreeMap<&'static str, Channel>,
    /// As the MDM last gave them.
    marks: BTreeMap<Key, AlertMark>,
    /// What this console has changed since.
    edits: BTreeMap<Key, Edit>,
    deliveries: u64,
    /// The alerts whose acknowledgement was shared. None is shared twice, or consoles that disagree would never stop.
    acknowledged: BTreeSet<(u64, Severity)>,
    /// Since which poll an acknowledgement has had no alert.
    unmatched: BTreeMap<Key, u64>,
}

#[derive(Debug, Default)]
struct Channel {
    duty: Duty,
    failed_at_ms: Option<u64>,
    /// The newest alert that was raised while the channel was this console's own.
    last_own_id: u64,
}

#[derive(Debug)]
struct Edit {
    /// `None` removes the mark.
    mark: Option<AlertMark>,
    /// The delivery that must end before the edit is recorded.
    delivery: Option<u64>,
}

impl Ledger {
    pub(crate) fn new(console: &str) -> Self {
        Self { console: console.to_owned(), ..Self::default() }
    }

    pub(crate) fn duty(&self, channel: &str) -> Duty {
        self.channels.get(channel).map(|it| it.duty).unwrap_or_default()
    }

    pub(crate) fn set_duty(&mut self, channel: &'static str, duty: Duty) {
        self.channels.entry(channel).or_default().duty = duty;
    }

    /// Hands this console's own channel to the cluster. Its open alerts count as sent.
    pub(crate) fn share(&mut self, channel: &'static str, open: &[Alert]) {
        let last_own_id = open.iter().map(|alert| alert.id).max().unwrap_or(0);
        self.channels.insert(channel, Channel { duty: Duty::Sender, failed_at_ms: None, last_own_id });
        for alert in open {
            let mark = mark_of(channel, alert, &self.console);
            if self.get(&mark.key()).is_none() && !self.is_private(alert) {
                self.put(mark);
            }
        }
    }

    /// Whether this console sends a change of its alert without asking the others.
    pub(crate) fn sends_alone(&self, channel: &str, event: Event, alert: &Alert) -> bool {
        let was_own = self.channels.get(channel).is_some_and(|it| event == Event::Raised && alert.id <= it.last_own_id);
        self.duty(channel) == Duty::Own || was_own || self.is_private(alert)
    }

    pub(crate) fn claims(&self, is_blind: bool, now_ms: u64) -> Vec<AlertClaim> {
        let shared = self.channels.iter().filter(|(_, channel)| channel.duty != Duty::Own);
        let claim = |(name, channel): (&&str, &Channel)| AlertClaim {
            channel: (*name).to_owned(),
            is_sending: channel.duty == Duty::Sender,
            is_impaired: is_blind || channel.failed_at_ms.is_some_and(|at| now_ms.abs_diff(at) < IMPAIRED_MS),
        };
        shared.map(claim).collect()
    }

    /// Returns the marks that the MDM should put, and those that it should remove.
    pub(crate) fn changes(&self) -> (Vec<AlertMark>, Vec<AlertMark>) {
        let mut put = Vec::new();
        let mut removed = Vec::new();
        for (key, edit) in self.edits.iter().filter(|(_, edit)| edit.delivery.is_none()).take(MAX_CHANGES) {
            let (channel, rule, object) = key.clone();
            match &edit.mark {
                Some(mark) => put.push(mark.clone()),
                None => removed.push(AlertMark { channel, rule, object, ..AlertMark::default() }),
            }
        }
        (put, removed)
    }

    /// Takes the MDM's marks. Forgets the edits that they contain, and the deliveries that another console has made.
    pub(crate) fn learn(&mut self, marks: Vec<AlertMark>) {
        self.marks = marks.into_iter().map(|mark| (mark.key(), mark)).collect();
        self.edits.retain(|key, edit| match (edit.delivery, self.marks.get(key)) {
            (None, recorded) => edit.mark.as_ref() != recorded,
            (Some(_), recorded) => {
                self.channels.get(key.0.as_str()).is_some_and(|channel| channel.duty == Duty::Sender)
                    || edit.mark.as_ref().map(|mark| mark.critical) != recorded.map(|mark| mark.critical)
            }
        });
    }

    /// Makes a change that needs no delivery.
    pub(crate) fn put(&mut self, mark: AlertMark) {
        self.edits.insert(mark.key(), Edit { mark: Some(mark), delivery: None });
    }

    /// Returns the messages that this console must send on a channel now.
    pub(crate) fn due(&mut self, channel: &str, sight: &Sight<'_>, now_ms: u64) -> Vec<Notice> {
        if self.duty(channel) != Duty::Sender {
            return Vec::new();
        }
        let mut due = Vec::new();
        for old in self.unmatched_marks(channel, sight) {
            let Some(rule) = Rule::of(&old.rule) else { continue };
            let severity = if old.critical { Severity::Critical } else { Severity::Warning };
            let finding = Finding { rule, object: old.object.clone(), severity, text: String::new() };
            let id = old.id;
            let raised_at_ms = old.raised_at_ms;
            let alert = Alert { id, finding, raised_at_ms, acknowledged: None, resolved_at_ms: Some(now_ms) };
            due.push(Notice { ticket: self.deliver(old.key(), None), event: Event::Resolved, console: old.by, alert });
        }
        for alert in sight.open {
            // Without a poll, the other alerts may be from before this console's start.
            let is_current =
                sight.polled_at_ms.is_some() || matches!(alert.finding.rule, Rule::Silent | Rule::Quorum | Rule::Grace);
            if !is_current || self.is_private(alert) {
                continue;
            }
            let new = mark_of(channel, alert, &self.console);
            let (event, mark) = match self.get(&new.key()).cloned() {
                None => (Event::Raised, new),
                Some(old) if new.critical && !old.critical => (Event::Worse, AlertMark { critical: true, ..old }),
                Some(old) => {
                    // The next escalation is sent again.
                    let is_settled = self.edits.get(&old.key()).is_none_or(|edit| edit.delivery.is_none());
                    if old.critical && !new.critical && is_settled {
                        self.put(AlertMark { critical: false, ..old });
                    }
                    continue;
                }
            };
            let console = mark.by.clone();
            let alert = Alert { id: mark.id, raised_at_ms: mark.raised_at_ms, ..alert.clone() };
            due.push(Notice { ticket: self.deliver(mark.key(), Some(mark)), event, console, alert });
        }
        due
    }

    /// Whether neither another console nor a later message has overtaken a delivery.
    pub(crate) fn is_wanted(&self, Ticket(key, number): &Ticket) -> bool {
        self.edits.get(key).is_some_and(|edit| edit.delivery == Some(*number))
    }

    /// Ends a delivery that has succeeded, or cannot succeed.
    pub(crate) fn finish(&mut self, Ticket(key, number): &Ticket) {
        if let Some(edit) = self.edits.get_mut(key) {
            edit.delivery = edit.delivery.filter(|current| current != number);
        }
    }

    /// Takes back a delivery that was not made, so that it is due again.
    pub(crate) fn cancel(&mut self, ticket: &Ticket) {
        if self.is_wanted(ticket) {
            self.edits.remove(&ticket.0);
        }
    }

    /// Notes when an attempt on a channel failed, or with `None` that one succeeded.
    pub(crate) fn set_failure(&mut self, channel: &'static str, failed_at_ms: Option<u64>) {
        self.channels.entry(channel).or_default().failed_at_ms = failed_at_ms;
    }

    /// Shares this console's acknowledgements, and drops those of resolved alerts. Returns the alerts that a user has
    /// acknowledged on another console, with that user.
    pub(crate) fn merge_acknowledgements(&mut self, sight: &Sight<'_>) -> Vec<(u64, String)> {
        let Some(polled_at_ms) = sight.polled_at_ms else { return Vec::new() };
        let before = std::mem::take(&mut self.unmatched);
        for key in self.unmatched_marks(ACKNOWLEDGED, sight).iter().map(AlertMark::key) {
            let since_ms = before.get(&key).copied().unwrap_or(polled_at_ms);
            if polled_at_ms.abs_diff(since_ms) >= POLL_LAG_MS {
                self.edits.insert(key, Edit { mark: None, delivery: None });
            } else {
                self.unmatched.insert(key, since_ms);
            }
        }
        let shared = std::mem::take(&mut self.acknowledged);
        let mut theirs = Vec::new();
        for alert in sight.open {
            let who = alert.acknowledged.as_ref().map(|(who, _)| who.as_str());
            let mark = mark_of(ACKNOWLEDGED, alert, who.unwrap_or_default());
            // Acknowledging a warning does not cover its escalation.
            let known = self.get(&mark.key()).filter(|known| known.critical || !mark.critical);
            let id = (alert.id, alert.finding.severity);
            match (who, known) {
                (None, Some(known)) => theirs.push((alert.id, known.by.clone())),
                (Some(_), None) if !shared.contains(&id) && !self.is_private(alert) => self.put(mark),
                (Some(_), Some(known)) if known.critical && !mark.critical => self.put(mark),
                (Some(_), _) | (None, None) => {}
            }
            self.acknowledged.extend(who.map(|_| id));
        }
        theirs
    }

    fn get(&self, key: &Key) -> Option<&AlertMark> {
        self.edits.get(key).map_or_else(|| self.marks.get(key), |edit| edit.mark.as_ref())
    }

    fn deliver(&mut self, key: Key, mark: Option<AlertMark>) -> Ticket {
        self.deliveries += 1;
        self.edits.insert(key.clone(), Edit { mark, delivery: Some(self.deliveries) });
        Ticket(key, self.deliveries)
    }

    /// Returns a channel's marks of alerts that this console knows to be resolved.
    fn unmatched_marks(&self, channel: &str, sight: &Sight<'_>) -> Vec<AlertMark> {
        let open: BTreeSet<_> = sight.open.iter().map(|it| (it.finding.rule, it.finding.object.as_str())).collect();
        let is_resolved = |mark: &&AlertMark| match Rule::of(&mark.rule) {
            Some(Rule::Certificate) if (sight.is_certificate_unknown)(&mark.object) => false,
            Some(rule) => sight.polled_at_ms.is_some() && !open.contains(&(rule, mark.object.as_str())),
            // The rule is that of a later release.
            None => false,
        };
        let keys: BTreeSet<_> = self.marks.keys().chain(self.edits.keys()).filter(|key| key.0 == channel).collect();
        keys.into_iter().filter_map(|key| self.get(key)).filter(is_resolved).cloned().collect()
    }

    /// Only this console sees its own certificate.
    fn is_private(&self, Alert { finding, .. }: &Alert) -> bool {
        finding.rule == Rule::Certificate && finding.object == super::console_object(&self.console)
    }
}

fn mark_of(channel: &str, alert: &Alert, by: &str) -> AlertMark {
    AlertMark {
        channel: channel.to_owned(),
        rule: alert.finding.rule.word().to_owned(),
        object: alert.finding.object.clone(),
        critical: alert.finding.severity == Severity::Critical,
        by: by.to_owned(),
        id: alert.id,
        raised_at_ms: alert.raised_at_ms,
    }
}

#[cfg(test)]
mod tests;
