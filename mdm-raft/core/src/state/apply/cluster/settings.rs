//! Changes of the cluster settings.

use pflex_base::display::format_ms;

use crate::{
    command::proto,
    state::{
        apply::{Effect, audit::AuditEvent, done, validate},
        feature,
        model::Setting,
        rows::config::ConfigRow,
    },
};

impl feature::Admin {
    /// Changes settings atomically: one invalid entry changes nothing.
    pub(in crate::state::apply) fn change_settings(&mut self, change: &proto::ChangeSettings) -> Effect {
        let mut settings = self.settings();
        for entry in &change.entries {
            let object = format!("setting {}", entry.key.chars().take(60).collect::<String>());
            let Some(setting) = Setting::from_key(&entry.key) else {
                let known = Setting::ALL.iter().map(|setting| setting.key()).collect::<Vec<_>>().join(", ");
                return Err(validate::invalid(object, format!("no setting has this name; the settings are {known}")));
            };
            let (least, most) = setting.bounds();
            let value = if entry.to_default { setting.default() } else { entry.value };
            if !(least..=most).contains(&value) {
                let [least, most, value] = [least, most, value].map(|value| with_unit(&entry.key, value));
                return Err(validate::invalid(
                    object,
                    format!("the value must be from {least} to {most}, got {value}"),
                ));
            }
            settings.set(setting, value);
        }
        if settings.get(Setting::HealthDown) <= settings.get(Setting::HealthStale) {
            let what = "health.down_ms must be more than health.stale_ms: a component is stale before it is down";
            return Err(validate::invalid("setting health.down_ms", what));
        }
        self.put(ConfigRow::Settings(settings));
        done(0_u64)
    }

    pub(in crate::state::apply) fn change_settings_event(change: &proto::ChangeSettings) -> AuditEvent {
        let entries = change.entries.iter().map(|entry| match entry.to_default {
            true => format!("{} to its default", entry.key),
            false => format!("{} to {}", entry.key, with_unit(&entry.key, entry.value)),
        });
        let what = format!("set {}", entries.collect::<Vec<_>>().join(", "));
        AuditEvent::new("settings.change", "settings", what)
    }
}

/// Formats the value of a setting. A long duration is also given in readable units: `600000 (10m)`.
fn with_unit(key: &str, value: u64) -> String {
    match key.rsplit_once('_') {
        Some((_, "ms")) if value >= 10_000 => format!("{value} ({})", format_ms(value)),
        Some((_, "s")) if !key.ends_with("_mib_s") && value >= 10_000 => {
            format!("{value} ({})", format_ms(value.saturating_mul(1_000)))
        }
        Some(_) | None => value.to_string(),
    }
}
