//! The planner's choices in known faults. The simulator in `sds/replication/src/testing/sim/links` judges generated
//! ones.

use super::*;

const POOL: PoolId = PoolId(1);

fn ids(ids: &[u32]) -> Vec<SdsId> {
    ids.iter().copied().map(SdsId).collect()
}

fn pg(replicas: &[u32], in_sync: &[u32], min_in_sync: usize) -> PgShape {
    let replicas = ids(replicas);
    let in_sync = ids(in_sync);
    PgShape { pool: POOL, replicas, in_sync, min_in_sync, holders: Vec::new(), min_holders: 0 }
}

fn layout(pgs: impl IntoIterator<Item = PgShape>, clients: u32) -> Layout {
    let pgs: BTreeMap<_, _> = pgs.into_iter().map(|pg| (pg, 1)).collect();
    let servers = pgs.keys().flat_map(PgShape::servers).map(|server| (*server, None)).collect();
    Layout { servers, pgs, clients: (1..=clients).map(|id| (SdcId(id), [POOL].into())).collect() }
}

/// Two copies on three servers.
fn pairs(clients: u32) -> Layout {
    layout([[1, 2], [1, 3], [2, 3]].map(|it| pg(&it, &it, 1)), clients)
}

fn evidence(servers: &[(u32, u32)], clients: &[(u32, u32)]) -> Evidence {
    Evidence {
        servers: servers.iter().map(|(a, b)| ((SdsId(*a), SdsId(*b)), true)).collect(),
        clients: clients.iter().map(|(a, b)| ((SdcId(*a), SdsId(*b)), true)).collect(),
        ..Evidence::default()
    }
}

/// Returns the servers that are cut off, and those that are marked down.
fn choice(layout: &Layout, evidence: &Evidence) -> [Vec<u32>; 2] {
    let Plan { cut_off, down, .. } = plan(layout, evidence, &Plan::default());
    [cut_off, down].map(|servers| servers.into_iter().map(SdsId::get).collect())
}

#[test]
fn a_server_without_its_cable_goes_down_and_not_its_peers() {
    let three_copies = layout([pg(&[1, 2, 3], &[1, 2, 3], 2)], 2);
    assert_eq!(choice(&three_copies, &evidence(&[(1, 2), (1, 3)], &[(1, 2), (1, 3), (2, 1)])), [[1], [1]]);
}

#[test]
fn of_two_servers_the_one_stays_that_the_clients_reach_or_that_has_less_trouble() {
    assert_eq!(choice(&pairs(1), &evidence(&[(1, 2)], &[])), [[2], [2]]);
    assert_eq!(choice(&pairs(1), &evidence(&[(1, 2)], &[(1, 1)])), [[1], [1]]);
    let troubled_links = [(SdsId(1), 4), (SdsId(2), 2)].into();
    assert_eq!(choice(&pairs(1), &Evidence { troubled_links, ..evidence(&[(1, 2)], &[]) }), [[1], [1]]);
    let before = Plan { cut_off: [SdsId(1)].into(), ..Plan::default() };
    assert_eq!(plan(&pairs(1), &evidence(&[(1, 2)], &[]), &before).cut_off, before.cut_off, "a choice is kept");
}

#[test]
fn a_server_that_a_pg_needs_is_never_marked_down() {
    let cable = evidence(&[(1, 2), (1, 3)], &[]);
    let mut last_replica = pairs(1);
    last_replica.pgs.values_mut().for_each(|count| *count = 20);
    last_replica.pgs.insert(pg(&[1, 2], &[1], 1), 1);
    assert_eq!(choice(&last_replica, &cable), [vec![1], vec![]]);
    assert!(choice(&layout([pg(&[1, 2, 3], &[1, 2, 3], 3)], 1), &cable)[1].is_empty(), "the minimum");
    let coded = PgShape { holders: ids(&[1, 2]), min_holders: 2, ..pg(&[1, 2], &[1, 2], 1) };
    assert!(choice(&layout([coded], 1), &evidence(&[(1, 2)], &[]))[1].is_empty(), "the shards");
}

#[test]
fn clients_that_exclude_each_other_are_not_both_left_with_half_of_their_data() {
    let plan = plan(&pairs(3), &evidence(&[], &[(1, 1), (2, 2), (3, 2)]), &Plan::default());
    assert_eq!((&plan.unserved, plan.cut_off.len()), (&[SdcId(1)].into(), 0));
    let penalties = plan.penalties(POOL);
    assert!(penalties[&SdsId(1)] < penalties[&SdsId(2)] && !penalties.contains_key(&SdsId(3)));
}

#[test]
fn a_link_that_works_again_is_avoided_only_while_that_costs_nothing() {
    let mut held = evidence(&[(1, 2)], &[]);
    held.servers.values_mut().for_each(|is_current| *is_current = false);
    let before = plan(&pairs(1), &evidence(&[(1, 2)], &[]), &Plan::default());
    assert_eq!(plan(&pairs(1), &held, &before).down, [SdsId(2)].into());
    assert_eq!(choice(&pairs(1), &held), [vec![2], vec![]], "a server that was needed meanwhile stays active");
    held.servers.extend(evidence(&[(1, 3), (2, 3)], &[]).servers);
    assert_eq!(choice(&pairs(1), &held), [[3], [3]]);
}

#[test]
fn in_every_mix_of_bad_and_repaired_links_only_a_bad_one_takes_a_server_down() {
    const LINKS: [(u32, u32); 6] = [(1, 2), (1, 3), (1, 4), (2, 3), (2, 4), (3, 4)];
    // Server 5 has good links and every PG, so the PGs need none of the others.
    let mut layout = layout([1, 2, 3, 4].map(|server| pg(&[server, 5], &[server, 5], 1)), 1);
    for shares_a_rack in [false, true] {
        layout.servers.extend([1, 2].map(|id| (SdsId(id), shares_a_rack.then_some(FaultSetId(1)))));
        for mix in 0..3_u32.pow(6) {
            let state = |at: u32| [None, Some(false), Some(true)][(mix / 3_u32.pow(at) % 3) as usize];
            let links = (0..).zip(LINKS).filter_map(|(at, (a, b))| Some(((SdsId(a), SdsId(b)), state(at)?)));
            let evidence = Evidence { servers: links.collect(), ..Evidence::default() };
            let bad = evidence.servers.iter().filter(|(_, is_current)| **is_current).map(|((a, b), _)| [*a, *b]);
            let bad: Vec<_> = bad.filter(|ends| !shares_a_rack || *ends != [SdsId(1), SdsId(2)]).collect();
            let is_enough = |down: &Servers| bad.iter().all(|ends| ends.iter().any(|end| down.contains(end)));
            let down = plan(&layout, &evidence, &Plan::default()).down;
            assert!(is_enough(&down), "{down:?} are too few for {evidence:?}");
            for server in &down {
                assert!(!is_enough(&(&down - &[*server].into())), "{server:?} is down needlessly in {evidence:?}");
            }
        }
    }
}

#[test]
fn of_two_large_rooms_one_goes_whole_although_only_some_links_are_reported() {
    // Odd servers are in one room, and even ones in the other. The only client is with the even ones.
    let across = |a: u32, step: u32| (a, (a + 2 * step) % 2_048 + 1);
    let odd = || (1..=2_048).step_by(2);
    let pgs = odd().flat_map(|a| (0..4).map(move |step| across(a, step))).map(|(a, b)| pg(&[a, b], &[a, b], 1));
    let reported: Vec<_> = odd().flat_map(|a| (0..12).map(move |step| across(a, a % 97 + step * 31))).collect();
    let missed: Vec<_> = odd().take(24).map(|server| (1, server)).collect();
    let [cut_off, down] = choice(&layout(pgs, 1), &evidence(&reported, &missed));
    assert!(cut_off.iter().copied().eq(odd()) && down == cut_off, "{} are cut off", cut_off.len());
}

#[test]
fn servers_of_one_fault_set_need_not_reach_each_other() {
    let mut layout = layout([[1, 3], [2, 3]].map(|it| pg(&it, &it, 1)), 1);
    layout.servers.extend([1, 2].map(|id| (SdsId(id), Some(FaultSetId(1)))));
    assert_eq!(choice(&layout, &evidence(&[(1, 2)], &[])), [[0; 0]; 2]);
}
