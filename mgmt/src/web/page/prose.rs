//! Renders the cluster's messages, which are written for a terminal, as HTML. Pure.

use maud::{Markup, html};
use pflex_common::{display::names::without_repeated_kind, input::parse_date};

use super::why::explanation_url;
use crate::web::lists::table::time;

/// The MDM names this setting after a rebuild's countdown. A page has no use for it in the middle of a sentence.
const DELAY_SETTING: &str = " (rebuild.delay_ms)";
const ZONE: &str = " UTC";
/// The layout of a time in a message, before its zone.
const TIME_LAYOUT: &str = "YYYY-MM-DD HH:MM";

/// Renders a message with its `commands` as code, and its times as elements that the browser shows in its own zone.
pub(crate) fn prose(message: &str) -> Markup {
    let message = without_repeated_kind(&message.replace(DELAY_SETTING, ""));
    let is_paired = message.matches('`').count().is_multiple_of(2);
    html! {
        @if is_paired {
            @for (index, part) in message.split('`').enumerate() {
                @if index.is_multiple_of(2) { (with_times(part)) } @else { (command(part)) }
            }
        } @else {
            (with_times(&message))
        }
    }
}

/// Renders a command. `pflex why` links to the page that gives the same answer.
fn command(text: &str) -> Markup {
    html! {
        @match text.strip_prefix("pflex why ").and_then(explanation_url) {
            Some(url) => a href=(url) { code { (text) } },
            None => code { (text) },
        }
    }
}

fn with_times(text: &str) -> Markup {
    html! {
        @for part in text.split_inclusive(ZONE) {
            @match split_off_time(part) {
                Some((before, ms)) => { (before) (time(ms)) },
                None => (part),
            }
        }
    }
}

/// Returns the text before a trailing time, and that time in milliseconds since 1970.
fn split_off_time(text: &str) -> Option<(&str, u64)> {
    let text = text.strip_suffix(ZONE)?;
    let (before, time) = text.split_at_checked(text.len().checked_sub(TIME_LAYOUT.len())?)?;
    Some((before, parse_date(time).ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_become_code_and_times_become_elements() {
        let page = prose("<b> expired at 1970-01-02 00:05 UTC; run `pflex cluster certify`").into_string();
        let time = "<time datetime=\"1970-01-02T00:05:00.000Z\">1970-01-02 00:05:00 UTC</time>";
        assert_eq!(page, format!("&lt;b&gt; expired at {time}; run <code>pflex cluster certify</code>"));
        assert_eq!(prose("starts in 10m (rebuild.delay_ms)").into_string(), "starts in 10m");
    }

    #[test]
    fn a_why_command_links_to_its_page() {
        let link = "<a href=\"/why?object=pool%20fast\"><code>pflex why pool fast</code></a>";
        assert_eq!(prose("see `pflex why pool fast`").into_string(), format!("see {link}"));
    }

    #[test]
    fn other_text_is_unchanged() {
        for text in ["", "a ` b", "in UTC", "without a time zone, times are UTC.", "ééééééééééééx UTC"] {
            assert_eq!(prose(text).into_string(), text);
        }
    }
}
