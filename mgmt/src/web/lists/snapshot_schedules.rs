//! The columns and rows of the console's list of snapshot schedules.

use std::collections::BinaryHeap;

use pflex_proto::pb::Schedule;

use super::{
    List,
    columns::rows,
    labels::Labels,
    rows::{link, yes_or_no},
    table::{Text, Tone},
};
use crate::formatting;

rows! {
    pub(super) COLUMNS, fn row(schedule: Schedule, labels: &Labels) {
        let state = match (schedule.paused, schedule.failure.is_empty()) {
            (true, _) => "paused",
            (false, true) => "ok",
            (false, false) => "failing",
        };
        let calendar = schedule.calendar.unwrap_or_default();
        let volumes = schedule.volumes.into_values().collect::<BinaryHeap<_>>().into_sorted_vec();
        "name", "Name": TEXT = link(List::Schedules, &schedule.name),
        "state", "State": TEXT = Text::State(state.to_owned(), Tone::from_state(state)),
        "every_minutes", "Every (minutes)": INTEGER = schedule.every_minutes,
        "at", "At": TEXT = calendar.at,
        "on", "On": TEXT = calendar.on,
        "time_zone", "Time zone": TEXT = calendar.time_zone,
        "keep", "Keep": TEXT = schedule.keep.iter().map(ToString::to_string).collect::<Vec<_>>().join(","),
        "next_at", "Next": TIME = if schedule.paused { 0 } else { formatting::now_ms() + schedule.next_in_ms },
        "volumes", "Volumes": TEXT = Text::Names(volumes),
        "failure", "Failure": TEXT = schedule.failure,
        "paused", "Paused": TEXT = yes_or_no(schedule.paused),
        "secure", "Secure": TEXT = yes_or_no(schedule.secure),
        "labels", "Labels": TEXT = labels.cell(schedule.id),
    }
}
