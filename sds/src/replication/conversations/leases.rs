//! Tests of when a primary requests leases.

use super::*;

/// Counts the lease requests after the initial one until the primary serves. `held`: it already has the lease.
fn asks(held: bool) -> usize {
    let leases = Leases::new(member(1), Time(0));
    let pg = Pg::new(PgId::default(), member(1), Recovered::default(), &leases);
    let mut talk = Talk { pg, leases, now: Time(1), ticket: EffectTicket(0), permits: true };
    talk.tell(Event::PeerConnected(member(2)));
    if held {
        let request = talk.leases.request(talk.now, member(2));
        let mut granter = Leases::new(member(2), Time(0));
        let grant = granter.grant(talk.now, &request, vec![(PgId::default(), Epoch(1))]).expect("it is asked");
        talk.leases.granted(talk.now, grant);
    }
    let mut out = talk.tell(Event::Config { config: config(1, vec![member(1), member(2)]), joiners: Vec::new() });
    assert!(out.contains(&Effect::RenewLeases), "the epoch is new, so no lease counts any more");
    let mut asked = 0;
    while !talk.pg.is_serving() {
        out = out.into_iter().flat_map(|effect| talk.agree(effect)).collect();
        asked += out.iter().filter(|effect| **effect == Effect::RenewLeases).count();
    }
    asked
}

/// A secondary that learns of an epoch after its primary cannot grant the first lease request, but can after
/// reconciliation. Without a second request, reads would wait up to a second for the periodic renewal.
#[test]
fn who_begins_to_answer_without_leases_asks_again() {
    assert_eq!(asks(false), 1);
    assert_eq!(asks(true), 0);
}
