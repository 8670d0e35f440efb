//! A console action's parameters, from an HTML form or JSON, and their validation.

use std::collections::BTreeMap;

use pflex_common::input::{duration_warning, parse_duration, parse_rate};
use serde_json::Value;

use super::ActionError;

/// Maximum length of an action parameter's value; sized for webhook URLs.
const MAX_VALUE_BYTES: usize = 2_048;

/// A console action's parameters, from an HTML form or JSON body, by field name.
#[derive(Debug, Default)]
pub(crate) struct ActionParams(BTreeMap<String, String>);

impl From<Vec<(String, String)>> for ActionParams {
    fn from(pairs: Vec<(String, String)>) -> Self {
        Self(pairs.into_iter().collect())
    }
}

impl ActionParams {
    /// Parses a console action's parameters from a JSON object of strings, numbers and booleans.
    pub(crate) fn from_json(value: Value) -> Result<Self, ActionError> {
        let Value::Object(object) = value else {
            return Err(ActionError::InvalidValue("the body must be a JSON object".to_owned()));
        };
        let pair = |(key, value): (String, Value)| match value {
            Value::String(text) => Ok((key, text)),
            Value::Number(number) => Ok((key, number.to_string())),
            Value::Bool(truth) => Ok((key, if truth { "yes" } else { "no" }.to_owned())),
            Value::Null | Value::Array(_) | Value::Object(_) => {
                Err(ActionError::field(&key, "must be a string, number or boolean"))
            }
        };
        object.into_iter().map(pair).collect::<Result<_, _>>().map(Self)
    }

    /// Returns a console action's parameter as typed, untrimmed; empty if it was not given.
    pub(crate) fn raw(&self, name: &str) -> &str {
        self.0.get(name).map_or("", String::as_str)
    }

    /// Whether the parameter was given, even if it is empty.
    pub(crate) fn has(&self, name: &str) -> bool {
        self.0.contains_key(name)
    }

    pub(crate) fn pairs(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.iter().map(|(name, value)| (name.as_str(), value.as_str()))
    }

    /// Removes and returns a form field that is not a parameter of the action, such as the CSRF token; empty if it was
    /// not given.
    pub(crate) fn take(&mut self, name: &str) -> String {
        self.0.remove(name).unwrap_or_default()
    }

    /// Parses a console action's optional parameter with `read`; `None` if it is absent or empty.
    pub(crate) fn optional<T>(
        &self,
        name: &str,
        read: impl FnOnce(&Self, &str) -> Result<T, ActionError>,
    ) -> Result<Option<T>, ActionError> {
        (!self.raw(name).trim().is_empty()).then(|| read(self, name)).transpose()
    }

    /// Returns a console action's required parameter, trimmed; an error if it is absent or empty.
    pub(crate) fn text(&self, name: &str) -> Result<String, ActionError> {
        match self.raw(name).trim() {
            "" => Err(ActionError::missing(name)),
            text if text.len() > MAX_VALUE_BYTES => {
                Err(ActionError::worded(name, format!("`{name}` is too long"), "this text is too long"))
            }
            text => Ok(text.to_owned()),
        }
    }

    /// Parses a parameter as a [`VolumeSize`](pflex_common::input::VolumeSize) or a
    /// [`NewSize`](pflex_common::input::NewSize).
    pub(crate) fn size<S: std::str::FromStr<Err = String>>(&self, name: &str) -> Result<S, ActionError> {
        self.parsed(name, str::parse)
    }

    /// Parses a console action's parameter as a bandwidth, in bytes per second.
    pub(crate) fn rate(&self, name: &str) -> Result<u64, ActionError> {
        self.parsed(name, parse_rate)
    }

    pub(crate) fn parsed<T>(&self, name: &str, parse: impl Fn(&str) -> Result<T, String>) -> Result<T, ActionError> {
        let text = self.text(name)?;
        parse(&text).map_err(|why| ActionError::worded(name, format!("`{name}` is “{text}”; {why}"), why))
    }

    pub(crate) fn number<N: std::str::FromStr>(&self, name: &str) -> Result<N, ActionError> {
        let text = self.text(name)?;
        text.parse().map_err(|_| {
            ActionError::field(name, format!("must be a non-negative whole number in range, got “{text}”"))
        })
    }

    /// Parses an MDM's number, or its name like `mdm2`.
    pub(crate) fn mdm_id(&self, name: &str) -> Result<u64, ActionError> {
        let named = self.raw(name).trim().strip_prefix("mdm").and_then(|number| number.parse().ok());
        named.map_or_else(|| self.number(name), Ok)
    }

    /// Parses a parameter as a duration in milliseconds. One that is easily misread, like `30` or `6M`, is refused.
    pub(crate) fn duration_ms(&self, name: &str) -> Result<u64, ActionError> {
        self.parsed(name, |text| match duration_warning(text) {
            Some(ambiguous) => Err(ambiguous),
            None => parse_duration(text).map(|duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)),
        })
    }

    /// Parses a checkbox or a JSON boolean; `false` if it is absent.
    pub(crate) fn flag(&self, name: &str) -> Result<bool, ActionError> {
        Ok(self.optional(name, |params, name| params.choice(name, "yes", "no"))?.unwrap_or(false))
    }

    /// Checks that the user confirmed a destructive action by retyping `name` in the field `again`.
    pub(crate) fn confirm(&self, name: &str) -> Result<(), ActionError> {
        if self.text("again")? == name {
            return Ok(());
        }
        let message = format!("the confirmation does not match “{name}”; nothing was changed");
        Err(ActionError::InvalidValue(message).at("again"))
    }

    /// Parses a parameter that must be one of two words; returns `true` for the word passed as `yes`.
    pub(crate) fn choice(&self, name: &str, yes: &str, no: &str) -> Result<bool, ActionError> {
        match self.text(name)? {
            text if text == yes => Ok(true),
            text if text == no => Ok(false),
            text => Err(ActionError::field(name, format!("must be `{yes}` or `{no}`, got “{text}”"))),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn wrong_values_are_named() {
        let params =
            ActionParams::from_json(json!({"size": "x", "n": 5, "yes": true, "big": "9".repeat(3_000)})).unwrap();
        assert_eq!((params.number::<u32>("n").unwrap(), params.choice("yes", "yes", "no").unwrap()), (5, true));
        assert!(params.rate("size").unwrap_err().to_string().contains("“x”"));
        assert_eq!(params.text("none").unwrap_err().to_string(), "`none` is missing");
        assert_eq!(params.text("big").unwrap_err().to_string(), "`big` is too long");
        assert!(params.number::<u8>("size").is_err());
        assert!(ActionParams::from_json(json!([1])).is_err() && ActionParams::from_json(json!({"a": {}})).is_err());
    }

    #[test]
    fn an_mdm_is_given_by_its_number_or_its_name() {
        let params = ActionParams::from_json(json!({"number": 2, "name": "mdm2", "other": "sds2"})).unwrap();
        assert_eq!(["number", "name", "other"].map(|field| params.mdm_id(field).ok()), [Some(2), Some(2), None]);
    }
}
