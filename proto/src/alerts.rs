//! How changes apply to what consoles share about alerts.

use std::collections::BTreeMap;

use crate::pb::{AlertChanges, AlertMark, SharedAlerts};

impl AlertMark {
    /// Returns what identifies the mark: its channel, rule and object.
    pub fn key(&self) -> (String, String, String) {
        (self.channel.clone(), self.rule.clone(), self.object.clone())
    }
}

impl SharedAlerts {
    /// Returns the result of `changes`. Applying them again changes nothing.
    #[must_use]
    pub fn with(&self, changes: &AlertChanges) -> Self {
        // Of two entries with one key, the later one stays.
        let channels = changes.offered.iter().chain(&self.channels).chain(&changes.set);
        let channels: BTreeMap<_, _> = channels.map(|channel| (&channel.name, channel)).collect();
        let mut marks: BTreeMap<_, _> = self.marks.iter().chain(&changes.put).map(|mark| (mark.key(), mark)).collect();
        for mark in &changes.removed {
            marks.remove(&mark.key());
        }
        Self { channels: channels.into_values().cloned().collect(), marks: marks.into_values().cloned().collect() }
    }
}
