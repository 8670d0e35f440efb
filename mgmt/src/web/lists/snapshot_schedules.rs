//! The columns and rows of the console's list of snapshot schedules.

use pflex_proto::pb::Schedule;

use super::{
    List,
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
];

pub(crate) fn row(schedule: Schedule) -> Vec<Cell> {
    let state = if schedule.failure.is_empty() { "ok" } else { "failing" };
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
        Cell::Time(formatting::now_ms() + schedule.next_in_ms),
        Cell::Names(volumes),
        Cell::Text(schedule.failure),
    ]
}
