//! What surrounds every action: the check of its fields, and the warnings that the command line gives for the same change
//! (`pflex_common::guards`). A person is asked before a risky change; a program is warned, because it has always gone on.

use std::time::Duration;

use pflex_common::{guards, net::Endpoint};
use pflex_proto::pb::{
    Access, ListRequest, SdcStatsRequest, SnapshotsRequest, admin_client::AdminClient,
    sdc_management_client::SdcManagementClient, snapshots_client::SnapshotsClient,
};
use serde_json::Value;

use super::{
    Given, Refusal,
    mappings::{self, find_client, find_volume},
    perform::perform,
    table::{Action, SnapshotVerb, Verb},
};
use crate::{
    cluster::ask,
    login::{Notice, Viewer},
    web::{App, unknown},
};

/// For a client to report its connections. One that does not answer has none that could fail.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Protections that the command line has as flags. An action refuses an unknown field that begins with one of these.
const PROTECTIONS: [&str; 8] =
    ["access", "bandwidth", "exclusive", "iops", "protect", "read_only", "retention", "token_mode"];

/// Performs an action. `query` has the parameters of the URL, which no action takes.
pub(crate) async fn run(
    action: &Action,
    app: &App,
    viewer: &Viewer,
    given: &Given,
    query: &Given,
) -> Result<Notice, Refusal> {
    if !viewer.may(action.role) {
        return Err(Refusal::Role);
    }
    let unknown = unknown_fields(action, given, query)?;
    let before = if action.verb == Verb::UnmapVolume { open_connections(viewer, given).await } else { None };
    let text = perform(action, app, viewer, given).await.map_err(|refusal| match refusal {
        // A missing field is often a misspelt one.
        Refusal::Value(why) if !unknown.is_empty() => {
            Refusal::Value(format!("{why}; unknown fields: {}", unknown::listed(unknown.iter().copied())))
        }
        other => other,
    })?;
    let warnings = [before, warning_after(action.verb, viewer, given).await, unknown::ignored(&unknown)];
    Ok(Notice { text, warnings: warnings.into_iter().flatten().collect() })
}

/// What a person must confirm before the action is performed, if anything.
pub(crate) async fn risk(action: &Action, viewer: &Viewer, given: &Given) -> Option<String> {
    match action.verb {
        _ if !viewer.may(action.role) => None,
        Verb::MapVolume => further_writer(viewer, given).await,
        Verb::UnmapVolume => open_connections(viewer, given).await,
        _ => None,
    }
}

/// The names of the fields that will be ignored.
fn unknown_fields<'a>(action: &Action, given: &'a Given, query: &'a Given) -> Result<Vec<&'a str>, Refusal> {
    let is_known = |name: &str| action.fields.iter().any(|field| field.name == name);
    let fields: Vec<_> = given.pairs().filter(|(name, _)| !is_known(name)).chain(query.pairs()).collect();
    let names: Vec<_> = fields.iter().map(|(name, _)| *name).collect();
    let refuse = |names: &[&str]| {
        let known = unknown::listed(action.fields.iter().map(|field| field.name));
        let names = unknown::listed(names.iter().copied());
        Refusal::Value(format!("unknown field {names}; nothing was changed; the body of {} takes {known}", action.path))
    };
    for (name, value) in fields {
        let value = Value::from(value);
        if let Some(why) = unknown::refusal(name, &value) {
            return Err(Refusal::Value(why));
        }
        let is_protection = PROTECTIONS.iter().any(|it| name.starts_with(it)) && !name.starts_with("protection_domain");
        if is_protection && unknown::is_set(&value) {
            return Err(refuse(&[name]));
        }
    }
    // With its only field misspelt, an action would remove the setting that it was to change.
    if !names.is_empty() && !action.fields.is_empty() && !given.pairs().any(|(name, _)| is_known(name)) {
        return Err(refuse(&names));
    }
    Ok(names)
}

async fn further_writer(viewer: &Viewer, given: &Given) -> Option<String> {
    let (request, mut volume, sdc_id) = mappings::request(viewer, given).await.ok()?;
    if request.exclusive || request.access() != Access::ReadWrite || guards::writers(&volume).any(|id| id == sdc_id) {
        return None;
    }
    volume.mappings.push(pflex_proto::pb::Mapping { sdc_id, access: request.access, ..Default::default() });
    guards::several_writers(&volume).map(|warning| format!("after this, {warning}"))
}

async fn open_connections(viewer: &Viewer, given: &Given) -> Option<String> {
    let volume = find_volume(viewer, &given.text("volume").ok()?).await.ok()?;
    let sdc = find_client(viewer, &given.text("client").ok()?).await.ok()?;
    let endpoint: Endpoint = sdc.addresses?.management.parse().ok()?;
    let mut client = SdcManagementClient::new(endpoint.channel(viewer.caller.tls()));
    let stats = tokio::time::timeout(PROBE_TIMEOUT, client.stats(SdcStatsRequest {})).await.ok()?.ok()?.into_inner();
    let served = stats.volumes.iter().find(|served| served.volume_id == volume.id)?;
    guards::open_connections(&volume.name, &sdc.name, served.connections)
}

/// The change is done, so a failed lookup is no error.
async fn warning_after(verb: Verb, viewer: &Viewer, given: &Given) -> Option<String> {
    let name = |field| given.raw(field).trim();
    match verb {
        Verb::MapVolume => guards::several_writers(&find_volume(viewer, name("volume")).await.ok()?),
        Verb::CreateVolume | Verb::Snapshots(SnapshotVerb::Clone) => overcommitted(viewer, name("name")).await,
        Verb::ResizeVolume => overcommitted(viewer, name("volume")).await,
        Verb::DeleteVolume => {
            let request = SnapshotsRequest { volume: name("volume").to_owned(), limit: 1, ..Default::default() };
            let left = ask!(viewer.caller, SnapshotsClient.list(request)).ok()?.snapshots;
            (!left.is_empty()).then(|| format!("the snapshots of volume {} stay and keep their space", name("volume")))
        }
        _ => None,
    }
}

async fn overcommitted(viewer: &Viewer, volume: &str) -> Option<String> {
    let pool_id = find_volume(viewer, volume).await.ok()?.pool_id;
    let pools = ask!(viewer.caller, AdminClient.list_pools(ListRequest::default())).ok()?.pools;
    guards::overcommitted(pools.iter().find(|row| row.pool.as_ref().is_some_and(|pool| pool.id == pool_id))?)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::web::action::ACTIONS;

    fn ignored(path: &str, body: Value) -> Result<String, String> {
        let action = ACTIONS.iter().find(|action| action.path == path).unwrap();
        let (given, query) = (Given::from_json(body).unwrap(), Given::default());
        unknown_fields(action, &given, &query).map(|names| names.join(" ")).map_err(|refusal| refusal.to_string())
    }

    #[test]
    fn an_unknown_field_is_ignored_only_if_that_is_harmless() {
        assert_eq!(
            ignored("volumes/create", json!({"name": "a", "note": "x", "encrypted": false})).unwrap(),
            "encrypted note"
        );
        assert_eq!(ignored("volumes/limit", json!({"volume": "a", "iops": 5})).unwrap(), "");
        for (path, body, named) in [
            ("volumes/create", json!({"name": "a", "encrypted": true}), "`encrypted`"),
            ("volumes/delete", json!({"volume": "a", "dry_run": true}), "`dry_run`"),
            ("volumes/snapshot", json!({"volume": "a", "protect": "30d"}), "`protect`"),
            ("volumes/snapshot", json!({"volume": "a", "protected_until": "1h"}), "`protected_until`"),
            ("alerts/webhook", json!({"ulr": "https://example.org"}), "`ulr`"),
        ] {
            assert!(ignored(path, body).unwrap_err().contains(named), "{path}");
        }
    }
}
