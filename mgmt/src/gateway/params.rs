//! The body of a request. Clients send numbers and booleans as text or as JSON's own, and null or empty text for a field that they
//! leave out. Fields that nobody asks for are ignored.

use serde_json::{Map, Value};

use super::{
    Error, Result,
    id::{Id, Kind},
    name,
};

/// A JSON object of a request.
#[derive(Default, Debug)]
pub(super) struct Params(Map<String, Value>);

/// A type that a field can have.
pub(super) trait Field: Sized {
    /// For the error.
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
        Ok(Self(object.unwrap_or_default()))
    }

    pub(super) fn get<T: Field>(&self, key: &str) -> Result<Option<T>> {
        let given = self.0.get(key).filter(|value| !value.is_null() && value.as_str() != Some(""));
        let wrong = || Error::malformed(format!("{key} must be {}", T::EXPECTED));
        given.map(|value| T::read(value).ok_or_else(wrong)).transpose()
    }

    pub(super) fn need<T: Field>(&self, key: &str) -> Result<T> {
        self.get(key)?.ok_or_else(|| missing(key))
    }

    /// For `allSdcs` and `allIds`, where empty text means yes.
    pub(super) fn is_set(&self, key: &str) -> bool {
        self.0.get(key).is_some_and(|value| value.as_str() == Some("") || bool::read(value) == Some(true))
    }

    pub(super) fn id(&self, key: &str, kind: Kind) -> Result<Id> {
        kind.parse(&self.need::<String>(key)?)
    }

    pub(super) fn optional_id(&self, key: &str, kind: Kind) -> Result<Option<Id>> {
        self.get::<String>(key)?.map(|text| kind.parse(&text)).transpose()
    }

    /// A name as the cluster stores it.
    pub(super) fn name(&self, key: &str) -> Result<Option<String>> {
        self.get::<String>(key)?.map(|text| name::stored(&text)).transpose()
    }

    /// One of `words`, in any case.
    pub(super) fn word(&self, key: &str, words: &[&'static str]) -> Result<Option<&'static str>> {
        let Some(text) = self.get::<String>(key)? else { return Ok(None) };
        let word = words.iter().copied().find(|word| word.eq_ignore_ascii_case(&text));
        word.map(Some).ok_or_else(|| Error::refused(format!("In pflex {key} can only be {}", words.join(" or "))))
    }

    /// Whether an access mode is `ReadOnly`. `NoAccess` is refused.
    pub(super) fn read_only(&self, key: &str) -> Result<Option<bool>> {
        Ok(self.word(key, &["ReadOnly", "ReadWrite"])?.map(|mode| mode == "ReadOnly"))
    }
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
        // Python's division makes "16.0" of a size.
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
        value.as_object().cloned().map(Self)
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
    fn values_count_as_text_and_as_json() {
        let body = br#"{"sizes": ["16", 16, 16.0], "flags": ["TRUE", true], "half": 1.5, "empty": "", "no": "False"}"#;
        let params = Params::parse(body).unwrap();
        assert_eq!(params.need::<Vec<u64>>("sizes").unwrap(), [16; 3]);
        assert_eq!(params.need::<Vec<bool>>("flags").unwrap(), [true; 2]);
        assert!(params.get::<u64>("half").is_err() && params.need::<u64>("empty").is_err());
        assert!(params.is_set("empty") && !params.is_set("no") && !params.is_set("absent"));
    }
}
