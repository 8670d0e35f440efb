//! PowerFlex snapshot policies, implemented as pflex snapshot schedules: both keep a number of snapshots on each
//! retention level.
//!
//! A schedule cannot be paused, so pausing a policy takes its volumes off the schedule and records them in labels. The
//! policy's own label changes last, so that a client repeats a pause or resume that failed halfway.

use pflex_proto::pb::{self, snapshots_client::SnapshotsClient};
use serde_json::{Value, json};

use crate::{
    cluster::{mdm_read, mdm_write},
    powerflex_api::{
        Error, Result,
        context_and_mdm_queries::{RequestContext, label},
        object_id::{Id, Kind},
        params::Params,
        secure_copy,
    },
};

impl RequestContext {
    pub(super) async fn create_policy(&self, name: String, params: &Params) -> Result<Id> {
        let writable = params.read_only("snapshotAccessMode")? == Some(false);
        let paused = params.get("paused")?.unwrap_or(false);
        let id = self.set_schedule(name, true, params).await?;
        let labels =
            [(label::WRITABLE_LABEL, writable.then_some("true")), (label::PAUSED_LABEL, paused.then_some("true"))];
        let labelled = self.set_labels(id, &labels).await;
        self.roll_back_on_error(id, labelled).await
    }

    pub(super) async fn modify_policy(&self, id: Id, params: &Params) -> Result<()> {
        self.set_schedule(id.reference(), false, params).await.map(drop)
    }

    pub(super) async fn pause_policy(&self, policy: Id) -> Result<()> {
        let schedule = self.schedules().await?.into_iter().find(|schedule| policy.has_number(schedule.id));
        let volumes = schedule.ok_or_else(|| Error::not_found(policy.kind))?.volumes;
        let volumes: Vec<Id> = volumes.into_keys().map(|volume| Kind::Volume.id(volume)).collect();
        // All labels are set first, so that a volume without room for one stops the snapshots of no other.
        for volume in &volumes {
            self.record_paused_source(*volume, policy).await?;
        }
        let paused = async {
            for volume in &volumes {
                self.assign(*volume, None).await.or_else(Error::ignore_missing_volume)?;
            }
            self.set_labels(policy, &[(label::PAUSED_LABEL, Some("true"))]).await
        };
        let paused = paused.await;
        // A policy that is shown as active must take snapshots.
        if paused.is_err()
            && let Err(error) = self.resume_policy(policy).await
        {
            tracing::warn!("snapshot policy {policy} is partly paused and could not be resumed: {error:?}");
        }
        paused
    }

    pub(super) async fn resume_policy(&self, policy: Id) -> Result<()> {
        let (schedules, properties) = tokio::try_join!(self.schedules(), self.properties(Kind::Volume, None))?;
        let mut sources = properties.source_policies(&schedules);
        sources.retain(|volume, of| *of == policy && properties.label(*volume, label::PAUSED_POLICY_LABEL).is_some());
        for volume in sources.into_keys() {
            let volume = Kind::Volume.id(volume);
            self.assign(volume, Some(policy)).await?;
            self.remove_label(volume, label::PAUSED_POLICY_LABEL).await?;
        }
        self.remove_label(policy, label::PAUSED_LABEL).await
    }

    pub(super) async fn add_source(&self, policy: Id, object: &Value, params: &Params) -> Result<()> {
        let volume = params.id("sourceVolumeId", Kind::Volume)?;
        let current = self.object(volume).await?["snplIdOfSourceVolume"].take();
        if !current.is_null() && current != json!(policy) {
            return Err(Error::refused(format!("The volume is a source of the snapshot policy {current} already")));
        }
        if object["snapshotPolicyState"] != "Paused" {
            return self.assign(volume, Some(policy)).await;
        }
        // The MDM would refuse this only when the policy is resumed.
        if self.volume(volume).await?.frozen {
            return Err(Error::refused("A read-only snapshot cannot be a source of a snapshot policy"));
        }
        self.record_paused_source(volume, policy).await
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
                mdm_write!(self.caller, SnapshotsClient.delete(request))?;
            }
        }
        if self.properties(Kind::Volume, Some(volume)).await?.label(volume.number, label::PAUSED_POLICY_LABEL).is_some()
        {
            self.remove_label(volume, label::PAUSED_POLICY_LABEL).await?;
        }
        self.assign(volume, None).await
    }

    async fn record_paused_source(&self, volume: Id, policy: Id) -> Result<()> {
        self.set_labels(volume, &[(label::PAUSED_POLICY_LABEL, Some(&policy.number.to_string()))]).await
    }

    async fn set_schedule(&self, schedule: String, must_be_new: bool, params: &Params) -> Result<Id> {
        let every_minutes = params.require("autoSnapshotCreationCadenceInMin")?;
        let keep = params.require("numOfRetainedSnapshotsPerLevel")?;
        let request = pb::SetScheduleRequest { schedule, every_minutes, keep, must_be_new, ..Default::default() };
        match mdm_read!(self.caller, SnapshotsClient.preview_schedule(request.clone())) {
            // An MDM of release 0.3.0 cannot preview which snapshots the change deletes; continue without a warning.
            Err(error) if error.code() == Some(tonic::Code::Unimplemented) => {}
            preview => drop(self.warning.set(deletion_warning(&preview?))),
        }
        Ok(Kind::SnapshotPolicy.id(mdm_write!(self.caller, SnapshotsClient.set_schedule(request))?.id))
    }

    async fn assign(&self, volume: Id, policy: Option<Id>) -> Result<()> {
        let schedule = policy.map(Id::reference).unwrap_or_default();
        let request = pb::AssignScheduleRequest { request: None, volume: volume.reference(), schedule };
        mdm_write!(self.caller, SnapshotsClient.assign_schedule(request))?;
        Ok(())
    }
}

/// Builds the warning for a snapshot policy change that deletes snapshots; the PowerFlex API has no confirmation step.
fn deletion_warning(preview: &pb::SchedulePreview) -> Option<String> {
    /// Maximum snapshot names in the `Warning` header, because HTTP clients limit the size of headers.
    const MAX_NAMES: usize = 10;
    let names = &preview.deleted_snapshots[..preview.deleted_snapshots.len().min(MAX_NAMES)];
    let (count, more) =
        (preview.deleted_count, if preview.deleted_count > names.len() as u64 { " and more" } else { "" });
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
