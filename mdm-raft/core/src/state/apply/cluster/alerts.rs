//! Keeps the consoles' notification channels, and which alerts were sent or acknowledged.

use pflex_proto::pb::{AlertChanges, SharedAlerts};

use crate::state::{
    apply::{Effect, audit::AuditEvent, done, validate},
    feature,
};

const MAX_CHANNELS: usize = 8;
/// As much as a request to a console may have.
const MAX_SETTINGS_BYTES: usize = 64 << 10;
/// A console has at most 2,000 open alerts, each with a mark for two channels and an acknowledgement.
const MAX_MARKS: usize = 8_192;

impl feature::Alerts {
    /// Returns `None` until a console has shared anything.
    pub fn shared(&self) -> Option<&SharedAlerts> {
        self.shared_alerts.get(0)
    }

    pub(in crate::state::apply) fn change_alerts(&mut self, changes: &AlertChanges) -> Effect {
        for channel in changes.set.iter().chain(&changes.offered) {
            validate::name("channel", &channel.name)?;
            validate::text("alerts", "format", &channel.format)?;
            if channel.settings.len() > MAX_SETTINGS_BYTES {
                return Err(validate::invalid("alerts", format!("the settings of {} are too long", channel.name)));
            }
        }
        for text in changes.put.iter().flat_map(|mark| [&mark.channel, &mark.rule, &mark.object, &mark.by]) {
            validate::text("alerts", "mark", text)?;
        }
        validate::text("alerts", "author", &changes.who)?;
        let shared = self.shared().unwrap_or(&SharedAlerts::default()).with(changes);
        if shared.channels.len() > MAX_CHANNELS || shared.marks.len() > MAX_MARKS {
            let what = format!("at most {MAX_CHANNELS} channels and {MAX_MARKS} marks are kept");
            return Err(validate::invalid("alerts", what));
        }
        self.put(shared);
        done(0_u64)
    }

    pub(in crate::state::apply) fn change_alerts_event(changes: &AlertChanges) -> Option<AuditEvent> {
        let names: Vec<_> = changes.set.iter().map(|channel| channel.name.as_str()).collect();
        let what = format!("changed where alerts are sent: {}", names.join(", "));
        let event = AuditEvent::new("alert.channel", "cluster", what);
        (!names.is_empty()).then(|| if changes.who.is_empty() { event } else { event.by(&changes.who) })
    }
}
