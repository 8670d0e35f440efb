//! The format-independent description of an object: ordered, named fields, each with its visibility in tables.

use pflex_common::display::{format_us, names::natural_order, state_label};
use serde::{
    Serialize, Serializer,
    ser::{SerializeMap as _, SerializeSeq as _},
};

use crate::base::units::{format_size, format_time};

/// A typed output value, which tables and the data formats (JSON, YAML, CSV) each print in their own way.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Value {
    Null,
    Bool(bool),
    Text(String),
    /// An object's state: JSON, YAML and CSV print `value`, which programs compare, and tables print `label`.
    State {
        value: String,
        label: String,
    },
    Count(u64),
    /// A ratio in thousandths, which tables round to two decimals.
    Thousandths(u64),
    /// A number of bytes: a bare number in JSON, YAML and CSV, with a unit in a table.
    Bytes(u64),
    /// A time in milliseconds since 1970, printed as RFC 3339 in every format.
    Time(u64),
    List(Vec<Value>),
    Object(Vec<(&'static str, Value)>),
    /// A value for JSON, YAML and CSV, and the text that tables print in its place.
    Labelled(Box<Value>, String),
}

impl Value {
    /// The state of a server, client or MDM, as the API spells it.
    pub(crate) fn state(value: &str) -> Self {
        Self::labelled_state(value, state_label(value))
    }

    /// A state that is `value` in JSON, YAML and CSV, and `label` in tables for people.
    pub(crate) fn labelled_state(value: &str, label: &str) -> Self {
        Self::State { value: value.to_owned(), label: label.to_owned() }
    }

    pub(crate) fn ratio(ratio: f64) -> Self {
        Self::Thousandths((ratio * 1e3).round() as u64)
    }

    /// A latency: a number of microseconds in JSON, YAML and CSV, with a unit in a table.
    pub(crate) fn micros(us: u64) -> Self {
        Self::from(us).labelled(format_us(us as f64))
    }

    /// A set of names, which tables print in natural order.
    pub(crate) fn names(names: Vec<String>) -> Self {
        let mut sorted: Vec<&str> = names.iter().map(String::as_str).collect();
        sorted.sort_by(|a, b| natural_order(a, b));
        let label = sorted.join(",");
        Self::from(names).labelled(label)
    }

    /// A list of sentences, which tables separate by semicolons.
    pub(crate) fn sentences(sentences: Vec<String>) -> Self {
        let label = sentences.join("; ");
        Self::from(sentences).labelled(label)
    }

    /// Makes tables print `label` in place of this value.
    pub(crate) fn labelled(self, label: impl Into<String>) -> Self {
        Self::Labelled(Box::new(self), label.into())
    }

    /// Returns the value without labels, as the data formats print it.
    pub(super) fn unlabelled(&self) -> Self {
        match self {
            Self::Labelled(value, _) => value.unlabelled(),
            Self::List(values) => Self::List(values.iter().map(Self::unlabelled).collect()),
            Self::Object(fields) => {
                Self::Object(fields.iter().map(|(key, value)| (*key, value.unlabelled())).collect())
            }
            Self::Null
            | Self::Bool(_)
            | Self::Text(_)
            | Self::State { .. }
            | Self::Count(_)
            | Self::Thousandths(_)
            | Self::Bytes(_)
            | Self::Time(_) => self.clone(),
        }
    }

    /// Formats the value for a table cell.
    pub(super) fn cell(&self) -> String {
        match self {
            Self::Null => "-".to_owned(),
            Self::Bool(true) => "yes".to_owned(),
            Self::Bool(false) => "no".to_owned(),
            Self::Text(text) | Self::State { label: text, .. } | Self::Labelled(_, text) if text.is_empty() => {
                "-".to_owned()
            }
            Self::Text(text) | Self::State { label: text, .. } | Self::Labelled(_, text) => text.clone(),
            Self::Count(count) => count.to_string(),
            Self::Thousandths(count) => format!("{:.2}", *count as f64 / 1e3),
            Self::Bytes(bytes) => format_size(*bytes),
            Self::Time(ms) => format_time(*ms),
            Self::List(values) if values.is_empty() => "-".to_owned(),
            Self::List(values) => values.iter().map(Self::cell).collect::<Vec<_>>().join(","),
            Self::Object(fields) => fields.iter().map(|(_, value)| value.cell()).collect::<Vec<_>>().join(":"),
        }
    }
}

/// Serializes an output value as JSON; YAML scalars and CSV cells use the same form.
impl Serialize for Value {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Null => serializer.serialize_unit(),
            Self::Labelled(value, _) => value.serialize(serializer),
            Self::Bool(value) => serializer.serialize_bool(*value),
            Self::Text(text) | Self::State { value: text, .. } => serializer.serialize_str(text),
            Self::Count(number) | Self::Bytes(number) => serializer.serialize_u64(*number),
            Self::Thousandths(count) => serializer.serialize_f64(*count as f64 / 1e3),
            Self::Time(ms) => serializer.serialize_str(&format_time(*ms)),
            Self::List(values) => {
                let mut sequence = serializer.serialize_seq(Some(values.len()))?;
                values.iter().try_for_each(|value| sequence.serialize_element(value))?;
                sequence.end()
            }
            Self::Object(fields) => {
                let mut map = serializer.serialize_map(Some(fields.len()))?;
                fields.iter().try_for_each(|(key, value)| map.serialize_entry(key, value))?;
                map.end()
            }
        }
    }
}

macro_rules! value_from {
    ($($raw:ty => |$name:ident| $make:expr;)*) => {$(
        impl From<$raw> for Value {
            fn from($name: $raw) -> Self { $make }
        }
    )*};
}
value_from! {
    &str => |text| Self::Text(text.to_owned());
    &String => |text| Self::Text(text.clone());
    String => |text| Self::Text(text);
    u64 => |count| Self::Count(count);
    u32 => |count| Self::Count(count.into());
    usize => |count| Self::Count(count as u64);
    bool => |value| Self::Bool(value);
}
impl<T: Into<Value>> From<Vec<T>> for Value {
    fn from(values: Vec<T>) -> Self {
        Self::List(values.into_iter().map(Into::into).collect())
    }
}
impl<T: Into<Value>> From<Option<T>> for Value {
    fn from(value: Option<T>) -> Self {
        value.map_or(Self::Null, Into::into)
    }
}

/// Which of the command line's output tables show a field. JSON, YAML and CSV have all fields.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Visibility {
    Always,
    /// An output field shown for a single object and with `-o wide`, but not in a normal list.
    Detail,
    Wide,
    Never,
}

#[derive(Clone, Debug)]
pub(super) struct Field {
    pub(super) key: &'static str,
    pub(super) title: &'static str,
    pub(super) value: Value,
    pub(super) show: Visibility,
}

/// An object, such as a volume or a server, as the named fields that a command prints.
#[derive(Clone, Debug)]
pub(crate) struct Record {
    /// The identifier that `-o name` prints and other commands accept.
    pub(crate) name: String,
    /// Tables order their rows naturally by this. The other formats keep the API's order, which scripts may rely on.
    pub(super) sort_key: String,
    pub(super) fields: Vec<Field>,
}

impl Record {
    pub(crate) fn new(name: impl ToString) -> Self {
        Self { name: name.to_string(), sort_key: String::new(), fields: Vec::new() }
    }

    /// Creates a record that tables list in the order of names.
    pub(crate) fn named(name: &str) -> Self {
        Self::new(name).sorted_by(name)
    }

    /// Sets the text by which tables order this row. Rows with the same text keep their order.
    #[must_use]
    pub(crate) fn sorted_by(self, key: impl Into<String>) -> Self {
        Self { sort_key: key.into(), ..self }
    }

    /// Adds a field that every output table shows, under the heading `title`.
    #[must_use]
    pub(crate) fn column(self, key: &'static str, title: &'static str, value: impl Into<Value>) -> Self {
        self.field(key, title, value.into(), Visibility::Always)
    }

    /// Adds a field that tables show only with `-o wide`.
    #[must_use]
    pub(crate) fn wide(self, key: &'static str, title: &'static str, value: impl Into<Value>) -> Self {
        self.field(key, title, value.into(), Visibility::Wide)
    }

    /// Adds a field that tables show only for a single object or with `-o wide`.
    #[must_use]
    pub(crate) fn detail(self, key: &'static str, title: &'static str, value: impl Into<Value>) -> Self {
        self.field(key, title, value.into(), Visibility::Detail)
    }

    /// Adds a field that only JSON, YAML and CSV include.
    #[must_use]
    pub(crate) fn hidden(self, key: &'static str, value: impl Into<Value>) -> Self {
        self.field(key, "", value.into(), Visibility::Never)
    }

    /// Adds the fields of `add`, but hides them from tables unless `is_shown`. All rows of a list must agree on that.
    #[must_use]
    pub(crate) fn shown_if(self, is_shown: bool, add: impl FnOnce(Self) -> Self) -> Self {
        let first = self.fields.len();
        let mut record = add(self);
        if !is_shown {
            record.fields[first..].iter_mut().for_each(|field| field.show = Visibility::Never);
        }
        record
    }

    fn field(mut self, key: &'static str, title: &'static str, value: Value, show: Visibility) -> Self {
        debug_assert!(self.fields.iter().all(|field| field.key != key), "key {key} twice");
        self.fields.push(Field { key, title, value, show });
        self
    }

    /// Returns the fields of an output record that are table columns when a command lists several objects.
    pub(super) fn shown(&self, wide: bool) -> impl Iterator<Item = &Field> {
        self.fields.iter().filter(move |field| match field.show {
            Visibility::Always => true,
            Visibility::Detail | Visibility::Wide => wide,
            Visibility::Never => false,
        })
    }

    /// Returns the fields of an output record that are printed when a command shows a single object.
    pub(super) fn page(&self, wide: bool) -> impl Iterator<Item = &Field> {
        self.fields.iter().filter(move |field| match field.show {
            Visibility::Always | Visibility::Detail => true,
            Visibility::Wide => wide,
            Visibility::Never => false,
        })
    }

    pub(crate) fn value(&self) -> Value {
        Value::Object(self.fields.iter().map(|field| (field.key, field.value.unlabelled())).collect())
    }
}
