//! Renders one action's form: its fields with their values and choices, and the error at the field at fault.

use maud::{Markup, html};

use super::{
    Action, ActionError, Field, FieldKind, Prefill,
    field::Shown,
    prefill::{Choice, Values},
};

/// Maximum entries in a drop-down list; beyond it a text field is shown.
const MAX_CHOICES: usize = 200;

/// An action's form, ready to render.
pub(super) struct Form<'a> {
    pub(super) action: &'a Action,
    pub(super) csrf: &'a str,
    /// The name of the object that the action is about.
    pub(super) object: &'a str,
    pub(super) prefill: Prefill,
    pub(super) error: Option<&'a ActionError>,
}

impl Form<'_> {
    pub(super) fn markup(&self) -> Markup {
        let action = self.action;
        let values = self.values();
        let is_visible =
            |field: &&Field| field.kind != FieldKind::Object && matches!(field.shown, Shown::Always | Shown::OnError);
        let at_fault = self.error.and_then(ActionError::field_name);
        let at_fault =
            action.fields.iter().filter(is_visible).map(|field| field.name).find(|name| Some(*name) == at_fault);
        html! {
            form.grave[action.is_destructive()] method="post" action={ "/do/" (action.path) } {
                @if let (Some(error), None) = (self.error, at_fault) {
                    p.notice.bad role="alert" { "The action failed: " (error.for_form()) }
                }
                p { (action.description) }
                input type="hidden" name="csrf" value=(self.csrf);
                @for field in action.fields {
                    @let error = self.error.filter(|_| at_fault == Some(field.name));
                    @if field.shown == Shown::Always || error.is_some() {
                        (self.input(field, values.get(field.name).map(String::as_str), error.is_some()))
                    }
                    @if field.shown == Shown::Baseline {
                        input type="hidden" name=(field.name) value=[values.get(field.name)] data-baseline;
                    }
                    @if let Some(error) = error {
                        p #field-error .field-error role="alert" { (sentence(&error.for_form())) }
                    }
                }
                button.grave[action.is_destructive()] { (action.title) }
            }
        }
    }

    /// Returns the fields' values: those that were set, or else those of the selected choices.
    fn values(&self) -> Values {
        let mut values = Values::new();
        for (field, choices) in &self.prefill.choices {
            let selected = match self.prefill.values.get(field) {
                Some(value) => choices.iter().find(|choice| choice.value == *value),
                None => choices.first().filter(|_| choices.len() <= MAX_CHOICES),
            };
            values.extend(selected.into_iter().flat_map(|choice| choice.present.clone()));
        }
        values.extend(self.prefill.values.clone());
        values
    }

    /// Returns the entries of a field's drop-down list; `None` if the field is typed in.
    fn choices(&self, field: &Field, value: Option<&str>) -> Option<Vec<Choice>> {
        let labelled = |value: &str, label: &str| Choice { label: label.to_owned(), ..Choice::named(value) };
        if let FieldKind::Choice(fixed) = field.kind {
            return Some(fixed.iter().map(|(value, label)| labelled(value, label)).collect());
        }
        let mut choices = self.prefill.choices.get(field.name).filter(|all| all.len() <= MAX_CHOICES)?.clone();
        if !field.is_required() && choices.iter().all(|choice| !choice.value.is_empty()) {
            choices.insert(0, labelled("", "none"));
        }
        // A submitted object that no longer exists stays selected, or resubmitting would act on another one.
        let is_gone = |value: &&str| !value.is_empty() && choices.iter().all(|choice| choice.value != *value);
        let gone = value.filter(is_gone).map(Choice::named);
        choices.extend(gone);
        Some(choices)
    }

    fn input(&self, field: &Field, value: Option<&str>, is_invalid: bool) -> Markup {
        let (kind, value) = match field.kind {
            FieldKind::Object => return html! { input type="hidden" name=(field.name) value=(self.object); },
            FieldKind::Password | FieldKind::Secret => (Some("password"), None),
            FieldKind::Number => (Some("number"), value.or(field.is_required().then_some("0"))),
            _ => (None, value),
        };
        let invalid = is_invalid.then_some("true");
        let described_by = is_invalid.then_some("field-error");
        let is_flag = field.kind == FieldKind::Flag;
        html! {
            label.flag[is_flag] {
                @if is_flag {
                    input type="checkbox" name=(field.name) value="yes" checked[value == Some("yes")]
                        aria-invalid=[invalid] aria-describedby=[described_by] autofocus[is_invalid];
                }
                (field.label)
                @if field.kind == FieldKind::ConfirmName { ": " b { (self.object) } }
                @if !field.hint.is_empty() { " " span.hint { (field.hint) } }
                @if let Some(choices) = self.choices(field, value) {
                    select name=(field.name) aria-invalid=[invalid] aria-describedby=[described_by] autofocus[is_invalid] {
                        @for choice in &choices { (option(choice, value)) }
                    }
                } @else if field.kind == FieldKind::Lines {
                    textarea name=(field.name) required[field.is_required()] rows="5" spellcheck="false"
                        aria-invalid=[invalid] aria-describedby=[described_by] autofocus[is_invalid] {
                        (value.unwrap_or_default())
                    }
                } @else if !is_flag {
                    input name=(field.name) required[field.is_required()] type=[kind] value=[value]
                        placeholder=[(!field.is_required()).then_some("optional")]
                        min=[(kind == Some("number")).then_some("0")] spellcheck="false"
                        autocomplete=(if kind == Some("password") { "new-password" } else { "off" })
                        aria-invalid=[invalid] aria-describedby=[described_by] autofocus[is_invalid];
                }
            }
        }
    }
}

fn option(choice: &Choice, selected: Option<&str>) -> Markup {
    let present = (!choice.present.is_empty()).then(|| serde_json::json!(choice.present).to_string());
    html! {
        option value=(choice.value) selected[selected == Some(choice.value.as_str())] data-present=[present] {
            (choice.label)
        }
    }
}

/// Turns an error's text into a sentence. A first word that is a name or a value keeps its spelling.
fn sentence(text: &str) -> String {
    let mut sentence = format!("{}.", text.trim_end_matches('.'));
    let is_word = text.split(' ').next().is_some_and(|word| word.chars().all(|letter| letter.is_ascii_lowercase()));
    if let Some(first) = sentence.get_mut(..1).filter(|_| is_word) {
        first.make_ascii_uppercase();
    }
    sentence
}

#[cfg(test)]
mod tests {
    use super::*;

    fn render(path: &str, prefill: Prefill, error: Option<&ActionError>) -> String {
        let action = crate::web::action::find(path).unwrap();
        Form { action, csrf: "", object: "db", prefill, error }.markup().into_string()
    }

    #[test]
    fn a_refused_form_keeps_its_values_and_marks_the_field_at_fault() {
        let typed = Prefill::default().value("name", "\"<db>").value("size", "ten");
        let page = render("volumes/create", typed, Some(&ActionError::field("size", "must have a unit")));
        assert!(page.contains("value=\"&quot;&lt;db&gt;\"") && !page.contains("grave"), "{page}");
        let (before, size) = page.split_once("name=\"size\"").unwrap();
        assert!(!before.contains("aria-invalid") && !before.contains("role=\"alert\""), "{page}");
        assert!(size.contains("value=\"ten\"") && size.contains("aria-invalid"), "{page}");
        assert!(size.contains(">Must have a unit.<"), "{page}");
    }

    #[test]
    fn a_refused_form_never_returns_a_password() {
        for path in ["users/create", "users/set-password", "alerts/email"] {
            let page = render(path, Prefill::default().value("password", "hunter2"), None);
            assert!(page.contains("type=\"password\"") && !page.contains("hunter2"), "{page}");
        }
    }

    #[test]
    fn a_refused_form_does_not_switch_to_another_snapshot() {
        let typed = Prefill::default().choices("snapshot", ["db@new"]).value("snapshot", "db@gone");
        let error = ActionError::Failed("it is busy".to_owned()).at("volume");
        let page = render("volumes/delete-snapshot", typed, Some(&error));
        assert!(page.contains("value=\"db@gone\" selected") && page.contains("class=\"grave\""), "{page}");
        assert!(page.contains("The action failed: it is busy"), "a hidden field shows no error: {page}");
    }

    #[test]
    fn the_selected_choice_supplies_the_present_values() {
        let client = |name, iops: &str| Choice { present: [("iops", iops.to_owned())].into(), ..Choice::named(name) };
        let clients = || Prefill::default().entries("client", [client("a", "100"), client("b", "200")]);
        assert!(render("volumes/limit", clients(), None).contains("value=\"100\""));
        assert!(render("volumes/limit", clients().value("client", "b"), None).contains("value=\"200\""));
    }

    #[test]
    fn many_clients_get_a_text_field_instead_of_a_list() {
        let shown = |count: usize| {
            render("volumes/map", Prefill::default().choices("client", (0..count).map(|n| format!("client-{n}"))), None)
        };
        assert!(shown(MAX_CHOICES).contains(">client-199</option>"));
        let many = shown(8_192);
        assert!(many.contains("<input name=\"client\" required") && !many.contains("client-0"), "{many}");
    }
}
