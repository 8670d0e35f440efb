//! The standby follows what operators do to the primary's volumes.

use crate::{
    kit::{
        Cluster, byte_search,
        io::{BLOCK, MIB, disk_of, eventually},
    },
    replication::sites::*,
};

#[test]
#[ignore = "slow; run by `make test-offsite`"]
fn the_standby_follows_trims_resizes_restores_and_changes_of_the_group() {
    let (a, b) = start_small();
    create_mapped(&a, "db", 16);
    write(&a, "db", 0, 16 * MIB, 1);
    a.expect(0, "snapshot create db@first");
    a.expect(0, "replication create shop db --rpo 15s --wait");
    let first = read(&a, "db");

    map(&b, "db");
    assert!(disk_of(&b, "db").write(0, &[1; BLOCK as usize], false).is_err(), "the standby is read-only");
    write(&a, "db", 5 * MIB + 512, 3 * BLOCK, 2);
    disk_of(&a, "db").trim(MIB - BLOCK, 2 << 20).unwrap();
    sync(&a);
    assert!(read(&b, "db") == first, "a mapped standby stays at its point");
    assert!(!show(&b)["volumes"][0]["pinned_at"].is_null());
    let by_id = format!("volume clone id:{} by-id", b.json("volume show db -o json")["id"]);
    for words in ["volume clone db held", &by_id, "replication failover shop --dry-run"] {
        assert!(crate::kit::stderr(&b.run(words, &[])).contains("held at"), "{words}");
    }
    b.expect(0, "volume delete held --yes");
    b.expect(0, "volume delete by-id --yes");
    a.expect(0, "replication pause shop");
    unmap(&b, "db");
    wait_for(&b, |row| row["volumes"][0]["pinned_at"].is_null());
    assert!(map_and_read(&b, "db") == read(&a, "db"), "it catches up without a further transfer");
    a.expect(0, "replication resume shop");

    a.expect(0, "volume resize db --size 6148KiB --discard-data --yes");
    expect_replicated(&a, &b, &["db"]);
    // The discarded range must come back as zeros on the standby too.
    a.expect(0, "volume resize db --size 24MiB");
    eventually("the client sees the new size", || disk_of(&a, "db").write(23 * MIB, &[3; 512], false).ok());
    create_mapped(&a, "wal", 8);
    write(&a, "wal", MIB, 2 * MIB, 4);
    a.expect(0, "replication set shop --add wal");
    expect_replicated(&a, &b, &["db", "wal"]);

    unmap(&a, "db");
    a.expect(0, "snapshot restore db@first --yes");
    map(&a, "db");
    a.expect(0, "replication set shop --remove wal");
    expect_replicated(&a, &b, &["db"]);
    assert!(read(&a, "db") == first);
    assert!(map_and_read(&b, "wal") == read(&a, "wal"), "the standby keeps a removed volume");
    map(&b, "wal");
    write(&b, "wal", 0, BLOCK, 5);
}

#[test]
#[ignore = "slow; run by `make test-offsite`"]
fn a_volume_with_126_snapshots_is_replicated() {
    let (a, b) = start_small();
    create_mapped(&a, "db", 4);
    a.expect(0, "replication create shop db --rpo 15s --wait");
    for n in 0..126 {
        write(&a, "db", n * BLOCK, BLOCK, n);
        a.expect(0, &format!("snapshot create db@s{n}"));
    }
    expect_refusal(&a, "snapshot create db@more", "126");
    write(&a, "db", MIB, BLOCK, 0);
    expect_replicated(&a, &b, &["db"]);
    write(&a, "db", 2 * MIB, BLOCK, 0);
    expect_replicated(&a, &b, &["db"]);
}

#[test]
#[ignore = "slow; run by `make test-offsite`"]
fn an_encrypted_volume_is_replicated_by_workers_without_its_key() {
    const SECRET: &[u8; 32] = b"everybody's salary, in plaintext";
    let (a, b) = start("--mdm 1 --sds 2 --sdc 2", "--worker sdc2");
    let install_key = |cluster: &Cluster| {
        let key = secret_file(cluster, "key", &"5a".repeat(32));
        let config = cluster.dir().join("sdc1/config.toml");
        let text = std::fs::read_to_string(&config).unwrap();
        std::fs::write(config, format!("volume_key_file = \"{key}\"\n{text}")).unwrap();
        cluster.kill("sdc1");
        cluster.up(0);
        key
    };
    a.expect(0, &format!("volume create db --size 8MiB --key-file {}", install_key(&a)));
    map(&a, "db");
    disk_of(&a, "db").write(MIB, &SECRET.repeat(256), false).unwrap();
    a.expect(0, "replication create shop db --rpo 15s --wait");
    assert_eq!(b.json("volume show db -o json")["encrypted"], true);
    install_key(&b);
    write(&a, "db", 2 * MIB, MIB, 1);
    expect_replicated(&a, &b, &["db"]);
    assert!(!byte_search::in_files(&b.dir().join("sds1"), &[SECRET.to_vec()]), "the standby stores plaintext");
}
