//! Arranges the volumes of one snapshot tree by descent. Pure.
//!
//! The cluster records a snapshot's volume, but not a clone's origin. The origin follows from the layer tree: it is the
//! nearest older volume or snapshot on whose layer the clone was started. If that was deleted, its own origin counts.

use std::collections::{HashMap, HashSet};

use pflex_proto::{ids::LayerId, layer_tree::Tree, pb::Volume};

/// The descent of the volumes, snapshots and clones that share a layer tree.
pub(crate) struct Lineage<'a> {
    parents: HashMap<u64, &'a Volume>,
    /// Newest first.
    children: HashMap<u64, Vec<&'a Volume>>,
}

impl<'a> Lineage<'a> {
    pub(crate) fn new(members: &'a [Volume], layers: &Tree) -> Self {
        let mut members: Vec<_> = members.iter().collect();
        members.sort_unstable_by_key(|volume| std::cmp::Reverse(volume.id));
        let by_id: HashMap<_, _> = members.iter().map(|volume| (volume.id, *volume)).collect();
        // A layer belongs to the volume that wrote it, unless a snapshot preserves exactly that layer.
        let mut owners = HashMap::new();
        for volume in members.iter().filter(|volume| !volume.frozen) {
            let own = chain(volume, layers).take_while(|layer| layer.0 >= volume.layer_id);
            owners.extend(own.map(|layer| (layer, *volume)));
        }
        owners.extend(members.iter().filter(|volume| volume.frozen).map(|snapshot| (head(snapshot), *snapshot)));
        let origin = |clone: &Volume| {
            let shared = chain(clone, layers).filter(|layer| layer.0 < clone.layer_id);
            // An undeleted volume starts on a snapshot of its own.
            shared.filter_map(|layer| owners.get(&layer)).find(|it| it.id < clone.id && it.snapshot_of != clone.id)
        };
        let mut lineage = Self { parents: HashMap::new(), children: HashMap::new() };
        for volume in members {
            let parent = if volume.snapshot_of == 0 { origin(volume) } else { by_id.get(&volume.snapshot_of) };
            if let Some(parent) = parent.copied() {
                lineage.parents.insert(volume.id, parent);
                lineage.children.entry(parent.id).or_default().push(volume);
            }
        }
        lineage
    }

    pub(crate) fn parent(&self, volume: &Volume) -> Option<&'a Volume> {
        self.parents.get(&volume.id).copied()
    }

    /// Returns the ancestors of `volume`, the volume and its descendants in display order, each with its depth.
    pub(crate) fn around(&self, volume: &'a Volume) -> Vec<(usize, &'a Volume)> {
        // Undeleting gives a volume a newer id than its descendants, so a cycle cannot be ruled out.
        let mut seen = HashSet::from([volume.id]);
        let ancestors = std::iter::successors(self.parent(volume), |child| self.parent(child));
        let ancestors: Vec<_> = ancestors.take_while(|ancestor| seen.insert(ancestor.id)).collect();
        let mut rows: Vec<_> = ancestors.into_iter().rev().enumerate().collect();
        let mut pending = vec![(rows.len(), volume)];
        while let Some((depth, next)) = pending.pop() {
            rows.push((depth, next));
            let children = self.children.get(&next.id).into_iter().flatten().rev();
            pending.extend(children.filter(|child| seen.insert(child.id)).map(|child| (depth + 1, *child)));
        }
        rows
    }
}

fn head(volume: &Volume) -> LayerId {
    LayerId(volume.head_layer_id.unwrap_or(volume.layer_id))
}

/// Returns the layers that a volume reads, from its head down; their numbers fall.
fn chain<'t>(volume: &Volume, layers: &'t Tree) -> impl Iterator<Item = LayerId> + use<'t> {
    std::iter::successors(Some(head(volume)), |layer| layers.parent(*layer))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Volumes whose layers change as in the MDM.
    struct Family(Vec<Volume>, Tree);

    impl Family {
        /// `db` has the snapshots `@a` and `@b`; `test` is a clone of `db@a`, `live` of `db`, and `deep` of `test`.
        fn new() -> Self {
            let mut family = Self(vec![Volume { id: 1, name: "db".into(), ..Default::default() }], Tree::new());
            let steps = [("db", "db@a"), ("db@a", "test"), ("db", "live"), ("db", "db@b"), ("test", "deep")];
            steps.into_iter().for_each(|(source, name)| family.derive(source, name));
            family
        }

        fn derive(&mut self, source: &str, name: &str) {
            let id = self.0.last().unwrap().id + 1;
            let source = self.0.iter_mut().find(|volume| volume.name == source).unwrap();
            let from = head(source);
            let frozen = name.contains('@');
            if !source.frozen {
                source.head_layer_id = Some(self.1.add_layer(from).unwrap().0);
            }
            let (layer, snapshot_of) = if frozen { (from, source.id) } else { (self.1.add_layer(from).unwrap(), 0) };
            self.0.push(Volume { id, name: name.into(), layer_id: layer.0, frozen, snapshot_of, ..Default::default() });
        }

        fn delete(&mut self, name: &str) {
            self.0.retain(|volume| volume.name != name);
            self.1.retire_unused(&self.0.iter().map(head).collect());
        }

        fn around(&self, name: &str) -> String {
            let rows = Lineage::new(&self.0, &self.1).around(self.0.iter().find(|it| it.name == name).unwrap());
            rows.iter().map(|(depth, volume)| format!("{depth}:{}", volume.name)).collect::<Vec<_>>().join(" ")
        }
    }

    #[test]
    fn clones_are_below_their_origin_and_a_page_omits_siblings() {
        let family = Family::new();
        assert_eq!(family.around("db"), "0:db 1:db@b 1:live 1:db@a 2:test 3:deep");
        assert_eq!(family.around("test"), "0:db 1:db@a 2:test 3:deep");
    }

    #[test]
    fn a_deleted_origin_is_replaced_by_its_own_and_never_by_a_sibling() {
        let mut family = Family::new();
        family.delete("db@a");
        assert_eq!(family.around("test"), "0:db 1:test 2:deep");
        family.delete("db@b");
        family.delete("db");
        assert_eq!((family.around("live"), family.around("test")), ("0:live".into(), "0:test 1:deep".into()));
    }

    #[test]
    fn an_undeleted_volume_is_not_a_clone_of_its_own_snapshot() {
        let mut family = Family::new();
        family.delete("db");
        family.derive("db@b", "db");
        let id = family.0.last().unwrap().id;
        family.0.iter_mut().filter(|volume| volume.frozen).for_each(|snapshot| snapshot.snapshot_of = id);
        assert!(family.around("db").starts_with("0:db 1:db@b 1:db@a"), "{}", family.around("db"));
    }
}
