//! Output about a volume's replication and backups.

use pflex_admin::mdm_read;
use pflex_proto::{id_in_place_of_name::id_of, pb::Volume};

use crate::{
    base::{error::Failure, units::format_time},
    cli::{
        replication::output_record::role_name,
        shared::{transfer_fields as fields, transfer_fields::format_age},
    },
    connection::{
        lists::list_all,
        session::{Freshness, Session},
    },
    output::{Record, Value},
};

/// Whether a replication writes this volume. All other read-only volumes are snapshots.
pub(super) const fn is_standby(volume: &Volume) -> bool {
    volume.frozen && volume.snapshot_of == 0
}

/// Adds the field `standby`, which a normal table shows only if `is_shown`.
pub(super) fn with_standby(record: Record, volume: &Volume, is_shown: bool) -> Record {
    let add = if is_shown { Record::column } else { Record::wide };
    add(record, "standby", "STANDBY", is_standby(volume))
}

pub(super) fn note_if_standby(volume: &Volume) {
    if is_standby(volume) {
        eprintln!(
            "note: {} is a standby volume: it is read-only, and stays at its recovery point until it is unmapped",
            volume.name
        );
    }
}

/// Warns if a copy of one of `sources` lacks the newest recovery point. A failed lookup does not stop the copy.
pub(in crate::cli) async fn warn_if_pinned(session: &Session, sources: &[String]) {
    let fresh = Freshness::Linearizable;
    let reply = mdm_read!(session, "list replications", fresh, Replications.list(list_all(fresh)));
    let volumes = reply.unwrap_or_default().replications.into_iter().flat_map(|replication| replication.volumes);
    let is_source = |name: &str, id| sources.iter().any(|source| source == name || id_of(source) == Some(id));
    for volume in volumes.filter(|volume| volume.pinned_at_ms != 0 && is_source(&volume.name, volume.volume_id)) {
        eprintln!(
            "warning: standby volume {} is held at {} while a volume of its replication is mapped, so this copy lacks \
             newer data",
            volume.name,
            format_time(volume.pinned_at_ms)
        );
    }
}

/// Adds the volume's replication and its newest backup in any target.
pub(super) async fn with_protection(
    record: Record,
    session: &Session,
    fresh: Freshness,
    volume: &Volume,
) -> Result<Record, Failure> {
    let what = format!("show volume {}", volume.name);
    let replications = mdm_read!(session, &what, fresh, Replications.list(list_all(fresh)))?.replications;
    let replication = replications
        .iter()
        .find(|it| it.volumes.iter().any(|member| member.volume_id == volume.id))
        .map(|it| Value::from(&it.name).labelled(format!("{} ({}, peer {})", it.name, role_name(it.role()), it.peer)));
    let backups = mdm_read!(session, &what, fresh, Backups.list_newest(list_all(fresh)))?.backups;
    let newest = backups.iter().filter(|it| it.volume_id == volume.id).max_by_key(|it| it.taken_at_ms);
    let newest = newest.map(|it| {
        fields::newest_backup(it).labelled(format!("{} in {}, {} old", it.backup, it.target, format_age(it.age_ms)))
    });
    Ok(with_standby(record, volume, false).detail("replication", "REPLICATION", replication).detail(
        "newest_backup",
        "NEWEST BACKUP",
        newest,
    ))
}
