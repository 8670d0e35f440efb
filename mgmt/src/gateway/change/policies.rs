//! Snapshot policies, which are pflex's schedules: both keep a number of snapshots on each level.

use pflex_proto::pb::{self, snapshots_client::SnapshotsClient};
use serde_json::json;

use crate::{
    cluster::change,
    gateway::{
        Error, Result,
        call::{Call, label},
        id::{Id, Kind},
        params::Params,
    },
};

impl Call {
    pub(super) async fn create_policy(&self, name: String, params: &Params) -> Result<Id> {
        let writable = params.read_only("snapshotAccessMode")? == Some(false);
        let id = self.set_schedule(name, true, params).await?;
        let labelled = self.set_labels(id, &[(label::WRITABLE, writable.then_some("true"))]).await;
        self.keep_if(id, labelled).await
    }

    pub(super) async fn modify_policy(&self, id: Id, params: &Params) -> Result<()> {
        self.set_schedule(id.reference(), false, params).await.map(drop)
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
        let action = params.word("autoSnapshotRemovalAction", &["Remove", "Detach"])?;
        if self.object(volume).await?["snplIdOfSourceVolume"] != json!(policy) {
            return Err(Error::refused("The volume is not a source of this snapshot policy"));
        }
        // Snapshots first: if one is mapped, the call changes nothing and can be repeated.
        if action == Some("Remove") {
            let mut taken = self.volumes().await?;
            taken.retain(|snapshot| volume.is(snapshot.snapshot_of) && policy.is(snapshot.policy_id));
            let snapshots: Vec<String> =
                taken.iter().map(|snapshot| Kind::Volume.id(snapshot.id).reference()).collect();
            if !snapshots.is_empty() {
                let request = pb::DeleteSnapshotsRequest { snapshots, ..Default::default() };
                change!(self.caller, SnapshotsClient.delete(request))?;
            }
        }
        self.assign(volume, None).await
    }

    async fn set_schedule(&self, schedule: String, must_be_new: bool, params: &Params) -> Result<Id> {
        let every_minutes = params.need("autoSnapshotCreationCadenceInMin")?;
        let keep = params.need("numOfRetainedSnapshotsPerLevel")?;
        let request = pb::SetScheduleRequest { schedule, every_minutes, keep, must_be_new, ..Default::default() };
        Ok(Kind::SnapshotPolicy.id(change!(self.caller, SnapshotsClient.set_schedule(request))?.id))
    }

    async fn assign(&self, volume: Id, policy: Option<Id>) -> Result<()> {
        let schedule = policy.map(Id::reference).unwrap_or_default();
        let request = pb::AssignScheduleRequest { request: None, volume: volume.reference(), schedule };
        change!(self.caller, SnapshotsClient.assign_schedule(request))?;
        Ok(())
    }
}
