//! Output fields that backups and replications share. Protobuf's empty and zero values are printed as null.

use pflex_common::display::format_ms;
use pflex_proto::{
    ids::ClusterId,
    pb::{NewestBackup, TransferProgress},
};

use crate::{base::units::format_size, output::Value};

pub(crate) fn text(text: &str) -> Value {
    Some(text).filter(|text| !text.is_empty()).into()
}

pub(crate) fn time(ms: u64) -> Value {
    (ms > 0).then_some(Value::Time(ms)).into()
}

pub(crate) fn cluster_id(bytes: &[u8]) -> Value {
    text(&ClusterId::from_slice(bytes).map(|id| id.to_string()).unwrap_or_default())
}

/// Milliseconds in the data formats, and a duration with units in tables.
pub(crate) fn duration(ms: Option<u64>) -> Value {
    ms.map(|ms| Value::Count(ms).labelled(format_age(ms))).into()
}

/// Minutes in the data formats, and a duration with units in tables.
pub(crate) fn minutes(minutes: u32) -> Value {
    (minutes > 0).then(|| Value::from(minutes).labelled(format_ms(u64::from(minutes) * 60_000))).into()
}

pub(crate) fn bandwidth_limit(bytes_per_second: u64) -> Value {
    let label = format!("{}/s", format_size(bytes_per_second));
    (bytes_per_second > 0).then(|| Value::Bytes(bytes_per_second).labelled(label)).into()
}

pub(crate) fn progress(progress: Option<TransferProgress>) -> Value {
    let Some(progress) = progress else { return Value::Null };
    let fields = vec![
        ("done_bytes", Value::Bytes(progress.done_bytes)),
        ("total_bytes", progress.total_bytes.map(Value::Bytes).into()),
        ("bytes_per_second", Value::Bytes(progress.bytes_per_second)),
    ];
    Value::Object(fields).labelled(super::transfer_wait::describe_progress(progress))
}

/// Formats an age or lag, without fractions above a second.
pub(crate) fn format_age(ms: u64) -> String {
    format_ms(if ms < 1_000 { ms } else { ms - ms % 1_000 })
}

pub(crate) fn newest_backup(backup: &NewestBackup) -> Value {
    Value::Object(vec![
        ("backup", (&backup.backup).into()),
        ("volume", (&backup.volume).into()),
        ("target", (&backup.target).into()),
        ("taken_at", time(backup.taken_at_ms)),
        ("age_ms", backup.age_ms.into()),
    ])
}
