//! `pflex settings`: numeric settings that can be changed while the cluster runs.

use clap::Subcommand;
use pflex_admin::{Admin, mdm_read};
use pflex_common::input::{SettingValue, parse_setting};
use pflex_proto::pb::{ChangeSettingsRequest, SettingChange, SettingRow, SettingsReply, SettingsRequest};

use super::{CommandEnv, shared::view::ViewArgs};
use crate::{
    base::{
        error::{Exit, Failure},
        units::print_note,
    },
    connection::session::{Freshness, Session},
    output::{Document, Record},
};

/// The Jaro-Winkler similarity from which an unknown key counts as a typo of a known one.
const TYPO_SIMILARITY: f64 = 0.8;

#[derive(Subcommand, Debug)]
pub(super) enum Verb {
    /// List the settings with their defaults and allowed ranges.
    #[command(after_help = "Example:\n  pflex settings list -o wide")]
    List {
        #[command(flatten)]
        view: ViewArgs,
    },
    /// Change settings atomically. A bare number is in the unit of the key's suffix; times and rates accept units.
    #[command(after_help = "Example:\n  pflex settings set liveness.silence_ms=5000 rebuild.delay_ms=30min")]
    Set {
        #[arg(required = true, value_name = "KEY=VALUE", value_parser = parse_assignment)]
        settings: Vec<SettingChange>,
    },
    /// Reset settings to their defaults.
    #[command(after_help = "Example:\n  pflex settings reset liveness.silence_ms")]
    Reset {
        #[arg(required = true, value_name = "KEY")]
        keys: Vec<String>,
    },
}

fn parse_assignment(text: &str) -> Result<SettingChange, String> {
    let (key, value) = text.split_once('=').ok_or("expected KEY=VALUE, like liveness.silence_ms=5000")?;
    let SettingValue { value, note } = parse_setting(key, value)?;
    print_note(note);
    Ok(SettingChange { key: key.to_owned(), value, to_default: false })
}

pub(super) async fn run(verb: Verb, env: &CommandEnv) -> Result<(), Failure> {
    let session = env.session()?;
    let changes = match verb {
        Verb::List { view } => {
            return view
                .show(env, async || {
                    let fresh = view.freshness();
                    let request = SettingsRequest { stale: fresh.is_stale() };
                    Ok(document(&mdm_read!(session, "list settings", fresh, Insight.settings(request))?))
                })
                .await;
        }
        Verb::Set { settings } => settings,
        Verb::Reset { keys } => keys.into_iter().map(|key| SettingChange { key, value: 0, to_default: true }).collect(),
    };
    let request = ChangeSettingsRequest { request: None, changes: changes.clone() };
    match session.change("change settings", Admin::change_settings, request).await {
        Ok(reply) => env.print(&document(&reply)),
        Err(failure) if failure.exit() == Exit::Usage => Err(unknown_key(&session, &changes).await.unwrap_or(failure)),
        Err(failure) => Err(failure),
    }
}

/// Names a key that the cluster lacks. The cluster is asked, because its release may have other settings than this one.
async fn unknown_key(session: &Session, changes: &[SettingChange]) -> Option<Failure> {
    let request = SettingsRequest { stale: false };
    let rows = mdm_read!(session, "list settings", Freshness::Linearizable, Insight.settings(request)).ok()?.settings;
    let known: Vec<&str> = rows.iter().map(|row| row.key.as_str()).collect();
    let key = changes.iter().map(|change| change.key.as_str()).find(|key| !known.contains(key))?;
    let remedy =
        nearest(key, &known).map_or_else(|| "see `pflex settings list`".to_owned(), |it| format!("did you mean {it}?"));
    Some(Failure::new(Exit::Usage, format!("setting {key}: no setting has this name")).remedy(remedy))
}

/// A key may also be typed without its prefix.
fn nearest<'a>(key: &str, known: &[&'a str]) -> Option<&'a str> {
    let key = key.to_lowercase();
    let score = |name: &str| {
        let short = name.rsplit('.').next().unwrap_or(name);
        strsim::jaro_winkler(&key, name).max(strsim::jaro_winkler(&key, short))
    };
    let best = known.iter().map(|name| (score(name), *name)).max_by(|a, b| a.0.total_cmp(&b.0))?;
    (best.0 >= TYPO_SIMILARITY).then_some(best.1)
}

fn document(reply: &SettingsReply) -> Document {
    Document::List("settings", reply.settings.iter().map(record).collect())
}

fn record(row: &SettingRow) -> Record {
    Record::new(&row.key)
        .column("key", "SETTING", &row.key)
        .column("value", "VALUE", row.value)
        .column("default", "DEFAULT", row.default_value)
        .wide("least", "MIN", row.least)
        .wide("most", "MAX", row.most)
        .column("what", "DESCRIPTION", &row.what)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mistyped_key_leads_to_the_nearest_one_if_that_is_near() {
        let known = ["liveness.silence_ms", "rebuild.delay_ms", "scrub.rate_mib_s"];
        for typed in ["rebuild.dealy_ms", "Rebuild-Delay", "delay_ms"] {
            assert_eq!(nearest(typed, &known), Some("rebuild.delay_ms"), "{typed}");
        }
        assert_eq!(nearest("xyz", &known), None);
    }
}
