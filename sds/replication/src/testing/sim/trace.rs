//! The events and effects of a run. Formatting them is slow, so a failing seed is run again to get its last ones.

use std::{cell::RefCell, collections::VecDeque};

/// Enough for the few round trips before a violation.
const LAST_EVENTS: usize = 60;
const LINE_LENGTH: usize = 400;

thread_local! {
    /// The last lines of the run on this thread, while they are recorded.
    static RECORDED: RefCell<Option<VecDeque<String>>> = const { RefCell::new(None) };
}

/// Returns whether a run that starts now must report its events.
pub(super) fn is_on() -> bool {
    RECORDED.with_borrow(Option::is_some) || std::env::var_os("PFLEX_SIM_TRACE").is_some()
}

pub(super) fn note(line: String) {
    RECORDED.with_borrow_mut(|recorded| {
        let Some(lines) = recorded else { return println!("{line}") };
        if lines.len() == LAST_EVENTS {
            lines.pop_front();
        }
        lines.push_back(line);
    });
}

/// Returns the last events of a run.
pub(super) fn last_events(run: impl FnOnce()) -> String {
    RECORDED.set(Some(VecDeque::new()));
    run();
    let lines = RECORDED.take().unwrap_or_default();
    lines.iter().flat_map(|line| line.chars().take(LINE_LENGTH).chain(['\n'])).collect()
}
