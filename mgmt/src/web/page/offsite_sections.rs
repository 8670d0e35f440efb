//! What the overview, a volume's page and the pages of backups and replication show of each other's lists.

use std::collections::HashMap;

use maud::{Markup, html};
use pflex_proto::pb::{Reason, ReplicationState, UserRole, Volume};

use super::{list_table::ListTable, mappings_section::link, prose::prose, row_menu::RowMenu};
use crate::{
    cluster::{Offsite, explain},
    formatting::duration,
    login::Viewer,
    web::{
        App,
        lists::{
            List,
            offsite::{replication_role, replication_state},
            table::{Cell, Tone, time},
        },
        percent_encode,
    },
};

/// Maximum rows of each section, so that the page's own list stays within reach.
const MAX_ROWS: usize = 8;

/// Renders the first rows of each list in [`List::sections`].
pub(super) async fn sections(hub: List, app: &App, viewer: &Viewer) -> Markup {
    let mut tables = Vec::new();
    for list in hub.sections() {
        tables.push((*list, list.sorted_table(app, viewer).await));
    }
    html! { @for (list, table) in tables { section id=(list.path().trim_start_matches('/')) data-live {
        @match table {
            Err(error) => { h2 { (list.title()) } p.notice.bad { (explain(&error)) } },
            Ok(table) if table.rows.is_empty() => {
                @if list == List::BACKUP_TARGETS { p.hint { "Backups need a target, which an administrator adds." } }
                @if list == List::PEERS { p.hint { "Replication needs a peer, which an administrator invites or adds." } }
            },
            Ok(table) => {
                @let menu = |row: &[Cell]| RowMenu::of_row(list, row, app, viewer);
                @let shown = &table.rows[..table.rows.len().min(MAX_ROWS)];
                h2 { (list.title()) }
                (ListTable { list, without: "", is_selectable: false, menu: &menu }.table(shown, None))
                @if table.rows.len() > MAX_ROWS {
                    p.hint { a href=(list.path()) { "All " (table.rows.len()) " " (list.title().to_lowercase()) } }
                }
            },
        }
    } } }
}

/// Renders the cluster's health reasons about one object.
pub(super) fn reasons(object: &str, all: &[Reason]) -> Markup {
    let own: Vec<_> = all.iter().filter(|reason| reason.object == object).collect();
    html! {
        @for reason in &own {
            p { span class={ "state " (Tone::from_state(&reason.severity).class()) } { (reason.severity) } " " (prose(&reason.why)) }
        }
        @if own.is_empty() { p { "The cluster reports no problem." } }
    }
}

/// Renders a volume's newest backup and its replication as entries of its facts, if the cluster uses these features.
pub(super) fn volume_facts(volume: &Volume, offsite: &Offsite, role: UserRole) -> Markup {
    let newest = offsite.newest_of(volume.id);
    let replication = offsite.replication_of(&volume.name);
    let pinned = replication.and_then(|it| it.volumes.iter().find(|it| it.name == volume.name && it.pinned_at_ms != 0));
    html! {
        @if !offsite.targets.is_empty() && volume.snapshot_of == 0 { div {
            dt { "Newest backup" }
            dd { @match newest {
                None => "none",
                Some(newest) => {
                    (duration(newest.age_ms)) " old, in " (link(List::BACKUP_TARGETS, &newest.target))
                    @if role >= UserRole::Operator {
                        " · " a href={ "/do/backups/restore?backup=" (percent_encode(&newest.backup)) } { "Restore" }
                    }
                },
            } }
        } }
        @if let Some(replication) = replication { div {
            dt { "Replication" }
            dd {
                (replication_role(replication)) " of " (link(List::REPLICATIONS, &replication.name)) " "
                (replication_state(replication).content())
                @if let Some(lag_ms) = replication.lag_ms { " lag " (duration(lag_ms)) " of " (duration(replication.rpo_ms)) }
            }
        } }
        @if let Some(pinned) = pinned { div { dt { "While mapped, stays at" } dd { (time(pinned.pinned_at_ms)) } } }
    }
}

/// Renders the overview's cards of the features that are in use.
pub(super) fn cards(offsite: &Offsite) -> Markup {
    html! {
        @if !offsite.targets.is_empty() || !offsite.replications.is_empty() { dl.facts.offsite {
            @if !offsite.targets.is_empty() { (backup_card(offsite)) }
            @if !offsite.replications.is_empty() { (replication_card(offsite)) }
        } }
    }
}

fn backup_card(offsite: &Offsite) -> Markup {
    let mut ages = HashMap::new();
    for backup in offsite.newest.iter() {
        let age_ms = ages.entry(backup.volume.as_str()).or_insert(u64::MAX);
        *age_ms = backup.age_ms.min(*age_ms);
    }
    let oldest = ages.iter().map(|(volume, age_ms)| (*age_ms, *volume)).max();
    html! { div.card {
        dt { "Backups" }
        @match (ages.values().min(), oldest) {
            (Some(newest_ms), Some((oldest_ms, volume))) => {
                dd { a.figure href=(List::BACKUPS.path()) { (duration(*newest_ms)) } " since the newest" }
                dd.hint {
                    @if ages.len() == 1 { "Volume " (link(List::Volumes, volume)) " has backups" } @else {
                        (ages.len()) " volumes have backups; " (link(List::Volumes, volume)) " has had none for "
                        (duration(oldest_ms))
                    }
                }
            },
            _ => dd { a.figure href=(List::BACKUPS.path()) { "None" } " yet" },
        }
    } }
}

fn replication_card(offsite: &Offsite) -> Markup {
    let all = &offsite.replications;
    let on_time = all.iter().filter(|it| it.state() == ReplicationState::Replicating).count();
    let worst = all.iter().filter_map(|it| Some((it.lag_ms?, &it.name))).max();
    html! { div.card {
        dt { "Replications" }
        dd {
            a.figure.warning[on_time < all.len()] href=(List::REPLICATIONS.path()) { (on_time) " of " (all.len()) }
            " within the objective"
        }
        @if let Some((lag_ms, name)) = worst {
            dd.hint { "The longest lag is " (duration(lag_ms)) ", of " (link(List::REPLICATIONS, name)) }
        }
    } }
}

#[cfg(test)]
mod tests {
    use pflex_proto::pb::{BackupTarget, NewestBackup, ReplicatedVolume, Replication, ReplicationRole};

    use super::*;

    /// `db` has backups in two targets and is a standby that is mapped; `logs` has one old backup.
    fn in_use() -> Offsite {
        let backup = |volume_id, volume: &str, target: &str, age_ms| NewestBackup {
            verified_at_ms: 0,
            volume_id,
            volume: volume.into(),
            target: target.into(),
            backup: format!("in-{target}"),
            taken_at_ms: 1_000_000 - age_ms,
            age_ms,
        };
        let replication = Replication {
            name: "r".into(),
            role: ReplicationRole::Standby.into(),
            state: ReplicationState::Behind.into(),
            volumes: vec![ReplicatedVolume { name: "db".into(), volume_id: 1, size_bytes: 0, pinned_at_ms: 1 }],
            lag_ms: Some(20_000),
            rpo_ms: 15_000,
            ..Default::default()
        };
        Offsite {
            targets: vec![BackupTarget::default()],
            newest: vec![
                backup(1, "db", "far", 900_000),
                backup(1, "db", "near", 5_000),
                backup(2, "logs", "far", 600_000),
            ]
            .into(),
            replications: vec![replication],
            ..Offsite::default()
        }
    }

    #[test]
    fn the_overview_shows_ages_and_lag_only_for_features_in_use() {
        assert_eq!(cards(&Offsite::default()).into_string(), "");
        let page = cards(&in_use()).into_string();
        for text in [">5 s</a> since the newest", "logs</a> has had none for 10m", ">0 of 1<", "lag is 20 s"] {
            assert!(page.contains(text), "{text}: {page}");
        }
    }

    #[test]
    fn a_volume_shows_its_newest_backup_and_its_replication() {
        let db = Volume { id: 1, name: "db".into(), ..Default::default() };
        assert_eq!(volume_facts(&db, &Offsite::default(), UserRole::Admin).into_string(), "");
        let page = volume_facts(&db, &in_use(), UserRole::Operator).into_string();
        for text in ["5 s old", "restore?backup=in-near", "standby of", ">behind<", "lag 20 s of 15 s", "stays at"] {
            assert!(page.contains(text), "{text}: {page}");
        }
        assert!(!volume_facts(&db, &in_use(), UserRole::Monitor).into_string().contains("Restore"));
    }
}
