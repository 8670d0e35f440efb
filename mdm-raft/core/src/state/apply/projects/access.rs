//! What a command of a project's credential may do. Another's object is refused as if it did not exist.
//!
//! **Invariant:** a command that is not named here is refused, so a new one starts closed.

use pflex_base::display::format_ms;
use pflex_proto::{
    ids::{VolumeId, VtreeId},
    pb::EntityKind,
};

use crate::{
    command::{
        Body, Command, ErrorCode,
        proto::{self, backup_command::Action as Backup, nvme_command::Action as Nvme},
    },
    state::{
        Scope, State,
        apply::{CommandRejection, validate},
        feature,
        limits::MAX_PROJECT_PROTECTION_MS,
        model::{BarrierId, Entity, JobId, JoinTokenId},
    },
};

type Verdict = Result<(), CommandRejection>;

/// The state as one project's credential may use it.
struct Access<'a> {
    state: &'a State,
    scope: Scope,
}

impl feature::Projects {
    /// Whether the rules apply that release 0.6.0 lacks. Its MDMs would accept what the others refuse.
    pub(in crate::state) fn has_boundary_rules(&self) -> bool {
        self.has_content_checks()
    }

    /// Refuses a command that reaches beyond the project that it is confined to, or beyond its shares.
    pub(in crate::state::apply) fn authorize(&self, command: &Command) -> Verdict {
        let Some(body) = command.body.as_ref().filter(|_| !command.project.is_empty()) else { return Ok(()) };
        #[cfg(feature = "planted-bugs")]
        if crate::planted_bugs::trusts_projects() {
            return Ok(());
        }
        self.named_or_none(&command.project)?;
        Access { state: self, scope: Scope::Project(command.project.clone()) }.check(body)?;
        self.check_shares(command, body)
    }
}

impl Access<'_> {
    fn check(&self, body: &Body) -> Verdict {
        match body {
            // The handlers of these decide whose they are, and the last three change nothing of a user's.
            Body::OpenClientSession(_)
            | Body::EndLogins(_)
            | Body::CreateLoginCode(_)
            | Body::ChangeUser(proto::ChangeUser { role: None, disabled: None, project: None, .. })
            | Body::AdoptFormat(_)
            | Body::BeginContentChecks(_)
            | Body::RecordNodes(_)
            | Body::ChangeUpgrade(_)
            | Body::NoteLayerSupport(_) => Ok(()),

            Body::CreateVolume(create) => self.own_or_free(EntityKind::Volume, &create.name),
            Body::CreateSdc(create) => self.own_or_free(EntityKind::Sdc, &create.name),
            Body::SetPolicy(set) => {
                self.own_or_free(EntityKind::Schedule, &set.name)?;
                // Its retention decides how long its snapshots are protected.
                self.unless(
                    self.state
                        .snapshots()
                        .policy_by_name(&self.state.resolve(EntityKind::Schedule, &set.name))
                        .is_some_and(|policy| policy.secure),
                )
            }
            Body::CreateJoinToken(create) => self.unless(create.project != self.scope.project()),

            Body::Delete(_)
            | Body::Rename(_)
            | Body::SetLabels(_)
            | Body::SetAttributes(_)
            | Body::ApproveSdc(_)
            | Body::ResizeVolume(_)
            | Body::SetAccessLimit(_)
            | Body::MapVolume(_)
            | Body::MapVolumeIf(_)
            | Body::LimitMapping(_)
            | Body::UnmapVolume(_)
            | Body::UndeleteVolume(_)
            | Body::ThawSnapshot(_)
            | Body::DeletePolicy(_) => self.own_references(body),
            Body::FollowPolicy(follow) => self.own_references(body).and(self.may_leave_schedule(&follow.volume)),
            Body::ChangePolicy(change) => self.own_references(body).and(self.unless(change.secure())),
            Body::ProtectSnapshot(protect) => self.own_references(body).and(self.may_protect(protect.for_ms)),
            Body::BeginCut(begin) => self
                .own_references(body)
                .and(self.may_protect(begin.options.as_ref().map_or(0, |it| it.protect_for_ms))),
            Body::DeleteSnapshots(delete) => {
                let mut group = self.state.snapshots_after(VolumeId(0), None, Some(BarrierId(delete.cut_id)));
                if group.any(|snapshot| !self.scope.sees(&snapshot.project)) {
                    return Err(not_found(format!("group {}", delete.cut_id)));
                }
                self.own_references(body)
            }
            Body::BeginMove(begin) => {
                self.unless(!begin.background_volume_ids.is_empty()).and(self.own(EntityKind::Volume, &begin.volume))
            }
            Body::AbandonMove(abandon) => {
                let moves = self.state.volumes().all_moves().map(|(_, moving)| moving);
                let named =
                    self.scope.volume(self.state, &abandon.volume).and_then(|it| self.state.volumes().move_of(it));
                let ended = moves.filter(|moving| moving.to_tree == VtreeId(abandon.to_tree_id)).chain(named);
                let mut volumes = ended.flat_map(|moving| &moving.volumes);
                self.own_references(body).and(self.unless(volumes.any(|id| !self.owns(EntityKind::Volume, id.get()))))
            }
            Body::DeleteJoinToken(delete) => match self.state.join_tokens.get(JoinTokenId(delete.id)) {
                Some(token) if self.scope.sees(&token.project) => Ok(()),
                Some(_) | None => Err(not_found(format!("join token {}", delete.id))),
            },
            Body::Backup(command) => self.check_backup(command),
            Body::Nvme(proto::NvmeCommand { action: Some(Nvme::CreateHost(create)) }) => self.unless(!create.by_policy),
            Body::Nvme(proto::NvmeCommand { action: Some(Nvme::RetireNamespace(retire)) }) => {
                match self.owns(EntityKind::Sdc, retire.host_id.into())
                    && self.owns(EntityKind::Volume, retire.volume_id)
                {
                    true => Ok(()),
                    false => Err(not_found(format!("volume id:{}", retire.volume_id))),
                }
            }
            _closed => self.unless(true),
        }
    }

    fn check_backup(&self, command: &proto::BackupCommand) -> Verdict {
        let volumes = command.manifest_volumes();
        let is_own = !volumes.is_empty() && volumes.iter().all(|volume| self.scope.sees(&volume.project));
        match &command.action {
            Some(Backup::StartBackup(start)) => {
                self.unless(start.metadata)?;
                start.sources.iter().try_for_each(|name| self.own(EntityKind::Volume, name))
            }
            Some(Backup::StartRestore(_) | Backup::StartVerifyOrDelete(_)) if !is_own => {
                Err(not_found("backup".into()))
            }
            Some(Backup::StartRestore(start)) => {
                let stored = volumes.iter().map(|volume| &volume.name).filter(|_| start.names.is_empty());
                let mut replaced = start.names.values().chain(stored).filter(|_| start.in_place);
                replaced.try_for_each(|name| self.own(EntityKind::Volume, name))
            }
            Some(Backup::StartVerifyOrDelete(start)) => self.unless(start.delete),
            Some(Backup::CancelJob(cancel)) => match self.state.backups().project_of_job(JobId(cancel.job_id)) {
                Some(project) if self.scope.sees(project) => Ok(()),
                Some(_) | None => Err(not_found(format!("backup job {}", cancel.job_id))),
            },
            Some(Backup::RemoveSchedule(remove)) => self.own(EntityKind::Schedule, &remove.schedule),
            _closed => self.unless(true),
        }
    }

    /// A schedule from outside may be the platform's, which backs the volume up.
    fn may_leave_schedule(&self, volume: &str) -> Verdict {
        let schedule = self.scope.volume(self.state, volume).and_then(|volume| volume.policy);
        if schedule.is_none_or(|id| self.owns(EntityKind::Schedule, id.0))
            || !self.state.projects().has_boundary_rules()
        {
            return Ok(());
        }
        let what = "it is on a schedule from outside the project; only an administrator can take it off that";
        Err(CommandRejection::new(ErrorCode::NotAllowed, format!("volume {volume}"), what))
    }

    /// An empty name is an omitted field, or is refused by the command's handler.
    fn own_references(&self, body: &Body) -> Verdict {
        body.references().into_iter().try_for_each(|(kind, name)| {
            self.unless(!matches!(kind, EntityKind::Volume | EntityKind::Sdc | EntityKind::Schedule))?;
            if name.is_empty() { Ok(()) } else { self.own(kind, name) }
        })
    }

    fn own(&self, kind: EntityKind, name: &str) -> Verdict {
        match self.state.entity(kind, name) {
            Some(entity) if !self.owns(kind, entity.id) => Err(validate::not_found(kind.label(), name)),
            Some(_) | None => Ok(()),
        }
    }

    /// Names are unique in the cluster. A command that accepts an existing object must not return another's.
    fn own_or_free(&self, kind: EntityKind, name: &str) -> Verdict {
        self.own(kind, name).map_err(|_| validate::exists(kind.label(), name))
    }

    fn owns(&self, kind: EntityKind, id: u64) -> bool {
        self.scope.sees(self.state.projects().owner_of(Entity { kind, id }))
    }

    fn may_protect(&self, for_ms: u64) -> Verdict {
        if for_ms <= MAX_PROJECT_PROTECTION_MS {
            return Ok(());
        }
        let what = format!("a project may protect it for at most {}", format_ms(MAX_PROJECT_PROTECTION_MS));
        Err(CommandRejection::new(ErrorCode::NotAllowed, "snapshot", what))
    }

    fn unless(&self, is_refused: bool) -> Verdict {
        if !is_refused {
            return Ok(());
        }
        let what = "its credentials may not do this; ask an administrator";
        Err(CommandRejection::new(ErrorCode::NotAllowed, format!("project {}", self.scope.project()), what))
    }
}

fn not_found(object: String) -> CommandRejection {
    CommandRejection::new(ErrorCode::NotFound, object, "this project has no such object")
}
