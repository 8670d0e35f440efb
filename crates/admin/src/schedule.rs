//! Snapshot schedules.

use pflex_proto::pb::{Schedule, SchedulePreview, SetScheduleRequest};

use crate::{Admin, MdmError, mdm_read};

operations! {
    change_schedule = Snapshots.change_schedule(ChangeScheduleRequest) -> Schedule;
    assign_schedule = Snapshots.assign_schedule(AssignScheduleRequest) -> Volume;
    delete_schedule = Snapshots.delete_schedule(DeleteScheduleRequest) -> DeleteReply;
}

/// New settings of a schedule, which the MDM has checked.
#[derive(Debug)]
pub struct SchedulePlan {
    request: SetScheduleRequest,
    /// The snapshots that the new settings would delete.
    pub preview: SchedulePreview,
}

impl Admin {
    /// Finds out what the settings would delete. An MDM that would ignore a calendar has no preview, and so fails here.
    pub async fn plan_schedule(&self, request: SetScheduleRequest) -> Result<SchedulePlan, MdmError> {
        let preview = mdm_read!(self, Snapshots.preview_schedule(request.clone()))?;
        Ok(SchedulePlan { request, preview })
    }

    /// Creates a schedule, or replaces its settings.
    pub async fn set_schedule(&self, plan: SchedulePlan) -> Result<Schedule, MdmError> {
        write_once!(self, Snapshots.set_schedule(plan.request))
    }

    /// Creates a schedule, and fails if one has its name.
    pub async fn create_schedule(&self, request: SetScheduleRequest) -> Result<Schedule, MdmError> {
        self.set_schedule(self.plan_schedule(SetScheduleRequest { must_be_new: true, ..request }).await?).await
    }
}
