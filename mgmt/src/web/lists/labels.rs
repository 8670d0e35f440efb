//! The labels of objects, for their lists.

use std::collections::HashMap;

use pflex_common::mdm::MdmError;
use pflex_proto::pb::{EntityKind, PropertiesRow};

use super::table::Text;
use crate::cluster::Caller;

/// The sorted `key=value` labels of the objects of one kind, by id.
#[derive(Default)]
pub(super) struct Labels(HashMap<u64, Vec<String>>);

impl Labels {
    /// Fetches the labels of the object `name`, or of all objects of the kind if it is empty.
    pub(super) async fn fetch(caller: &Caller, kind: EntityKind, name: &str) -> Result<Self, MdmError> {
        Ok(Self::new(caller.properties(kind, name).await?.rows))
    }

    pub(super) fn new(rows: Vec<PropertiesRow>) -> Self {
        let labels = |row: PropertiesRow| {
            let mut labels: Vec<_> = row.labels.iter().map(|(key, value)| format!("{key}={value}")).collect();
            labels.sort_unstable();
            (row.id, labels)
        };
        Self(rows.into_iter().map(labels).collect())
    }

    pub(super) fn cell(&self, id: impl Into<u64>) -> Text {
        Text::Names(self.0.get(&id.into()).cloned().unwrap_or_default())
    }
}
