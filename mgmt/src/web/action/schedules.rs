//! The web console's actions on snapshot schedules.

use pflex_common::input::{duration_warning, parse_duration};
use pflex_proto::pb::{
    AssignScheduleRequest, Calendar, DeleteScheduleRequest, ListRequest, Schedule, SchedulePreview, SetScheduleRequest,
    snapshots_client::SnapshotsClient,
};
use tonic::Code;

use super::{ActionError, ActionParams, definitions::ScheduleVerb as Verb};
use crate::{
    cluster::{mdm_read, mdm_write},
    login::Viewer,
};

pub(super) async fn perform(verb: Verb, viewer: &Viewer, params: &ActionParams) -> Result<String, ActionError> {
    let (caller, name) = (&viewer.caller, params.text("schedule")?);
    match verb {
        Verb::Create => {
            for field in ["every", "keep"] {
                params.text(field)?;
            }
            let request = SetScheduleRequest { must_be_new: true, ..request(&name, Schedule::default(), params)? };
            preview(viewer, &request).await?;
            mdm_write!(caller, SnapshotsClient.set_schedule(request))?;
            Ok(format!("Schedule {name} was created. Add volumes on its page."))
        }
        Verb::Change => {
            let request = request(&name, find(viewer, &name).await?, params)?;
            let SchedulePreview { deleted_snapshots: names, deleted_count: count } = preview(viewer, &request).await?;
            if count > 0 && params.raw("again").trim() != name {
                return Err(ActionError::Precondition(format!(
                    "this change deletes {count} snapshots: {}{}. To confirm it, repeat it with the name of the schedule \
                     typed into the last field (`again`)",
                    names.join(", "),
                    if count > names.len() as u64 { " and more" } else { "" },
                )));
            }
            mdm_write!(caller, SnapshotsClient.set_schedule(request))?;
            Ok(match count {
                0 => format!("Schedule {name} was changed."),
                _ => format!("Schedule {name} was changed. {count} snapshots will be deleted after its next run."),
            })
        }
        Verb::Assign => {
            let volume = params.text("volume")?;
            let message = format!("Volume {volume} is on schedule {name}.");
            mdm_write!(
                caller,
                SnapshotsClient.assign_schedule(AssignScheduleRequest { request: None, volume, schedule: name })
            )?;
            Ok(message)
        }
        Verb::Unassign => {
            let volume = params.text("volume")?;
            if !find(viewer, &name).await?.volumes.values().any(|member| *member == volume) {
                return Err(ActionError::InvalidValue(format!("volume {volume} is not on schedule {name}")));
            }
            let message = format!("Volume {volume} was removed from the schedule. Its snapshots are kept.");
            mdm_write!(
                caller,
                SnapshotsClient.assign_schedule(AssignScheduleRequest { volume, ..Default::default() })
            )?;
            Ok(message)
        }
        Verb::Delete => {
            if params.text("again")? != name {
                return Err(ActionError::InvalidValue(format!(
                    "the confirmation does not match “{name}”; nothing was deleted"
                )));
            }
            let message = format!("Schedule {name} was deleted. Its snapshots are kept.");
            mdm_write!(
                caller,
                SnapshotsClient.delete_schedule(DeleteScheduleRequest { request: None, schedule: name })
            )?;
            Ok(message)
        }
    }
}

async fn find(viewer: &Viewer, name: &str) -> Result<Schedule, ActionError> {
    let request = ListRequest { stale: false, name: name.to_owned() };
    Ok(mdm_read!(viewer.caller, SnapshotsClient.list_schedules(request))?.schedules.pop().unwrap_or_default())
}

/// A leader of release 0.3.0 has no preview. It would drop a calendar, and delete snapshots without confirmation.
async fn preview(viewer: &Viewer, request: &SetScheduleRequest) -> Result<SchedulePreview, ActionError> {
    match mdm_read!(viewer.caller, SnapshotsClient.preview_schedule(request.clone())) {
        Err(error) if error.code() == Some(Code::Unimplemented) => {
            Err(ActionError::Precondition("an MDM runs an older release; upgrade all MDMs first".to_owned()))
        }
        answer => Ok(answer?),
    }
}

/// Builds the MDM request for a snapshot schedule: the settings of `old`, overridden by the non-empty form fields.
fn request(name: &str, old: Schedule, params: &ActionParams) -> Result<SetScheduleRequest, ActionError> {
    let field = |name| Some(params.raw(name).trim()).filter(|text| !text.is_empty());
    let (at, on, time_zone) = (field("at"), field("on"), field("time_zone"));
    let any_time = at == Some("any");
    let remove_calendar = any_time && old.calendar.is_some();
    let calendar = (!any_time && at.or(on).or(time_zone).is_some()).then(|| {
        let old = old.calendar.unwrap_or_default();
        let or_old = |new: Option<&str>, old| new.map_or(old, str::to_owned);
        Calendar { at: or_old(at, old.at), on: or_old(on, old.on), time_zone: or_old(time_zone, old.time_zone) }
    });
    Ok(SetScheduleRequest {
        schedule: name.to_owned(),
        every_minutes: field("every").map_or(Ok(old.every_minutes), minutes)?,
        keep: field("keep").map_or(Ok(old.keep), numbers)?,
        calendar,
        remove_calendar,
        ..Default::default()
    })
}

fn minutes(text: &str) -> Result<u32, ActionError> {
    if let Some(ambiguous) = duration_warning(text) {
        return Err(ActionError::InvalidValue(format!("`every` is ambiguous: {ambiguous}")));
    }
    let ms = parse_duration(text).ok().map(|duration| duration.as_millis()).filter(|ms| ms.is_multiple_of(60_000));
    ms.and_then(|ms| u32::try_from(ms / 60_000).ok()).ok_or_else(|| {
        ActionError::InvalidValue(format!("`every` is “{text:.40}”; give whole minutes, like 15m, 1h or 1d"))
    })
}

fn numbers(text: &str) -> Result<Vec<u32>, ActionError> {
    let numbers: Result<_, _> = text.split(',').map(|number| number.trim().parse()).collect();
    numbers.map_err(|_| {
        ActionError::InvalidValue(format!("`keep` is “{text:.40}”; give a number for each level, like 24,7,4"))
    })
}
