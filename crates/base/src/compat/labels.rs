//! Attributes as the labels in which release 0.4.0 keeps them. Its MDMs store nothing else, and its command line,
//! console and CSI driver read and write them.

use std::collections::BTreeMap;

use pflex_proto::pb::{Attributes, EntityKind, RunHistory, RunLevel};

use crate::input::parse_rate;

/// In a change, an empty value removes its label.
pub type Labels = BTreeMap<String, String>;

/// `DUE_MS:NUMBER`.
pub(super) const DUE: &str = "pflex.due";
const ORIGIN: &str = "pflex.origin";
const SINCE: &str = "pflex.since";
const DONE: &str = "pflex.done";
/// A digit follows. The entries are `RUN:LEVEL` or `RUN:LEVEL:VOLUME`, with spaces between them.
const LEVELS: &str = "pflex.levels.";
/// Enough for over 200 entries, where a schedule keeps 125 runs at most.
const MAX_LEVEL_LABELS: usize = 10;
/// The most labels that a run history takes.
pub const MAX_HISTORY_LABELS: usize = 4 + MAX_LEVEL_LABELS;
const MAX_VALUE_BYTES: usize = 255;
/// The client's id follows. The value is `generation-N`.
const TEMPORARY_MAPPING: &str = "temporary-mapping.sdc-";

macro_rules! scalars {
    ($($kind:ident $key:literal => $field:ident by $parse:expr;)*) => {
        /// Returns whether the label is an attribute. A value that does not parse leaves it a user's label.
        fn read_scalar(into: &mut Attributes, kind: EntityKind, key: &str, value: &str) -> bool {
            match (kind, key) {
                $((EntityKind::$kind, $key) => {
                    into.$field = if value.is_empty() { Some(Default::default()) } else { $parse(value).ok() };
                    into.$field.is_some()
                })*
                _ => false,
            }
        }

        fn scalar_labels(of: &Attributes) -> Labels {
            [$(of.$field.as_ref().map(|value| ($key.to_owned(), text(value)))),*].into_iter().flatten().collect()
        }
    };
}

scalars! {
    Volume "import.as" => import_target by str::parse;
    Volume "import.origin" => import_origin by str::parse;
    Volume "csi.source" => csi_source by str::parse;
    Volume "csi.iops-limit" => csi_iops_limit by str::parse;
    Volume "csi.bandwidth-limit" => csi_bandwidth_limit by parse_rate;
    Volume "csi.fence" => csi_fence by str::parse;
    Domain "first-pool" => first_pool by str::parse;
    Sdc "kubernetes-release" => kubernetes_release by str::parse;
    Sdc "kubernetes-node" => kubernetes_node by str::parse;
    Volume "powerflex.ancestor" => ancestor_id by str::parse;
    Volume "powerflex.source-vtree" => source_vtree_id by str::parse;
    Schedule "powerflex.writable" => writable_snapshots by str::parse;
}

/// Moves the attributes out of an object's labels, or out of a change of them.
pub fn take_attributes(kind: EntityKind, labels: &mut Labels) -> Attributes {
    let mut found = Attributes::default();
    labels.retain(|key, value| !read(&mut found, kind, key, value));
    found
}

/// Whether any of the labels is an attribute.
pub fn has_attributes(kind: EntityKind, labels: &Labels) -> bool {
    labels.iter().any(|(key, value)| read(&mut Attributes::default(), kind, key, value))
}

/// Converts attributes, or a change of them, to labels. A run history includes its unused labels, with empty values.
pub fn from_attributes(attributes: &Attributes) -> Labels {
    let mut labels = scalar_labels(attributes);
    for (client, &generation) in &attributes.temporary_mappings {
        let value = if generation == 0 { String::new() } else { format!("generation-{generation}") };
        labels.insert(format!("{TEMPORARY_MAPPING}{client}"), value);
    }
    if let Some(RunHistory { origin_ms, since_ms, due_ms, number, done, levels }) = &attributes.run_history {
        let origin = origin_ms.map(|ms| ms.to_string()).unwrap_or_default();
        let due = if *number == 0 { String::new() } else { format!("{due_ms}:{number}") };
        labels.extend([ORIGIN, SINCE, DUE, DONE].map(str::to_owned).into_iter().zip([
            origin,
            text(since_ms),
            due,
            text(done),
        ]));
        let mut values = level_values(levels).into_iter();
        labels.extend((0..MAX_LEVEL_LABELS).map(|n| (format!("{LEVELS}{n}"), values.next().unwrap_or_default())));
    }
    labels
}

/// Whether this label of a schedule is part of its run history.
pub fn is_run_history(key: &str) -> bool {
    [ORIGIN, SINCE, DUE, DONE].contains(&key) || key.starts_with(LEVELS)
}

/// Returns how many of a run history's levels fit into its labels.
pub fn levels_that_fit(levels: &[RunLevel]) -> usize {
    level_values(levels).iter().take(MAX_LEVEL_LABELS).map(|value| value.split(' ').count()).sum()
}

fn read(into: &mut Attributes, kind: EntityKind, key: &str, value: &str) -> bool {
    let client = key.strip_prefix(TEMPORARY_MAPPING).and_then(|id| id.parse().ok());
    if let Some(client) = client.filter(|_| kind == EntityKind::Volume) {
        let generation = value.strip_prefix("generation-").and_then(|number| number.parse().ok());
        into.temporary_mappings.insert(client, generation.unwrap_or(0));
        return true;
    }
    if kind != EntityKind::Schedule || !is_run_history(key) {
        return read_scalar(into, kind, key, value);
    }
    let history = into.run_history.get_or_insert_default();
    let level = |[run, level, volume_id]: [Option<u64>; 3]| Some(RunLevel { run: run?, level: level?, volume_id });
    match (key, numbers(value)) {
        (ORIGIN, [ms, ..]) => history.origin_ms = ms,
        (SINCE, [Some(ms), ..]) => history.since_ms = ms,
        (DUE, [Some(ms), Some(number), _]) => (history.due_ms, history.number) = (ms, number),
        (DONE, [Some(number), ..]) => history.done = number,
        _ => history.levels.extend(value.split(' ').map(numbers).filter_map(level)),
    }
    true
}

fn level_values(levels: &[RunLevel]) -> Vec<String> {
    let mut values: Vec<String> = Vec::new();
    for RunLevel { run, volume_id, level } in levels {
        let entry = format!("{run}:{level}{}", volume_id.map(|id| format!(":{id}")).unwrap_or_default());
        match values.last_mut().filter(|value| value.len() + 1 + entry.len() <= MAX_VALUE_BYTES) {
            Some(value) => value.extend([" ", &entry]),
            None => values.push(entry),
        }
    }
    values
}

fn numbers(text: &str) -> [Option<u64>; 3] {
    let mut parts = text.split(':');
    std::array::from_fn(|_| parts.next()?.parse().ok())
}

fn text<T: ToString + Default + PartialEq>(value: &T) -> String {
    if *value == T::default() { String::new() } else { value.to_string() }
}
