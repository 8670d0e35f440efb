//! The model of capacity: single cases here, and random clusters in `random`.

mod fixture;
pub(super) mod fullness_warnings;
mod random;

use std::{collections::BTreeMap, sync::Arc};

use pflex_proto::ids::{ByteCount, DeviceId};

use self::fixture::{Cluster, MIB};
use super::{
    snapshot::{
        barrier::take_snapshots,
        lifecycle::{clone, delete_volume, volume},
    },
    testing::{leader_actions::settle, world::lost},
    volume::moves::begin_move,
};
use crate::{
    command::{Body, proto},
    planner::primary_balance::BalancerState,
    state::{DeviceReports, Operation, model::Fullness},
};

/// Three servers with 180 MiB for clients in pool `p`, and 900 MiB in pool `q`.
fn three() -> Cluster {
    Cluster::new(64, &[("", [200, 1_000]); 3])
}

fn refusal(cluster: &mut Cluster, operation: Operation<'_>) -> String {
    let device_reports = cluster.reports();
    cluster
        .world
        .state
        .capacity()
        .admit(operation, &device_reports)
        .err()
        .map(|why| why.to_string())
        .unwrap_or_default()
}

fn move_refusal(cluster: &mut Cluster, volume: &str, pool: &str) -> String {
    refusal(cluster, Operation::Move { volume, pool, copied: &BTreeMap::new() })
}

#[test]
fn capacity_needs_a_fault_domain_for_each_copy() {
    let capacity = |servers: &[(&str, u64)]| {
        let servers: Vec<_> = servers.iter().map(|(fault_set, mib)| (*fault_set, [*mib; 2])).collect();
        Cluster::new(64, &servers).space("p").capacity.get() / MIB
    };
    assert_eq!(capacity(&[("", 200), ("", 200), ("", 200)]), 270);
    assert_eq!(capacity(&[("", 190), ("", 190), ("", 4_030)]), 342, "one copy must lie on the two small servers");
    assert_eq!(capacity(&[("a", 1_000), ("a", 1_000), ("", 200)]), 180, "a fault set holds one copy");
}

#[test]
fn a_pool_is_full_by_its_own_devices() {
    let mut cluster = three();
    cluster.write("p", 0..245);
    let [p, q] = ["p", "q"].map(|pool| cluster.space(pool));
    assert_eq!((p.used.get() / MIB, p.fullness.map(|filling| filling.stage)), (245, Some(Fullness::NearlyFull)));
    assert_eq!((q.used, q.fullness), (ByteCount(0), None));
}

#[test]
fn used_stays_and_capacity_follows_when_a_server_is_lost_and_rebuilt() {
    let mut cluster = three();
    cluster.write("p", 0..100);
    let mib = |cluster: &mut Cluster| {
        let space = cluster.space("p");
        [space.used, space.capacity].map(|bytes| bytes.get() / MIB)
    };
    assert_eq!(mib(&mut cluster), [100, 270]);
    cluster.world.ok(lost(3, 3));
    assert_eq!(mib(&mut cluster), [100, 270], "the server may come back");
    cluster.world.now += 3_600_000;
    settle(&mut cluster.world, &mut BalancerState::default());
    assert_eq!(mib(&mut cluster), [100, 180]);
    assert_eq!(cluster.space("p").left.unwrap().writable.get() / MIB, 80);
}

#[test]
fn used_is_the_count_of_the_primaries_plus_what_was_written_since() {
    let mut cluster = three();
    cluster.write("p", 0..100);
    let mut device_reports = cluster.reports();
    let pg = cluster.world.state.all_pgs().find(|pg| cluster.data.keys().any(|(id, _)| *id == pg.id)).unwrap();
    let secondary = *pg.replicas.iter().find(|device| Some(**device) != pg.config.primary).unwrap();
    let count = Arc::make_mut(device_reports.counts.get_mut(&secondary).unwrap());
    *count.replica_blocks.get_mut(&pg.id.index.get()).unwrap() -= 128;
    device_reports.spaces.get_mut(&secondary).unwrap().used.0 -= MIB / 2;
    assert_eq!(cluster.world.state.capacity().pool_space(cluster.pool("p"), &device_reports).used.get(), 100 * MIB);

    let counts = cluster.reports().counts;
    cluster.write("p", 100..130);
    let device_reports = DeviceReports { counts, ..cluster.reports() };
    assert_eq!(cluster.world.state.capacity().pool_space(cluster.pool("p"), &device_reports).used.get(), 130 * MIB);
}

#[test]
fn a_pool_is_not_measured_until_every_device_has_reported() {
    let mut cluster = three();
    let mut device_reports = cluster.reports();
    assert!(cluster.world.state.capacity().pool_space(cluster.pool("p"), &device_reports).is_measured);
    device_reports.spaces.remove(&DeviceId(1));
    device_reports.counts.remove(&DeviceId(1));
    let state = &cluster.world.state;
    assert_eq!(
        ["p", "q"].map(|pool| state.capacity().pool_space(cluster.pool(pool), &device_reports).is_measured),
        [false, true]
    );
    assert_eq!(
        state.capacity().allocations(state.all_volumes(), &device_reports).into_keys().collect::<Vec<_>>(),
        [volume(&cluster.world, "q").id]
    );
}

#[test]
fn snapshots_count_with_their_volume_until_it_is_deleted() {
    let mut cluster = three();
    take_snapshots(&mut cluster.world, &[("p", "s")]);
    cluster.world.ok(clone("p@s", "c"));
    [("p", 0..10), ("p@s", 10..14), ("c", 14..15)].into_iter().for_each(|(name, chunks)| cluster.write(name, chunks));
    let allocated = |cluster: &mut Cluster, name: &str| {
        let device_reports = cluster.reports();
        let volume = volume(&cluster.world, name);
        cluster.world.state.capacity().allocations([volume].into_iter(), &device_reports)[&volume.id]
            .allocated
            .map(|bytes| bytes.get() / MIB)
    };
    assert_eq!(["p", "p@s", "c"].map(|name| allocated(&mut cluster, name)), [Some(14), None, Some(1)]);
    cluster.world.ok(delete_volume("p"));
    assert_eq!(allocated(&mut cluster, "p@s"), Some(4));
}

#[test]
fn removing_needed_capacity_is_rejected_with_both_figures() {
    let mut cluster = three();
    let operations = [
        (Operation::SetCopies { pool: "p", copies: 3 }, "with 3 copies its capacity would be 180 MiB"),
        (Operation::SetSpare { pool: "", percent: 40 }, "with 40 % spare its capacity would be 180 MiB"),
        (Operation::Evacuate { sds: "s2", device: DeviceId(0) }, "without server s2 its capacity would be 180 MiB"),
        (Operation::Evacuate { sds: "", device: DeviceId(1) }, "without device 1 its capacity would be 180 MiB"),
    ];
    cluster.write("p", 0..180);
    operations.iter().for_each(|(operation, _)| assert_eq!(refusal(&mut cluster, *operation), ""));
    cluster.write("p", 180..181);
    for (operation, words) in operations {
        let refusal = refusal(&mut cluster, operation);
        assert!(refusal.starts_with("pool p: it holds 181 MiB") && refusal.contains(words), "{refusal}");
    }
    assert_eq!(refusal(&mut cluster, Operation::SetCopies { pool: "p", copies: 1 }), "");
    assert_eq!(refusal(&mut cluster, Operation::SetCopies { pool: "q", copies: 3 }), "", "the other pool is empty");
    cluster.world.ok(lost(2, 2));
    assert_eq!(refusal(&mut cluster, operations[2].0), "", "a lost server can always be drained");
}

#[test]
fn a_move_needs_space_for_snapshots_and_moves_in_progress() {
    let mut cluster = three();
    let other = proto::CreateVolume { name: "other".into(), pool: "q".into(), size_bytes: MIB, ..Default::default() };
    cluster.world.ok(Body::CreateVolume(other));
    cluster.write("q", 0..200);
    cluster.write("other", 0..100);
    assert_eq!([move_refusal(&mut cluster, "q", "p"), move_refusal(&mut cluster, "other", "p")], ["", ""]);

    take_snapshots(&mut cluster.world, &[("q", "s")]);
    cluster.write("q@s", 200..300);
    let refusal = move_refusal(&mut cluster, "q", "p");
    assert!(refusal.starts_with("volume q: it needs 300 MiB with its snapshots, and pool p has 2"), "{refusal}");
    assert_eq!(move_refusal(&mut cluster, "q", "q"), "", "it is there already");

    cluster.write("other", 100..200);
    cluster.world.ok(begin_move("other", "p"));
    assert_eq!(move_refusal(&mut cluster, "other", "p"), "", "a retry joins the move");
    assert!(move_refusal(&mut cluster, "q", "p").contains("left after the moves that are running"));
}
