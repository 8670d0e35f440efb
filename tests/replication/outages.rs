//! Transfers that are interrupted or cannot proceed.

use rustix::process::Signal;

use crate::{
    kit::{
        io::{MIB, block, disk_of, number, wait_for_json},
        volume_model::noise,
    },
    replication::sites::*,
};

#[test]
#[ignore = "slow; run by `make test-offsite`"]
fn an_interrupted_transfer_resumes_and_stays_invisible_until_it_is_complete() {
    const SIZE: u64 = 64 * MIB;
    let (a, b) = start("--mdm 1 --sds 2 --sdc 2", "--worker sdc2");
    create_mapped(&a, "db", SIZE / MIB);
    a.expect(0, "replication create shop db --rpo 15s --bandwidth 512KiB --wait");
    a.expect(0, "replication pause shop");
    wait_for(&a, |row| row["state"] == "paused");
    wait_for(&b, |row| has_problem(row, "the primary has paused"));
    // The limit counts compressed bytes.
    let mut disk = disk_of(&a, "db");
    (0..SIZE / MIB).for_each(|chunk| disk.write(chunk * MIB, &noise(chunk, MIB), false).unwrap());
    a.expect(0, "replication resume shop");
    wait_for(&a, |row| number(&row["progress"], "done_bytes") >= 3 * MIB);

    // A stopped process keeps its connections open and says nothing, like a link that drops all packets.
    b.signal("sdc2", Signal::STOP);
    wait_for(&a, |row| has_problem(row, "no answer from the peer") && row["state"] == "behind");
    wait_for_json(&a, "peer show b", |peer| peer["state"] == "unreachable");
    assert!(map_and_read(&b, "db").iter().all(|byte| *byte == 0), "the standby shows part of a transfer");
    b.signal("sdc2", Signal::CONT);
    wait_for(&a, |row| row["problem"].is_null() && row["progress"]["total_bytes"] == SIZE);

    a.expect(0, "replication pause shop");
    wait_for(&a, |row| row["progress"].is_null());
    a.expect(0, "replication resume shop");
    wait_for(&a, |row| !row["progress"].is_null());
    // At the old limit the rest would take longer than the test waits. A long objective keeps this transfer the last.
    a.expect(0, "replication set shop --bandwidth 0 --rpo 1h");
    wait_for(&a, |row| number(row, "last_transfer_bytes") > 0);
    let resent = number(&show(&a), "last_transfer_bytes");
    assert!(resent < SIZE, "the transfer started again from the beginning");
    assert!(map_and_read(&b, "db") == read(&a, "db"));
}

#[test]
#[ignore = "slow; run by `make test-offsite`"]
fn a_full_standby_pool_is_reported_on_both_sides_and_keeps_the_last_point() {
    let (a, b) = start_small();
    create_mapped(&a, "db", 96);
    write(&a, "db", 0, MIB, 1);
    let created = a.json("replication create shop db --rpo 1h --wait -o json");
    assert!(created["progress"].is_null(), "a finished transfer has no progress");
    a.expect(0, "replication set shop --rpo 15s");
    let first = read(&a, "db");
    a.expect(0, "replication pause shop");
    create_mapped(&b, "filler", 1_024);
    let free = number(&b.json("pool show default -o json"), "writable_bytes");
    let mut filler = disk_of(&b, "filler");
    // One block allocates its whole chunk.
    (0..free / MIB - 24).for_each(|chunk| filler.write(chunk * MIB, &block(1), false).unwrap());
    write(&a, "db", 0, 96 * MIB, 3);
    a.expect(0, "replication resume shop");
    for cluster in [&a, &b] {
        wait_for(cluster, |row| has_problem(row, "full"));
    }
    assert!(map_and_read(&b, "db") == first);

    filler.trim(0, 512 << 20).unwrap();
    expect_replicated(&a, &b, &["db"]);
    for cluster in [&a, &b] {
        wait_for(cluster, |row| row["problem"].is_null());
    }
}
