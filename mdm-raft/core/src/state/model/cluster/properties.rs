//! What is kept about an object, but is not part of the cluster map.

use std::{borrow::Cow, collections::BTreeMap};

use pflex_base::compat::labels;
use pflex_proto::pb::{Attributes, EntityKind};

pub use crate::pb::pflex::mdm::rows::v1::Revocation;

/// Identifies a cluster object of any kind, such as a volume or a pool.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Entity {
    /// The kind of cluster object, such as volume or pool.
    pub kind: EntityKind,
    /// The id of the cluster object (such as a volume or a pool) within its kind.
    pub id: u64,
}

/// The properties of one cluster object. An object without any has no row.
#[derive(Clone, PartialEq, Debug)]
pub struct Properties {
    /// The object that these labels and this access limit belong to.
    pub of: Entity,
    /// The user-defined labels of a cluster object, such as a volume. Values are never empty.
    pub labels: BTreeMap<String, String>,
    /// The volume can be mapped read-only and in no other way.
    pub read_only: bool,
    /// Read them with [`Self::attributes`]. No field has its zero value.
    pub(in crate::state) attributes: Attributes,
    /// A volume's pending revocations, at most one for each client.
    pub revocations: Vec<Revocation>,
}

impl Properties {
    pub(in crate::state) fn none(of: Entity) -> Self {
        Self {
            of,
            labels: BTreeMap::new(),
            read_only: false,
            attributes: Attributes::default(),
            revocations: Vec::new(),
        }
    }

    /// Returns the attributes. A row that has not changed since release 0.4.0 has them in its labels.
    pub fn attributes(&self) -> Cow<'_, Attributes> {
        match labels::has_attributes(self.of.kind, &self.labels) {
            true => Cow::Owned(labels::take_attributes(self.of.kind, &mut self.labels.clone())),
            false => Cow::Borrowed(&self.attributes),
        }
    }

    /// Moves the attributes out of the labels.
    pub(in crate::state) fn migrate(&mut self) {
        let found = labels::take_attributes(self.of.kind, &mut self.labels);
        self.change(found);
    }

    pub(in crate::state) fn change(&mut self, change: Attributes) {
        macro_rules! merge {
            ($($field:ident)*) => {
                let Attributes { $($field,)* temporary_mappings } = change;
                $(merge(&mut self.attributes.$field, $field);)*
                self.attributes.temporary_mappings.extend(temporary_mappings);
            };
        }
        merge!(import_target import_origin csi_source csi_iops_limit csi_bandwidth_limit csi_fence first_pool
            kubernetes_release kubernetes_node ancestor_id source_vtree_id writable_snapshots run_history convert);
        self.attributes.temporary_mappings.retain(|_, generation| *generation != 0);
    }
}

fn merge<T: Default + PartialEq>(field: &mut Option<T>, change: Option<T>) {
    *field = change.or(field.take()).filter(|value| *value != T::default());
}
