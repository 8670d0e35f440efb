//! The values of a cluster file: their types, and how each type is read and written.

use std::{collections::BTreeMap, time::Duration};

use pflex_common::{
    input::{self, VolumeSize},
    registration::is_legal_name,
};
use pflex_mdm_core::state::limits::{MAX_LABEL_BYTES, MAX_LABELS, MAX_POLICY_LEVELS, MAX_VOLUME_BYTES};
use toml::de::DeValue;

use super::schema::Kind;

pub(super) const NAME_RULE: &str =
    "a name has 1 to 63 letters, digits, `.`, `_` or `-`, and begins with a letter or digit";

/// A value in its canonical form: sizes in bytes, intervals in minutes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Value {
    Number(u64),
    Flag(bool),
    Text(String),
    Texts(Vec<String>),
    Counts(Vec<u32>),
    Labels(BTreeMap<String, String>),
}

/// The values that a key accepts.
#[derive(Clone, Copy, Debug)]
pub(super) enum Type {
    Flag,
    /// With its minimum and maximum.
    Number(u64, u64),
    Size,
    VolumeSize,
    Rate,
    Minutes,
    Text,
    Choice(&'static [&'static str]),
    /// Text that this function checks and makes canonical.
    Parsed(fn(&str) -> Result<String, String>),
    /// The name of another object; empty for none.
    Name(Kind),
    /// A set of names.
    Names(Kind),
    Texts,
    Counts,
    Labels,
    /// `file:PATH` or `env:VARIABLE`.
    Secret,
    /// The path of a key file. The cluster knows only whether there is one.
    KeyFile,
}

impl Type {
    pub(super) fn zero(self) -> Value {
        match self {
            Self::Flag => Value::Flag(false),
            Self::Number(..) | Self::Size | Self::VolumeSize | Self::Rate | Self::Minutes => Value::Number(0),
            Self::Text | Self::Choice(_) | Self::Parsed(_) | Self::Name(_) | Self::Secret | Self::KeyFile => "".into(),
            Self::Names(_) | Self::Texts => Value::Texts(Vec::new()),
            Self::Counts => Value::Counts(Vec::new()),
            Self::Labels => Value::Labels(BTreeMap::new()),
        }
    }

    /// An error never quotes a secret's value, which may be the secret itself.
    pub(super) fn read(self, raw: &DeValue<'_>) -> Result<Value, String> {
        Ok(match self {
            Self::Flag => raw.as_bool().ok_or("give true or false, without quotes")?.into(),
            Self::Number(least, most) => {
                let number = number(raw).filter(|number| (least..=most).contains(number));
                number.ok_or_else(|| format!("give a whole number from {least} to {most}, without quotes"))?.into()
            }
            Self::Size => input::parse_size(&quantity(raw)?)?.into(),
            Self::VolumeSize => {
                let bytes = quantity(raw)?.parse::<VolumeSize>()?.bytes;
                let too_large = || format!("a volume has at most {}", exact_size(MAX_VOLUME_BYTES));
                Some(bytes).filter(|bytes| *bytes <= MAX_VOLUME_BYTES).ok_or_else(too_large)?.into()
            }
            Self::Rate => input::parse_rate(&quantity(raw)?)?.into(),
            Self::Minutes => minutes(&quantity(raw)?)?.into(),
            Self::Text | Self::KeyFile => text(raw)?.into(),
            Self::Choice(words) => {
                let known = raw.as_str().filter(|word| words.contains(word));
                known.ok_or_else(|| format!("give one of {words:?}"))?.into()
            }
            Self::Parsed(parse) => parse(text(raw)?)?.into(),
            Self::Name(_) => {
                Some(text(raw)?).filter(|name| name.is_empty() || is_legal_name(name)).ok_or(NAME_RULE)?.into()
            }
            Self::Names(_) => Value::set(texts(raw)?),
            Self::Texts => Value::Texts(texts(raw)?),
            Self::Counts => Value::Counts(
                counts(raw)
                    .ok_or_else(|| format!("give a list of 1 to {MAX_POLICY_LEVELS} numbers above 0, like [24, 7]"))?,
            ),
            Self::Labels => Value::Labels(labels(raw)?),
            Self::Secret => {
                let is_reference =
                    |text: &&str| matches!(text.split_once(':'), Some(("file" | "env", rest)) if !rest.is_empty());
                let rule = "a secret does not belong in this file; give \"file:PATH\" or \"env:VARIABLE\"";
                raw.as_str().filter(is_reference).ok_or(rule)?.into()
            }
        })
    }

    /// Returns TOML that [`Self::read`] turns into the same value.
    pub(super) fn write(self, value: &Value) -> String {
        let list = |items: Vec<String>| format!("[{}]", items.join(", "));
        match (self, value) {
            (Self::Size | Self::VolumeSize, Value::Number(bytes @ 1..)) => quote(&exact_size(*bytes)),
            (Self::Rate, Value::Number(bytes @ 1..)) => quote(&format!("{}/s", exact_size(*bytes))),
            (Self::Minutes, Value::Number(minutes @ 1..)) => {
                quote(&in_largest_unit(*minutes, &[(24 * 60, "d"), (60, "h")], "min"))
            }
            (_, Value::Number(number)) => number.to_string(),
            (_, Value::Flag(flag)) => flag.to_string(),
            (_, Value::Text(text)) => quote(text),
            (_, Value::Texts(texts)) => list(texts.iter().map(|text| quote(text)).collect()),
            (_, Value::Counts(counts)) => list(counts.iter().map(u32::to_string).collect()),
            (_, Value::Labels(labels)) if labels.is_empty() => "{}".to_owned(),
            (_, Value::Labels(labels)) => {
                let pairs = labels.iter().map(|(key, value)| format!("{} = {}", toml_key(key), quote(value)));
                format!("{{ {} }}", pairs.collect::<Vec<_>>().join(", "))
            }
        }
    }

    /// Whether the cluster can tell these values apart.
    pub(super) fn differs(self, a: Option<&Value>, b: Option<&Value>) -> bool {
        let is_set = |value: Option<&Value>| value.is_some_and(|value| *value != self.zero());
        match self {
            Self::Secret => false,
            Self::KeyFile => is_set(a) != is_set(b),
            _ => a != b,
        }
    }
}

impl Value {
    pub(super) fn set(mut names: Vec<String>) -> Self {
        names.sort();
        names.dedup();
        Self::Texts(names)
    }
}

macro_rules! value_from {
    ($($from:ty => $variant:ident,)*) => {$(
        impl From<$from> for Value {
            fn from(value: $from) -> Self {
                Self::$variant(value.into())
            }
        }
    )*};
}

value_from! {
    u64 => Number,
    u32 => Number,
    bool => Flag,
    &str => Text,
    String => Text,
}

/// Quotes a key unless TOML takes it bare.
pub(super) fn toml_key(key: &str) -> String {
    let is_bare = !key.is_empty() && key.chars().all(|c| c.is_ascii_alphanumeric() || "-_".contains(c));
    if is_bare { key.to_owned() } else { quote(key) }
}

/// Returns a number, or a text that may have a unit.
pub(super) fn quantity(raw: &DeValue<'_>) -> Result<String, String> {
    let text = raw.as_str().map(str::to_owned).or_else(|| number(raw).map(|number| number.to_string()));
    text.ok_or_else(|| "give a whole number, or a value with its unit in quotes".to_owned())
}

pub(super) fn number(raw: &DeValue<'_>) -> Option<u64> {
    raw.as_integer().and_then(|number| u64::from_str_radix(number.as_str(), number.radix()).ok())
}

/// A JSON string is also a TOML string, and always has one line.
fn quote(text: &str) -> String {
    serde_json::Value::from(text).to_string().replace('\u{7f}', "\\u007f")
}

fn text<'a>(raw: &'a DeValue<'_>) -> Result<&'a str, &'static str> {
    raw.as_str().ok_or("give a text in quotes")
}

fn texts(raw: &DeValue<'_>) -> Result<Vec<String>, &'static str> {
    let items = raw.as_array().ok_or("give a list, like [\"a\", \"b\"]")?;
    items.iter().map(|item| Ok(text(item.get_ref())?.trim().to_owned())).collect()
}

fn counts(raw: &DeValue<'_>) -> Option<Vec<u32>> {
    let count = |raw: &DeValue<'_>| u32::try_from(number(raw)?).ok().filter(|count| *count > 0);
    let counts: Vec<u32> = raw.as_array()?.iter().map(|item| count(item.get_ref())).collect::<Option<_>>()?;
    (1..=MAX_POLICY_LEVELS).contains(&counts.len()).then_some(counts)
}

fn labels(raw: &DeValue<'_>) -> Result<BTreeMap<String, String>, String> {
    let mut labels = BTreeMap::new();
    for (key, value) in raw.as_table().ok_or("give a table, like { owner = \"billing\" }")? {
        let key = key.get_ref().to_string();
        let is_valid = |text: &&str| (1..=MAX_LABEL_BYTES).contains(&text.len()) && !text.contains(char::is_control);
        let Some(value) = value.get_ref().as_str().filter(is_valid) else {
            return Err(format!("give label {key} a text of 1 to {MAX_LABEL_BYTES} printable bytes, in quotes"));
        };
        if !is_legal_name(&key) {
            return Err(format!("label {key}: {NAME_RULE}"));
        }
        labels.insert(key, value.to_owned());
    }
    if labels.len() > MAX_LABELS { Err(format!("an object has at most {MAX_LABELS} labels")) } else { Ok(labels) }
}

/// Refuses what a flag only warns about, because nobody watches a pipeline: `30` and `6M`.
fn minutes(text: &str) -> Result<u32, String> {
    if text == "0" {
        return Ok(0);
    }
    let duration = input::parse_duration(text)?;
    if let Some(warning) = input::duration_warning(text) {
        return Err(warning);
    }
    let minutes = duration.as_secs() / 60;
    let whole = u32::try_from(minutes).ok().filter(|_| duration == Duration::from_secs(minutes * 60));
    whole.ok_or_else(|| "the interval must be whole minutes, like 15min, 1h or 1d".to_owned())
}

fn exact_size(bytes: u64) -> String {
    const UNITS: [(u64, &str); 8] = [
        (1 << 40, "TiB"),
        (1_000_000_000_000, "TB"),
        (1 << 30, "GiB"),
        (1_000_000_000, "GB"),
        (1 << 20, "MiB"),
        (1_000_000, "MB"),
        (1 << 10, "KiB"),
        (1_000, "KB"),
    ];
    in_largest_unit(bytes, &UNITS, "B")
}

fn in_largest_unit(amount: u64, units: &[(u64, &str)], smallest: &str) -> String {
    let (factor, unit) = units.iter().copied().find(|unit| amount.is_multiple_of(unit.0)).unwrap_or((1, smallest));
    format!("{}{unit}", amount / factor)
}
