//! The input fields of actions.

/// The input type of a field in an action's form.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum FieldKind {
    /// A hidden field with the name of the object that the action is about.
    Object,
    /// The user retypes the object's name to confirm a destructive action.
    ConfirmName,
    Text,
    /// Text that may be left empty.
    Optional,
    /// The name that an object gets. The MDM's refusal of the name is shown at this field.
    NewName,
    /// Several lines of text.
    Lines,
    /// A required password, which is masked and not autofilled by the browser.
    Password,
    /// A password that may be left empty.
    Secret,
    /// A size with a unit, like `10GiB`.
    Size,
    Number,
    /// A checkbox, and a boolean in JSON.
    Flag,
    Pool,
    Client,
    /// One of the choices that the action's prefill loads.
    Existing,
    /// A drop-down list; each choice is a submitted value and its label.
    Choice(&'static [(&'static str, &'static str)]),
}

/// When a form shows a field. The HTTP API always accepts it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Shown {
    Always,
    /// Only in a form that was refused because of this field.
    OnError,
    /// A hidden input that returns what the form started with, so that only the user's changes are applied.
    Baseline,
    Never,
}

/// One input field of an action, in its form and its JSON body.
#[derive(Debug)]
pub(crate) struct Field {
    pub(crate) name: &'static str,
    pub(crate) label: &'static str,
    /// A line under the label, with the format or an example; may be empty.
    pub(crate) hint: &'static str,
    pub(crate) kind: FieldKind,
    pub(super) shown: Shown,
    is_optional: bool,
}

pub(crate) const fn field(name: &'static str, label: &'static str, kind: FieldKind) -> Field {
    Field { name, label, hint: "", kind, shown: Shown::Always, is_optional: false }
}

/// Defines a field that may be omitted or left empty.
pub(crate) const fn optional(name: &'static str, label: &'static str, kind: FieldKind) -> Field {
    Field { is_optional: true, ..field(name, label, kind) }
}

impl Field {
    pub(super) const fn hint(self, hint: &'static str) -> Self {
        Self { hint, ..self }
    }

    pub(super) const fn shown(self, shown: Shown) -> Self {
        Self { shown, ..self }
    }

    pub(crate) const fn is_required(&self) -> bool {
        !self.is_optional && !matches!(self.kind, FieldKind::Optional | FieldKind::Secret | FieldKind::Flag)
    }

    /// Whether the field's value is the name of an existing object.
    pub(crate) const fn names_object(&self) -> bool {
        matches!(self.kind, FieldKind::Object | FieldKind::Existing | FieldKind::Pool | FieldKind::Client)
    }
}
