//! Why an action was refused or failed, worded for the HTTP API and for a form.

use pflex_common::{display::names::without_repeated_kind, mdm::MdmError};
use tonic::Code;

use crate::notify::TestError;

/// Why an action was refused or failed. It displays as the HTTP API's message, which names JSON keys.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ActionError {
    /// One field is missing or invalid. `advice` is for a form, which shows it under the field's label.
    #[error("{message}")]
    InvalidField { field: String, message: String, advice: String },
    /// An error of another kind that a form shows at this field, as `advice`.
    #[error("{error}")]
    At { field: String, error: Box<ActionError>, advice: String },
    /// The parameters are invalid, and no single field is at fault.
    #[error("{0}")]
    InvalidValue(String),
    /// The user's role does not allow the action.
    #[error("your role does not allow this; an administrator can change your role")]
    InsufficientRole,
    /// The CSRF check failed: the page is stale, or another site sent the request.
    #[error("the form is outdated or came from another site (CSRF check); reload the page and try again")]
    Csrf,
    /// The MDM call that executes the action failed.
    #[error("{}", crate::cluster::explain(.0))]
    Cluster(#[from] MdmError),
    /// The action cannot be performed yet, for example because it needs confirmation.
    #[error("{0}")]
    Precondition(String),
    /// The action failed in the web console itself, not in the cluster.
    #[error("{0}")]
    Failed(String),
}

impl From<TestError> for ActionError {
    fn from(error: TestError) -> Self {
        match error {
            TestError::NotSet(_) => Self::Precondition(error.to_string()),
            TestError::Failed(why) => Self::Failed(why),
        }
    }
}

impl ActionError {
    /// An invalid field. `problem` continues a sentence about the field, like `must be at least 1`.
    pub(crate) fn field(field: &str, problem: impl AsRef<str>) -> Self {
        let problem = problem.as_ref();
        Self::worded(field, format!("`{field}` {problem}"), problem)
    }

    pub(crate) fn missing(field: &str) -> Self {
        Self::worded(field, format!("`{field}` is missing"), "this field is required")
    }

    /// An invalid field, with one text for the HTTP API and another for a form.
    pub(crate) fn worded(field: &str, message: impl Into<String>, advice: impl Into<String>) -> Self {
        Self::InvalidField { field: field.to_owned(), message: message.into(), advice: advice.into() }
    }

    /// Makes a form show this error at `field`.
    pub(crate) fn at(self, field: &str) -> Self {
        let advice = self.for_form();
        self.advise(field, advice)
    }

    /// Makes a form show `advice` at `field` in place of this error's message.
    pub(super) fn advise(self, field: &str, advice: impl Into<String>) -> Self {
        Self::At { field: field.to_owned(), error: Box::new(self), advice: advice.into() }
    }

    /// Makes a form show this error at `field` if it is the MDM's refusal with `code`.
    pub(super) fn at_if(self, code: Code, field: &str) -> Self {
        if matches!(&self, Self::Cluster(error) if error.code() == Some(code)) { self.at(field) } else { self }
    }

    /// Returns the name of the field that the error is about.
    pub(super) fn field_name(&self) -> Option<&str> {
        match self {
            Self::InvalidField { field, .. } | Self::At { field, .. } => Some(field),
            _ => None,
        }
    }

    /// Returns the error's text for a page, with quotation marks in place of backticks.
    pub(crate) fn for_form(&self) -> String {
        let text = match self {
            Self::InvalidField { advice, .. } | Self::At { advice, .. } => advice.clone(),
            other => other.to_string(),
        };
        let quoted =
            |(index, part): (usize, &str)| if index % 2 == 1 { format!("“{part}”") } else { part.to_owned() };
        without_repeated_kind(&text).split('`').enumerate().map(quoted).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_api_names_the_key_and_a_form_does_not() {
        let error = ActionError::field("role", "must be `monitor` or `admin`");
        assert_eq!(error.to_string(), "`role` must be `monitor` or `admin`");
        assert_eq!(error.for_form(), "must be “monitor” or “admin”");
        assert_eq!(error.field_name(), Some("role"));
        assert_eq!(ActionError::InvalidValue("`role` is wrong".to_owned()).field_name(), None);
    }

    #[test]
    fn a_form_does_not_repeat_a_kind_that_the_name_has() {
        let error = ActionError::Precondition("sds sds3: it is down".to_owned());
        assert_eq!(error.for_form(), "sds3: it is down");
        assert_eq!(error.to_string(), "sds sds3: it is down");
    }
}
