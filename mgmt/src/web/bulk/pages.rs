//! The pages of a bulk action: its confirmation and its report. Pure.

use maud::{Markup, html};

use super::{
    Outcome, Risk, SHOWN_RISKS,
    definitions::{BulkAction, Input, InputKind},
    plan::Step,
    selection::OBJECTS,
};
use crate::web::{
    action::ActionParams,
    lists::table::Cell,
    page::{list_table::ListTable, row_menu::RowMenu},
};

/// Maximum entries of a drop-down list; beyond it the name is typed.
const MAX_CHOICES: usize = 200;
const ACCESS_MODES: [(&str, &str); 3] =
    [("default", "unchanged, or read-write if new"), ("read-write", "read-write"), ("read-only", "read-only")];

/// The page that names the objects and the risks of a bulk action, and asks for its inputs.
pub(super) struct Confirmation<'a> {
    pub(super) bulk: &'a BulkAction,
    pub(super) names: &'a [&'a str],
    /// The rows of those objects that exist.
    pub(super) rows: &'a [Vec<Cell>],
    pub(super) choices: &'a [String],
    pub(super) form: &'a ActionParams,
    pub(super) risks: &'a [Risk],
}

impl Confirmation<'_> {
    /// Renders the page before any step has run; `refusal` says why it is shown again.
    pub(super) fn render(&self, csrf: &str, refusal: Option<&str>) -> Markup {
        self.with_error(csrf, refusal.map(|why| format!("Nothing was changed: {why}.")))
    }

    /// Renders the page again after every step has failed.
    pub(super) fn render_failed(&self, csrf: &str, why: &str) -> Markup {
        self.with_error(csrf, Some(format!("The action failed: {why}")))
    }

    fn with_error(&self, csrf: &str, error: Option<String>) -> Markup {
        let Self { bulk, names, rows, risks, .. } = *self;
        let title = format!("{} {}", bulk.title, bulk.count(names.len()));
        let is_missing = |name: &&str| rows.iter().all(|row| row[0].text() != *name);
        let missing: Vec<_> = names.iter().copied().filter(is_missing).collect();
        let table = ListTable { list: bulk.list, without: "", is_selectable: false, menu: &|_| RowMenu::default() };
        let is_grave = bulk.action().is_destructive() || !risks.is_empty();
        html! {
            (heading(bulk, &title))
            @if let Some(error) = error { p.notice.bad role="alert" { (error) } }
            p { (bulk.description) }
            @if !risks.is_empty() {
                div #risks .notice.bad { b { "Risks" } ul { @for risk in risks { li { (risk.object) ": " (risk.text) } } } }
            }
            @if !missing.is_empty() { p.notice.bad { "No longer listed: " (missing.join(", ")) "." } }
            div #selected { (table.table(rows, None)) }
            form #confirm .bulk method="post" action=(bulk.url()) {
                input type="hidden" name="csrf" value=(csrf);
                input type="hidden" name=(OBJECTS) value=(names.join(","));
                input type="hidden" name=(SHOWN_RISKS)
                    value=(risks.iter().map(Risk::fingerprint).collect::<Vec<_>>().join("."));
                @for input in bulk.inputs { (self.input(input)) }
                @if let Some(expected) = bulk.confirmation(names.len()) {
                    label {
                        "To confirm, type " b { (expected) }
                        input name="again" required autocomplete="off" autocapitalize="off" spellcheck="false";
                    }
                }
                button.grave[is_grave] { (title) @if !risks.is_empty() { " anyway" } }
                a href=(bulk.list.path()) { "Cancel" }
            }
        }
    }

    fn input(&self, input: &Input) -> Markup {
        let value = self.form.raw(input.name);
        let names = |empty: &'static str| {
            let names = self.choices.iter().map(|name| (name.as_str(), name.as_str()));
            (self.choices.len() <= MAX_CHOICES).then(|| [("", empty)].into_iter().chain(names).collect::<Vec<_>>())
        };
        let (options, is_required) = match input.kind {
            InputKind::Text => (None, true),
            InputKind::Optional => (None, false),
            InputKind::Access => (Some(ACCESS_MODES.to_vec()), false),
            InputKind::Client | InputKind::Schedule if self.choices.is_empty() => (names("none exists yet"), true),
            InputKind::Client | InputKind::Schedule => (names("choose one"), true),
            InputKind::MappedClient => (names("all clients"), false),
        };
        let if_empty = if input.kind == InputKind::MappedClient { "all clients" } else { "optional" };
        html! {
            label {
                (input.label)
                @if let Some(options) = options {
                    select name=(input.name) required[is_required] {
                        @for (option, text) in options { option value=(option) selected[option == value] { (text) } }
                    }
                } @else {
                    input name=(input.name) value=(value) required[is_required] autocomplete="off" spellcheck="false"
                        placeholder=[(!is_required).then_some(if_empty)];
                }
            }
        }
    }
}

/// Renders the result of each step, failures first.
pub(super) fn report(bulk: &BulkAction, count: usize, steps: &[Step], outcomes: &[Outcome]) -> Markup {
    let kind = |outcome: &Outcome| match outcome {
        Outcome::Failed(_) => (0, "failed", "bad"),
        Outcome::Skipped(_) => (1, "skipped", "quiet"),
        Outcome::Done { .. } => (2, "done", "good"),
    };
    let mut results: Vec<_> = steps.iter().zip(outcomes).collect();
    results.sort_by_key(|(_, outcome)| kind(outcome).0);
    let total = |word: &str| outcomes.iter().filter(|outcome| kind(outcome).1 == word).count();
    let totals = ["done", "failed", "skipped"].into_iter().filter(|word| total(word) > 0);
    let totals: Vec<_> = totals.map(|word| format!("{} {word}", total(word))).collect();
    html! {
        (heading(bulk, &format!("{} {}", bulk.title, bulk.count(count))))
        // An action on the whole selection, such as a group snapshot, is one step.
        @let is_one_success = count > 1 && matches!(outcomes, [Outcome::Done { .. }]);
        p.notice.bad[total("failed") > 0] role="status" {
            @if is_one_success { "Done." } @else { (totals.join(", ")) "." }
        }
        ul #results { @for (step, outcome) in results {
            @let (_, word, tone) = kind(outcome);
            li {
                span class={ "state " (tone) } { (word) } " " b { (step.object) } " "
                span { @match outcome {
                    Outcome::Done { text, warnings } => {
                        (text) @for warning in warnings { " " em { "Warning: " (warning) "." } }
                    },
                    Outcome::Failed(why) => (why),
                    Outcome::Skipped(why) => (why),
                } }
            }
        } }
        (back(bulk))
    }
}

/// Renders the page of a request that cannot be confirmed.
pub(super) fn refusal(bulk: &BulkAction, why: &str) -> Markup {
    html! {
        (heading(bulk, &format!("{} {}", bulk.title, bulk.list.title().to_lowercase())))
        p.notice.bad role="alert" { "Nothing was changed: " (why) "." }
        (back(bulk))
    }
}

pub(super) fn without_selection(bulk: &BulkAction) -> Markup {
    html! {
        (heading(bulk, &format!("{} {}", bulk.title, bulk.list.title().to_lowercase())))
        p { "Select the rows in the list first." }
        (back(bulk))
    }
}

fn heading(bulk: &BulkAction, title: &str) -> Markup {
    html! { p.crumbs { a href=(bulk.list.path()) { (bulk.list.title()) } } h1 { (title) } }
}

fn back(bulk: &BulkAction) -> Markup {
    html! { p { a href=(bulk.list.path()) { "Back to the " (bulk.list.title().to_lowercase()) } } }
}
