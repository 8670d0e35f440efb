//! Rows of rejected IO tokens.

use std::net::{IpAddr, Ipv6Addr};

use pflex_proto::ids::{LogTime, SdcId, SdsId};

use super::{
    Row, RowError, decode_value, encode_value,
    key_encoding::{key_bytes, parse_key},
    proto,
};
use crate::state::{
    model::{RejectedTokens, RejectionCounts, RejectionSource},
    table::Table,
};

/// Converts an address to IPv6, so that all keys have the same length and form.
fn address_bits(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(v4) => v4.to_ipv6_mapped().to_bits(),
        IpAddr::V6(v6) => v6.to_bits(),
    }
}

fn rejection_counts_row(rejections: RejectionCounts) -> proto::Flaws {
    let RejectionCounts { forged, expired, revoked, replayed, foreign, unknown_key } = rejections;
    proto::Flaws { forged, expired, revoked, replayed, foreign, unknown_key }
}

fn rejection_counts(row: Option<proto::Flaws>) -> RejectionCounts {
    let proto::Flaws { forged, expired, revoked, replayed, foreign, unknown_key } = row.unwrap_or_default();
    RejectionCounts { forged, expired, revoked, replayed, foreign, unknown_key }
}

impl Row for RejectedTokens {
    const TABLE: Table = Table::RejectedTokens;
    type Key = RejectionSource;

    fn key(&self) -> RejectionSource {
        self.source
    }

    fn encode_key(source: RejectionSource) -> Vec<u8> {
        key_bytes((source.sdc, address_bits(source.address)))
    }

    fn encode(&self) -> Vec<u8> {
        encode_value(&proto::BadTokens {
            refused: Some(rejection_counts_row(self.refused)),
            told: Some(rejection_counts_row(self.reported)),
            told_log_ms: self.reported_at.map(LogTime::get),
            first_log_ms: self.first.get(),
            last_log_ms: self.last.get(),
            by_sds: self.by.get(),
        })
    }

    fn decode(key: &[u8], value: &[u8]) -> Result<Self, RowError> {
        let row: proto::BadTokens = decode_value(value)?;
        let (sdc, bits) = parse_key::<(SdcId, u128)>(key)?;
        let address = IpAddr::V6(Ipv6Addr::from_bits(bits)).to_canonical();
        Ok(Self {
            source: RejectionSource { sdc, address },
            refused: rejection_counts(row.refused),
            reported: rejection_counts(row.told),
            reported_at: row.told_log_ms.map(LogTime),
            first: LogTime(row.first_log_ms),
            last: LogTime(row.last_log_ms),
            by: SdsId(row.by_sds),
        })
    }
}
