//! Records an event when a finding says that the IO of an application waits or fails, or that a link is bad.

use std::{collections::BTreeMap, time::Duration};

use pflex_common::compat::{IO_INTERRUPTED, NETWORK_FAULT};
use pflex_mdm_core::{
    command::{
        Body,
        proto::{RecordEvent, record_event::Kind},
    },
    health::{Code, Finding, Object, Severity},
};

/// A client that is down or cannot reach a server has events of its own.
const CODES: [Code; 4] = [Code::IoBlocked, Code::AttachmentFailed, Code::VolumeKeyMissing, Code::HostNoPath];
const LINK_CODES: [Code; 3] = [Code::LinkDown, Code::LinkLossy, Code::PacketsDropped];
/// A finding that returns within this time is the same interruption.
const SAME_WITHIN: Duration = Duration::from_secs(10);
/// Further events wait for the next sample.
const MAX_PER_SAMPLE: usize = 8;
/// Fits the limit of an event's text in any script.
const MAX_CHARS: usize = 240;

/// When each finding that has an event was last seen.
#[derive(Default)]
pub(super) struct IoEvents(BTreeMap<(Code, Object), Duration>);

impl IoEvents {
    pub(super) fn observe<'a>(&mut self, now: Duration, findings: impl Iterator<Item = &'a Finding>) -> Vec<Body> {
        self.0.retain(|_, seen| now - *seen < SAME_WITHIN);
        let mut events = Vec::new();
        let has_event = |it: &&Finding| CODES.contains(&it.code) || LINK_CODES.contains(&it.code);
        for finding in findings.filter(has_event).filter(|it| it.severity > Severity::Info) {
            let key = (finding.code, finding.object.clone());
            if (events.len() < MAX_PER_SAMPLE || self.0.contains_key(&key)) && self.0.insert(key, now).is_none() {
                let prefix = if CODES.contains(&finding.code) { IO_INTERRUPTED } else { NETWORK_FAULT };
                let what = prefix.chars().chain(finding.cause.chars().take(MAX_CHARS)).collect();
                events.push(Body::RecordEvent(RecordEvent {
                    kind: Kind::IoInterruption.into(),
                    object: finding.object.to_string(),
                    what,
                    who: None,
                }));
            }
        }
        events
    }
}

#[cfg(test)]
mod tests {
    use pflex_mdm_core::health::Noun;

    use super::*;

    #[test]
    fn each_interruption_gets_one_event() {
        let mut findings: Vec<_> =
            (0..10).map(|n| Finding::warning(Code::HostNoPath, Noun::Host.named(n), "")).collect();
        findings.push(Finding::warning(Code::ClockSkew, Noun::Sds.named(1), ""));
        let mut events = IoEvents::default();
        let counts = [0, 1, 2, 60].map(|now| events.observe(Duration::from_secs(now), findings.iter()).len());
        assert_eq!(counts, [8, 2, 0, 8]);
    }
}
