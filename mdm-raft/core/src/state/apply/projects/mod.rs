//! The commands that create, change and delete projects, and give objects to them.
//!
//! Objects name their project, so that a catalog or a backup needs no table to be understood.

mod access;
mod links;
mod names;
mod quota;
mod shares;

use std::collections::BTreeSet;

use pflex_base::display::size::format_size;
use pflex_proto::{ids::SdcId, pb::EntityKind};

pub(super) use self::{names::Discreet, shares::Shared};
use super::{CommandRejection, Context, Effect, audit::AuditEvent, created, done, topology::in_use, validate};
use crate::{
    command::proto,
    state::{
        Checksum, Scope, feature, kept_bytes,
        limits::MAX_PROJECTS,
        model::{CredentialKind, Policy, Project, Sdc, Volume},
        project_bugs::ProjectBug,
    },
};

impl feature::Projects {
    pub(super) fn set(&mut self, set: &proto::SetProject) -> Effect {
        let mut project = if set.is_new { self.new_project(&set.name)? } else { self.named(&set.name)?.clone() };
        let change = set.change.clone().unwrap_or_default();
        project.quota_bytes = change.quota_bytes.unwrap_or(project.quota_bytes);
        project.max_snapshots = change.max_snapshots.unwrap_or(project.max_snapshots);
        project.iops_limit = change.iops_limit.unwrap_or(project.iops_limit);
        project.bandwidth_limit = change.bandwidth_limit.unwrap_or(project.bandwidth_limit);
        if let Some(pools) = change.pools {
            let id = |name: &String| Ok(self.named_pool(&self.resolve(EntityKind::Pool, name))?.id.get());
            let ids: BTreeSet<u32> = pools.names.iter().map(id).collect::<Result<_, CommandRejection>>()?;
            let is_outside = |volume: &&Volume| !ids.is_empty() && !ids.contains(&volume.pool.get());
            if let Some(volume) = Scope::Project(set.name.clone()).volumes(self).into_iter().find(is_outside) {
                return Err(in_use(
                    "project",
                    &set.name,
                    format!("volume {} is in another pool; move it first", volume.name),
                ));
            }
            project.pool_ids = ids.into_iter().collect();
        }
        let id = project.id;
        self.put(project);
        created(id, !set.is_new)
    }

    pub(super) fn set_event(&self, set: &proto::SetProject) -> AuditEvent {
        let quota = self.by_name(&set.name).map(|project| project.quota_bytes).filter(|bytes| *bytes != 0);
        let quota = quota.map_or_else(|| "no quota".to_owned(), |bytes| format!("a quota of {}", format_size(bytes)));
        let (kind, done) = if set.is_new { ("project.create", "created") } else { ("project.change", "changed") };
        AuditEvent::new(kind, format!("project {}", set.name), format!("{done}; it has {quota}"))
    }

    pub(super) fn delete(&mut self, context: Context, delete: &proto::DeleteProject) -> Effect {
        let id = self.named(&delete.name)?.id;
        if let Some(object) = self.first_dependant(context, &delete.name) {
            return Err(in_use(
                "project",
                &delete.name,
                format!("{object} belongs to it; delete or reassign that first"),
            ));
        }
        self.remove::<Project>(id);
        done(id)
    }

    fn first_dependant(&self, context: Context, project: &str) -> Option<String> {
        let volumes = self.volumes.values().map(|it| (&it.project, "volume", it.name.clone()));
        let clients = self.sdcs.values().map(|it| (&it.project, "client", it.name.clone()));
        let schedules = self.policies.values().map(|it| (&it.project, "schedule", it.name.clone()));
        let users = self.auth().all_users().map(|it| (&it.project, "user", it.name.clone()));
        let keys = self.auth().unexpired_credentials(context.log_time).filter_map(|it| match &it.kind {
            CredentialKind::Key { name, project, .. } => Some((project, "key", name.clone())),
            CredentialKind::Login { .. } | CredentialKind::Code => None,
        });
        let tokens = self.join_tokens.values().filter(|it| it.used.is_none() && it.until > context.log_time);
        let tokens = tokens.map(|it| (&it.project, "join token", it.id.0.to_string()));
        let mut all = volumes.chain(clients).chain(schedules).chain(users).chain(keys).chain(tokens);
        all.find(|(owner, ..)| *owner == project).map(|(_, kind, name)| format!("{kind} {name}"))
    }

    pub(super) fn assign(&mut self, assign: &proto::AssignProject) -> Effect {
        let kind = EntityKind::try_from(assign.kind).unwrap_or_default();
        let project = &assign.project;
        self.named_or_none(project)?;
        let name = self.resolve(kind, &assign.name);
        if kind == EntityKind::Volume {
            self.assign_volume(&name, project)
        } else if kind == EntityKind::Sdc {
            self.assign_client(&name, project)
        } else if kind == EntityKind::Schedule {
            self.assign_schedule(&name, project)
        } else {
            Err(validate::invalid("project", "only volumes, clients and schedules can be assigned to it"))
        }
    }

    pub(super) fn assign_event(&self, assign: &proto::AssignProject) -> AuditEvent {
        let kind = EntityKind::try_from(assign.kind).unwrap_or_default();
        let what = match assign.project.as_str() {
            "" => "taken out of its project".to_owned(),
            project => format!("assigned to project {project}"),
        };
        AuditEvent::new("project.assign", format!("{} {}", kind.label(), self.resolve(kind, &assign.name)), what)
    }

    /// Snapshots stay with their volume, or with one another if it was deleted. Clones stay where they are.
    fn assign_volume(&mut self, name: &str, project: &str) -> Effect {
        let volume = self.named_volume(name)?;
        let kin = self.has_boundary_rules().then(|| self.kin_of(volume));
        let root = kin.iter().flatten().copied().find(|it| it.snapshot_of.is_none() && it.id != volume.id);
        if let Some(origin) = root.or(volume.snapshot_of.and_then(|id| self.volume(id))) {
            return Err(in_use("volume", name, format!("it stays with volume {}; assign that", origin.name)));
        }
        let is_root =
            |it: &&Volume| it.id == volume.id || (it.snapshot_of.is_some() && it.snapshot_of == volume.snapshot_of);
        let roots = self.snapshots().volumes_of_tree(volume.vtree).filter(is_root);
        let mut family: Vec<&Volume> =
            kin.unwrap_or_else(|| roots.flat_map(|root| self.volumes().family_of(root)).collect());
        family.sort_by_key(|member| member.id);
        family.dedup_by_key(|member| member.id);
        family.retain(|member| member.project != project);
        for member in &family {
            self.snapshots().check_no_open_barrier(member)?;
            self.backups().check_not_being_restored(member)?;
            if let Some(policy) = member.policy.and_then(|id| self.policies.get(id)) {
                Self::check_schedule(policy, &member.name, project)?;
            }
        }
        let object = format!("volume {name}");
        self.check_pool(&object, project, volume.pool)?;
        let kept = if self.has_boundary_rules() { kept_bytes::of_family(&self.volumes, &family) } else { 0 };
        self.check_quota(&object, project, kept + family.iter().map(|member| member.quota_bytes()).sum::<u64>())?;
        let id = volume.id;
        let members = family.iter().map(|member| member.id).collect::<Vec<_>>();
        members.into_iter().for_each(|id| self.update::<Volume>(id, |member| project.clone_into(&mut member.project)));
        done(id.get())
    }

    fn assign_client(&mut self, name: &str, project: &str) -> Effect {
        let sdc = self.named_sdc(name)?;
        let id = sdc.id;
        let is_worker = self.backups().all_backup_targets().any(|target| target.workers.contains(&id))
            || self.replications().all_peers().any(|peer| peer.has_worker(id));
        if !project.is_empty() && (is_worker || sdc.nvme_gateway.is_some()) {
            return Err(in_use("sdc", name, "it is a worker or a gateway, and so reads the volumes of all projects"));
        }
        self.update::<Sdc>(id, |sdc| project.clone_into(&mut sdc.project));
        done(id.get())
    }

    fn assign_schedule(&mut self, name: &str, project: &str) -> Effect {
        let policy = Policy { project: project.to_owned(), ..self.snapshots().named_policy(name)?.clone() };
        self.volumes_assigned_to(policy.id).try_for_each(|it| Self::check_schedule(&policy, &it.name, &it.project))?;
        let id = policy.id;
        self.replace(policy);
        done(id.0)
    }

    /// A project decides when its schedule deletes snapshots, so that schedule has only the project's volumes.
    pub(super) fn check_schedule(policy: &Policy, volume: &str, project: &str) -> Result<(), CommandRejection> {
        if policy.project.is_empty() || policy.project == project {
            return Ok(());
        }
        let what =
            format!("it cannot be on schedule {} of project {} without belonging to it", policy.name, policy.project);
        Err(in_use("volume", volume, what))
    }

    /// Refuses a project's client as a worker or gateway.
    pub(super) fn check_may_serve_all(&self, id: SdcId) -> Result<(), CommandRejection> {
        let Some(sdc) = self.sdc(id).filter(|sdc| !sdc.project.is_empty()) else { return Ok(()) };
        let what = format!(
            "it belongs to project {}, and would read the volumes of others; choose another client",
            sdc.project
        );
        Err(in_use("sdc", &sdc.name, what))
    }

    /// Gives the clients and schedules that a project's command has created to that project.
    pub(super) fn adopt_created(&mut self, project: &str) {
        if project.is_empty() || ProjectBug::NoAdoption.is_planted() {
            return;
        }
        let clients: Vec<_> = self.sdcs.changes().filter(|(_, before, _)| before.is_none()).map(|it| it.0).collect();
        let schedules: Vec<_> =
            self.policies.changes().filter(|(_, before, _)| before.is_none()).map(|it| it.0).collect();
        clients.into_iter().for_each(|id| self.update::<Sdc>(id, |sdc| project.clone_into(&mut sdc.project)));
        schedules.into_iter().for_each(|id| self.update::<Policy>(id, |it| project.clone_into(&mut it.project)));
    }

    /// Takes over the projects of a server's catalog.
    pub(super) fn adopt(&mut self, projects: &[Project]) {
        for project in projects {
            let known = self.by_name(&project.name).cloned();
            if let Some(Project { id, .. }) = known.or_else(|| self.new_project(&project.name).ok()) {
                self.put(Project { id, ..project.clone() });
            }
        }
    }

    /// Creates, without a quota, the projects that restored volumes and clients name.
    pub(super) fn add_missing(&mut self) {
        let volumes = self.volumes.changes().filter_map(|(.., now)| Some(&now?.project));
        let clients = self.sdcs.changes().filter_map(|(.., now)| Some(&now?.project));
        let named: BTreeSet<&String> = volumes.chain(clients).filter(|name| !name.is_empty()).collect();
        for name in named.into_iter().filter(|name| self.by_name(name).is_none()).cloned().collect::<Vec<_>>() {
            if let Ok(project) = self.new_project(&name) {
                self.put(project);
            }
        }
    }

    pub(super) fn new_project(&self, name: &str) -> Result<Project, CommandRejection> {
        let name = validate::name("project", name)?;
        // The index of a project's volumes has only the checksum of its name.
        if self.all().any(|other| Checksum::of(&other.name) == Checksum::of(&name)) {
            return Err(validate::exists("project", &name));
        }
        if self.projects.len() >= MAX_PROJECTS {
            return Err(validate::limit(format!("project {name}"), MAX_PROJECTS, "projects"));
        }
        let id = (1..).find(|id| !self.projects.contains(*id)).expect("there are fewer projects than ids");
        Ok(Project { id, name, ..Project::default() })
    }

    fn named(&self, name: &str) -> Result<&Project, CommandRejection> {
        self.by_name(name).ok_or_else(|| validate::not_found("project", name))
    }

    pub(super) fn named_or_none(&self, name: &str) -> Result<Option<&Project>, CommandRejection> {
        (!name.is_empty()).then(|| self.named(name)).transpose()
    }
}
