//! The newest configuration of each placement group that this device has acted in, or is about to (safety rule S19).
//!
//! A restored MDM knows only the configurations in its backup, and learns later ones from these rows. They share a
//! database with the chunk table, so both are lost together: a device without its data must not claim membership in a
//! PG.
//!
//! Row in `configs`, key as in `pgs`: format u8, then the fields of [`PersistedConfig`] in their order. Format 1 is that of
//! a replicated pool, and ends before `coding`. Format 2 has its fields.

use pflex_proto::{
    codec::{CodecError, Reader, Wire as _},
    ids::{ClusterGeneration, DeviceId, Epoch, Member, PgId, VolatilityId, VtreeId},
    pb::KnownTree,
    wire_fields,
};

use super::{Batch, Committed, Table};
use crate::{Store, error::MetaError, pg::row_key};

const ROW_FORMAT: u8 = 1;
const CODED_ROW_FORMAT: u8 = 2;

/// A PG configuration as this device persists it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PersistedConfig {
    /// The cluster generation (raised by each restore from backup) in which the PG configuration was made. Takes
    /// precedence over the epoch when configurations are compared.
    pub generation: ClusterGeneration,
    /// The epoch of the PG configuration within its cluster generation.
    pub epoch: Epoch,
    /// The device of the PG's primary replica, if there is one.
    pub primary: Option<DeviceId>,
    /// The replicas that have every acknowledged write.
    pub in_sync: Vec<Member>,
    /// The devices assigned to hold the PG's replicas.
    pub replicas: Vec<DeviceId>,
    /// The PG's volatility id, which changes when unflushed writes may have been lost. Sent with write
    /// acknowledgements, so that clients notice (safety rule S14).
    pub volatility: VolatilityId,
    /// This device is the primary and may have served IO in this epoch (safety rule S11).
    pub served: bool,
    /// Set in a coded pool, where `replicas` lists the holders.
    pub coding: Option<PersistedCoding>,
}

/// What a restored MDM needs to give the holders of a coded PG their positions.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PersistedCoding {
    /// k.
    pub data_shards: u32,
    /// m.
    pub parity_shards: u32,
    /// The source of a move, whose target is the last of the holders.
    pub leaving: Option<DeviceId>,
}

wire_fields!(PersistedCoding { data_shards, parity_shards, leaving });

impl PersistedConfig {
    /// Returns the sort key of a persisted PG configuration: a newer one has a greater key.
    pub const fn order(&self) -> (ClusterGeneration, Epoch) {
        (self.generation, self.epoch)
    }

    pub(crate) fn encode_row(&self) -> Vec<u8> {
        let mut out = vec![if self.coding.is_some() { CODED_ROW_FORMAT } else { ROW_FORMAT }];
        self.generation.encode(&mut out);
        self.epoch.encode(&mut out);
        self.primary.encode(&mut out);
        self.in_sync.encode(&mut out);
        self.replicas.encode(&mut out);
        self.volatility.encode(&mut out);
        self.served.encode(&mut out);
        if let Some(coding) = &self.coding {
            coding.encode(&mut out);
        }
        out
    }

    pub(crate) fn decode_row(row: &[u8]) -> Result<Self, CodecError> {
        let mut reader = Reader::new(row);
        let format: u8 = reader.get()?;
        if !matches!(format, ROW_FORMAT | CODED_ROW_FORMAT) {
            return Err(CodecError::BadTag { what: "configuration row format", value: format.into() });
        }
        let known = Self {
            generation: reader.get()?,
            epoch: reader.get()?,
            primary: reader.get()?,
            in_sync: reader.get()?,
            replicas: reader.get()?,
            volatility: reader.get()?,
            served: reader.get()?,
            coding: (format == CODED_ROW_FORMAT).then(|| reader.get()).transpose()?,
        };
        reader.finish()?;
        Ok(known)
    }
}

impl Store {
    /// Persists PG configurations atomically and calls `done` with the result. Calls complete in order.
    pub fn persist_configs(&self, configs: &[(PgId, PersistedConfig)], done: Committed) {
        self.persist_configs_and_trees(configs, &[], done);
    }

    /// Like [`Self::persist_configs`], and persists volume trees in the same batch (layer rule L13). `None` deletes a
    /// tree's row.
    pub fn persist_configs_and_trees(
        &self,
        configs: &[(PgId, PersistedConfig)],
        trees: &[(VtreeId, Option<KnownTree>)],
        done: Committed,
    ) {
        let row = |(pg, known): &(PgId, PersistedConfig)| (Table::Configs, row_key(*pg), Some(known.encode_row()));
        let batch = Batch::of(configs.iter().map(row).chain(trees.iter().map(super::snapshot_trees::row)).collect());
        self.commit(batch, done);
    }

    /// Durably deletes PGs' configuration rows and calls `done`; ordered with [`Self::persist_configs`]. Must precede
    /// the removal of a PG's data, so that a partial replica never claims membership (safety rule S19).
    pub fn delete_configs(&self, pgs: &[PgId], done: Committed) {
        let batch = Batch::of(pgs.iter().map(|pg| (Table::Configs, row_key(*pg), None)).collect());
        self.commit(batch, done);
    }

    /// Poisons the store after `persist_configs` or `delete_configs` failed, because the durable state is then unknown.
    pub fn on_persist_failed(&self, error: MetaError) {
        self.fail("a metadata commit", error);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_coded_pool_has_rows_of_format_2() {
        let (generation, epoch, primary, in_sync, replicas, volatility) = Default::default();
        let plain =
            PersistedConfig { generation, epoch, primary, in_sync, replicas, volatility, served: true, coding: None };
        let coding = Some(PersistedCoding { data_shards: 4, parity_shards: 2, leaving: Some(DeviceId(7)) });
        let coded = PersistedConfig { coding, ..plain.clone() };
        let first = plain.encode_row();
        let second = coded.encode_row();
        assert_eq!(second, [&[2], &first[1..], &[4, 0, 0, 0, 2, 0, 0, 0, 1, 7, 0, 0, 0]].concat());
        assert_eq!((first[0], PersistedConfig::decode_row(&first).unwrap()), (1, plain));
        assert_eq!(PersistedConfig::decode_row(&second).unwrap(), coded);
        assert!(PersistedConfig::decode_row(&second[..first.len()]).is_err());
    }
}
