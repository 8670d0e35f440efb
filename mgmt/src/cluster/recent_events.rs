//! Selects the events that a page shows as recent. The Events page has them all.

use std::collections::BTreeSet;

use pflex_proto::pb::Event;

/// How many of the newest events the recent ones are selected from.
pub(crate) const WINDOW: u32 = 256;
/// The kinds of event that report one step of a rebalance or a resync, of which there may be hundreds.
const STEPS: [&str; 3] = ["pg.lead", "pg.move", "pg.reconfigure"];

/// The kinds of event that schedules and scripts repeat all day.
const ROUTINE: [&str; 3] = ["schedule.tick", "snapshot.create", "user.login"];

/// Returns the newest `limit` of `events`, oldest first. Of the routine steps, only the newest is among them.
pub(crate) fn select(events: Vec<Event>, limit: usize) -> Vec<Event> {
    let is_step = |event: &Event| event.severity == "info" && STEPS.contains(&event.kind.as_str());
    let mut has_step = false;
    let newest = events.into_iter().rev().filter(|event| !is_step(event) || !std::mem::replace(&mut has_step, true));
    let mut recent: Vec<Event> = newest.take(limit).collect();
    recent.reverse();
    recent
}

/// Like [`select`], but keeps the `previous` selection's events that a long rebalance has pushed out of the `window`.
/// Of each routine kind, only the newest is among them.
pub(super) fn update(previous: &[Event], window: Vec<Event>, limit: usize) -> Vec<Event> {
    let oldest = window.first().map_or(0, |event| event.revision);
    let all = previous.iter().filter(|event| event.revision < oldest).cloned().chain(window);
    let mut seen = BTreeSet::new();
    let is_routine = |event: &Event| event.severity == "info" && ROUTINE.contains(&event.kind.as_str());
    let mut kept: Vec<_> = all.rev().filter(|event| !is_routine(event) || seen.insert(event.kind.clone())).collect();
    kept.reverse();
    select(kept, limit)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(revision: u64, kind: &str, severity: &str) -> Event {
        Event { revision, kind: kind.into(), severity: severity.into(), ..Event::default() }
    }

    fn steps(revisions: std::ops::Range<u64>) -> Vec<Event> {
        revisions.zip(STEPS.iter().cycle()).map(|(revision, kind)| event(revision, kind, "info")).collect()
    }

    fn revisions(events: &[Event]) -> Vec<u64> {
        events.iter().map(|event| event.revision).collect()
    }

    #[test]
    fn routine_snapshots_and_logins_leave_room_on_the_overview() {
        let mut window = vec![event(1, "volume.delete", "info"), event(2, "schedule.tick", "warning")];
        window.extend((3..33).zip(ROUTINE.iter().cycle()).map(|(revision, kind)| event(revision, kind, "info")));
        assert_eq!(revisions(&update(&[], window, 12)), [1, 2, 30, 31, 32]);
    }

    #[test]
    fn a_rebalance_of_any_length_takes_one_row() {
        let mut window = vec![event(1, "pool.create", "info"), event(2, "volume.create", "info")];
        window.push(event(3, "pg.move", "warning"));
        window.extend(steps(4..100));
        let recent = update(&[], window.clone(), 3);
        assert_eq!(revisions(&recent), [2, 3, 99]);
        assert_eq!(revisions(&update(&recent, window, 12)), [1, 2, 3, 99], "no event is shown twice");
        assert_eq!(revisions(&update(&recent, steps(500..756), 12)), [2, 3, 755]);
    }
}
