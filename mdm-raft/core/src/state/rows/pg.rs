//! Rows of placement groups.

use pflex_erasure::Scheme;
use pflex_proto::{
    ids::{DeviceId, Epoch, Incarnation, Member, PgId, Revision, SdsId, VolatilityId},
    pb,
};

use super::{
    Row, RowError, decode_value, encode_value, invalid_field,
    key_encoding::{keyed, parse_key},
    optional, proto,
};
use crate::state::{
    erasure::{scheme_message, scheme_of},
    model::{Coding, Pg, PgVerification, ServingSet},
};

pub(super) fn member_row(member: &Member) -> proto::Member {
    proto::Member { device: member.device.get(), sds: member.sds.get(), incarnation: member.incarnation.get() }
}

pub(super) fn member(row: &proto::Member) -> Member {
    Member { device: DeviceId(row.device), sds: SdsId(row.sds), incarnation: Incarnation(row.incarnation) }
}

pub(super) fn scheme(row: Option<pb::ErasureScheme>) -> Result<Option<Scheme>, RowError> {
    scheme_of(row).map_err(|why| invalid_field("erasure scheme", why))
}

impl Row for Pg {
    keyed!(PlacementGroups, PgId, |row| row.id);

    fn encode(&self) -> Vec<u8> {
        encode_value(&proto::Pg {
            replicas: self.replicas.iter().map(|device| device.get()).collect(),
            epoch: self.config.epoch.get(),
            primary: self.config.primary.map_or(0, DeviceId::get),
            in_sync: self.config.in_sync.iter().map(member_row).collect(),
            volatility: self.config.volatility.get(),
            since: self.since.get(),
            forced: self.forced,
            leaving: self.leaving.map_or(0, DeviceId::get),
            holders: self.fallbacks.iter().map(member_row).collect(),
            forgot: self.lost_unflushed.iter().map(|device| device.get()).collect(),
            erasure: self.scheme().map(scheme_message),
            complete: self.complete_holders().map(DeviceId::get).collect(),
            former: self.former_holders().map(|(position, device)| (position, device.get())).collect(),
            verified: self.verification.is_done,
            verification_round: self.verification.round,
        })
    }

    fn decode(key: &[u8], value: &[u8]) -> Result<Self, RowError> {
        let id = parse_key(key)?;
        let row: proto::Pg = decode_value(value)?;
        if row.in_sync.is_empty() || row.epoch == 0 {
            return Err(invalid_field(
                "pg configuration",
                format_args!("epoch {} of {} members", row.epoch, row.in_sync.len()),
            ));
        }
        Ok(Self {
            id,
            replicas: row.replicas.into_iter().map(DeviceId).collect(),
            config: ServingSet {
                epoch: Epoch(row.epoch),
                primary: optional(row.primary),
                in_sync: row.in_sync.iter().map(member).collect(),
                volatility: VolatilityId(row.volatility),
            },
            since: Revision(row.since),
            forced: row.forced,
            leaving: optional(row.leaving),
            fallbacks: row.holders.iter().map(member).collect(),
            lost_unflushed: row.forgot.into_iter().map(DeviceId).collect(),
            verification: PgVerification { is_done: row.verified, round: row.verification_round },
            coding: scheme(row.erasure)?.map(|scheme| Coding {
                scheme,
                complete: row.complete.into_iter().map(DeviceId).collect(),
                former: row.former.into_iter().map(|(position, device)| (position, DeviceId(device))).collect(),
            }),
        })
    }
}
