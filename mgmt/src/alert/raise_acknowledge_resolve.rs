//! Tracks open alerts. Each is raised once however often it is found, can be acknowledged, and resolves when it is no
//! longer found. Changes are returned for the history and for notifications.

use std::collections::BTreeMap;

use super::{Alert, Finding, Rule, Severity};

/// Maximum number of open alerts; further detected faults raise none.
const MAX_OPEN: usize = 1_000;
/// Further alerts that may be open if they are critical, so that a flood of warnings hides none.
const RESERVED_FOR_CRITICAL: usize = 1_000;

/// A change in an alert's lifecycle, such as being raised, escalated or resolved.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum AlertChange {
    Raised(Alert),
    /// An open alert's text changed or its severity fell; no notification is sent.
    Updated(Alert),
    /// An open alert's severity rose from warning to critical.
    Escalated(Alert),
    Acknowledged(Alert),
    Resolved(Alert),
}

impl AlertChange {
    pub(crate) const fn alert(&self) -> &Alert {
        match self {
            Self::Raised(alert)
            | Self::Updated(alert)
            | Self::Escalated(alert)
            | Self::Acknowledged(alert)
            | Self::Resolved(alert) => alert,
        }
    }
}

/// Tracks the console's open alerts, by alert rule and affected object.
#[derive(Debug)]
pub(crate) struct AlertTracker {
    open: BTreeMap<(Rule, String), Alert>,
    next_id: u64,
}

impl AlertTracker {
    /// Resumes with the alerts that were open when the console stopped.
    pub(crate) fn new(open: Vec<Alert>, next_id: u64) -> Self {
        let open = open.into_iter().map(|alert| ((alert.finding.rule, alert.finding.object.clone()), alert)).collect();
        Self { open, next_id }
    }

    /// Returns the open alerts, most severe first, then newest first.
    pub(crate) fn open_alerts(&self) -> Vec<Alert> {
        let mut alerts: Vec<_> = self.open.values().cloned().collect();
        alerts.sort_by_key(|alert| std::cmp::Reverse((alert.finding.severity, alert.id)));
        alerts
    }

    /// Raises or updates an alert for each fault found in one cluster poll, and resolves every other open alert.
    pub(crate) fn apply_findings(&mut self, findings: Vec<Finding>, now_ms: u64) -> Vec<AlertChange> {
        let found: std::collections::BTreeSet<_> =
            findings.iter().map(|finding| (finding.rule, finding.object.clone())).collect();
        let gone: Vec<_> = self.open.keys().filter(|key| !found.contains(*key)).cloned().collect();
        let mut changes = Vec::new();
        for key in gone {
            if let Some(alert) = self.open.remove(&key) {
                changes.push(AlertChange::Resolved(Alert { resolved_at_ms: Some(now_ms), ..alert }));
            }
        }
        changes.extend(findings.into_iter().filter_map(|finding| self.raise_or_update(finding, now_ms)));
        changes
    }

    /// Raises or updates one alert and leaves all others unchanged.
    pub(crate) fn raise_or_update(&mut self, finding: Finding, now_ms: u64) -> Option<AlertChange> {
        let key = (finding.rule, finding.object.clone());
        if let Some(alert) = self.open.get_mut(&key) {
            if alert.finding == finding {
                return None;
            }
            // Acknowledging a warning does not cover its escalation to critical.
            let is_worse = finding.severity > alert.finding.severity;
            if is_worse {
                alert.acknowledged = None;
            }
            alert.finding = finding;
            return Some(if is_worse {
                AlertChange::Escalated(alert.clone())
            } else {
                AlertChange::Updated(alert.clone())
            });
        }
        let limit = if finding.severity == Severity::Critical { MAX_OPEN + RESERVED_FOR_CRITICAL } else { MAX_OPEN };
        if self.open.len() >= limit {
            return None;
        }
        let id = self.next_id;
        self.next_id += 1;
        let alert = Alert { id, finding, raised_at_ms: now_ms, acknowledged: None, resolved_at_ms: None };
        self.open.insert(key, alert.clone());
        Some(AlertChange::Raised(alert))
    }

    /// Acknowledges an alert; the first acknowledgement is kept. Returns `None` if no such alert is open.
    pub(crate) fn acknowledge(&mut self, id: u64, who: &str, now_ms: u64) -> Option<AlertChange> {
        let alert = self.open.values_mut().find(|alert| alert.id == id)?;
        if alert.acknowledged.is_none() {
            alert.acknowledged = Some((who.to_owned(), now_ms));
        }
        Some(AlertChange::Acknowledged(alert.clone()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn finding(object: &str, severity: Severity) -> Finding {
        Finding { rule: Rule::Degraded, object: object.to_owned(), severity, text: "1 of 64".to_owned() }
    }

    fn warning(object: &str) -> Finding {
        finding(object, Severity::Warning)
    }

    #[test]
    fn test_raise_alert() {
        let mut tracker = AlertTracker::new(Vec::new(), 7);
        let raised = tracker.apply_findings(vec![warning("pool a")], 100);
        assert!(matches!(&raised[..], [AlertChange::Raised(alert)] if (alert.id, alert.raised_at_ms) == (7, 100)));
        assert_eq!(tracker.apply_findings(vec![warning("pool a")], 200), [], "found again, it is not raised again");
    }

    #[test]
    fn test_resolve_alert() {
        let mut tracker = AlertTracker::new(Vec::new(), 1);
        tracker.apply_findings(vec![warning("pool a"), warning("pool b")], 100);
        let resolved = tracker.apply_findings(vec![warning("pool b")], 200);
        assert!(matches!(&resolved[..], [AlertChange::Resolved(alert)]
            if alert.finding.object == "pool a" && alert.resolved_at_ms == Some(200)));
        let again = tracker.apply_findings(vec![warning("pool a"), warning("pool b")], 300);
        assert!(matches!(&again[..], [AlertChange::Raised(alert)] if alert.id == 3), "a new fault is a new alert");
    }

    #[test]
    fn test_fetch_alerts() {
        let mut tracker = AlertTracker::new(Vec::new(), 1);
        tracker.apply_findings(vec![finding("pool a", Severity::Critical), warning("pool b"), warning("pool c")], 100);
        let order: Vec<_> = tracker.open_alerts().into_iter().map(|alert| alert.finding.object).collect();
        assert_eq!(order, ["pool a", "pool c", "pool b"]);
        let restarted = AlertTracker::new(tracker.open_alerts(), 4);
        assert_eq!(restarted.open_alerts(), tracker.open_alerts());
    }

    #[test]
    fn an_acknowledged_alert_is_open_again_when_it_becomes_worse() {
        let mut tracker = AlertTracker::new(Vec::new(), 1);
        tracker.apply_findings(vec![warning("pool a")], 100);
        assert_eq!(tracker.acknowledge(2, "alice", 150), None);
        tracker.acknowledge(1, "alice", 150);
        tracker.acknowledge(1, "bob", 160);
        assert_eq!(tracker.open_alerts()[0].acknowledged, Some(("alice".to_owned(), 150)), "the first one counts");
        let worse = tracker.apply_findings(vec![finding("pool a", Severity::Critical)], 200);
        assert!(matches!(&worse[..], [AlertChange::Escalated(alert)] if alert.state() == "open"));
    }

    #[test]
    fn raising_one_alert_leaves_the_others_unchanged() {
        let mut tracker = AlertTracker::new(Vec::new(), 1);
        tracker.apply_findings(vec![warning("pool a")], 100);
        let silence = Finding { rule: Rule::Silent, ..finding("cluster", Severity::Critical) };
        assert!(matches!(tracker.raise_or_update(silence, 200), Some(AlertChange::Raised(_))));
        assert_eq!(tracker.open_alerts().len(), 2);
        assert!(matches!(&tracker.apply_findings(vec![warning("pool a")], 300)[..], [AlertChange::Resolved(_)]));
    }

    #[test]
    fn open_alerts_are_bounded() {
        let mut tracker = AlertTracker::new(Vec::new(), 1);
        tracker.apply_findings((0..MAX_OPEN + 10).map(|n| warning(&format!("pool {n}"))).collect(), 100);
        assert_eq!(tracker.open_alerts().len(), MAX_OPEN);
        let critical = Finding { severity: Severity::Critical, ..warning("cluster") };
        assert!(matches!(tracker.raise_or_update(critical, 200), Some(AlertChange::Raised(_))));
    }
}
