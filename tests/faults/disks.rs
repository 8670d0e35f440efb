//! Disks and servers fail permanently, one after the other, under IO. Each time the rebuild restores full redundancy
//! without data loss. Also covers adding disks and scrubbing.

use std::time::{Duration, Instant};

use serde_json::Value;

use crate::kit::{
    Cluster,
    io::{
        BLOCK, MIB, TIMEOUT, block, disk, expect_block, expect_static_data, has_finding, under_io, wait_for_json,
        write_static_data,
    },
    stderr,
};

const STATIC_CHUNKS: u64 = 96;
/// Returns the ids of a server's devices that are in service, or of those that are not.
fn devices(cluster: &Cluster, sds: &str, in_service: bool) -> Vec<u64> {
    let rows = cluster.json(&format!("device list --sds {sds} -o json"));
    let of = rows.as_array().expect("a list").iter().filter(|row| row["in_service"] == in_service);
    of.map(|row| row["id"].as_u64().expect("a number")).collect()
}

/// Whether every PG has two in-sync replicas, none of them on these devices.
fn is_redundant_without(rows: &Value, gone: &[u64]) -> bool {
    let device =
        |replica: &Value| replica.as_str().and_then(|replica| replica.split('/').nth(1)?.parse().ok()).unwrap_or(0);
    rows.as_array().is_some_and(|rows| {
        !rows.is_empty()
            && rows.iter().all(|row| {
                let replicas = row["in_sync"].as_array().map(Vec::as_slice).unwrap_or_default();
                row["state"] == "active"
                    && replicas.len() == 2
                    && replicas.iter().all(|replica| !gone.contains(&device(replica)))
            })
    })
}

#[test]
fn failed_disks_and_servers_are_rebuilt_on_the_remaining_ones() {
    let cluster = Cluster::start_with("--mdm 1 --sds 4 --sdc 1 --devices 2");
    cluster.expect(0, "settings set rebuild.delay_ms=1000");
    let mut reader = disk(&cluster);
    write_static_data(&mut reader, STATIC_CHUNKS);
    let _again = under_io(&cluster, || {
        let mut gone = Vec::new();
        // One of two disks fails; the server keeps serving from the other.
        cluster.kill("sds1");
        std::fs::write(cluster.dir().join("sds1/device1"), vec![7; 1 << 20]).expect("the device file is not in use");
        let again = cluster.start_daemon("sds1");
        let one_serves = |rows: &Value| {
            let serves = |path: &str, serves: bool| {
                let is_match = |row: &&Value| row["path"].as_str().is_some_and(|of| of.ends_with(path));
                rows.as_array()
                    .and_then(|rows| rows.iter().find(is_match))
                    .is_some_and(|row| row["in_service"] == serves)
            };
            serves("device0", true) && serves("device1", false)
        };
        wait_for_json(&cluster, "device list --sds sds1", one_serves);
        gone.extend(devices(&cluster, "sds1", false));
        wait_for_json(&cluster, "pg list", |rows| is_redundant_without(rows, &gone));
        // Server sds2 fails permanently, and then sds3 once the first rebuild has finished.
        for name in ["sds2", "sds3"] {
            gone.extend(devices(&cluster, name, true));
            cluster.kill(name);
            wait_for_json(&cluster, "pg list", |rows| is_redundant_without(rows, &gone));
            wait_for_json(&cluster, "rebuild list --unfinished", |rows| rows.as_array().is_some_and(Vec::is_empty));
        }
        again
    });
    expect_static_data(&mut reader, STATIC_CHUNKS);

    // Both servers restart after their replicas were rebuilt elsewhere, so no PG includes them any more.
    let _others = [cluster.start_daemon("sds2"), cluster.start_daemon("sds3")];
    wait_for_json(&cluster, "sds list", |rows| {
        rows.as_array().is_some_and(|rows| !rows.is_empty() && rows.iter().all(|row| row["alive"] == true))
    });
    expect_static_data(&mut reader, STATIC_CHUNKS);
}

#[test]
fn writes_wait_below_the_minimum_until_a_replica_returns_or_the_minimum_is_lowered() {
    let cluster = Cluster::start_with("--mdm 1 --sds 3 --sdc 1");
    cluster.expect(0, "settings set readmission.most_ms=0");
    let advice = stderr(&cluster.run("pool set-copies default 3 --wait", &[]));
    assert!(advice.contains("`pflex pool set-min-in-sync default 2`"), "{advice}");
    assert_eq!(cluster.json("pool set-min-in-sync default 2 -o json")["min_in_sync"], 2);
    cluster.kill("sds3");
    let mut reader = disk(&cluster);
    reader.write(0, &block(1), false).expect("two replicas are enough");
    cluster.expect(0, "settings set health.stale_ms=10000");

    // Returns once the client reports that the write waits.
    let start_waiting_write = |stamp| {
        wait_for_json(&cluster, "pool show default", |pool| pool["pgs_below_min_in_sync"] == pool["pgs"]);
        let mut disk = disk(&cluster);
        let writer = std::thread::spawn(move || disk.write(0, &block(stamp), false).expect("the write only waits"));
        wait_for_json(&cluster, "status", |status| {
            assert!(!writer.is_finished(), "a write was acknowledged with one replica");
            let reasons = status["reasons"].to_string();
            reasons.contains("has waited") && reasons.contains("`pflex pool set-min-in-sync default 1`")
        });
        writer
    };
    cluster.kill("sds2");
    let writer = start_waiting_write(2);
    expect_block(&mut reader, 0, 1);
    cluster.expect(0, "snapshot create demo@waiting");
    let returned = cluster.start_daemon("sds3");
    writer.join().expect("the resync releases the write");
    wait_for_json(&cluster, "status", |status| !status["reasons"].to_string().contains("has waited"));

    drop(returned);
    let writer = start_waiting_write(3);
    expect_block(&mut reader, 0, 2);
    cluster.expect(0, "pool set-min-in-sync default 1");
    writer.join().expect("the override releases the write");
    expect_block(&mut reader, 0, 3);
}

/// Adds a device to the configuration of a running server, and sends SIGHUP.
fn add_device(cluster: &Cluster, process: &str, path: &std::path::Path) {
    add_device_with(cluster, process, path, "");
}

fn add_device_with(cluster: &Cluster, process: &str, path: &std::path::Path, settings: &str) {
    let file = cluster.dir().join(process).join("config.toml");
    let mut config = std::fs::read_to_string(&file).expect("`up` wrote the configuration");
    config.push_str(&format!("\n[[device]]\npath = \"{}\"\nsize_bytes = {}\n{settings}", path.display(), 1 << 30));
    std::fs::write(&file, config).expect("the configuration is writable");
    cluster.signal(process, rustix::process::Signal::HUP);
}

#[test]
fn a_running_server_adds_a_device_and_refuses_a_bad_one() {
    let cluster = Cluster::start_with("--mdm 1 --sds 2 --sdc 1");
    cluster.expect(0, "settings set lead.return_ms=1000");
    let mut reader = disk(&cluster);
    write_static_data(&mut reader, STATIC_CHUNKS);
    let pid = cluster.pid("sds1");
    let registrations = cluster.registrations("sds1");
    under_io(&cluster, || {
        let good = cluster.dir().join("sds1/another");
        let bad = cluster.dir().join("sds1/bad");
        std::fs::write(&bad, vec![7; 64 << 20]).expect("a file");
        add_device(&cluster, "sds1", &bad);
        let deadline = Instant::now() + TIMEOUT;
        let said = format!("server sds1: device {} is refused", bad.display());
        loop {
            let messages = stderr(&cluster.run("device stats --sds sds1", &[]));
            if messages.contains(&said) {
                break;
            }
            assert!(Instant::now() < deadline, "the refused device is not reported: {messages}");
            std::thread::sleep(Duration::from_millis(200));
        }
        wait_for_json(&cluster, "status", |status| has_finding(status, "device-refused"));
        add_device(&cluster, "sds1", &good);
        wait_for_json(&cluster, "device list --sds sds1", |rows| {
            rows.as_array().is_some_and(|rows| rows.len() == 2 && rows.iter().all(|row| row["in_service"] == true))
        });
        // The new device gets its share: half of its server's 64 replicas.
        let id = devices(&cluster, "sds1", true)[1];
        wait_for_json(&cluster, "pg list", |rows| {
            let on = format!("sds1/{id}");
            let has = |row: &Value| {
                row["in_sync"].as_array().is_some_and(|replicas| replicas.iter().any(|replica| replica == &on))
            };
            rows.as_array().is_some_and(|rows| rows.iter().filter(|row| has(row)).count() >= 24)
        });
        wait_for_json(&cluster, "rebuild list --unfinished", |rows| rows.as_array().is_some_and(Vec::is_empty));
    });
    assert_eq!(
        (cluster.pid("sds1"), cluster.registrations("sds1")),
        (pid, registrations),
        "the server did not restart"
    );
    expect_static_data(&mut reader, STATIC_CHUNKS);
    // After the server restarts, the device added at run time is still in service, and the bad one still refused.
    cluster.kill("sds1");
    let _again = cluster.start_daemon("sds1");
    // Wait until the restarted server has registered: until then the MDM may not know that the old process died.
    wait_for_json(&cluster, "health", |_| cluster.registrations("sds1") > registrations);
    wait_for_json(&cluster, "device list --sds sds1", |rows| {
        rows.as_array().is_some_and(|rows| rows.len() == 2 && rows.iter().all(|row| row["in_service"] == true))
    });
    wait_for_json(&cluster, "pg list", |rows| is_redundant_without(rows, &[]));
    expect_static_data(&mut reader, STATIC_CHUNKS);
}

#[test]
fn a_disk_for_an_unknown_pool_is_reported_and_holds_up_no_other() {
    let cluster = Cluster::start_with("--mdm 1 --sds 2 --sdc 1");
    let wait_until_serving = |count: usize| {
        let serving = |rows: &Vec<Value>| rows.iter().filter(|row| row["in_service"] == true).count();
        wait_for_json(&cluster, "device list --sds sds1", |rows| rows.as_array().map(serving) == Some(count));
    };
    add_device_with(&cluster, "sds1", &cluster.dir().join("sds1/early"), "pool = \"later\"\n");
    wait_for_json(&cluster, "status", |status| has_finding(status, "device-refused"));
    assert!(cluster.expect(0, "why sds sds1").contains("early cannot be registered"));
    add_device(&cluster, "sds1", &cluster.dir().join("sds1/next"));
    wait_until_serving(2);

    let registrations = cluster.registrations("sds1");
    cluster.kill("sds1");
    let _again = cluster.start_daemon("sds1");
    wait_for_json(&cluster, "health", |_| cluster.registrations("sds1") > registrations);
    wait_until_serving(2);
    cluster.expect(0, "pool create later --domain default --copies 1 --pgs 8");
    wait_until_serving(3);
    wait_for_json(&cluster, "status", |status| !has_finding(status, "device-refused"));
}

#[test]
fn a_new_server_whose_disks_all_name_pools_serves_those_of_known_pools() {
    let cluster = Cluster::start();
    cluster.expect(0, "sds add sds3 --domain default");
    let dir = cluster.dir().join("sds3");
    let mut text = std::fs::read_to_string(cluster.dir().join("sds2/config.toml")).unwrap().replace("sds2", "sds3");
    for port in [9_701, 9_101, 9_201] {
        text = text.replace(&cluster.at(port).to_string(), &cluster.at(port + 1).to_string());
    }
    let mut config: toml::Table = text.parse().unwrap();
    let devices = [("early", "later"), ("one", "default"), ("two", "default")].map(|(file, pool)| {
        let mut device = config["device"][0].as_table().unwrap().clone();
        device.insert("path".into(), dir.join(file).display().to_string().into());
        device.insert("pool".into(), pool.into());
        toml::Value::Table(device)
    });
    config.insert("device".into(), toml::Value::Array(devices.into()));
    std::fs::create_dir_all(&dir).unwrap();
    std::fs::write(dir.join("config.toml"), config.to_string()).unwrap();
    let _server = cluster.start_daemon("sds3");
    wait_for_json(&cluster, "device list --sds sds3", |rows| {
        rows.as_array().is_some_and(|rows| rows.len() == 2 && rows.iter().all(|row| row["in_service"] == true))
    });
    wait_for_json(&cluster, "status", |status| {
        has_finding(status, "device-refused") && status.to_string().contains("early cannot be registered")
    });
}

#[test]
fn setup_adds_no_disk_to_a_server_that_it_did_not_start() {
    let cluster = Cluster::start();
    let host = cluster.home().join("host");
    let config = host.join("sds/sds.toml");
    let disk = host.join("disk");
    let before = std::fs::read_to_string(cluster.dir().join("sds1/config.toml")).unwrap();
    std::fs::create_dir_all(host.join("sds")).unwrap();
    std::fs::write(&config, &before).unwrap();
    let output = cluster.run("setup add-disk", &[disk.to_str().unwrap(), "--dir", host.to_str().unwrap()]);
    let said = stderr(&output);
    assert!(output.status.code() == Some(4) && said.contains("did not start it; stop it"), "{said}");
    assert_eq!(std::fs::read_to_string(&config).unwrap(), before);
}

#[test]
fn a_removed_disk_that_is_still_configured_keeps_no_other_from_serving() {
    let cluster = Cluster::start_with("--mdm 1 --sds 3 --sdc 1");
    let both_serve = |what| {
        wait_for_json(&cluster, "device list --sds sds1", |rows| {
            rows.as_array().is_some_and(|rows| rows.len() == 2 && rows.iter().all(|row| row["in_service"] == true))
        });
        assert_eq!(devices(&cluster, "sds1", true).len(), 2, "{what}");
    };
    add_device(&cluster, "sds1", &cluster.dir().join("sds1/old"));
    both_serve("the old disk and the first one");
    let old = devices(&cluster, "sds1", true)[1];
    cluster.expect(0, &format!("device drain {old} --wait"));
    cluster.expect(0, &format!("device remove {old} --yes"));

    let registrations = cluster.registrations("sds1");
    add_device(&cluster, "sds1", &cluster.dir().join("sds1/new"));
    both_serve("the new disk replaces the old one");
    cluster.kill("sds1");
    let _again = cluster.start_daemon("sds1");
    wait_for_json(&cluster, "health", |_| cluster.registrations("sds1") > registrations);
    both_serve("after a restart");
}

#[test]
fn a_disk_that_is_missing_at_the_start_is_reported_and_serves_once_it_appears() {
    let cluster = Cluster::start_with("--mdm 1 --sds 2 --sdc 1");
    let both_serve = |rows: &Value| {
        rows.as_array().is_some_and(|rows| rows.len() == 2 && rows.iter().all(|row| row["in_service"] == true))
    };
    let [path, detached, attached] =
        ["by-id", "detached", "attached"].map(|name| cluster.dir().join("sds1").join(name));
    add_device(&cluster, "sds1", &path);
    wait_for_json(&cluster, "device list --sds sds1", both_serve);
    let before = devices(&cluster, "sds1", true);

    cluster.kill("sds1");
    std::fs::rename(&path, &detached).expect("the device file is not in use");
    std::os::unix::fs::symlink(&attached, &path).expect("the name is free");
    let _restarted = cluster.start_daemon("sds1");
    wait_for_json(&cluster, "device list --sds sds1", |rows| rows.to_string().contains("the disk is missing"));
    assert!(cluster.expect(0, "status").contains("the disk is missing"));

    std::fs::rename(&detached, &attached).expect("the disk appears");
    wait_for_json(&cluster, "device list --sds sds1", both_serve);
    assert_eq!(devices(&cluster, "sds1", true), before);
}

#[test]
fn a_server_without_its_only_disk_reports_it_and_serves_once_it_appears() {
    let cluster = Cluster::start_with("--mdm 1 --sds 2 --sdc 1");
    let [path, detached, attached] =
        ["device0", "detached", "attached"].map(|name| cluster.dir().join("sds1").join(name));
    cluster.kill("sds1");
    std::fs::rename(&path, &detached).expect("the device file can be moved");
    std::os::unix::fs::symlink(&attached, &path).expect("the name is free");
    let _restarted = cluster.start_daemon("sds1");
    wait_for_json(&cluster, "status", |status| status["reasons"].to_string().contains("the disk is missing"));

    std::fs::rename(&detached, &attached).expect("the disk appears");
    wait_for_json(&cluster, "device list --sds sds1", |rows| rows[0]["in_service"] == true);
}

#[test]
fn a_device_grows_under_io_and_gets_more_replicas() {
    let cluster = Cluster::start_with("--mdm 1 --sds 3 --sdc 1");
    cluster.expect(0, "settings set lead.return_ms=1000");
    let mut reader = disk(&cluster);
    write_static_data(&mut reader, STATIC_CHUNKS);
    let incarnation = cluster.incarnation("sds1");
    let id = devices(&cluster, "sds1", true)[0];
    let capacity = |rows: &Value| rows[0]["capacity_bytes"].as_u64().expect("a number");
    let before = capacity(&cluster.json("device list --sds sds1 -o json"));
    under_io(&cluster, || {
        let file = cluster.dir().join("sds1/config.toml");
        let mut config: toml::Table = std::fs::read_to_string(&file).unwrap().parse().unwrap();
        let entry = config["device"][0].as_table_mut().unwrap();
        entry.insert("grow_to".into(), (3 * entry["size_bytes"].as_integer().unwrap()).into());
        std::fs::write(&file, config.to_string()).unwrap();
        cluster.signal("sds1", rustix::process::Signal::HUP);
        wait_for_json(&cluster, "device list --sds sds1", |rows| capacity(rows) >= 3 * before);
        // It had a replica of two thirds of the PGs, and is now as large as the other devices together.
        let own = Value::from(format!("sds1/{id}"));
        let has_replica = |row: &Value| row["in_sync"].as_array().is_some_and(|replicas| replicas.contains(&own));
        wait_for_json(&cluster, "pg list", |rows| {
            rows.as_array().is_some_and(|rows| rows.iter().filter(|row| has_replica(row)).count() >= 56)
        });
    });
    assert_eq!(cluster.incarnation("sds1"), incarnation, "the device stayed open");
    expect_static_data(&mut reader, STATIC_CHUNKS);
}

/// Returns the index of the first block in `file` that equals `wanted`.
fn block_index(file: &[u8], wanted: &[u8]) -> Option<usize> {
    file.chunks_exact(BLOCK as usize).position(|found| found == wanted)
}

#[test]
fn a_scrub_finds_and_repairs_a_corrupt_block_on_one_replica() {
    let cluster = Cluster::start_with("--mdm 1 --sds 3 --sdc 1");
    cluster.expect(0, "settings set scrub.rate_mib_s=0");
    let mut writer = disk(&cluster);
    for n in 0..16 {
        // Write whole chunks, which bypass the journal and go straight to the device's data area.
        writer.write(n * MIB, &block(1_000 + n).repeat((MIB / BLOCK) as usize), false).expect("the write succeeds");
    }
    // Corrupt one replica of each of two blocks on disk, for the scrub to find.
    let deadline = Instant::now() + TIMEOUT;
    let mut corrupted: Vec<(std::path::PathBuf, u64)> = Vec::new();
    while corrupted.len() < 2 {
        assert!(Instant::now() < deadline, "the blocks never reached the data areas: {corrupted:?}");
        corrupted.clear();
        for stamp in [1_003, 1_011] {
            let mut replicas = (1..=3).filter_map(|n| {
                let path = cluster.dir().join(format!("sds{n}/device0"));
                let offset = last_offset(&path, &block(stamp))?;
                Some((path, offset))
            });
            corrupted.extend(replicas.next_back());
        }
        std::thread::sleep(Duration::from_millis(200));
    }
    for (path, offset) in &corrupted {
        let file = std::fs::OpenOptions::new().write(true).open(path).expect("a device is a file");
        std::os::unix::fs::FileExt::write_all_at(&file, &[0xa5; 512], offset + 512)
            .expect("the device file is writable");
    }
    let deadline = Instant::now() + TIMEOUT;
    let mut found = 0;
    // Repeat the scrub: a corrupt block that is still cached in memory is found only once it is read from disk.
    while found < 2 {
        cluster.expect(0, "pool scrub default --wait");
        let pool = cluster.json("pool show default -o json");
        assert_eq!((&pool["scrub"], &pool["scrub_mismatches"]), (&"done".into(), &0.into()), "{pool}");
        assert!(pool["scrubbed_chunks"].as_u64() > Some(0), "{pool}");
        found += pool["scrub_bad_blocks"].as_u64().expect("a number");
        assert!(Instant::now() < deadline, "{pool}");
    }
    wait_for_json(&cluster, "event list", |events| {
        let said = |event: &Value, what: &str| event["what"].as_str().is_some_and(|said| said.contains(what));
        events.as_array().is_some_and(|events| {
            events.iter().any(|event| event["kind"] == "device.faults" && said(event, "repaired from another replica"))
                && events.iter().any(|event| event["kind"] == "pool.scrub" && said(event, "unreadable blocks found"))
        })
    });
    // Both replicas are repaired, so another scrub finds nothing.
    cluster.expect(0, "pool scrub default --wait");
    assert_eq!(cluster.json("pool show default -o json")["scrub_bad_blocks"], 0);
    for n in 0..16 {
        expect_block(&mut writer, n * MIB, 1_000 + n);
    }
    cluster.expect(0, "status --check");
}

/// Returns the offset of a block's last occurrence on a device, which is the one in the data area.
fn last_offset(path: &std::path::Path, wanted: &[u8]) -> Option<u64> {
    let file = std::fs::File::open(path).ok()?;
    let mut piece = vec![0; MIB as usize];
    let mut next = 0;
    let mut last = None;
    // Skip the holes, which are nearly all of the device file.
    while let Ok(data) = rustix::fs::seek(&file, rustix::fs::SeekFrom::Data(next)) {
        let start = data / MIB * MIB;
        if std::os::unix::fs::FileExt::read_exact_at(&file, &mut piece, start).is_ok() {
            last = block_index(&piece, wanted).map(|block| start + block as u64 * BLOCK).or(last);
        }
        next = start + MIB;
    }
    last
}
