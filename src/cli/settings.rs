//! `pflex settings`: numeric settings that can be changed while the cluster runs.

use clap::Subcommand;
use pflex_admin::{Admin, mdm_read};
use pflex_common::input::{SettingValue, parse_setting};
use pflex_proto::pb::{ChangeSettingsRequest, SettingChange, SettingRow, SettingsReply, SettingsRequest};

use super::{CommandEnv, shared::view::ViewArgs};
use crate::{
    base::{error::Failure, units::print_note},
    output::{Document, Record},
};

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
    let request = ChangeSettingsRequest { request: None, changes };
    env.print(&document(&session.change("change settings", Admin::change_settings, request).await?))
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
