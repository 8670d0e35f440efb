//! Parses PowerFlex API request bodies. Clients send numbers and booleans as strings or JSON values, and null or an
//! empty string for an omitted field. Fields that no handler reads are ignored, and named in the response's `Warning`
//! header.

use std::{
    collections::BTreeSet,
    sync::{Mutex, MutexGuard, PoisonError},
};

use serde_json::{Map, Value};

use super::{
    Error, Result, base64_names,
    object_id::{Id, Kind},
};
use crate::web::unknown_field_warnings;

/// The JSON body of a PowerFlex API request, or an object nested in it.
#[derive(Default, Debug)]
pub(super) struct Params {
    fields: Map<String, Value>,
    /// The JSON keys that the request handler has read so far; the others are reported as ignored.
    read: Mutex<BTreeSet<String>>,
}

/// A type that can be parsed from a JSON field of a PowerFlex API request.
pub(super) trait Field: Sized {
    /// Describes the expected type in the error for an invalid field of a PowerFlex API request.
    const EXPECTED: &'static str;
    fn read(value: &Value) -> Option<Self>;
}

impl Params {
    pub(super) fn parse(body: &[u8]) -> Result<Self> {
        if body.trim_ascii().is_empty() {
            return Ok(Self::default());
        }
        let object = serde_json::from_slice::<Option<_>>(body);
        let object = object.map_err(|error| Error::malformed(format!("The body is not a JSON object: {error}")))?;
        Ok(Self::from_fields(object.unwrap_or_default()))
    }

    fn from_fields(fields: Map<String, Value>) -> Self {
        Self { fields, read: Mutex::default() }
    }

    /// Rejects a PowerFlex API request with unsupported fields, at any depth, that would be unsafe to ignore.
    pub(super) fn refuse_unsafe_fields(&self) -> Result<()> {
        unsafe_field(&self.fields).map_or(Ok(()), |why| Err(Error::malformed(why)))
    }

    /// Returns a warning that names the PowerFlex API request's top-level fields that its handler did not read.
    pub(super) fn ignored_fields_warning(&self) -> Option<String> {
        let read = self.keys_read();
        let ignored = self.fields.iter().filter(|(key, value)| !read.contains(*key) && !value.is_null());
        unknown_field_warnings::ignored_warning(&ignored.map(|(key, _)| key.as_str()).collect::<Vec<_>>())
    }

    fn value(&self, key: &str) -> Option<&Value> {
        self.keys_read().insert(key.to_owned());
        self.fields.get(key)
    }

    fn keys_read(&self) -> MutexGuard<'_, BTreeSet<String>> {
        self.read.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn get<T: Field>(&self, key: &str) -> Result<Option<T>> {
        let given = self.value(key).filter(|value| !value.is_null() && value.as_str() != Some(""));
        let wrong = || Error::malformed(format!("{key} must be {}", T::EXPECTED));
        given.map(|value| T::read(value).ok_or_else(wrong)).transpose()
    }

    pub(super) fn require<T: Field>(&self, key: &str) -> Result<T> {
        self.get(key)?.ok_or_else(|| missing(key))
    }

    /// Reads a PowerFlex request flag such as `allSdcs` or `allIds`, for which an empty string means true.
    pub(super) fn is_set(&self, key: &str) -> bool {
        self.value(key).is_some_and(|value| value.as_str() == Some("") || bool::read(value) == Some(true))
    }

    pub(super) fn id(&self, key: &str, kind: Kind) -> Result<Id> {
        kind.parse(&self.require::<String>(key)?)
    }

    pub(super) fn optional_id(&self, key: &str, kind: Kind) -> Result<Option<Id>> {
        self.get::<String>(key)?.map(|text| kind.parse(&text)).transpose()
    }

    /// Reads an object name from the request and converts it from its PowerFlex form to its pflex form.
    pub(super) fn name(&self, key: &str) -> Result<Option<String>> {
        self.get::<String>(key)?.map(|text| base64_names::to_cluster_name(&text)).transpose()
    }

    /// Reads a PowerFlex request field whose value must be one of `words`, ignoring case.
    pub(super) fn one_of(&self, key: &str, words: &[&'static str]) -> Result<Option<&'static str>> {
        let Some(text) = self.get::<String>(key)? else { return Ok(None) };
        let word = words.iter().copied().find(|word| word.eq_ignore_ascii_case(&text));
        word.map(Some).ok_or_else(|| Error::refused(format!("In pflex {key} can only be {}", words.join(" or "))))
    }

    /// Reads a PowerFlex access mode and returns whether it is `ReadOnly`. `NoAccess` is refused.
    pub(super) fn read_only(&self, key: &str) -> Result<Option<bool>> {
        Ok(self.one_of(key, &["ReadOnly", "ReadWrite"])?.map(|mode| mode == "ReadOnly"))
    }
}

fn unsafe_field(fields: &Map<String, Value>) -> Option<String> {
    fields.iter().find_map(|(key, value)| {
        let nested = value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice);
        unknown_field_warnings::refusal(key, value)
            .or_else(|| nested.iter().filter_map(Value::as_object).find_map(unsafe_field))
    })
}

pub(super) fn missing(key: &str) -> Error {
    Error::malformed(format!("{key} is missing"))
}

impl Field for String {
    const EXPECTED: &'static str = "text";
    fn read(value: &Value) -> Option<Self> {
        match value {
            Value::String(text) => Some(text.clone()),
            Value::Bool(_) | Value::Number(_) => Some(value.to_string()),
            Value::Null | Value::Array(_) | Value::Object(_) => None,
        }
    }
}

impl Field for u64 {
    const EXPECTED: &'static str = "a whole number that is not negative";
    fn read(value: &Value) -> Option<Self> {
        // Python clients of the PowerFlex API compute sizes by division and send "16.0".
        let text = String::read(value)?;
        text.strip_suffix(".0").unwrap_or(&text).parse().ok()
    }
}

impl Field for u32 {
    const EXPECTED: &'static str = "a whole number from 0 to 4294967295";
    fn read(value: &Value) -> Option<Self> {
        u64::read(value)?.try_into().ok()
    }
}

impl Field for bool {
    const EXPECTED: &'static str = "true or false";
    fn read(value: &Value) -> Option<Self> {
        String::read(value)?.to_ascii_lowercase().parse().ok()
    }
}

impl Field for Params {
    const EXPECTED: &'static str = "an object";
    fn read(value: &Value) -> Option<Self> {
        value.as_object().cloned().map(Self::from_fields)
    }
}

impl<T: Field> Field for Vec<T> {
    const EXPECTED: &'static str = "a list of valid entries";
    fn read(value: &Value) -> Option<Self> {
        value.as_array()?.iter().map(T::read).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unread_fields_are_named_and_encryption_is_refused_at_any_depth() {
        let params = Params::parse(br#"{"name": "a", "volumeClass": "x", "unset": null}"#).unwrap();
        params.require::<String>("name").unwrap();
        params.refuse_unsafe_fields().unwrap();
        assert_eq!(params.ignored_fields_warning().unwrap(), "unknown fields were ignored: `volumeClass`");
        for body in [r#"{"encrypted": "TRUE"}"#, r#"{"snapshotDefs": [{"encrypted": true}]}"#] {
            assert!(Params::parse(body.as_bytes()).unwrap().refuse_unsafe_fields().is_err(), "{body}");
        }
    }

    #[test]
    fn values_count_as_text_and_as_json() {
        let body = br#"{"sizes": ["16", 16, 16.0], "flags": ["TRUE", true], "half": 1.5, "empty": "", "no": "False"}"#;
        let params = Params::parse(body).unwrap();
        assert_eq!(params.require::<Vec<u64>>("sizes").unwrap(), [16; 3]);
        assert_eq!(params.require::<Vec<bool>>("flags").unwrap(), [true; 2]);
        assert!(params.get::<u64>("half").is_err() && params.require::<u64>("empty").is_err());
        assert!(params.is_set("empty") && !params.is_set("no") && !params.is_set("absent"));
    }
}
