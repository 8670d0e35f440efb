//! The definition of one action: its route, its form, when it is offered, and its handler.

use futures::future::BoxFuture;
use pflex_proto::pb::UserRole;

use super::{ActionError, Call, Done, Field, FieldKind, Prefill, Subject};
use crate::web::{api_collections::Collection, lists::List, percent_encode};

type Handler = for<'a> fn(Call<'a>) -> BoxFuture<'a, Result<Done, ActionError>>;
type RiskCheck = for<'a> fn(Call<'a>) -> BoxFuture<'a, Option<String>>;
type PrefillLoader = for<'a> fn(&'a Subject<'a>) -> BoxFuture<'a, Result<Prefill, ActionError>>;
type Condition = fn(&Subject<'_>) -> bool;

/// Where in the console an action's form is shown.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum FormLocation {
    /// Above this list.
    List(List),
    /// On the page of one of this list's objects; the action's first field is that object's name.
    Object(List),
    /// Beside each open alert.
    Alert,
}

impl FormLocation {
    pub(crate) const fn list(self) -> List {
        match self {
            Self::List(list) | Self::Object(list) => list,
            Self::Alert => List::Alerts,
        }
    }
}

/// What an action creates, which the HTTP API returns as `object` or `objects`.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Creates {
    One(Collection),
    Several(Collection),
}

/// An action of the console. `Action<()>` is one that is being built and has no handler yet.
pub(crate) struct Action<H = Handler> {
    /// The action's URL path, under `/do/` for forms and under `/api/v1/` for API clients.
    pub(crate) path: &'static str,
    pub(crate) location: FormLocation,
    pub(crate) title: &'static str,
    /// Describes the action's effect to the user.
    pub(crate) description: &'static str,
    pub(crate) role: UserRole,
    pub(crate) fields: &'static [Field],
    pub(crate) creates: Option<Creates>,
    /// The keys that the action adds to the HTTP API's response, with their descriptions.
    pub(crate) returns: &'static [(&'static str, &'static str)],
    pub(super) group: Option<&'static str>,
    pub(super) applies: Condition,
    pub(super) is_in_row: Condition,
    pub(super) prefill: Option<PrefillLoader>,
    pub(super) risk: Option<RiskCheck>,
    pub(super) question: Option<RiskCheck>,
    pub(super) perform: H,
    destructive: bool,
}

impl Action<()> {
    /// Begins the definition of an action for operators.
    pub(super) const fn new(
        path: &'static str,
        location: FormLocation,
        title: &'static str,
        description: &'static str,
    ) -> Self {
        Self {
            path,
            location,
            title,
            description,
            role: UserRole::Operator,
            fields: &[],
            creates: None,
            returns: &[],
            group: None,
            applies: |_| true,
            is_in_row: |_| false,
            prefill: None,
            risk: None,
            question: None,
            perform: (),
            destructive: false,
        }
    }

    pub(super) const fn fields(self, fields: &'static [Field]) -> Self {
        Self { fields, ..self }
    }

    pub(super) const fn admin(self) -> Self {
        Self { role: UserRole::Admin, ..self }
    }

    /// Marks an action that deletes something, cuts off access, or takes storage out of service.
    pub(super) const fn destructive(self) -> Self {
        Self { destructive: true, ..self }
    }

    /// Puts the action under a heading, on a page that has many.
    pub(super) const fn group(self, heading: &'static str) -> Self {
        Self { group: Some(heading), ..self }
    }

    /// Offers the action, on pages and in rows, only while this holds.
    pub(super) const fn when(self, applies: Condition) -> Self {
        Self { applies, ..self }
    }

    /// Also offers the action in its list's rows.
    pub(super) const fn in_rows(self) -> Self {
        self.in_rows_when(|_| true)
    }

    /// Also offers the action in the rows for which this holds. Rows do not run the prefill, which calls the MDM.
    pub(super) const fn in_rows_when(self, is_in_row: Condition) -> Self {
        Self { is_in_row, ..self }
    }

    /// Loads the form's present values and choices, and decides by them whether it is offered.
    pub(super) const fn prefill(self, load: PrefillLoader) -> Self {
        Self { prefill: Some(load), ..self }
    }

    /// Checks for a risk that a browser user must confirm. For compatibility, an API client only gets a warning.
    pub(super) const fn risk(self, check: RiskCheck) -> Self {
        Self { risk: Some(check), ..self }
    }

    /// Checks for a consequence that a browser user must confirm, and that is no warning afterwards.
    pub(super) const fn ask(self, check: RiskCheck) -> Self {
        Self { question: Some(check), ..self }
    }

    /// Makes the HTTP API return the row of this list that [`Done::object`] names.
    pub(super) const fn creates(self, list: List) -> Self {
        self.creates_in(Creates::One(Collection::List(list)))
    }

    pub(super) const fn creates_in(self, creates: Creates) -> Self {
        Self { creates: Some(creates), ..self }
    }

    /// Declares the keys that the handler sets with [`Done::value`], in that order.
    pub(super) const fn returns(self, returns: &'static [(&'static str, &'static str)]) -> Self {
        Self { returns, ..self }
    }

    /// Completes the definition with the action's handler.
    pub(super) const fn run(self, perform: Handler) -> Action {
        Action {
            path: self.path,
            location: self.location,
            title: self.title,
            description: self.description,
            role: self.role,
            fields: self.fields,
            creates: self.creates,
            returns: self.returns,
            group: self.group,
            applies: self.applies,
            is_in_row: self.is_in_row,
            prefill: self.prefill,
            risk: self.risk,
            question: self.question,
            perform,
            destructive: self.destructive,
        }
    }
}

impl Action {
    pub(crate) fn is_destructive(&self) -> bool {
        self.destructive || self.fields.iter().any(|field| field.kind == FieldKind::ConfirmName)
    }

    /// Returns the address of the page with this action's form for the object `name`.
    pub(crate) fn form_url(&self, name: &str) -> String {
        let query = self.fields.first().map(|field| format!("?{}={}", field.name, percent_encode(name)));
        format!("/do/{}{}", self.path, query.unwrap_or_default())
    }
}
