//! The keys of objects.

use std::fmt;

pub(crate) const DESCRIPTOR: &str = "repository.json";
pub(crate) const GENERATION: &str = "generation";
pub(crate) const PACKS: &str = "packs/";
pub(crate) const SUMMARIES: &str = "backups/";
pub(crate) const MANIFESTS: &str = "manifests/";
pub(crate) const PENDING: &str = "pending/";
pub(crate) const LOCKS: &str = "locks/";
/// The prefixes of all objects that a restore reads.
pub(crate) const BACKUP_OBJECTS: [&str; 3] = [SUMMARIES, MANIFESTS, PACKS];

/// Whether `id` can be part of a key.
pub(crate) fn is_valid_backup_id(id: &str) -> bool {
    (1..=64).contains(&id.len()) && id.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_'))
}

/// The random part of a name.
pub(crate) fn random_number() -> u64 {
    #[cfg(test)]
    if let Some(number) = crate::testing::seeded_number() {
        return number;
    }
    rand::random()
}

/// A backup id and a random number. Two workers that make the same backup thus never write the same record.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RecordName {
    pub(crate) backup: String,
    number: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RecordKind {
    Summary,
    Manifest,
    Marker,
    Checkpoint,
    Tombstone,
}

impl RecordKind {
    pub(crate) fn prefix_and_suffix(self) -> (&'static str, &'static str) {
        match self {
            Self::Summary => (SUMMARIES, ""),
            Self::Manifest => (MANIFESTS, ""),
            Self::Marker => (PENDING, ".marker"),
            Self::Checkpoint => (PENDING, ".checkpoint"),
            Self::Tombstone => (PENDING, ".tombstone"),
        }
    }
}

impl RecordName {
    pub(crate) fn random(backup: &str) -> Self {
        Self { backup: backup.to_owned(), number: random_number() }
    }

    pub(crate) fn key(&self, kind: RecordKind) -> String {
        let (prefix, suffix) = kind.prefix_and_suffix();
        format!("{prefix}{self}{suffix}")
    }

    /// A new key for a checkpoint. Later ones sort higher, and two workers never write the same.
    pub(crate) fn checkpoint_key(&self, read_bytes: u64) -> String {
        format!("{}.{read_bytes:016x}{:016x}", self.key(RecordKind::Checkpoint), random_number())
    }

    /// `None` for the key of another kind of record, or of a foreign object.
    pub(crate) fn parse(kind: RecordKind, key: &str) -> Option<Self> {
        // Release 0.4.0 does not number its checkpoints.
        let numbered = key.rsplit_once('.').filter(|(_, number)| kind == RecordKind::Checkpoint && number.len() == 32);
        let key = numbered.map_or(key, |(key, _)| key);
        let (prefix, suffix) = kind.prefix_and_suffix();
        let (backup, number) = key.strip_prefix(prefix)?.strip_suffix(suffix)?.split_once('.')?;
        let name = Self { backup: backup.to_owned(), number: u64::from_str_radix(number, 16).ok()? };
        (is_valid_backup_id(backup) && name.key(kind) == key).then_some(name)
    }
}

impl fmt::Display for RecordName {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}.{:016x}", self.backup, self.number)
    }
}

/// A series is the random name for the packs that one attempt writes for one volume. They are numbered from 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PackId {
    pub(crate) series: u64,
    pub(crate) number: u32,
}

impl PackId {
    pub(crate) fn key(self, backup: &str) -> String {
        format!("{PACKS}{backup}/{:016x}-{:08x}", self.series, self.number)
    }

    /// The backup that wrote a pack, and the pack. `None` for a foreign object.
    pub(crate) fn parse(key: &str) -> Option<(&str, Self)> {
        let (backup, name) = key.strip_prefix(PACKS)?.split_once('/')?;
        let (series, number) = name.split_once('-')?;
        let id = Self { series: u64::from_str_radix(series, 16).ok()?, number: u32::from_str_radix(number, 16).ok()? };
        (is_valid_backup_id(backup) && id.key(backup) == key).then_some((backup, id))
    }
}
