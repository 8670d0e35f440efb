//! Carries out steps, each with one operation of [`Admin`] or of the console.
//!
//! Pools, clients, schedules and volumes are named by the ids that they had when the plan was made. A volume that was
//! replaced meanwhile is thus not found, rather than deleted in place of the one that the user has confirmed.

use std::{collections::BTreeMap, time::Instant};

use pflex_admin::Admin;
use pflex_common::display::safety_warnings;
use pflex_proto::{
    id_in_place_of_name::by_id,
    pb::{self, DeleteRequest, EntityKind},
};

use super::{
    model::Key,
    requests,
    schema::{Field, Kind, Op},
    secrets::Secrets,
    step::Step,
};
use crate::{
    base::error::{Exit, Failure},
    cli::{
        backup,
        env::CommandEnv,
        pool::pg_split::{self, PgCount},
        shared::console::Console,
        snapshot, volume,
    },
    connection::session::Session,
};

pub(super) struct Executor<'a> {
    pub(super) env: &'a CommandEnv,
    pub(super) session: &'a Session,
    /// Present if the plan may change an alert channel.
    pub(super) console: Option<Console>,
    pub(super) ids: BTreeMap<Key, u64>,
}

impl Executor<'_> {
    /// Changes settings in one request, because some are valid only together.
    pub(super) async fn settings(&self, steps: &[Step]) -> Result<(), Failure> {
        let change = |step: &Step| pb::SettingChange {
            key: step.key.name.clone(),
            value: step.after.number(Field::Value),
            to_default: false,
        };
        let request = pb::ChangeSettingsRequest { request: None, changes: steps.iter().map(change).collect() };
        self.session.run("change settings", async |admin| admin.change_settings(request).await).await.map(drop)
    }

    pub(super) async fn run(&mut self, step: &Step, secrets: Secrets) -> Result<(), Failure> {
        let what = format!("{} {}", step.verb(), step.key);
        let session = self.session;
        match (step.key.kind, step.op) {
            (Kind::Setting, _) => self.settings(std::slice::from_ref(step)).await,
            (Kind::Mapping, _) => self.mapping(step, &what).await,
            (Kind::Webhook | Kind::Email, _) => {
                let unknown = || Failure::new(Exit::Usage, format!("{what}: the console's address is unknown"));
                let path = format!("alerts/{}", step.key.kind);
                let values = requests::alert_channel(step, &secrets);
                self.console.as_ref().ok_or_else(unknown)?.post(&what, &path, &values).await.map(drop)
            }
            (Kind::Pool, Op::Pgs) => {
                let count = Some(step.after.count(Field::Pgs)).filter(|count| *count > 0);
                pg_split::run(self.env, session, &step.key.name, count.map_or(PgCount::Automatic, PgCount::Fixed)).await
            }
            (kind, op) => {
                let session = match (kind, op) {
                    (Kind::Target, _) => backup::target_session(self.env)?,
                    (_, Op::Resize) => snapshot::with_barrier_timeout(self.env, session),
                    _ => session.clone(),
                };
                let admin = session.leader().await?;
                let name = self.reference(&step.key);
                let done = match op {
                    Op::Create | Op::Configure | Op::Secrets => configure(&admin, step, name, secrets).await,
                    Op::Delete => delete(&admin, &step.key, name).await.map(|()| None),
                    _ => change(&admin, step, name).await.map(|()| None),
                };
                self.ids.extend(done.map_err(session.failed(&what))?.map(|id| (step.key.clone(), id)));
                Ok(())
            }
        }
    }

    pub(super) fn reference(&self, key: &Key) -> String {
        self.ids.get(key).map_or_else(|| key.name.clone(), |id| by_id(*id))
    }

    async fn mapping(&self, step: &Step, what: &str) -> Result<(), Failure> {
        let started = Instant::now();
        let volume = self.reference(&Key::new(Kind::Volume, &step.key.name));
        let client = self.reference(&Key::new(Kind::Client, &step.key.other));
        let admin = self.session.leader().await?;
        let (reply, outcome) = match step.op {
            Op::Delete => (admin.unmap(&volume, &client).await, ("unmapped", "IO")),
            _ => (admin.map_volume_if(requests::mapping(step, volume, client)).await, ("mapped read-only", "writes")),
        };
        let reply = reply.map_err(self.session.failed(what))?;
        reply.volume.iter().filter(|_| step.op == Op::Create).for_each(volume::warnings::warn_shared);
        volume::wait_for_revocation(self.session, what, outcome, started, &reply, true).await
    }
}

type Outcome<T> = Result<T, pflex_admin::MdmError>;

/// Returns the object's id, if later steps can name it by that.
async fn configure(admin: &Admin, step: &Step, name: String, secrets: Secrets) -> Outcome<Option<u64>> {
    match step.key.kind {
        Kind::Pool => return Ok(Some(warn_of_risk(admin.create_pool(requests::pool(step)).await?).id.into())),
        Kind::Volume => return Ok(Some(admin.create_volume(requests::volume(step, secrets)).await?.id)),
        Kind::Client => {
            let request = pb::CreateSdcRequest { request: None, name, if_not_exists: false };
            return Ok(Some(admin.create_client(request).await?.id.into()));
        }
        Kind::Schedule => {
            let plan = admin.plan_schedule(requests::schedule(step, name)).await?;
            return Ok(Some(admin.set_schedule(plan).await?.id));
        }
        Kind::Project => drop(admin.set_project(requests::project(step)).await?),
        Kind::User if step.op == Op::Create => {
            let role = requests::role(&step.after).into();
            let project = step.after.text(Field::Project).to_owned();
            let request = pb::CreateUserRequest { request: None, name, password: secrets.text, role, project };
            admin.create_user(request).await?;
        }
        Kind::User => drop(admin.change_user(requests::user_change(step, secrets)).await?),
        Kind::Target => drop(admin.set_backup_target(requests::target(step, secrets)).await?),
        Kind::Backup => drop(admin.set_backup_schedule(requests::backup_schedule(step)).await?),
        Kind::Setting | Kind::Mapping | Kind::Webhook | Kind::Email => unreachable!("`run` handles these kinds"),
    }
    Ok(None)
}

async fn delete(admin: &Admin, key: &Key, name: String) -> Outcome<()> {
    let request = None;
    match key.kind {
        Kind::Pool => admin.delete_pool(DeleteRequest { request, name }).await.map(drop),
        Kind::Project => admin.delete_project(DeleteRequest { request, name }).await.map(drop),
        Kind::Client => admin.delete_client(DeleteRequest { request, name }).await.map(drop),
        Kind::Volume => admin.delete_volume(DeleteRequest { request, name }).await.map(drop),
        Kind::User => admin.delete_user(pb::DeleteUserRequest { request, name }).await.map(drop),
        Kind::Schedule => admin.delete_schedule(pb::DeleteScheduleRequest { request, schedule: name }).await.map(drop),
        Kind::Target => {
            admin.remove_backup_target(pb::RemoveBackupTargetRequest { request, target: name }).await.map(drop)
        }
        Kind::Backup => {
            let request = pb::RemoveBackupScheduleRequest { request, schedule: name, target: key.other.clone() };
            admin.remove_backup_schedule(request).await.map(drop)
        }
        Kind::Setting | Kind::Mapping | Kind::Webhook | Kind::Email => unreachable!("`run` handles these kinds"),
    }
}

async fn change(admin: &Admin, step: &Step, name: String) -> Outcome<()> {
    let Step { key, before, after, .. } = step;
    let request = None;
    let pool = name.clone();
    match step.op {
        Op::Copies => {
            let request = pb::SetCopiesRequest { request, pool, copies: after.count(Field::Copies) };
            warn_of_risk(admin.set_copies(request).await?);
        }
        Op::MinInSync => {
            let request = pb::SetMinInSyncRequest { request, pool, min_in_sync: after.count(Field::MinInSync) };
            warn_of_risk(admin.set_min_in_sync(request).await?);
        }
        Op::Compression => {
            let compression = requests::compression(after);
            admin.set_compression(pb::SetCompressionRequest { request, pool, compression }).await?;
        }
        Op::Thresholds => {
            let filling_percent = Some(after.count(Field::Filling));
            let nearly_full_percent = Some(after.count(Field::NearlyFull));
            let request = pb::SetPoolThresholdsRequest { request, pool, filling_percent, nearly_full_percent };
            admin.set_pool_thresholds(request).await?;
        }
        Op::State if key.kind == Kind::User => {
            admin.change_user(requests::user_change(step, Secrets::default())).await?;
        }
        Op::State => {
            let [paused, secure] = [Field::Paused, Field::Secure].map(|it| step.changes(it).then(|| after.flag(it)));
            let request = pb::ChangeScheduleRequest { request, schedule: name, new_name: None, paused, secure };
            admin.change_schedule(request).await?;
        }
        Op::Resize => {
            let size_bytes = after.number(Field::Size);
            if size_bytes < before.number(Field::Size) {
                let request = pb::ShrinkVolumeRequest { request, volume: name, size_bytes, discard_data: false };
                admin.shrink_volume(request).await?;
            } else {
                admin.grow_volume(pb::ResizeVolumeRequest { request, name, size_bytes }).await?;
            }
        }
        Op::Limits => {
            let [iops_limit, bandwidth_limit] =
                [Field::Iops, Field::Bandwidth].map(|limit| step.changes(limit).then(|| after.number(limit)));
            let request =
                pb::LimitMappingRequest { request, volume: name, sdc: String::new(), iops_limit, bandwidth_limit };
            admin.limit_mapping(request).await?;
        }
        Op::AccessLimit => {
            let read_only = after.is_read_only(Field::AccessLimit);
            admin.set_access_limit(pb::SetAccessLimitRequest { request, volume: name, read_only }).await?;
        }
        Op::Schedule => {
            let schedule = after.text(Field::Schedule).to_owned();
            admin.assign_schedule(pb::AssignScheduleRequest { request, volume: name, schedule }).await?;
        }
        Op::Project => {
            let project = after.text(Field::Project).to_owned();
            admin.assign_to_project(pb::AssignProjectRequest { request, project, kind: entity(key), name }).await?;
        }
        Op::Labels => {
            let kept = after.labels();
            let removed = before.labels().into_keys().filter(|label| !kept.contains_key(label));
            let removed: BTreeMap<_, _> = removed.map(|label| (label, String::new())).collect();
            // Together, the two could exceed the number of labels in one request.
            for labels in [removed, kept].into_iter().filter(|labels| !labels.is_empty()) {
                let labels = labels.into_iter().collect();
                admin
                    .set_labels(pb::SetLabelsRequest { request, kind: entity(key), name: name.clone(), labels })
                    .await?;
            }
        }
        Op::Create | Op::Delete | Op::Configure | Op::Secrets | Op::Pgs => {
            unreachable!("`run` handles these operations")
        }
    }
    Ok(())
}

fn entity(key: &Key) -> i32 {
    match key.kind {
        Kind::Pool => EntityKind::Pool,
        Kind::Client => EntityKind::Sdc,
        Kind::Schedule => EntityKind::Schedule,
        Kind::Volume => EntityKind::Volume,
        _ => EntityKind::Unspecified,
    }
    .into()
}

fn warn_of_risk(pool: pb::Pool) -> pb::Pool {
    if let Some(warning) = safety_warnings::min_in_sync(&pool) {
        eprintln!("warning: {warning}");
    }
    pool
}
