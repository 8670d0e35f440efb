//! Tests of when a primary requests read leases from its secondaries.

use super::*;

/// Counts the lease requests after the initial one until the primary serves. `held`: it already has the lease.
fn lease_requests(held: bool) -> usize {
    let leases = Leases::new(member(1), Time(0));
    let pg = Pg::new(PgId::default(), member(1), Recovered::default(), &leases);
    let mut harness = Harness { pg, leases, now: Time(1), ticket: EffectTicket(0), permits: true };
    harness.handle(Event::PeerConnected(member(2)));
    if held {
        let request = harness.leases.request(harness.now, member(2));
        let mut granter = Leases::new(member(2), Time(0));
        let grant = granter
            .grant(harness.now, &request, vec![(PgId::default(), Epoch(1))])
            .expect("the secondary gets a request");
        harness.leases.on_grant(harness.now, grant);
    }
    let mut out = harness.handle(Event::Config { config: config(1, vec![member(1), member(2)]), joiners: Vec::new() });
    assert!(out.contains(&Effect::RenewLeases), "the epoch is new, so no lease counts any more");
    let mut requests = 0;
    while !harness.pg.is_serving() {
        out = out.into_iter().flat_map(|effect| harness.simulate_empty_peers(effect)).collect();
        requests += out.iter().filter(|effect| **effect == Effect::RenewLeases).count();
    }
    requests
}

/// A secondary that learns of an epoch after its primary cannot grant the first lease request, but can after
/// reconciliation. Without a second request, reads would wait up to a second for the periodic renewal.
#[test]
fn a_primary_that_starts_serving_without_leases_requests_them_again() {
    assert_eq!(lease_requests(false), 1);
    assert_eq!(lease_requests(true), 0);
}
