//! Counts rejected tokens and requests by reason and sender. Pure.
//!
//! A source is an address and the SDC id from its handshake. That id is not authenticated, so an attacker can use any.
//! The table is therefore bounded: sources beyond [`MAX_SOURCES`] between two reports share one counter.
//!
//! Only rejections that no legitimate race can cause indicate an attack: a client returning from an outage may well
//! present an expired or revoked token. An SDC superseded by its own restart is rejected by its generation (safety rule
//! S9) and is not counted here.

use std::{collections::BTreeMap, net::IpAddr};

use pflex_proto::{data::RefusalCode, ids::SdcId, pb};

/// Maximum distinct senders of rejected IO tokens that a device counts between two reports to the MDM; enough for many
/// misconfigured clients. A server with 64 devices has at most 16,384, of about 100 bytes each.
const MAX_SOURCES: usize = 256;

/// What is wrong with an IO token, or with a request made under one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum TokenFault {
    /// The IO token's signature or the request's MAC does not match, or the token is malformed.
    Forged,
    /// The IO token has expired.
    Expired,
    /// The IO token was revoked: the volume's epoch was raised after it was issued.
    Revoked,
    /// The IO request or its single-use token was seen before: a replay.
    Replayed,
    /// The IO token belongs to another client, process, volume or cluster.
    Foreign,
    /// The IO token is signed with a secret that this server does not have: too old, too new, or made up.
    UnknownKey,
}

/// The rejection of a client request: the error for the client, and the IO token's flaw if that was the cause.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct AdmissionError {
    pub(crate) code: RefusalCode,
    pub(crate) why: String,
    pub(crate) fault: Option<TokenFault>,
}

impl AdmissionError {
    /// Creates a rejection caused by a bad IO token.
    pub(crate) fn bad_token(fault: TokenFault, code: RefusalCode, why: impl Into<String>) -> Self {
        Self { code, why: why.into(), fault: Some(fault) }
    }
}

/// Creates a rejection that is not caused by a bad IO token.
impl From<(RefusalCode, String)> for AdmissionError {
    fn from((code, why): (RefusalCode, String)) -> Self {
        Self { code, why, fault: None }
    }
}

/// The sender of an IO request that was rejected for a bad token.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(crate) struct Source {
    /// The client id that the sender claimed in the connection handshake; not authenticated.
    pub(crate) sdc: SdcId,
    pub(crate) address: IpAddr,
}

/// The number of rejected IO tokens, by reason.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct FaultCounts {
    pub(crate) forged: u64,
    pub(crate) expired: u64,
    pub(crate) revoked: u64,
    pub(crate) replayed: u64,
    pub(crate) foreign: u64,
    pub(crate) unknown_key: u64,
}

impl FaultCounts {
    fn record(&mut self, fault: TokenFault) {
        let count = match fault {
            TokenFault::Forged => &mut self.forged,
            TokenFault::Expired => &mut self.expired,
            TokenFault::Revoked => &mut self.revoked,
            TokenFault::Replayed => &mut self.replayed,
            TokenFault::Foreign => &mut self.foreign,
            TokenFault::UnknownKey => &mut self.unknown_key,
        };
        *count = count.saturating_add(1);
    }
}

/// Converts one sender's counts of rejected IO tokens into the report for the MDM. `None` stands for all senders that
/// are unknown or beyond the limit, and has no address.
pub(crate) fn to_proto((source, counts): (Option<Source>, FaultCounts)) -> pb::BadTokens {
    let FaultCounts { forged, expired, revoked, replayed, foreign, unknown_key } = counts;
    pb::BadTokens {
        sdc_id: source.map_or(0, |source| source.sdc.get()),
        address: source.map_or_else(String::new, |source| source.address.to_canonical().to_string()),
        forged,
        expired,
        revoked,
        replayed,
        foreign,
        unknown_key,
    }
}

/// The IO tokens that one device has rejected since its last report to the MDM, counted by sender.
#[derive(Debug, Default)]
pub(crate) struct BadTokens {
    by_source: BTreeMap<Source, FaultCounts>,
    others: FaultCounts,
}

impl BadTokens {
    /// Counts one rejection. `source` is `None` if the sender's address is not known any more.
    pub(crate) fn record(&mut self, source: Option<Source>, fault: TokenFault) {
        let has_capacity = self.by_source.len() < MAX_SOURCES;
        match source {
            Some(source) if has_capacity || self.by_source.contains_key(&source) => {
                self.by_source.entry(source).or_default().record(fault);
            }
            Some(_) | None => self.others.record(fault),
        }
    }

    /// Returns and resets the rejection counts of all senders. Senders that are unknown or beyond the limit share the
    /// entry `None`.
    pub(crate) fn drain(&mut self) -> Vec<(Option<Source>, FaultCounts)> {
        let others = std::mem::take(&mut self.others);
        let known = std::mem::take(&mut self.by_source).into_iter().map(|(source, counts)| (Some(source), counts));
        known.chain((others != FaultCounts::default()).then_some((None, others))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn source(sdc: u32, last: u8) -> Option<Source> {
        Some(Source { sdc: SdcId(sdc), address: IpAddr::from([10, 0, 0, last]) })
    }

    #[test]
    fn each_kind_and_source_has_its_count() {
        let mut bad = BadTokens::default();
        for fault in [
            TokenFault::Forged,
            TokenFault::Expired,
            TokenFault::Revoked,
            TokenFault::Replayed,
            TokenFault::Foreign,
            TokenFault::UnknownKey,
        ] {
            bad.record(source(1, 1), fault);
        }
        bad.record(source(1, 1), TokenFault::Forged);
        bad.record(source(1, 2), TokenFault::Replayed);
        let first = FaultCounts { forged: 2, expired: 1, revoked: 1, replayed: 1, foreign: 1, unknown_key: 1 };
        let second = FaultCounts { replayed: 1, ..FaultCounts::default() };
        assert_eq!(bad.drain(), [(source(1, 1), first), (source(1, 2), second)]);
        assert_eq!(bad.drain(), [], "a report resets the counts");
    }

    #[test]
    fn sources_beyond_the_bound_are_counted_as_one() {
        let mut bad = BadTokens::default();
        for sdc in 0..10_000 {
            bad.record(source(sdc, 1), TokenFault::Forged);
        }
        bad.record(source(0, 1), TokenFault::Forged);
        let taken = bad.drain();
        assert_eq!(taken.len(), MAX_SOURCES + 1);
        assert_eq!(taken[0].1.forged, 2, "a known source keeps its own counter");
        assert_eq!(
            taken[MAX_SOURCES],
            (None, FaultCounts { forged: 10_000 - MAX_SOURCES as u64, ..FaultCounts::default() })
        );
    }
}
