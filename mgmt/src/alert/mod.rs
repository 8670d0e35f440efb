//! Alerts: fault detection ([`rules`]), alert lifecycle ([`raise_acknowledge_resolve`]), and what the cluster's consoles
//! have sent ([`ledger`]). Pure: polls and times are arguments.

mod ledger;
mod node_failures;
mod raise_acknowledge_resolve;
mod rules;

pub(crate) use ledger::{Duty, Event, Ledger, Notice, Sight, Ticket};
pub(crate) use raise_acknowledge_resolve::{AlertChange, AlertTracker};
pub(crate) use rules::{Rule, findings, from_reasons};

pflex_proto::spelled! {
    #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
    pub(crate) enum Severity {
        /// The severity of an alert that needs an operator's attention today.
        Warning = "warning",
        /// The severity of an alert when data is unavailable or damaged, or writes are about to fail.
        Critical = "critical",
    }
}

impl Severity {
    /// Parses a stored or reported alert severity; an unknown one counts as critical.
    pub(crate) fn parse(word: &str) -> Self {
        if word == "warning" { Self::Warning } else { Self::Critical }
    }
}

/// A cluster fault found by an alert rule.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Finding {
    pub(crate) rule: Rule,
    /// The object that the alert is about, like `pool fast`. Rule and object together identify the fault.
    pub(crate) object: String,
    pub(crate) severity: Severity,
    /// The alert's message. It includes measured values, so it may change while the alert is open.
    pub(crate) text: String,
}

/// An alert: a detected fault, and when it was raised, acknowledged and resolved.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Alert {
    pub(crate) id: u64,
    pub(crate) finding: Finding,
    /// When the alert was raised, by the console's wall clock, like the alert's other times.
    pub(crate) raised_at_ms: u64,
    /// The user who acknowledged the alert, and when.
    pub(crate) acknowledged: Option<(String, u64)>,
    pub(crate) resolved_at_ms: Option<u64>,
}

impl Alert {
    pub(crate) fn state(&self) -> &'static str {
        match (self.resolved_at_ms, &self.acknowledged) {
            (Some(_), _) => "resolved",
            (None, Some(_)) => "acknowledged",
            (None, None) => "open",
        }
    }
}

/// Returns the object of an alert about a console's certificate.
pub(crate) fn console_object(name: &str) -> String {
    format!("console {name}")
}
