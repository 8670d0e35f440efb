//! What a standby has besides the data, and what it refuses.

use super::sites::*;
use crate::{
    backups::helpers::give_volume_key,
    kit::{
        Cluster,
        io::{MIB, block, disk_of, eventually, number},
    },
};

fn wait_for_status(cluster: &Cluster, part: &str, is_shown: bool) {
    eventually(part, || {
        (String::from_utf8_lossy(&cluster.run("status", &[]).stdout).contains(part) == is_shown).then_some(())
    });
}

#[test]
fn a_standby_stays_readable_through_a_key_rotation_and_gets_labels_and_the_schedule() {
    let (a, b) = start_small();
    let [old, new] = ["1", "2"].map(|digit| digit.repeat(64) + "\n");
    let [key_file, _] = [&a, &b].map(|cluster| {
        let file = secret_file(cluster, "keys", &old);
        give_volume_key(cluster, &file);
        file
    });
    let nas = tempfile::tempdir().unwrap();
    let schedule_backups = |cluster: &Cluster| {
        cluster.expect(0, &format!("backup target add nas {}", nas.path().display()));
        cluster.expect(0, "schedule create daily --every 1d --keep 2");
        cluster.expect(0, "backup schedule set daily");
    };
    a.expect(0, &format!("volume create db --size 2MiB --key-file {key_file}"));
    schedule_backups(&a);
    for words in
        ["label set volume db team=shop", "schedule assign daily db", "replication create shop db --rpo 15s --wait"]
    {
        a.expect(0, words);
    }
    map(&a, "db");
    write(&a, "db", 0, MIB, 1);

    secret_file(&a, "keys", &format!("{new}{old}"));
    a.expect(0, &format!("volume rotate-key db --force --key-file {key_file}"));
    wait_for_status(&b, "has a new key on the primary", true);
    expect_replicated(&a, &b, &["db"]);
    secret_file(&b, "keys", &new);
    wait_for_status(&b, "volume_key_file", false);
    expect_replicated(&a, &b, &["db"]);

    wait_for_status(&b, "would not be here", true);
    schedule_backups(&b);
    b.expect(0, "replication failover shop --yes");
    assert!(b.expect(0, "label list volume").contains("shop"));
    assert_eq!(b.json("schedule show daily -o json")["volumes"], serde_json::json!(["db"]));
}

#[test]
fn a_first_sync_leaves_the_standby_room_for_its_own_applications() {
    let (a, b) = start_small();
    create_mapped(&a, "db", 16);
    write(&a, "db", 0, 16 * MIB, 1);
    create_mapped(&b, "app", 1_024);
    let free = || number(&b.json("pool show default -o json"), "writable_bytes");
    let mut app = disk_of(&b, "app");
    // One block allocates its whole chunk.
    (0..free() / MIB - 40).for_each(|chunk| app.write(chunk * MIB, &block(1), false).unwrap());
    eventually("the space is reported", || (free() < 50 * MIB).then_some(()));
    a.expect(0, "replication create shop db --rpo 15s");
    wait_for(&a, |row| has_problem(row, "would be full"));
    app.trim(0, 512 << 20).unwrap();
    expect_replicated(&a, &b, &["db"]);
}
