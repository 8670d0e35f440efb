//! Reads a cluster's configuration, with one list for each kind of object.

use std::collections::HashMap;

use pflex_admin::{mdm_list, mdm_read};
use pflex_proto::pb::{
    self, Access, EntityKind, ListRequest, ListUsersRequest, PropertiesRow, ReplicationRole, SettingsRequest,
    TokenMode, WhoAmIReply, WritePolicy,
};
use serde_json::Value as Json;

use super::{
    model::{Cluster, Fields, Key, THRESHOLDS},
    schema::{Field, Kind, Place},
    value::Value,
};
use crate::{
    base::error::{Exit, Failure},
    cli::{auth::user::role_name, shared::console::Console},
    connection::session::{Freshness, Session},
};

const WHAT: &str = "read the cluster's configuration";
const FRESH: Freshness = Freshness::Linearizable;
const KUBERNETES: &str = "Kubernetes manages it";

/// Reads all but the alert channels.
pub(super) async fn cluster(session: &Session, caller: &WhoAmIReply) -> Result<Cluster, Failure> {
    let all = ListRequest::default;
    let admin = session.leader().await?;
    let volumes = mdm_list!(admin, volumes(all())).map_err(session.failed(WHAT))?;
    // What marks a volume as foreign is read after it, so that a volume that has just appeared has its mark.
    let properties = admin.properties(EntityKind::Unspecified, "").await.map_err(session.failed(WHAT))?.rows;
    let replications = mdm_read!(session, WHAT, FRESH, Replications.list(all()))?.replications;
    let project = Some(caller.project.clone()).filter(|project| !project.is_empty());
    let mut reader = Reader {
        cluster: Cluster { caller: caller.name.clone(), project, ..Cluster::default() },
        properties: properties.into_iter().map(|row| ((row.kind(), row.id), row)).collect(),
        ..Reader::default()
    };
    for project in mdm_read!(session, WHAT, FRESH, Projects.list(all()))?.projects {
        reader.project(project);
    }
    for client in mdm_list!(admin, sdcs(all())).map_err(session.failed(WHAT))? {
        reader.client(client.sdc.unwrap_or_default());
    }
    for schedule in mdm_read!(session, WHAT, FRESH, Snapshots.list_schedules(all()))?.schedules {
        reader.schedule(schedule);
    }
    if reader.cluster.project.is_none() {
        for setting in mdm_read!(session, WHAT, FRESH, Insight.settings(SettingsRequest::default()))?.settings {
            reader.add(Key::new(Kind::Setting, &setting.key), Fields::default().with(Field::Value, setting.value));
            reader.cluster.settings.insert(setting.key.clone(), setting);
        }
        for target in mdm_read!(session, WHAT, FRESH, Backups.list_targets(all()))?.targets {
            reader.target(target);
        }
        for backup in mdm_read!(session, WHAT, FRESH, Backups.list_schedules(all()))?.schedules {
            reader.backup(&backup);
        }
        match mdm_read!(session, WHAT, FRESH, Users.list_users(ListUsersRequest::default())) {
            Ok(reply) => reply.users.into_iter().for_each(|user| reader.user(user)),
            Err(failure) if failure.exit() == Exit::NotAllowed => {
                reader.cluster.unread.insert(Kind::User, "only an administrator can read users".to_owned());
            }
            Err(failure) => return Err(failure),
        }
    }
    let domains = mdm_read!(session, WHAT, FRESH, Admin.list_domains(all()))?.domains;
    for pool in mdm_list!(admin, pools(all())).map_err(session.failed(WHAT))? {
        reader.pool(pool, &domains);
    }
    reader.cluster.domains = domains.into_iter().map(|domain| domain.name).collect();
    for replication in replications {
        let is_standby = replication.role() == ReplicationRole::Standby;
        for volume in replication.volumes {
            if is_standby {
                reader.cluster.foreign.insert(Key::new(Kind::Volume, &volume.name), "it is a replication's standby");
            }
            reader.cluster.replicated.insert(volume.name);
        }
    }
    volumes.iter().for_each(|volume| reader.volume(volume));
    Ok(reader.cluster)
}

/// Adds the alert channels, which only a console knows. A cluster need not have one, so a failure marks them as unread.
pub(super) async fn alert_channels(cluster: &mut Cluster, console: &Result<Console, Failure>) {
    let reply = match console {
        Ok(console) => console.get("read the alert channels", "alerts/settings").await.map_err(|it| it.to_string()),
        Err(failure) => Err(failure.to_string()),
    };
    for kind in Kind::ALL.into_iter().filter(|kind| kind.place() == Place::Alerts) {
        match reply.as_ref().map(|reply| &reply[kind.as_str()]) {
            Ok(Json::Null) => {}
            Ok(channel) => drop(cluster.config.insert(Key::new(kind, ""), alert_channel(kind, channel))),
            Err(why) => drop(cluster.unread.insert(kind, why.clone())),
        }
    }
}

fn alert_channel(kind: Kind, channel: &Json) -> Fields {
    let mut fields = Fields::defaults(kind);
    for field in kind.specs().iter().map(|spec| spec.field) {
        match channel[field.as_str()].as_str() {
            Some(to) if field == Field::To => {
                fields.set(field, Value::Texts(to.split(',').map(|address| address.trim().to_owned()).collect()));
            }
            Some(text) => fields.set(field, text),
            None => {}
        }
    }
    if kind == Kind::Webhook {
        fields.set(Field::Url, "file:secrets/webhook.url");
    } else if !fields.text(Field::User).is_empty() {
        fields.set(Field::Password, "file:secrets/email.password");
    }
    fields
}

/// Converts the MDM's rows. Each secret becomes a reference to the file in which an operator would keep it.
#[derive(Default)]
struct Reader {
    cluster: Cluster,
    properties: HashMap<(EntityKind, u64), PropertiesRow>,
    pools: HashMap<u32, String>,
    /// By id: a client's name, and why its mappings are foreign.
    clients: HashMap<u32, (String, Option<&'static str>)>,
    /// The name of each volume's schedule, by the volume's id.
    schedules: HashMap<u64, String>,
}

impl Reader {
    fn pool(&mut self, row: pb::PoolRow, domains: &[pb::Domain]) {
        let pool = row.pool.unwrap_or_default();
        let domain = domains.iter().find(|domain| domain.id == pool.domain_id);
        let mut fields = Fields::defaults(Kind::Pool)
            .with(Field::Domain, domain.map_or("", |domain| &domain.name))
            .with(Field::Compression, pool.compression().label())
            .with(Field::MinInSync, pool.min_in_sync.max(1))
            .with(Field::Pgs, if row.automatic_pgs { 0 } else { pool.pg_count })
            .with(Field::WritePolicy, if pool.write_policy() == WritePolicy::Writeback { "writeback" } else { "sync" });
        match pool.erasure {
            Some(scheme) => fields.set(Field::Erasure, scheme.to_string()),
            None => fields.set(Field::Copies, pool.copies),
        }
        for ((field, setting), percent) in THRESHOLDS.into_iter().zip([row.filling_percent, row.nearly_full_percent]) {
            if self.cluster.settings.get(setting).is_some_and(|setting| setting.value != u64::from(percent)) {
                fields.set(field, percent);
            }
        }
        self.add_labelled(Key::new(Kind::Pool, &pool.name), (EntityKind::Pool, pool.id.into()), fields);
        self.cluster.pg_counts.insert(pool.name.clone(), pool.pg_count);
        self.pools.insert(pool.id, pool.name);
    }

    fn project(&mut self, row: pb::ProjectRow) {
        let project = row.project.unwrap_or_default();
        let fields = Fields::default()
            .with(Field::Quota, project.quota_bytes)
            .with(Field::MaxSnapshots, project.max_snapshots)
            .with(Field::Pools, Value::set(row.pools))
            .with(Field::Iops, project.iops_limit)
            .with(Field::Bandwidth, project.bandwidth_limit);
        self.add(Key::new(Kind::Project, &project.name), fields);
    }

    fn user(&mut self, user: pb::UserRow) {
        let fields = Fields::default()
            .with(Field::Role, role_name(user.role))
            .with(Field::Project, user.project)
            .with(Field::Disabled, user.disabled)
            .with(Field::Password, format!("file:secrets/{}.password", user.name));
        self.add(Key::new(Kind::User, &user.name), fields);
    }

    fn client(&mut self, client: pb::Sdc) {
        let key = Key::new(Kind::Client, &client.name);
        let entity = (EntityKind::Sdc, client.id.into());
        let kubernetes = self.attributes(entity).kubernetes_release.map(|_| KUBERNETES);
        let host = client.nvme.is_some_and(|role| role.is_host).then_some("it is an NVMe host; see `pflex host`");
        self.mark(&key, kubernetes.or(host));
        self.add_labelled(key, entity, Fields::default().with(Field::Project, client.project));
        self.clients.insert(client.id, (client.name, kubernetes));
    }

    fn target(&mut self, target: pb::BackupTarget) {
        let key = Key::new(Kind::Target, &target.name);
        let location = target.location.unwrap_or_default();
        self.mark(&key, (location.as_of_ms != 0).then_some("it reads a bucket as of an earlier time"));
        let credentials = location.url.starts_with("s3://").then(|| format!("file:secrets/{}.credentials", key.name));
        let key_file = target.encrypted.then(|| format!("secrets/{}.backup-key", key.name));
        let fields = Fields::default()
            .with(Field::Url, location.url)
            .with(Field::Endpoint, location.endpoint)
            .with(Field::Region, location.region)
            .with(Field::VirtualHosted, location.virtual_hosted)
            .with(Field::CaPem, location.ca_pem)
            .with(Field::Proxy, location.proxy)
            .with(Field::LockDays, location.lock_days)
            .with(Field::Workers, Value::set(target.workers))
            .with(Field::Bandwidth, target.bandwidth_limit)
            .with(Field::MetadataEvery, target.metadata_every_minutes)
            .with(Field::MetadataKeep, target.metadata_keep)
            .with(Field::VerifyEvery, target.verify_every_minutes)
            .with(Field::Credentials, credentials.unwrap_or_default())
            .with(Field::KeyFile, key_file.unwrap_or_default());
        self.add(key, fields);
    }

    fn schedule(&mut self, schedule: pb::Schedule) {
        let key = Key::new(Kind::Schedule, &schedule.name);
        let is_outside = self.cluster.project.as_ref().is_some_and(|own| *own != schedule.project);
        self.mark(&key, is_outside.then_some("it is outside your project"));
        let calendar = schedule.calendar.unwrap_or_default();
        let fields = Fields::default()
            .with(Field::Every, schedule.every_minutes)
            .with(Field::Keep, Value::Counts(schedule.keep))
            .with(Field::At, calendar.at)
            .with(Field::On, calendar.on)
            .with(Field::TimeZone, calendar.time_zone)
            .with(Field::Paused, schedule.paused)
            .with(Field::Secure, schedule.secure)
            .with(Field::Project, schedule.project);
        self.add_labelled(key, (EntityKind::Schedule, schedule.id), fields);
        self.schedules.extend(schedule.volumes.into_keys().map(|volume| (volume, schedule.name.clone())));
    }

    fn backup(&mut self, backup: &pb::BackupSchedule) {
        let schedule = self.cluster.config.get(&Key::new(Kind::Schedule, &backup.schedule));
        let is_every_run = schedule.is_some_and(|schedule| schedule.count(Field::Every) >= backup.every_minutes);
        let keep = backup.keep.unwrap_or_default();
        let fields = Fields::default()
            .with(Field::Every, if is_every_run { 0 } else { backup.every_minutes })
            .with(Field::KeepLast, keep.last)
            .with(Field::KeepDaily, keep.daily)
            .with(Field::KeepWeekly, keep.weekly)
            .with(Field::KeepMonthly, keep.monthly);
        self.add(Key::link(Kind::Backup, &backup.schedule, &backup.target), fields);
    }

    fn volume(&mut self, volume: &pb::Volume) {
        let key = Key::new(Kind::Volume, &volume.name);
        let entity = (EntityKind::Volume, volume.id);
        let attributes = self.attributes(entity);
        self.mark(&key, (volume.snapshot_of != 0).then_some("it is a snapshot"));
        self.mark(&key, attributes.csi_source.map(|_| KUBERNETES));
        self.mark(&key, attributes.import_target.map(|_| "it is being imported"));
        let foreign = self.cluster.foreign.get(&key).copied();
        for mapping in &volume.mappings {
            // A project does not see the clients outside it.
            let Some((client, foreign_client)) = self.clients.get(&mapping.sdc_id) else { continue };
            let is_temporary = attributes.temporary_mappings.contains_key(&mapping.sdc_id);
            let foreign = foreign.or(*foreign_client).or(is_temporary.then_some("a running transfer uses it"));
            let key = Key::link(Kind::Mapping, &volume.name, client);
            let fields = Fields::default()
                .with(Field::Access, rights(mapping.access() == Access::ReadOnly))
                .with(Field::Iops, mapping.iops_limit)
                .with(Field::Bandwidth, mapping.bandwidth_limit);
            self.mark(&key, foreign);
            self.add(key, fields);
        }
        let fields = Fields::default()
            // Only writable volumes count against a quota.
            .with(Field::Size, if volume.frozen { 0 } else { volume.size_bytes })
            .with(Field::Pool, self.pools.get(&volume.pool_id).cloned().unwrap_or_default())
            .with(Field::TokenMode, if volume.token_mode() == TokenMode::PerIo { "per-io" } else { "lease" })
            .with(Field::KeyFile, if volume.wrapped_key.is_empty() { "" } else { "secrets/volumes.key" })
            .with(Field::Project, volume.project.as_str())
            .with(Field::Schedule, self.schedules.get(&volume.id).cloned().unwrap_or_default())
            .with(Field::AccessLimit, rights(self.properties.get(&entity).is_some_and(|row| row.read_only)))
            .with(Field::Iops, attributes.csi_iops_limit.unwrap_or(0))
            .with(Field::Bandwidth, attributes.csi_bandwidth_limit.unwrap_or(0));
        self.add_labelled(key, entity, fields);
    }

    fn attributes(&self, entity: (EntityKind, u64)) -> pb::Attributes {
        self.properties.get(&entity).and_then(|row| row.attributes.clone()).unwrap_or_default()
    }

    fn mark(&mut self, key: &Key, foreign: Option<&'static str>) {
        self.cluster.foreign.extend(foreign.map(|why| (key.clone(), why)));
    }

    fn add_labelled(&mut self, key: Key, entity: (EntityKind, u64), fields: Fields) {
        let labels = self.properties.get(&entity).into_iter().flat_map(|row| row.labels.clone()).collect();
        self.cluster.ids.insert(key.clone(), entity.1);
        self.add(key, fields.with(Field::Labels, Value::Labels(labels)));
    }

    fn add(&mut self, key: Key, fields: Fields) {
        self.cluster.config.insert(key, fields);
    }
}

const fn rights(is_read_only: bool) -> &'static str {
    if is_read_only { "ro" } else { "rw" }
}
