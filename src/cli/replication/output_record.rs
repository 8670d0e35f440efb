//! The output record of a replication.

use pflex_proto::pb::{Divergence, ReplicatedVolume, Replication, ReplicationRole, ReplicationState};

use crate::{
    base::units::{format_size, format_time},
    cli::shared::transfer_fields as fields,
    output::{Record, Value},
};

pub(in crate::cli) fn record(replication: &Replication) -> Record {
    let last_transfer_ms = Some(replication.last_transfer_ms).filter(|ms| *ms > 0);
    Record::named(&replication.name)
        .column("name", "NAME", &replication.name)
        .wide("id", "ID", replication.id)
        .column("role", "ROLE", role_name(replication.role()))
        .column("peer", "PEER", &replication.peer)
        .column("state", "STATE", state_name(replication.state()))
        .column("lag_ms", "LAG", fields::duration(replication.lag_ms))
        .column("rpo_ms", "RPO", fields::duration(Some(replication.rpo_ms)))
        .column("volumes", "VOLUMES", Value::List(replication.volumes.iter().map(volume_fields).collect()))
        .detail("recovery_point_at", "RECOVERY POINT", fields::time(replication.recovery_point_at_ms))
        .detail("bandwidth_limit", "BANDWIDTH LIMIT", fields::bandwidth_limit(replication.bandwidth_limit))
        .detail("worker", "WORKER", fields::text(&replication.worker))
        .detail("progress", "PROGRESS", fields::progress(replication.progress))
        .detail("last_transfer_bytes", "LAST TRANSFER", Value::Bytes(replication.last_transfer_bytes))
        .detail("last_transfer_ms", "LAST TRANSFER TOOK", fields::duration(last_transfer_ms))
        .detail("divergence", "DIVERGENCE", replication.divergence.map(divergence_fields))
        .column("problem", "PROBLEM", fields::text(&replication.problem))
}

pub(in crate::cli) const fn role_name(role: ReplicationRole) -> &'static str {
    match role {
        ReplicationRole::Unspecified => "unknown",
        ReplicationRole::Primary => "primary",
        ReplicationRole::Standby => "standby",
    }
}

pub(in crate::cli) const fn state_name(state: ReplicationState) -> &'static str {
    match state {
        ReplicationState::Unspecified => "unknown",
        ReplicationState::InitialSync => "initial-sync",
        ReplicationState::Replicating => "replicating",
        ReplicationState::Behind => "behind",
        ReplicationState::Paused => "paused",
        ReplicationState::SwitchingOver => "switching-over",
        ReplicationState::SplitBrain => "split-brain",
        ReplicationState::FailedOver => "failed-over",
        ReplicationState::NoPrimary => "no-primary",
    }
}

/// Says how much each side has written since the common recovery point.
pub(super) fn describe_divergence(divergence: Divergence) -> String {
    let amount = |bytes: Option<u64>| bytes.map_or_else(|| "an unknown amount".to_owned(), format_size);
    format!("{} written here, {} on the peer", amount(divergence.local_bytes), amount(divergence.peer_bytes))
}

fn divergence_fields(divergence: Divergence) -> Value {
    let fields = vec![
        ("local_bytes", divergence.local_bytes.map(Value::Bytes).into()),
        ("peer_bytes", divergence.peer_bytes.map(Value::Bytes).into()),
    ];
    Value::Object(fields).labelled(describe_divergence(divergence))
}

fn volume_fields(volume: &ReplicatedVolume) -> Value {
    let label = match volume.pinned_at_ms {
        0 => volume.name.clone(),
        at => format!("{} (mapped at {})", volume.name, format_time(at)),
    };
    let fields = vec![
        ("name", (&volume.name).into()),
        ("volume_id", Some(volume.volume_id).filter(|id| *id > 0).into()),
        ("size_bytes", Value::Bytes(volume.size_bytes)),
        ("pinned_at", fields::time(volume.pinned_at_ms)),
    ];
    Value::Object(fields).labelled(label)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::{Document, Format, render};

    #[test]
    fn tables_have_units_and_data_formats_have_numbers() {
        let replication = Replication {
            state: ReplicationState::SplitBrain.into(),
            volumes: vec![ReplicatedVolume { name: "db".into(), ..ReplicatedVolume::default() }],
            lag_ms: Some(7_250),
            divergence: Some(Divergence { local_bytes: Some(4096), peer_bytes: None }),
            ..Replication::default()
        };
        let document = Document::One(record(&replication));
        let table = render(&document, Format::Table);
        assert!(
            table.contains(" 7 s\n") && table.contains("4 KiB written here, an unknown amount on the peer"),
            "{table}"
        );
        let json: serde_json::Value = serde_json::from_str(&render(&document, Format::Json)).unwrap();
        assert_eq!((&json["state"], &json["lag_ms"]), (&"split-brain".into(), &7_250.into()));
        assert_eq!(json["divergence"], serde_json::json!({"local_bytes": 4096, "peer_bytes": null}));
        assert!(render(&document, Format::Yaml).contains("volumes:\n- name: db\n"));
        assert!(render(&document, Format::Csv).contains(",7250,"));
    }
}
