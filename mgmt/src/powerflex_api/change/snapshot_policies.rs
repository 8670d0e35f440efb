//! PowerFlex snapshot policies, implemented as pflex snapshot schedules: both keep a number of snapshots on each
//! retention level.

use pflex_proto::pb::{self};
use serde_json::json;

use crate::powerflex_api::{
    Error, Result,
    context::RequestContext,
    object_id::{Id, Kind},
    params::Params,
    secure_copy,
};

impl RequestContext {
    pub(super) async fn create_policy(&self, name: String, params: &Params) -> Result<Id> {
        let writable = params.read_only("snapshotAccessMode")? == Some(false);
        let paused = params.get("paused")?.filter(|paused| *paused);
        let secure = params.get("secureSnapshots")?.filter(|secure| *secure);
        if writable && secure.is_some() {
            return Err(Error::refused("Secure snapshots are read-only; set snapshotAccessMode to ReadOnly"));
        }
        let id = self.set_schedule(name, true, params).await?;
        let completed = async {
            if paused.or(secure).is_some() {
                self.change_policy(id, pb::ChangeScheduleRequest { paused, secure, ..Default::default() }).await?;
            }
            self.set_attributes(
                id,
                pb::Attributes { writable_snapshots: writable.then_some(true), ..Default::default() },
            )
            .await
        };
        self.roll_back_on_error(id, completed.await).await
    }

    pub(super) async fn modify_policy(&self, id: Id, params: &Params) -> Result<()> {
        self.set_schedule(id.reference(), false, params).await.map(drop)
    }

    pub(super) async fn rename_policy(&self, id: Id, name: String) -> Result<()> {
        let renamed = self.change_policy(id, pb::ChangeScheduleRequest { new_name: Some(name), ..Default::default() });
        renamed.await.map_err(|error| error.map_name_conflict(id.kind))
    }

    pub(super) async fn set_policy_paused(&self, id: Id, paused: bool) -> Result<()> {
        self.change_policy(id, pb::ChangeScheduleRequest { paused: Some(paused), ..Default::default() }).await
    }

    pub(super) async fn add_source(&self, policy: Id, params: &Params) -> Result<()> {
        let volume = params.id("sourceVolumeId", Kind::Volume)?;
        let current = self.object(volume).await?["snplIdOfSourceVolume"].take();
        if !current.is_null() && current != json!(policy) {
            return Err(Error::refused(format!("The volume is a source of the snapshot policy {current} already")));
        }
        self.assign(volume, Some(policy)).await
    }

    pub(super) async fn remove_source(&self, policy: Id, params: &Params) -> Result<()> {
        let volume = params.id("sourceVolumeId", Kind::Volume)?;
        let action = params.one_of("autoSnapshotRemovalAction", &["Remove", "Detach"])?;
        if self.object(volume).await?["snplIdOfSourceVolume"] != json!(policy) {
            return Err(Error::refused("The volume is not a source of this snapshot policy"));
        }
        // Delete the snapshots before detaching the volume from the policy: if one is mapped, the call changes nothing
        // and can be repeated.
        if action == Some("Remove") {
            let volumes = self.volumes().await?;
            let is_taken = |it: &pb::Volume| volume.has_number(it.snapshot_of) && policy.has_number(it.policy_id);
            let mut snapshots = secure_copy::references(&volumes, is_taken);
            snapshots.extend(volumes.iter().filter(|it| is_taken(it)).map(|it| Kind::Volume.id(it.id).reference()));
            if !snapshots.is_empty() {
                let request = pb::DeleteSnapshotsRequest { snapshots, ..Default::default() };
                self.caller.delete_snapshots(request).await?;
            }
        }
        self.assign(volume, None).await
    }

    async fn change_policy(&self, id: Id, change: pb::ChangeScheduleRequest) -> Result<()> {
        let request = pb::ChangeScheduleRequest { schedule: id.reference(), ..change };
        self.caller.change_schedule(request).await?;
        Ok(())
    }

    async fn set_schedule(&self, schedule: String, must_be_new: bool, params: &Params) -> Result<Id> {
        let every_minutes = params.require("autoSnapshotCreationCadenceInMin")?;
        let keep = params.require("numOfRetainedSnapshotsPerLevel")?;
        let request = pb::SetScheduleRequest { schedule, every_minutes, keep, must_be_new, ..Default::default() };
        let plan = self.caller.plan_schedule(request).await?;
        drop(self.warning.set(deletion_warning(&plan.preview)));
        Ok(Kind::SnapshotPolicy.id(self.caller.set_schedule(plan).await?.id))
    }

    async fn assign(&self, volume: Id, policy: Option<Id>) -> Result<()> {
        let schedule = policy.map(Id::reference).unwrap_or_default();
        let request = pb::AssignScheduleRequest { request: None, volume: volume.reference(), schedule };
        self.caller.assign_schedule(request).await?;
        Ok(())
    }
}

/// Builds the warning for a snapshot policy change that deletes snapshots; the PowerFlex API has no confirmation step.
fn deletion_warning(preview: &pb::SchedulePreview) -> Option<String> {
    /// Maximum snapshot names in the `Warning` header, because HTTP clients limit the size of headers.
    const MAX_NAMES: usize = 10;
    let names = &preview.deleted_snapshots[..preview.deleted_snapshots.len().min(MAX_NAMES)];
    let count = preview.deleted_count;
    let more = if preview.deleted_count > names.len() as u64 { " and more" } else { "" };
    (count > 0)
        .then(|| format!("{count} snapshots will be deleted after the policy's next run: {}{more}", names.join(", ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deleted_snapshots_are_counted_and_the_first_are_named() {
        let deleted_snapshots = (0..12).map(|n| format!("db@s.{n}")).collect();
        let warning = deletion_warning(&pb::SchedulePreview { deleted_snapshots, deleted_count: 12 }).unwrap();
        assert!(warning.starts_with("12 snapshots") && warning.ends_with("db@s.8, db@s.9 and more"), "{warning}");
        assert_eq!(deletion_warning(&pb::SchedulePreview::default()), None);
    }
}
