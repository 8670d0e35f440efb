//! Checks around every action: unknown fields, and the warnings that the command line gives for the same change
//! (`pflex_common::display::safety_warnings`). A browser user must confirm a risky change; for compatibility, an API
//! client only gets a warning.

use std::time::Duration;

use pflex_common::{display::safety_warnings, net::Endpoint};
use pflex_proto::pb::{
    Access, AttachmentState, ListRequest, Sdc, SdcStatsRequest, SnapshotsRequest, VolumeStats,
    admin_client::AdminClient, sdc_management_client::SdcManagementClient, snapshots_client::SnapshotsClient,
};
use serde_json::Value;

use super::{
    ActionError, ActionParams,
    definitions::{Action, SnapshotVerb, Verb},
    execute::perform,
    mappings::{self, find_client, find_volume},
};
use crate::{
    cluster::mdm_read,
    login::{Notice, Viewer},
    web::{App, unknown_field_warnings},
};

/// Timeout for a client to report its connections. An unresponsive client has none that could fail.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Names of safety options that the command line offers as flags. A console action refuses an unknown field that begins
/// with one, because ignoring it would silently drop the protection.
const PROTECTIONS: [&str; 8] =
    ["access", "bandwidth", "exclusive", "iops", "protect", "read_only", "retention", "token_mode"];

/// Performs a console action with its safety checks. `query` has the URL's query parameters; no action takes any, so
/// they count as unknown fields.
pub(crate) async fn run(
    action: &Action,
    app: &App,
    viewer: &Viewer,
    params: &ActionParams,
    query: &ActionParams,
) -> Result<Notice, ActionError> {
    if !viewer.has_role(action.role) {
        return Err(ActionError::InsufficientRole);
    }
    let unknown = unknown_fields(action, params, query)?;
    let before = in_use_warning(action.verb, viewer, params).await;
    let text = perform(action, app, viewer, params).await.map_err(|refusal| match refusal {
        // A missing field is often a misspelled one, so the error also names the unknown fields.
        ActionError::InvalidValue(why) if !unknown.is_empty() => ActionError::InvalidValue(format!(
            "{why}; unknown fields: {}",
            unknown_field_warnings::format_names(unknown.iter().copied())
        )),
        other => other,
    })?;
    let warnings =
        [before, warning_after(action.verb, viewer, params).await, unknown_field_warnings::ignored_warning(&unknown)];
    Ok(Notice { text, warnings: warnings.into_iter().flatten().collect() })
}

/// Returns the risk that a browser user must confirm before the action is performed, if any.
pub(crate) async fn risk(action: &Action, viewer: &Viewer, params: &ActionParams) -> Option<String> {
    match action.verb {
        _ if !viewer.has_role(action.role) => None,
        Verb::MapVolume => match extra_writer_warning(viewer, params).await {
            None => in_use_warning(action.verb, viewer, params).await,
            warning => warning,
        },
        verb => in_use_warning(verb, viewer, params).await,
    }
}

/// Returns the names of the request's unknown fields, which will be ignored. Fails if ignoring one is unsafe.
fn unknown_fields<'a>(
    action: &Action,
    params: &'a ActionParams,
    query: &'a ActionParams,
) -> Result<Vec<&'a str>, ActionError> {
    let is_known = |name: &str| action.fields.iter().any(|field| field.name == name);
    let fields: Vec<_> = params.pairs().filter(|(name, _)| !is_known(name)).chain(query.pairs()).collect();
    let names: Vec<_> = fields.iter().map(|(name, _)| *name).collect();
    let refuse = |names: &[&str]| {
        let known = unknown_field_warnings::format_names(action.fields.iter().map(|field| field.name));
        let names = unknown_field_warnings::format_names(names.iter().copied());
        ActionError::InvalidValue(format!(
            "unknown field {names}; nothing was changed; the body of {} takes {known}",
            action.path
        ))
    };
    for (name, value) in fields {
        let value = Value::from(value);
        if let Some(why) = unknown_field_warnings::refusal(name, &value) {
            return Err(ActionError::InvalidValue(why));
        }
        let is_protection = PROTECTIONS.iter().any(|it| name.starts_with(it)) && !name.starts_with("protection_domain");
        if is_protection && unknown_field_warnings::is_set(&value) {
            return Err(refuse(&[name]));
        }
    }
    // Refuse a request with only unknown fields: if its one field is misspelled, the action would see an empty value
    // and clear the setting.
    if !names.is_empty() && !action.fields.is_empty() && !params.pairs().any(|(name, _)| is_known(name)) {
        return Err(refuse(&names));
    }
    Ok(names)
}

async fn extra_writer_warning(viewer: &Viewer, params: &ActionParams) -> Option<String> {
    let (request, mut volume, sdc_id) = mappings::request(viewer, params).await.ok()?;
    if request.exclusive
        || request.access() != Access::ReadWrite
        || safety_warnings::writers(&volume).any(|id| id == sdc_id)
    {
        return None;
    }
    volume.mappings.push(pflex_proto::pb::Mapping { sdc_id, access: request.access, ..Default::default() });
    safety_warnings::several_writers(&volume).map(|warning| format!("after this, {warning}"))
}

/// The access that an action takes from a client.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Revoked {
    All,
    Writes,
}

/// Warns if an action takes away access that a client is using, or replaces the data beneath it.
async fn in_use_warning(verb: Verb, viewer: &Viewer, params: &ActionParams) -> Option<String> {
    let revoked = match verb {
        Verb::Snapshots(SnapshotVerb::Restore) => return restore_warning(viewer, params).await,
        Verb::UnmapVolume => Revoked::All,
        Verb::MapVolume if mappings::request(viewer, params).await.ok()?.0.access() == Access::ReadOnly => {
            Revoked::Writes
        }
        _ => return None,
    };
    let volume = find_volume(viewer, &params.text("volume").ok()?).await.ok()?;
    let sdc = find_client(viewer, &params.text("client").ok()?).await.ok()?;
    describe_use(revoked, &volume.name, &sdc.name, &volume_stats(viewer, &sdc, volume.id).await?)
}

/// Asks a client how it uses a volume; `None` if it does not answer or does not serve the volume.
async fn volume_stats(viewer: &Viewer, sdc: &Sdc, volume_id: u64) -> Option<VolumeStats> {
    let endpoint: Endpoint = sdc.addresses.as_ref()?.management.parse().ok()?;
    let mut client = SdcManagementClient::new(endpoint.channel(viewer.caller.tls()));
    let stats = tokio::time::timeout(PROBE_TIMEOUT, client.stats(SdcStatsRequest {})).await.ok()?.ok()?.into_inner();
    stats.volumes.into_iter().find(|served| served.volume_id == volume_id)
}

/// Warns if the volume to restore is attached: even a read-only device keeps serving its host's cached data.
async fn restore_warning(viewer: &Viewer, params: &ActionParams) -> Option<String> {
    let volume = find_volume(viewer, &params.text("volume").ok()?).await.ok()?;
    let rows = mdm_read!(viewer.caller, AdminClient.list_sdcs(ListRequest::default())).ok()?.sdcs;
    let mut clients: Vec<Sdc> = rows.into_iter().filter_map(|row| row.sdc).collect();
    clients.retain(|sdc| volume.mappings.iter().any(|mapping| mapping.sdc_id == sdc.id));
    let probes: Vec<_> = clients.iter().map(|sdc| volume_stats(viewer, sdc, volume.id)).collect();
    let answers = futures::future::join_all(probes).await;
    describe_restore(&volume.name, &clients, answers)
}

fn describe_restore(volume: &str, clients: &[Sdc], answers: Vec<Option<VolumeStats>>) -> Option<String> {
    let place = |(sdc, served): (&Sdc, Option<VolumeStats>)| {
        let attachment = served?.attachment.filter(|attachment| attachment.state() != AttachmentState::Failed)?;
        Some(format!("{} on {}", attachment.path, sdc.name))
    };
    let places = clients.iter().zip(answers).filter_map(place).collect::<Vec<_>>().join(", ");
    (!places.is_empty()).then(|| {
        format!(
            "volume {volume} is attached at {places}, where cached data would not match the snapshot; unmount and \
             detach it there"
        )
    })
}

fn describe_use(revoked: Revoked, volume: &str, sdc: &str, served: &VolumeStats) -> Option<String> {
    let affected = served.attachment.as_ref().filter(|attachment| {
        attachment.state() != AttachmentState::Failed && (revoked == Revoked::All || !attachment.read_only)
    });
    match (affected, revoked) {
        (Some(attachment), _) => Some(format!(
            "{sdc} has volume {volume} attached as {}, whose IO will fail until it is detached and attached again",
            attachment.path
        )),
        (None, Revoked::All) => safety_warnings::open_connections(volume, sdc, served.connections),
        (None, Revoked::Writes) => None,
    }
}

/// Returns a warning about the state after an action, such as an overcommitted pool. The action has succeeded, so a
/// failed lookup only omits the warning.
async fn warning_after(verb: Verb, viewer: &Viewer, params: &ActionParams) -> Option<String> {
    let name = |field| params.raw(field).trim();
    match verb {
        Verb::MapVolume => safety_warnings::several_writers(&find_volume(viewer, name("volume")).await.ok()?),
        Verb::CreateVolume | Verb::Snapshots(SnapshotVerb::Clone) => overcommit_warning(viewer, name("name")).await,
        Verb::ResizeVolume => overcommit_warning(viewer, name("volume")).await,
        Verb::DeleteVolume => {
            let request = SnapshotsRequest { volume: name("volume").to_owned(), limit: 1, ..Default::default() };
            let left = mdm_read!(viewer.caller, SnapshotsClient.list(request)).ok()?.snapshots;
            (!left.is_empty()).then(|| format!("the snapshots of volume {} stay and keep their space", name("volume")))
        }
        _ => None,
    }
}

async fn overcommit_warning(viewer: &Viewer, volume: &str) -> Option<String> {
    let pool_id = find_volume(viewer, volume).await.ok()?.pool_id;
    let pools = mdm_read!(viewer.caller, AdminClient.list_pools(ListRequest::default())).ok()?.pools;
    safety_warnings::overcommitted(pools.iter().find(|row| row.pool.as_ref().is_some_and(|pool| pool.id == pool_id))?)
}

#[cfg(test)]
mod tests {
    use pflex_proto::pb::Attachment;
    use serde_json::json;

    use super::*;
    use crate::web::action::ACTIONS;

    fn ignored(path: &str, body: Value) -> Result<String, String> {
        let action = ACTIONS.iter().find(|action| action.path == path).unwrap();
        let (params, query) = (ActionParams::from_json(body).unwrap(), ActionParams::default());
        unknown_fields(action, &params, &query).map(|names| names.join(" ")).map_err(|refusal| refusal.to_string())
    }

    #[test]
    fn a_warning_names_the_attachment_that_would_fail() {
        let warning = |revoked, read_only, state: AttachmentState| {
            let path = "/dev/pflex/db".to_owned();
            let attachment = Some(Attachment { path, read_only, state: state.into(), ..Default::default() });
            describe_use(revoked, "db", "sdc1", &VolumeStats { attachment, ..Default::default() })
        };
        for (revoked, read_only) in [(Revoked::All, true), (Revoked::All, false), (Revoked::Writes, false)] {
            let text = warning(revoked, read_only, AttachmentState::Paused).unwrap();
            assert!(text.starts_with("sdc1 has volume db attached as /dev/pflex/db"), "{text}");
        }
        assert_eq!(warning(Revoked::Writes, true, AttachmentState::Active), None);
        assert_eq!(warning(Revoked::All, false, AttachmentState::Failed), None);
        let exported = VolumeStats { connections: 2, ..Default::default() };
        assert!(describe_use(Revoked::All, "db", "sdc1", &exported).unwrap().contains("2 connections"));
    }

    #[test]
    fn a_restore_warns_of_live_attachments_even_if_read_only() {
        let warning = |state: AttachmentState| {
            let attachment =
                Attachment { path: "/p".into(), read_only: true, state: state.into(), ..Default::default() };
            let clients = ["silent", "sdc2"].map(|name| Sdc { name: name.into(), ..Default::default() });
            let served = VolumeStats { attachment: Some(attachment), ..Default::default() };
            describe_restore("db", &clients, vec![None, Some(served)])
        };
        assert!(warning(AttachmentState::Active).unwrap().starts_with("volume db is attached at /p on sdc2,"));
        assert_eq!(warning(AttachmentState::Failed), None);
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
