//! Rows of the placement group configurations reported after a restore.

use pflex_proto::ids::{ClusterGeneration, DeviceId, Epoch, PgId, VolatilityId};

use super::{
    Row, RowError, decode_value, encode_value,
    key_encoding::{keyed, parse_key},
    optional,
    pg::{member, member_row, scheme},
    proto,
};
use crate::state::{
    erasure::scheme_message,
    model::{KnownConfig, PgReports},
};

impl Row for PgReports {
    keyed!(PgReports, PgId, |row| row.pg);

    fn encode(&self) -> Vec<u8> {
        encode_value(&proto::GroupReports {
            base: self.base.as_ref().map(known_row),
            by: self.by.iter().map(|(device, known)| (device.get(), known_row(known))).collect(),
        })
    }

    fn decode(key: &[u8], value: &[u8]) -> Result<Self, RowError> {
        let id = parse_key(key)?;
        let row: proto::GroupReports = decode_value(value)?;
        Ok(Self {
            pg: id,
            base: row.base.as_ref().map(known).transpose()?,
            by: row
                .by
                .iter()
                .map(|(device, row)| Ok((DeviceId(*device), known(row)?)))
                .collect::<Result<_, RowError>>()?,
        })
    }
}

fn known_row(known: &KnownConfig) -> proto::KnownConfig {
    proto::KnownConfig {
        generation: known.generation.get(),
        epoch: known.epoch.get(),
        primary: known.primary.map_or(0, DeviceId::get),
        in_sync: known.in_sync.iter().map(member_row).collect(),
        replicas: known.replicas.iter().map(|device| device.get()).collect(),
        volatility: known.volatility.get(),
        served: known.served,
        erasure: known.erasure.map(scheme_message),
        leaving: known.leaving.map_or(0, DeviceId::get),
    }
}

fn known(row: &proto::KnownConfig) -> Result<KnownConfig, RowError> {
    Ok(KnownConfig {
        generation: ClusterGeneration(row.generation),
        epoch: Epoch(row.epoch),
        primary: optional(row.primary),
        in_sync: row.in_sync.iter().map(member).collect(),
        replicas: row.replicas.iter().copied().map(DeviceId).collect(),
        volatility: VolatilityId(row.volatility),
        served: row.served,
        erasure: scheme(row.erasure)?,
        leaving: optional(row.leaving),
    })
}
