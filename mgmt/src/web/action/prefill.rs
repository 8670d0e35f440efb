//! What a form starts with: present values and choices, or the decision not to offer it.

use std::collections::BTreeMap;

/// Values of a form's fields, by field name.
pub(super) type Values = BTreeMap<&'static str, String>;

/// One entry of a drop-down list.
#[derive(Clone, Default, Debug)]
pub(super) struct Choice {
    pub(super) value: String,
    pub(super) label: String,
    /// The present values of other fields when this entry is selected, such as a client's limits.
    pub(super) present: Values,
}

impl Choice {
    pub(super) fn named(name: impl Into<String>) -> Self {
        let value = name.into();
        Self { label: value.clone(), value, present: Values::new() }
    }
}

/// Whether an action is offered in its subject's present state.
#[derive(Default, PartialEq, Eq, Debug)]
pub(super) enum Offer {
    #[default]
    Offered,
    /// The user would look for the action, so the reason why it is unavailable is shown in place of its form.
    Blocked(String),
    Withheld,
}

/// The present values and the choices of an action's form.
#[derive(Default, Debug)]
pub(crate) struct Prefill {
    pub(super) offer: Offer,
    pub(super) values: Values,
    pub(super) choices: BTreeMap<&'static str, Vec<Choice>>,
}

impl Prefill {
    /// The action does not apply now.
    pub(super) fn withheld() -> Self {
        Self { offer: Offer::Withheld, ..Self::default() }
    }

    pub(super) fn offered_if(applies: bool) -> Self {
        if applies { Self::default() } else { Self::withheld() }
    }

    /// The action needs another step first, which the sentence `why` names.
    pub(super) fn blocked(why: impl Into<String>) -> Self {
        Self { offer: Offer::Blocked(why.into()), ..Self::default() }
    }

    pub(super) fn value(mut self, field: &'static str, value: impl ToString) -> Self {
        self.values.insert(field, value.to_string());
        self
    }

    /// Makes a field a drop-down list of these names. A required field without any withholds the form.
    pub(super) fn choices(self, field: &'static str, names: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.entries(field, names.into_iter().map(Choice::named))
    }

    /// Makes a field a drop-down list of these values and labels.
    pub(super) fn labelled_choices(
        self,
        field: &'static str,
        choices: impl IntoIterator<Item = (impl Into<String>, impl Into<String>)>,
    ) -> Self {
        let choices = choices.into_iter().map(|(value, label)| Choice { label: label.into(), ..Choice::named(value) });
        self.entries(field, choices)
    }

    pub(super) fn entries(mut self, field: &'static str, choices: impl IntoIterator<Item = Choice>) -> Self {
        self.choices.insert(field, choices.into_iter().collect());
        self
    }
}

/// Writes an amount exactly, in the largest of `units` that divides it, so that an unedited field changes nothing.
pub(super) fn exact(amount: u64, units: &[(u64, &str)]) -> String {
    let unit = units.iter().find(|(factor, _)| amount != 0 && amount.is_multiple_of(*factor));
    unit.map_or_else(|| amount.to_string(), |(factor, name)| format!("{}{name}", amount / factor))
}

pub(super) fn exact_size(bytes: u64) -> String {
    const GB: u64 = 1_000_000_000;
    exact(
        bytes,
        &[(1 << 40, "TiB"), (1 << 30, "GiB"), (1 << 20, "MiB"), (GB, "GB"), (GB / 1_000, "MB"), (1 << 10, "KiB")],
    )
}

#[cfg(test)]
mod tests {
    use pflex_common::input::parse_size;

    use super::*;

    #[test]
    fn a_prefilled_size_parses_to_the_same_bytes() {
        assert_eq!([0, 1_536 << 20, 100_000_000].map(exact_size), ["0", "1536MiB", "100MB"]);
        for bytes in [0, 1, 4_096, (1 << 30) + 4_096, 100_000_000, 5 << 40, u64::MAX] {
            assert_eq!(parse_size(&exact_size(bytes)), Ok(bytes));
        }
    }
}
