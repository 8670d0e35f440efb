//! The requests that create or configure an object. Pure.

use pflex_admin::pool::{Scheme, parse_compression, scheme_message};
use pflex_proto::pb::{self, Access, TokenMode, UserRole, WritePolicy};
use serde_json::Value as Json;

use super::{
    model::Fields,
    schema::{Field, Op},
    secrets::Secrets,
    step::Step,
    value::Type,
};

pub(super) fn pool(Step { key, after, .. }: &Step) -> pb::CreatePoolRequest {
    let is_writeback = after.text(Field::WritePolicy) == "writeback";
    pb::CreatePoolRequest {
        request: None,
        name: key.name.clone(),
        domain: after.text(Field::Domain).to_owned(),
        copies: after.count(Field::Copies),
        pg_count: after.count(Field::Pgs),
        write_policy: if is_writeback { WritePolicy::Writeback } else { WritePolicy::Sync }.into(),
        if_not_exists: false,
        min_in_sync: after.count(Field::MinInSync),
        erasure: after.text(Field::Erasure).parse::<Scheme>().ok().map(scheme_message),
        compression: compression(after),
    }
}

pub(super) fn compression(pool: &Fields) -> i32 {
    parse_compression(pool.text(Field::Compression)).unwrap_or_default().into()
}

pub(super) fn project(Step { key, op, after, .. }: &Step) -> pb::SetProjectRequest {
    let change = pb::ProjectChange {
        quota_bytes: Some(after.number(Field::Quota)),
        max_snapshots: Some(after.count(Field::MaxSnapshots)),
        iops_limit: Some(after.number(Field::Iops)),
        bandwidth_limit: Some(after.number(Field::Bandwidth)),
        pools: Some(pb::PoolNames { names: after.texts(Field::Pools).to_vec() }),
    };
    pb::SetProjectRequest { request: None, name: key.name.clone(), is_new: *op == Op::Create, change: Some(change) }
}

pub(super) fn role(user: &Fields) -> UserRole {
    match user.text(Field::Role) {
        "admin" => UserRole::Admin,
        "operator" => UserRole::Operator,
        _ => UserRole::Monitor,
    }
}

pub(super) fn user_change(step: &Step, secrets: Secrets) -> pb::ChangeUserRequest {
    let after = &step.after;
    pb::ChangeUserRequest {
        name: step.key.name.clone(),
        password: (step.op == Op::Secrets).then_some(secrets.text),
        role: step.changes(Field::Role).then(|| role(after).into()),
        disabled: step.changes(Field::Disabled).then(|| after.flag(Field::Disabled)),
        project: step.changes(Field::Project).then(|| after.text(Field::Project).to_owned()),
        ..Default::default()
    }
}

pub(super) fn target(step: &Step, secrets: Secrets) -> pb::SetBackupTargetRequest {
    let after = &step.after;
    let location = |fields: &Fields| pb::BackupLocation {
        url: fields.text(Field::Url).to_owned(),
        endpoint: fields.text(Field::Endpoint).to_owned(),
        region: fields.text(Field::Region).to_owned(),
        virtual_hosted: fields.flag(Field::VirtualHosted),
        ca_pem: fields.text(Field::CaPem).to_owned(),
        proxy: fields.text(Field::Proxy).to_owned(),
        lock_days: fields.count(Field::LockDays),
        as_of_ms: 0,
    };
    let count = |field| step.changes(field).then(|| after.count(field));
    pb::SetBackupTargetRequest {
        request: None,
        target: step.key.name.clone(),
        must_be_new: step.op == Op::Create,
        location: pflex_admin::backup::changed_location(&location(&step.before), location(after)),
        secrets: matches!(step.op, Op::Create | Op::Secrets).then_some(secrets.backup),
        workers: step.changes(Field::Workers).then(|| pb::WorkerNames { names: after.texts(Field::Workers).to_vec() }),
        bandwidth_limit: Some(after.number(Field::Bandwidth)),
        metadata_every_minutes: count(Field::MetadataEvery),
        metadata_keep: count(Field::MetadataKeep),
        verify_every_minutes: count(Field::VerifyEvery),
    }
}

pub(super) fn schedule(Step { op, before, after, .. }: &Step, schedule: String) -> pb::SetScheduleRequest {
    let calendar = |fields: &Fields| {
        let [at, on, time_zone] = [Field::At, Field::On, Field::TimeZone].map(|field| fields.text(field).to_owned());
        (!at.is_empty()).then_some(pb::Calendar { at, on, time_zone })
    };
    pb::SetScheduleRequest {
        request: None,
        schedule,
        every_minutes: after.count(Field::Every),
        keep: after.counts(Field::Keep).to_vec(),
        must_be_new: *op == Op::Create,
        calendar: calendar(after),
        remove_calendar: calendar(before).is_some() && calendar(after).is_none(),
    }
}

pub(super) fn backup_schedule(Step { key, after, .. }: &Step) -> pb::SetBackupScheduleRequest {
    pb::SetBackupScheduleRequest {
        request: None,
        schedule: key.name.clone(),
        target: key.other.clone(),
        every_minutes: after.count(Field::Every),
        keep: Some(pb::BackupRetention {
            last: after.count(Field::KeepLast),
            daily: after.count(Field::KeepDaily),
            weekly: after.count(Field::KeepWeekly),
            monthly: after.count(Field::KeepMonthly),
        }),
    }
}

pub(super) fn volume(Step { key, after, .. }: &Step, secrets: Secrets) -> pb::CreateVolumeRequest {
    pb::CreateVolumeRequest {
        request: None,
        name: key.name.clone(),
        pool: after.text(Field::Pool).to_owned(),
        size_bytes: after.number(Field::Size),
        token_mode: if after.text(Field::TokenMode) == "per-io" { TokenMode::PerIo } else { TokenMode::Lease }.into(),
        if_not_exists: false,
        wrapped_key: secrets.wrapped_key,
    }
}

pub(super) fn mapping(Step { op, after, .. }: &Step, volume: String, sdc: String) -> pb::MapVolumeIfRequest {
    pb::MapVolumeIfRequest {
        request: None,
        volume,
        sdc,
        access: if after.is_read_only(Field::Access) { Access::ReadOnly } else { Access::ReadWrite }.into(),
        iops_limit: Some(after.number(Field::Iops)),
        bandwidth_limit: Some(after.number(Field::Bandwidth)),
        exclusive: false,
        exists: Some(*op != Op::Create),
    }
}

/// Returns the fields of the console's action. It keeps an omitted secret, and disables a channel without fields.
pub(super) fn alert_channel(step: &Step, secrets: &Secrets) -> Json {
    let specs = step.key.kind.specs().iter().filter(|_| step.op != Op::Delete);
    let values = specs.filter_map(|spec| {
        let value = match spec.of {
            Type::Secret => Some(secrets.text.clone()).filter(|secret| !secret.is_empty())?,
            Type::Texts => step.after.texts(spec.field).join(","),
            _ => step.after.text(spec.field).to_owned(),
        };
        Some((spec.field.as_str(), value))
    });
    values.collect()
}
