//! Actions on snapshot schedules.

use pflex_admin::mdm_read;
use pflex_common::display::names::natural_order;
use pflex_proto::pb::{
    AssignScheduleRequest, Calendar, ChangeScheduleRequest, DeleteScheduleRequest, ListRequest, Schedule,
    SchedulePreview, SetScheduleRequest,
};
use tonic::Code;

use super::{
    Action, ActionError, ActionParams, Call, Done, Field, FieldKind, FormLocation, Prefill, Subject,
    field::{Shown, field},
    optional,
    prefill::exact,
};
use crate::{
    cluster::Caller,
    web::{lists::List, percent_encode},
};

const PAGE: FormLocation = FormLocation::Object(List::Schedules);
const SCHEDULE: Field = field("schedule", "Schedule", FieldKind::Object);
const CONFIRM: Field = field("again", "Type its name", FieldKind::ConfirmName);
const EVERY: &str = "Like 15m, 1h or 1d";
const KEEP: &str = "A number for each level, like 24,7,4";
const AT: Field = optional("at", "Time of day", FieldKind::Text).hint("Like 02:30, or any");
const ON: Field = optional("on", "Weekdays", FieldKind::Text).hint("Like sun or mon-fri; mon-sun is every day");
const TIME_ZONE: Field = optional("time_zone", "Time zone", FieldKind::Text).hint("Like Europe/Berlin or UTC");

pub(super) const ACTIONS: &[Action] = &[
    Action::new(
        "schedules/create",
        FormLocation::List(List::Schedules),
        "Create a schedule",
        "Takes snapshots of its volumes and deletes old ones. Without a time zone, times are UTC.",
    )
    .fields(&[
        field("schedule", "Name", FieldKind::NewName),
        field("every", "Interval", FieldKind::Text).hint(EVERY),
        field("keep", "Snapshots to keep", FieldKind::Text).hint(KEEP),
        AT,
        ON,
        TIME_ZONE,
    ])
    .creates(List::Schedules)
    .run(|call| Box::pin(create(call))),
    Action::new(
        "schedules/change",
        PAGE,
        "Change",
        "Empty fields are left unchanged. A change that deletes snapshots lists them and must be confirmed.",
    )
    .fields(&[
        SCHEDULE,
        optional("every", "Interval", FieldKind::Text).hint(EVERY),
        optional("keep", "Snapshots to keep", FieldKind::Text).hint(KEEP),
        AT,
        ON,
        TIME_ZONE,
        optional("again", "To confirm deleting snapshots, type the schedule's name", FieldKind::Text)
            .shown(Shown::OnError),
    ])
    .in_rows()
    .prefill(|subject| Box::pin(async { Ok(present(subject.schedule().await?)) }))
    .run(|call| Box::pin(change(call))),
    Action::new("schedules/assign", PAGE, "Add a volume", "The volume leaves any other schedule.")
        .fields(&[SCHEDULE, field("volume", "Volume", FieldKind::Text)])
        .in_rows()
        .run(|call| Box::pin(assign(call))),
    Action::new("schedules/unassign", PAGE, "Remove a volume", "Its snapshots are kept.")
        .fields(&[SCHEDULE, field("volume", "Volume", FieldKind::Existing)])
        .prefill(|subject| Box::pin(members(subject)))
        .run(|call| Box::pin(unassign(call))),
    Action::new("schedules/pause", PAGE, "Pause", "No snapshots are taken or deleted until you resume.")
        .fields(&[SCHEDULE])
        .in_rows_when(|subject| subject.cell("state") != "paused")
        .prefill(|subject| Box::pin(async { Ok(Prefill::offered_if(!subject.schedule().await?.paused)) }))
        .run(|call| Box::pin(set_paused(call, true))),
    Action::new("schedules/resume", PAGE, "Resume", "Snapshots are taken again.")
        .fields(&[SCHEDULE])
        .in_rows_when(|subject| subject.cell("state") == "paused")
        .prefill(|subject| Box::pin(async { Ok(Prefill::offered_if(subject.schedule().await?.paused)) }))
        .run(|call| Box::pin(set_paused(call, false))),
    Action::new("schedules/rename", PAGE, "Rename", "Existing snapshots keep their names.")
        .fields(&[SCHEDULE, field("name", "New name", FieldKind::NewName)])
        .prefill(|subject| Box::pin(async { Ok(Prefill::default().value("name", subject.name)) }))
        .run(|call| Box::pin(rename(call))),
    Action::new(
        "schedules/secure",
        PAGE,
        "Make secure",
        "Future snapshots are protected from deletion until they expire. This cannot be turned off.",
    )
    .fields(&[SCHEDULE, CONFIRM])
    .prefill(|subject| Box::pin(async { Ok(Prefill::offered_if(!subject.schedule().await?.secure)) }))
    .run(|call| Box::pin(secure(call))),
    Action::new("schedules/delete", PAGE, "Delete", "No more snapshots are taken. Existing snapshots are kept.")
        .fields(&[SCHEDULE, CONFIRM])
        .in_rows()
        .run(|call| Box::pin(delete(call))),
];

fn present(schedule: &Schedule) -> Prefill {
    let calendar = schedule.calendar.clone().unwrap_or_default();
    Prefill::default()
        .value("every", exact(schedule.every_minutes.into(), &[(24 * 60, "d"), (60, "h"), (1, "m")]))
        .value("keep", schedule.keep.iter().map(ToString::to_string).collect::<Vec<_>>().join(","))
        .value("at", calendar.at)
        .value("on", calendar.on)
        .value("time_zone", calendar.time_zone)
}

async fn members(subject: &Subject<'_>) -> Result<Prefill, ActionError> {
    let mut names: Vec<_> = subject.schedule().await?.volumes.values().collect();
    names.sort_by(|a, b| natural_order(a, b));
    Ok(Prefill::default().choices("volume", names))
}

async fn create(Call { caller, params, .. }: Call<'_>) -> Result<Done, ActionError> {
    let name = params.text("schedule")?;
    for field in ["every", "keep"] {
        params.text(field)?;
    }
    caller.create_schedule(request(&name, Schedule::default(), params)?).await?;
    Ok(Done::new(format!("Schedule {name} was created. Add volumes on its page.")).object(name))
}

async fn change(Call { caller, params, .. }: Call<'_>) -> Result<Done, ActionError> {
    let name = params.text("schedule")?;
    let request = request(&name, find_schedule(caller, &name).await?, params)?;
    let plan = caller.plan_schedule(request).await?;
    let SchedulePreview { deleted_snapshots: ref names, deleted_count: count } = plan.preview;
    if count > 0 && params.raw("again").trim() != name {
        let more = if count > names.len() as u64 { " and more" } else { "" };
        let why = format!(
            "this change deletes {count} snapshots: {}{more}. To confirm it, type the name of the schedule again",
            names.join(", "),
        );
        let error = ActionError::Precondition(format!("{why} (`again`)"));
        return Err(error.advise("again", why));
    }
    caller.set_schedule(plan).await?;
    Ok(Done::new(match count {
        0 => format!("Schedule {name} was changed."),
        _ => format!("Schedule {name} was changed. {count} snapshots will be deleted after its next run."),
    }))
}

async fn assign(Call { caller, params, .. }: Call<'_>) -> Result<Done, ActionError> {
    let schedule = params.text("schedule")?;
    let volume = params.text("volume")?;
    let done = Done::new(format!("Volume {volume} is on schedule {schedule}."));
    let request = AssignScheduleRequest { request: None, volume, schedule };
    caller.assign_schedule(request).await.map_err(|error| ActionError::from(error).at_if(Code::NotFound, "volume"))?;
    Ok(done)
}

async fn unassign(Call { caller, params, .. }: Call<'_>) -> Result<Done, ActionError> {
    let name = params.text("schedule")?;
    let volume = params.text("volume")?;
    if !find_schedule(caller, &name).await?.volumes.values().any(|member| *member == volume) {
        return Err(ActionError::InvalidValue(format!("volume {volume} is not on schedule {name}")).at("volume"));
    }
    let done = Done::new(format!("Volume {volume} was removed from the schedule. Its snapshots are kept."));
    caller.assign_schedule(AssignScheduleRequest { volume, ..Default::default() }).await?;
    Ok(done)
}

async fn set_paused(call: Call<'_>, paused: bool) -> Result<Done, ActionError> {
    let name = apply(call, ChangeScheduleRequest { paused: Some(paused), ..Default::default() }).await?;
    Ok(Done::new(format!("Schedule {name} was {}.", if paused { "paused" } else { "resumed" })))
}

async fn rename(call: Call<'_>) -> Result<Done, ActionError> {
    let old = call.params.text("schedule")?;
    let new_name = Some(call.params.text("name")?);
    let name = apply(call, ChangeScheduleRequest { new_name, ..Default::default() }).await?;
    let page = format!("{}/{}", List::Schedules.path(), percent_encode(&name));
    Ok(Done::new(format!("Schedule {old} was renamed to {name}.")).go_to(page))
}

async fn secure(call: Call<'_>) -> Result<Done, ActionError> {
    call.params.confirm(&call.params.text("schedule")?)?;
    let name = apply(call, ChangeScheduleRequest { secure: Some(true), ..Default::default() }).await?;
    Ok(Done::new(format!("Schedule {name} is secure: its snapshots are protected until they expire.")))
}

/// Applies a change to the action's schedule, and returns the schedule's name afterwards.
async fn apply(call: Call<'_>, change: ChangeScheduleRequest) -> Result<String, ActionError> {
    let request = ChangeScheduleRequest { schedule: call.params.text("schedule")?, ..change };
    Ok(call.caller.change_schedule(request).await?.name)
}

async fn delete(Call { caller, params, .. }: Call<'_>) -> Result<Done, ActionError> {
    let schedule = params.text("schedule")?;
    params.confirm(&schedule)?;
    let done = Done::new(format!("Schedule {schedule} was deleted. Its snapshots are kept."));
    caller.delete_schedule(DeleteScheduleRequest { request: None, schedule }).await?;
    Ok(done)
}

pub(super) async fn find_schedule(caller: &Caller, name: &str) -> Result<Schedule, ActionError> {
    let request = ListRequest { stale: false, name: name.to_owned(), brief: false };
    Ok(mdm_read!(caller, Snapshots.list_schedules(request))?.schedules.pop().unwrap_or_default())
}

/// Builds the MDM request for a snapshot schedule: the settings of `old`, overridden by the non-empty form fields.
fn request(name: &str, old: Schedule, params: &ActionParams) -> Result<SetScheduleRequest, ActionError> {
    let field = |name| Some(params.raw(name).trim()).filter(|text| !text.is_empty());
    let at = field("at");
    let on = field("on");
    let time_zone = field("time_zone");
    let any_time = at == Some("any");
    let remove_calendar = any_time && old.calendar.is_some();
    let calendar = (!any_time && at.or(on).or(time_zone).is_some()).then(|| {
        let old = old.calendar.unwrap_or_default();
        let or_old = |new: Option<&str>, old| new.map_or(old, str::to_owned);
        Calendar { at: or_old(at, old.at), on: or_old(on, old.on), time_zone: or_old(time_zone, old.time_zone) }
    });
    Ok(SetScheduleRequest {
        schedule: name.to_owned(),
        every_minutes: params.optional("every", minutes)?.unwrap_or(old.every_minutes),
        keep: params.optional("keep", numbers)?.unwrap_or(old.keep),
        calendar,
        remove_calendar,
        ..Default::default()
    })
}

pub(super) fn minutes(params: &ActionParams, name: &str) -> Result<u32, ActionError> {
    let ms = params.duration_ms(name)?;
    let minutes = u32::try_from(ms / 60_000).ok().filter(|_| ms.is_multiple_of(60_000));
    minutes.ok_or_else(|| ActionError::field(name, "must be whole minutes, like 15m, 1h or 1d"))
}

fn numbers(params: &ActionParams, name: &str) -> Result<Vec<u32>, ActionError> {
    params.parsed(name, |text| {
        let numbers: Result<_, _> = text.split(',').map(|number| number.trim().parse()).collect();
        numbers.map_err(|_| "give a number for each level, like 24,7,4".to_owned())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn submitting_the_present_values_changes_nothing() {
        let nightly = Calendar { at: "02:30".into(), on: "mon-fri".into(), time_zone: "Europe/Berlin".into() };
        for (every_minutes, calendar) in [(90, None), (24 * 60, Some(nightly))] {
            let schedule = Schedule { every_minutes, keep: vec![24, 7], calendar, ..Default::default() };
            let values: Vec<_> = present(&schedule).values.into_iter().map(|(key, text)| (key.into(), text)).collect();
            let request = request("s", Schedule::default(), &values.into()).unwrap();
            assert_eq!((request.every_minutes, request.keep), (every_minutes, schedule.keep));
            assert_eq!(request.calendar, schedule.calendar);
        }
    }
}
