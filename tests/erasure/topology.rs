//! Planned changes keep every shard: maintenance, a PG split and a drain.

use super::fixture::*;
use crate::kit::io::{MIB, number};

#[test]
fn maintenance_a_split_and_a_drain_keep_every_shard() {
    let cluster = Fixture::start("--erasure 2+1", AT_ONCE);
    // The writer's seals replace its stripes. Those of `db` must be moved.
    let db = sealed_volume(&cluster, 8);
    let mut busy = dense_volume(&cluster, "busy", 4, "");
    wait_until_sealed(&cluster, "default", 12 * MIB..=12 * MIB);

    under_writes(&cluster, &mut busy, || {
        cluster.expect(0, "sds maintenance enter sds1 --wait --timeout 2m");
        cluster.expect(4, "sds maintenance enter sds2");
        lose(&cluster, "default", &["sds1"], Some(0));
        verify(&cluster, &db);
        cluster.up(0);
        cluster.expect(0, "sds maintenance exit sds1 --wait --timeout 2m");
        let pgs = 2 * number(&wait_until_whole(&cluster, "default"), "pgs");

        cluster.expect(0, &format!("pool set-pgs default {pgs}"));
        wait_for_pool(&cluster, "default", "every device has split", |row| {
            row["pgs"] == pgs && row["devices_to_follow"] == 0
        });
        wait_until_whole(&cluster, "default");
        verify(&cluster, &db);

        cluster.expect(0, "sds drain sds4 --wait --timeout 2m");
        wait_until_replaced(&cluster, "sds4");
    });
    cluster.expect(4, "sds drain sds3");
    cluster.kill("sds4");
    cluster.expect(0, "sds remove sds4 --yes");
    assert_eq!(wait_until_whole(&cluster, "default")["can_heal"], false);
    wait_until_sealed(&cluster, "default", 12 * MIB..=12 * MIB);
    super::capacity::wait_for_overhead(&cluster, "default", 1.5);
    lose(&cluster, "default", &["sds2"], Some(0));
    verify(&cluster, &db);
    verify(&cluster, &busy);
}
