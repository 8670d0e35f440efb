//! A configuration as a set of objects, whether it comes from a file or from a cluster. Pure.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use pflex_proto::pb::SettingRow;

use super::{
    schema::{Field, Kind, Place},
    value::Value,
};

/// The limits that a mapping inherits.
pub(super) const LIMITS: [Field; 2] = [Field::Iops, Field::Bandwidth];
/// The keys of a pool that override a setting, with that setting.
pub(super) const THRESHOLDS: [(Field, &str); 2] =
    [(Field::Filling, "pool.filling_percent"), (Field::NearlyFull, "pool.nearly_full_percent")];

/// Identifies an object.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Key {
    pub(super) kind: Kind,
    /// Empty for an alert channel. For a link, the name of its parent.
    pub(super) name: String,
    /// The other end of a link: a client or a backup target.
    pub(super) other: String,
}

impl Key {
    pub(super) fn new(kind: Kind, name: &str) -> Self {
        Self::link(kind, name, "")
    }

    pub(super) fn link(kind: Kind, name: &str, other: &str) -> Self {
        Self { kind, name: name.to_owned(), other: other.to_owned() }
    }

    /// Returns the two objects that a link joins, its parent first.
    pub(super) fn ends(&self) -> Option<[Self; 2]> {
        let Place::Link { parent, other, .. } = self.kind.place() else { return None };
        Some([Self::new(parent, &self.name), Self::new(other, &self.other)])
    }

    pub(super) fn full_name(&self) -> String {
        if self.other.is_empty() { self.name.clone() } else { format!("{}/{}", self.name, self.other) }
    }
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(format!("{} {}", self.kind.as_str().replace('_', " "), self.full_name()).trim_end())
    }
}

/// The keys of an object. An absent key reads as its zero value.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub(super) struct Fields(BTreeMap<Field, Value>);

impl Fields {
    /// Returns the keys of `kind` that have a fixed default.
    pub(super) fn defaults(kind: Kind) -> Self {
        Self(kind.specs().iter().filter_map(|spec| Some((spec.field, spec.default()?))).collect())
    }

    #[must_use]
    pub(super) fn with(mut self, field: Field, value: impl Into<Value>) -> Self {
        self.set(field, value);
        self
    }

    pub(super) fn set(&mut self, field: Field, value: impl Into<Value>) {
        self.0.insert(field, value.into());
    }

    /// Takes the value of `field` from `source`, if that has one.
    pub(super) fn copy(&mut self, field: Field, source: &Self) {
        self.0.extend(source.get(field).map(|value| (field, value.clone())));
    }

    pub(super) fn get(&self, field: Field) -> Option<&Value> {
        self.0.get(&field)
    }

    pub(super) fn number(&self, field: Field) -> u64 {
        if let Some(Value::Number(number)) = self.get(field) { *number } else { 0 }
    }

    /// For a key whose type is limited to 32 bits.
    pub(super) fn count(&self, field: Field) -> u32 {
        self.number(field).try_into().unwrap_or(u32::MAX)
    }

    pub(super) fn flag(&self, field: Field) -> bool {
        self.get(field) == Some(&Value::Flag(true))
    }

    pub(super) fn text(&self, field: Field) -> &str {
        if let Some(Value::Text(text)) = self.get(field) { text } else { "" }
    }

    pub(super) fn texts(&self, field: Field) -> &[String] {
        if let Some(Value::Texts(texts)) = self.get(field) { texts } else { &[] }
    }

    pub(super) fn counts(&self, field: Field) -> &[u32] {
        if let Some(Value::Counts(counts)) = self.get(field) { counts } else { &[] }
    }

    pub(super) fn labels(&self) -> BTreeMap<String, String> {
        if let Some(Value::Labels(labels)) = self.get(Field::Labels) { labels.clone() } else { BTreeMap::new() }
    }

    pub(super) fn is_read_only(&self, field: Field) -> bool {
        self.text(field) == "ro"
    }
}

pub(super) type Config = BTreeMap<Key, Fields>;

pub(super) fn of_kind(config: &Config, kind: Kind) -> impl Iterator<Item = (&Key, &Fields)> {
    config.range(Key::new(kind, "")..).take_while(move |(key, _)| key.kind == kind)
}

/// Returns the links of `kind` whose parent is called `name`.
pub(super) fn links<'a>(config: &'a Config, kind: Kind, name: &'a str) -> impl Iterator<Item = (&'a Key, &'a Fields)> {
    config.range(Key::new(kind, name)..).take_while(move |(key, _)| key.kind == kind && key.name == name)
}

/// Returns the limit of a mapping of `volume` that has none of its own: the volume's, or else its project's.
pub(super) fn inherited_limit<'a>(find: impl Fn(&Key) -> Option<&'a Fields>, volume: &str, limit: Field) -> u64 {
    let Some(volume) = find(&Key::new(Kind::Volume, volume)) else { return 0 };
    match volume.number(limit) {
        0 => find(&Key::new(Kind::Project, volume.text(Field::Project))).map_or(0, |project| project.number(limit)),
        own => own,
    }
}

/// A cluster, as far as the caller can see it.
#[derive(Clone, Default, Debug)]
pub(super) struct Cluster {
    /// Includes the foreign objects, because files may refer to them.
    pub(super) config: Config,
    /// The objects that are never exported, changed or deleted, each with the reason.
    pub(super) foreign: BTreeMap<Key, &'static str>,
    /// The kinds that could not be read, each with the reason.
    pub(super) unread: BTreeMap<Kind, String>,
    pub(super) ids: BTreeMap<Key, u64>,
    pub(super) domains: BTreeSet<String>,
    pub(super) settings: BTreeMap<String, SettingRow>,
    /// The present number of placement groups, by pool.
    pub(super) pg_counts: BTreeMap<String, u32>,
    /// The volumes that a replication keeps from being deleted.
    pub(super) replicated: BTreeSet<String>,
    /// The caller's name.
    pub(super) caller: String,
    /// The project to which the caller is confined.
    pub(super) project: Option<String>,
}

impl Cluster {
    /// Returns the objects that a file may describe.
    pub(super) fn managed(&self) -> impl Iterator<Item = (&Key, &Fields)> {
        self.config.iter().filter(|(key, _)| self.may_manage(key.kind) && !self.foreign.contains_key(key))
    }

    pub(super) fn may_manage(&self, kind: Kind) -> bool {
        self.project.is_none() || kind.is_open_to_projects()
    }

    /// Whether this is a setting with its default value, which an export omits.
    pub(super) fn is_default_setting(&self, key: &Key, fields: &Fields) -> bool {
        key.kind == Kind::Setting
            && self.settings.get(&key.name).is_some_and(|row| row.default_value == fields.number(Field::Value))
    }
}

/// A reason not to apply a file.
#[derive(PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Problem {
    /// Absent if the object is not in the file.
    pub(super) line: Option<usize>,
    pub(super) text: String,
}

/// A parsed cluster file. Its objects have every key that has a fixed default.
#[derive(Default, Debug)]
pub(super) struct File {
    pub(super) config: Config,
    /// The line of each object, and of each key that is given.
    pub(super) lines: BTreeMap<(Key, Option<Field>), usize>,
}

impl File {
    /// Returns the line of a key, or else that of its object.
    pub(super) fn line(&self, key: &Key, field: Option<Field>) -> Option<usize> {
        [field, None].into_iter().find_map(|field| self.lines.get(&(key.clone(), field)).copied())
    }

    pub(super) fn problem(&self, key: &Key, field: Option<Field>, why: impl fmt::Display) -> Problem {
        Problem { line: self.line(key, field), text: format!("{key}: {why}") }
    }
}
