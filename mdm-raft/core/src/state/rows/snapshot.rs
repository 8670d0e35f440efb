//! The row formats of volume trees, snapshot barriers, schedules and catalog parts. They share the table `snapshots`,
//! which older releases have but never wrote to. A new table would keep older MDMs from reading a Raft snapshot, even
//! in a cluster without volume snapshots.

use pflex_proto::{
    ids::{ByteCount, ClientId, ClientSequence, LayerId, LogTime, PoolId, ProcessId, Revision, VolumeId, VtreeId},
    layer_tree::Tree,
    pb,
};
use prost::Message as _;

use super::{
    Row, RowError, decode_value, encode_value, invalid_field,
    key_encoding::{key_bytes, keyed, parse_key_after},
    proto,
    volume::volume_of,
};
use crate::state::{
    model::{
        Barrier, BarrierId, BarrierPurpose, BarrierRequest, BarrierVolume, CatalogPart, Minute, PolicyId, ReportedTree,
        Tick, VolumeTree,
    },
    table::Table,
    tag::{self, Tag},
};

/// In the `snapshots` table, the first byte of a key gives the kind of row.
const TREE: u8 = 1;
const BARRIER: u8 = 2;
pub(super) const POLICY: u8 = 3;
const REPORTED_TREE: u8 = 4;
const CATALOG: u8 = 5;

impl Row for VolumeTree {
    keyed!(DataProtection as TREE, VtreeId, |row| row.id);

    fn tags(&self) -> Vec<Tag> {
        tag::of_tree(self)
    }

    fn encode(&self) -> Vec<u8> {
        encode_value(&self.to_message())
    }

    fn decode(key: &[u8], value: &[u8]) -> Result<Self, RowError> {
        tree_of(parse_key_after(TREE, key)?, &decode_value(value)?)
    }
}

fn tree_of(id: VtreeId, row: &pb::Tree) -> Result<VolumeTree, RowError> {
    if row.id != id.get() {
        return Err(invalid_field("tree id", row.id));
    }
    let layers = Tree::try_from(row).map_err(|why| invalid_field("tree", why))?;
    Ok(VolumeTree {
        id,
        pool: PoolId(row.pool_id),
        changed: Revision(row.changed),
        layers,
        moving: row.moving.as_ref().map(Into::into),
    })
}

impl Row for ReportedTree {
    keyed!(DataProtection as REPORTED_TREE, VtreeId, |row| row.tree.id);

    fn encode(&self) -> Vec<u8> {
        encode_value(&proto::KnownTree {
            tree: self.tree.to_message().encode_to_vec(),
            volumes: self.volumes.iter().map(|volume| (volume.id.get(), volume.into())).collect(),
        })
    }

    fn decode(key: &[u8], value: &[u8]) -> Result<Self, RowError> {
        let row: proto::KnownTree = decode_value(value)?;
        let tree = tree_of(parse_key_after(REPORTED_TREE, key)?, &pb::Tree::decode(row.tree.as_slice())?)?;
        let volumes = row.volumes.into_iter().map(|(id, volume)| volume_of(VolumeId(id), volume));
        Ok(Self { tree, volumes: volumes.collect::<Result<_, _>>()? })
    }
}

impl Row for CatalogPart {
    const TABLE: Table = Table::DataProtection;
    type Key = u32;

    fn is_key(key: &[u8]) -> bool {
        key.first() == Some(&CATALOG)
    }

    fn key(&self) -> u32 {
        self.index
    }

    fn encode_key(key: u32) -> Vec<u8> {
        key_bytes((CATALOG, u64::from(key)))
    }

    fn encode(&self) -> Vec<u8> {
        encode_value(&proto::CatalogPart {
            process: self.process.as_bytes().to_vec(),
            revision: self.revision.get(),
            at_log_ms: self.at.get(),
            bytes: self.bytes.clone(),
        })
    }

    fn decode(key: &[u8], value: &[u8]) -> Result<Self, RowError> {
        let row: proto::CatalogPart = decode_value(value)?;
        Ok(Self {
            index: parse_key_after::<u64>(CATALOG, key)?.try_into().map_err(|why| invalid_field("index", why))?,
            process: ProcessId::from_slice(&row.process).map_err(|why| invalid_field("process", why))?,
            revision: Revision(row.revision),
            at: LogTime(row.at_log_ms),
            bytes: row.bytes,
        })
    }
}

impl Row for Barrier {
    keyed!(DataProtection as BARRIER, BarrierId, |row| row.id);

    fn encode(&self) -> Vec<u8> {
        let volume = |one: &BarrierVolume| proto::CutVolume {
            volume: one.volume.get(),
            from: one.from.get(),
            name: one.name.clone(),
        };
        let row = |purpose| proto::Cut { purpose, ..proto::Cut::default() };
        let purpose = match self.purpose {
            BarrierPurpose::Snapshots => row(1),
            BarrierPurpose::Clones => row(2),
            BarrierPurpose::Move { last } => row(if last { 5 } else { 4 }),
            BarrierPurpose::Tick(tick) => proto::Cut { tick: Some(tick_row(tick)), ..row(3) },
            BarrierPurpose::Restore { snapshot } => proto::Cut { snapshot: snapshot.get(), ..row(20) },
            BarrierPurpose::Shrink { size, discard_data } => {
                proto::Cut { size_bytes: size.get(), discard_data, ..row(21) }
            }
        };
        let (client, sequence) = self.request.by.unwrap_or_default();
        encode_value(&proto::Cut {
            client: client.get(),
            sequence: sequence.get(),
            writable: self.request.writable,
            protect_for_ms: self.request.protect_for_ms,
            attempt: self.attempt,
            since: self.since.get(),
            void: self.void.clone().unwrap_or_default(),
            begun_log_ms: self.begun.get(),
            volumes: self.volumes.iter().map(volume).collect(),
            ..purpose
        })
    }

    fn decode(key: &[u8], value: &[u8]) -> Result<Self, RowError> {
        let row: proto::Cut = decode_value(value)?;
        let volume = |one: proto::CutVolume| BarrierVolume {
            volume: VolumeId(one.volume),
            from: LayerId(one.from),
            name: one.name,
        };
        Ok(Self {
            id: parse_key_after(BARRIER, key)?,
            purpose: match (row.purpose, row.tick) {
                (1, _) => BarrierPurpose::Snapshots,
                (2, _) => BarrierPurpose::Clones,
                (4 | 5, _) => BarrierPurpose::Move { last: row.purpose == 5 },
                (3, Some(tick)) => BarrierPurpose::Tick(tick_of(tick)),
                (20, _) => BarrierPurpose::Restore { snapshot: VolumeId(row.snapshot) },
                (21, _) => BarrierPurpose::Shrink { size: ByteCount(row.size_bytes), discard_data: row.discard_data },
                (other, _) => return Err(invalid_field("snapshot barrier purpose", other)),
            },
            request: BarrierRequest {
                by: (row.client != 0).then_some((ClientId(row.client), ClientSequence(row.sequence))),
                writable: row.writable,
                protect_for_ms: row.protect_for_ms,
            },
            attempt: row.attempt,
            since: Revision(row.since),
            void: Some(row.void).filter(|why| !why.is_empty()),
            begun: LogTime(row.begun_log_ms),
            volumes: row.volumes.into_iter().map(volume).collect(),
        })
    }
}

pub(super) const fn tick_row(tick: Tick) -> proto::Tick {
    proto::Tick { policy: tick.policy.0, minute: tick.minute.0 }
}

pub(super) const fn tick_of(row: proto::Tick) -> Tick {
    Tick { policy: PolicyId(row.policy), minute: Minute(row.minute) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::model::{Calendar, FormerName, Policy};

    fn kinds(key: &[u8]) -> [bool; 3] {
        [VolumeTree::is_key(key), Barrier::is_key(key), Policy::is_key(key)]
    }

    #[test]
    fn trees_and_barriers_round_trip_and_are_distinguished() {
        let mut layers = Tree::new();
        layers.add_layer(LayerId(0)).expect("there is room");
        let tree = VolumeTree { id: VtreeId(5), pool: PoolId(2), changed: Revision(7), layers, moving: None };
        let one = BarrierVolume { volume: VolumeId(5), from: LayerId(0), name: "v@a".into() };
        let barrier = Barrier {
            id: BarrierId(5),
            purpose: BarrierPurpose::Clones,
            request: BarrierRequest { by: Some((ClientId(4), ClientSequence(6))), writable: true, protect_for_ms: 8 },
            attempt: 3,
            since: Revision(7),
            void: Some("pg 1.2 has another primary".into()),
            begun: LogTime(9),
            volumes: vec![one],
        };
        let tree_key = VolumeTree::encode_key(tree.id);
        let barrier_key = Barrier::encode_key(barrier.id);
        assert_eq!((kinds(&tree_key), kinds(&barrier_key)), ([true, false, false], [false, true, false]));
        assert_eq!(VolumeTree::decode(&tree_key, &tree.encode()).expect("it is one"), tree);
        assert_eq!(Barrier::decode(&barrier_key, &barrier.encode()).expect("it is one"), barrier);
        let tick = Tick { policy: PolicyId(8), minute: Minute(15) };
        let shrink = BarrierPurpose::Shrink { size: ByteCount(4096), discard_data: true };
        for purpose in [
            BarrierPurpose::Snapshots,
            BarrierPurpose::Tick(tick),
            BarrierPurpose::Restore { snapshot: VolumeId(9) },
            shrink,
            BarrierPurpose::Move { last: true },
        ] {
            let plain = Barrier { void: None, purpose, ..barrier.clone() };
            assert_eq!(Barrier::decode(&barrier_key, &plain.encode()).expect("it is one"), plain);
        }
        let calendar = Some(Calendar::parse("02:30", "sun", "Europe/Berlin").unwrap());
        let policy = Policy {
            id: PolicyId(5),
            name: "h".into(),
            every_minutes: 60,
            keep: vec![24, 7],
            last: Minute(3),
            calendar,
            paused: true,
            secure: true,
            former_names: vec![FormerName { name: "g".into(), last_barrier: BarrierId(9) }],
            project: String::new(),
        };
        let policy_key = Policy::encode_key(policy.id);
        assert_eq!(kinds(&policy_key), [false, false, true]);
        assert_eq!(Policy::decode(&policy_key, &policy.encode()).expect("it is one"), policy);

        assert!(
            VolumeTree::decode(&barrier_key, &tree.encode()).is_err()
                && Barrier::decode(&tree_key, &barrier.encode()).is_err()
        );
        assert!(VolumeTree::decode(&VolumeTree::encode_key(VtreeId(6)), &tree.encode()).is_err(), "of another tree");
        for key in [&[][..], &[0; 16], &[6, 0, 0, 0, 0, 0, 0, 0, 1]] {
            assert_eq!(kinds(key), [false; 3], "{key:?}");
        }
    }
}
