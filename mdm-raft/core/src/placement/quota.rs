//! Quotas: how many replicas each device should hold, in proportion to its capacity as far as fault domains allow.
//!
//! A fault domain holds at most one replica of a PG (invariant I5). So an oversized domain saturates at one replica per
//! PG, and the other domains share the rest (water-filling). Only integers are used, so every member computes the same
//! result.

use std::collections::{BTreeMap, BTreeSet};

use pflex_proto::ids::DeviceId;

use super::{Candidate, FaultDomain};

/// Returns each device's quota. The quotas sum to `groups * copies`, and each is within one of its ideal value.
/// Rounding favours the current counts in `now`, so that nothing moves for a fraction of a replica.
///
/// Returns `None` if there are fewer fault domains than `copies`.
pub(super) fn quotas(
    pg_count: u32,
    copies: usize,
    candidates: &[Candidate],
    now: &BTreeMap<DeviceId, u32>,
) -> Option<BTreeMap<DeviceId, u32>> {
    let full = full_domains(copies, candidates)?;
    let mut quotas = BTreeMap::new();
    // A fault domain that is too large for its proportional share has one replica of each PG, divided among its
    // devices.
    for domain in &full {
        let inside: Vec<Candidate> = candidates.iter().copied().filter(|c| c.domain == *domain).collect();
        apportion(pg_count, &inside, now, pg_count, &mut quotas);
    }
    let outside: Vec<Candidate> = candidates.iter().copied().filter(|c| !full.contains(&c.domain)).collect();
    let rest = pg_count * (copies - full.len()) as u32;
    apportion(rest, &outside, now, pg_count, &mut quotas);
    Some(quotas)
}

/// Returns the saturated fault domains, whose share would reach one replica per PG. Removes the largest domain until
/// the rest fit.
fn full_domains(copies: usize, candidates: &[Candidate]) -> Option<BTreeSet<FaultDomain>> {
    let mut weights: BTreeMap<FaultDomain, u128> = BTreeMap::new();
    for candidate in candidates {
        *weights.entry(candidate.domain).or_default() += u128::from(candidate.capacity.get());
    }
    if weights.len() < copies {
        return None;
    }
    let mut by_weight: Vec<(u128, FaultDomain)> =
        weights.into_iter().map(|(domain, weight)| (weight, domain)).collect();
    by_weight.sort_by(|a, b| b.cmp(a));
    let mut full = BTreeSet::new();
    let mut total: u128 = by_weight.iter().map(|(weight, _)| weight).sum();
    for (weight, domain) in by_weight {
        let left = (copies - full.len()) as u128;
        if left == 0 || weight * left < total {
            break;
        }
        total -= weight;
        full.insert(domain);
    }
    Some(full)
}

/// Divides `amount` among the candidates by capacity. Each gets its share rounded down; leftover replicas go first to
/// devices that already hold more than that, then by largest remainder. No domain gets more than `per_domain`.
fn apportion(
    amount: u32,
    candidates: &[Candidate],
    now: &BTreeMap<DeviceId, u32>,
    per_domain: u32,
    into: &mut BTreeMap<DeviceId, u32>,
) {
    let total: u128 = candidates.iter().map(|c| u128::from(c.capacity.get())).sum();
    if total == 0 {
        return;
    }
    let mut left = amount;
    let mut of_domain: BTreeMap<FaultDomain, u32> = BTreeMap::new();
    // Devices in line for the replicas left after rounding quotas down: (holds more, remainder, device).
    let mut queue = Vec::with_capacity(candidates.len());
    for candidate in candidates {
        let product = u128::from(amount) * u128::from(candidate.capacity.get());
        let whole = (product / total) as u32;
        let remainder = product % total;
        into.insert(candidate.device, whole);
        *of_domain.entry(candidate.domain).or_default() += whole;
        left -= whole;
        let held = now.get(&candidate.device).copied().unwrap_or(0);
        queue.push((held > whole, remainder, candidate));
    }
    // Devices without a remainder come last, because one more would put them a full replica over their share.
    queue.sort_by(|a, b| (b.1 > 0, b.0, b.1).cmp(&(a.1 > 0, a.0, a.1)).then_with(|| a.2.device.cmp(&b.2.device)));
    while left > 0 {
        let before = left;
        for (.., candidate) in &queue {
            let domain_count = of_domain.entry(candidate.domain).or_default();
            if left > 0 && *domain_count < per_domain {
                *into.entry(candidate.device).or_default() += 1;
                *domain_count += 1;
                left -= 1;
            }
        }
        debug_assert!(left < before, "there are enough fault domains for every replica");
        if left == before {
            return;
        }
    }
}
