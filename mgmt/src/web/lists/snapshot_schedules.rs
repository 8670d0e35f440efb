//! The columns and rows of the console's list of snapshot schedules.

use pflex_proto::pb::Schedule;

use super::{
    List,
    labels::Labels,
    rows::yes_or_no,
    table::{Cell, Column, Tone},
};
use crate::{formatting, web::percent_encode};

pub(crate) const COLUMNS: &[Column] = &[
    ("name", "Name"),
    ("state", "State"),
    ("every_minutes", "Every (minutes)"),
    ("at", "At"),
    ("on", "On"),
    ("time_zone", "Time zone"),
    ("keep", "Keep"),
    ("next_at", "Next"),
    ("volumes", "Volumes"),
    ("failure", "Failure"),
    ("paused", "Paused"),
    ("secure", "Secure"),
    ("labels", "Labels"),
];

pub(super) fn row(schedule: Schedule, labels: &Labels) -> Vec<Cell> {
    let state = match (schedule.paused, schedule.failure.is_empty()) {
        (true, _) => "paused",
        (false, true) => "ok",
        (false, false) => "failing",
    };
    let calendar = schedule.calendar.unwrap_or_default();
    let mut volumes: Vec<String> = schedule.volumes.into_values().collect();
    volumes.sort();
    vec![
        Cell::Link(schedule.name.clone(), format!("{}/{}", List::Schedules.path(), percent_encode(&schedule.name))),
        Cell::State(state.to_owned(), Tone::from_state(state)),
        Cell::Number(schedule.every_minutes.into()),
        Cell::Text(calendar.at),
        Cell::Text(calendar.on),
        Cell::Text(calendar.time_zone),
        Cell::Text(schedule.keep.iter().map(ToString::to_string).collect::<Vec<_>>().join(",")),
        Cell::Time(if schedule.paused { 0 } else { formatting::now_ms() + schedule.next_in_ms }),
        Cell::Names(volumes),
        Cell::Text(schedule.failure),
        yes_or_no(schedule.paused),
        yes_or_no(schedule.secure),
        labels.cell(schedule.id),
    ]
}
