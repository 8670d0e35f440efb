//! A server's part of the grace: what it attests, and what the attestations of others permit.

use std::{collections::BTreeMap, time::Duration};

use pflex_proto::ids::{ClusterGeneration, LogTime, SdsId};

use super::{Attestation, LEASE, MAX_TOKEN_LEAD_MS, TOKEN_LIFETIME_MS, Terms, after, between};
use crate::clock::MonotonicTime;

/// After this long without a timestamp, a server asks its peers. An election takes less.
const ASK_AFTER: Duration = Duration::from_secs(5);
/// After a longer gap between two timestamps, clients may have missed a renewal.
pub(super) const BREAK: Duration = Duration::from_secs(15);
/// How long clients have to renew their tokens after such a gap.
const HOLD: Duration = Duration::from_secs(30);
/// Clients renew their tokens at an age of about 15 s, so each has this long to live when an outage begins.
const TOKEN_LIFE_LEFT: Duration = Duration::from_secs(40);
/// A permit rests only on attestations with at least this much of their lease left, so that it does not lapse just
/// because one attester has died.
const MIN_LEASE_LEFT: Duration = Duration::from_secs(3);

/// One server process's knowledge of the grace.
#[derive(Debug)]
pub struct Attester {
    own: SdsId,
    generation: ClusterGeneration,
    terms: Terms,
    contact: Option<Contact>,
    /// Each peer's newest attestation, and when it was requested.
    heard: BTreeMap<SdsId, (Attestation, MonotonicTime)>,
    /// What the last majority attested, and when its oldest attestation was requested.
    attested: Option<(LogTime, MonotonicTime)>,
}

#[derive(Clone, Copy, Debug)]
struct Contact {
    newest: LogTime,
    expired: LogTime,
    held_until: LogTime,
}

/// Which expired tokens a server accepts. The default accepts none.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Permit {
    length: Duration,
    expired: LogTime,
    attested_at: Option<MonotonicTime>,
}

/// Whether a token has the grace.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Verdict {
    /// A majority attests that it has.
    Attested,
    /// It may have, but too few servers have answered lately.
    Unattested,
    /// It has not.
    Over,
}

/// A server's view of a time without a leader.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Outage {
    /// The time since the last timestamp.
    pub age: Duration,
    /// How long all tokens still serve.
    pub left: Duration,
    /// Whether a majority attests the grace.
    pub is_attested: bool,
}

impl Attester {
    /// Creates the attester of a process that has not heard from a leader, and so attests nothing.
    pub fn new(own: SdsId, generation: ClusterGeneration) -> Self {
        Self { own, generation, terms: Terms::default(), contact: None, heard: BTreeMap::new(), attested: None }
    }

    /// Records a leader's timestamp, and the terms that came with it.
    pub fn observe(&mut self, stamp: LogTime, terms: Terms) {
        // An earlier process of this server may have attested anything up to the first timestamp.
        let contact = self.contact.get_or_insert(Contact { newest: stamp, expired: stamp, held_until: stamp });
        if between(contact.newest, stamp) > BREAK {
            contact.held_until = after(stamp, HOLD);
        }
        contact.newest = contact.newest.max(stamp);
        // New terms must not revive a token that was fenced under the former ones.
        let has_new_terms = terms.revision > self.terms.revision;
        if has_new_terms || contact.newest >= contact.held_until {
            contact.expired = contact.newest;
            contact.held_until = contact.newest;
        }
        if has_new_terms {
            self.heard.retain(|peer, _| terms.attesters.contains(peer));
            self.terms = terms;
        }
    }

    /// Returns what this server attests, once it has heard from a leader.
    pub fn attestation(&self) -> Option<Attestation> {
        Some(Attestation { generation: self.generation, terms: self.terms.revision, expired: self.contact?.expired })
    }

    /// Returns the servers to ask for an attestation at the extrapolated log time `now`. None while a leader answers.
    pub fn peers_to_ask(&self, now: LogTime) -> Option<Vec<SdsId>> {
        let contact = self.contact.filter(|_| !self.terms.length.is_zero())?;
        let longest = self.terms.length + Duration::from_millis(TOKEN_LIFETIME_MS + MAX_TOKEN_LEAD_MS);
        let age = between(contact.newest, now);
        let is_needed = age < longest && (age >= ASK_AFTER || contact.expired < contact.newest);
        is_needed.then(|| self.peers())
    }

    /// Returns the servers that an outage would make this one ask.
    pub fn peers(&self) -> Vec<SdsId> {
        let attesters = self.terms.attesters.iter().copied().filter(|_| !self.terms.length.is_zero());
        attesters.filter(|peer| *peer != self.own).collect()
    }

    /// Records a peer's answer to a request that was sent at `asked`.
    pub fn record(&mut self, peer: SdsId, attestation: Attestation, asked: MonotonicTime) {
        if self.terms.attesters.contains(&peer) && self.heard.get(&peer).is_none_or(|(_, before)| *before < asked) {
            self.heard.insert(peer, (attestation, asked));
        }
    }

    /// Counts the attestations, and returns what they permit.
    pub fn permit(&mut self, now: MonotonicTime) -> Permit {
        let Some(own) = self.attestation() else { return Permit::default() };
        // A peer with newer terms may have told the leader that it supports these no longer.
        let counts = |(it, asked): &(Attestation, MonotonicTime)| {
            it.generation == own.generation && it.terms <= own.terms && now.since(*asked) + MIN_LEASE_LEFT <= LEASE
        };
        let own_vote = self.terms.attesters.contains(&self.own).then_some((own, now));
        let mut votes = Vec::from_iter(self.heard.values().copied().chain(own_vote).filter(counts));
        votes.sort_by_key(|(it, _)| it.expired);
        if let Some(majority @ [.., (highest, _)]) = votes.get(..=self.terms.attesters.len() / 2) {
            self.attested = majority.iter().map(|(_, asked)| (highest.expired, *asked)).min();
        }
        let (expired, attested_at) = self.attested.unzip();
        Permit { length: self.terms.length, expired: own.expired.max(expired.unwrap_or_default()), attested_at }
    }

    /// Describes the outage at the extrapolated log time `log_time`, if this server has a grace and no leader.
    pub fn outage(&mut self, log_time: LogTime, now: MonotonicTime) -> Option<Outage> {
        let contact = self.contact?;
        let permit = self.permit(now);
        let age = between(contact.newest, log_time);
        let left = between(log_time, after(contact.expired, TOKEN_LIFE_LEFT + permit.length));
        // The tokens were renewed shortly before the last timestamp.
        let is_current = between(contact.newest, permit.expired) < HOLD;
        let is_attested = is_current && permit.is_leased(now);
        // The first answers take a moment.
        let is_known = age >= ASK_AFTER + MIN_LEASE_LEFT || (age >= ASK_AFTER && is_attested);
        (is_known && !permit.length.is_zero()).then_some(Outage { age, left, is_attested })
    }
}

impl Permit {
    /// Judges a token that `expires` at the extrapolated log time `log_time`.
    pub fn judge(&self, expires: LogTime, log_time: LogTime, now: MonotonicTime) -> Verdict {
        if expires <= self.expired || log_time >= after(expires, self.length) {
            Verdict::Over
        } else if self.is_leased(now) {
            Verdict::Attested
        } else {
            Verdict::Unattested
        }
    }

    fn is_leased(&self, now: MonotonicTime) -> bool {
        self.attested_at.is_some_and(|asked| now.since(asked) < LEASE)
    }
}
