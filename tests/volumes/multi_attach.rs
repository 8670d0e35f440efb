//! One volume mapped to two clients. Concurrent writes to different sectors of a block are all kept, also while a
//! primary is paused or killed. A read-only mapping cannot write.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::{Duration, Instant},
};

use pflex_jepsen::nbd::{NbdClient, NbdError};
use rustix::process::Signal;

use crate::kit::Cluster;

const TIMEOUT: Duration = Duration::from_secs(150);
/// Each of the eight writers owns one sector of the same 4 KiB block.
const SECTOR: usize = 512;
const WRITERS: usize = 8;
const EPERM: u32 = 1;

fn open(cluster: &Cluster, sdc: usize, volume: &str) -> NbdClient {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        match NbdClient::open(cluster.at(8005 + 10 * sdc as u16), volume, TIMEOUT) {
            Ok(client) => return client,
            Err(error) => assert!(Instant::now() < deadline, "sdc{}: {error}", sdc + 1),
        }
        std::thread::sleep(Duration::from_millis(50));
    }
}

/// Returns a sector's content after write `n` of its writer. The first byte identifies the writer.
fn sector(writer: usize, n: u64) -> Vec<u8> {
    let word = (writer as u64) << 56 | n;
    word.to_be_bytes().repeat(SECTOR / 8)
}

/// Returns the write number in each sector of a block, or a description of the corruption.
fn write_numbers(block: &[u8]) -> Result<Vec<u64>, String> {
    let number = |(writer, bytes): (usize, &[u8])| {
        let word = u64::from_be_bytes(bytes[..8].try_into().expect("eight bytes"));
        let n = word & (u64::MAX >> 8);
        let is_whole = bytes == sector(writer, n) || (word == 0 && bytes.iter().all(|byte| *byte == 0));
        if is_whole {
            Ok(n)
        } else {
            Err(format!("sector {writer} is torn or belongs to another writer: {:?}", &bytes[..16]))
        }
    };
    block.chunks(SECTOR).enumerate().map(number).collect()
}

#[test]
fn the_check_of_a_block_finds_what_is_torn_misplaced_or_lost() {
    let whole: Vec<_> = (0..WRITERS).flat_map(|writer| sector(writer, 7 + writer as u64)).collect();
    assert_eq!(write_numbers(&whole).expect("the block is intact")[3], 10);
    let mut torn = whole.clone();
    torn[SECTOR..SECTOR + 256].copy_from_slice(&sector(1, 99)[..256]);
    assert!(write_numbers(&torn).is_err());
    let mut misplaced = whole.clone();
    misplaced[..SECTOR].copy_from_slice(&sector(5, 9));
    assert!(write_numbers(&misplaced).is_err());
    // Simulate a lost update, as if a read-modify-write of the whole block had undone another client's write.
    let mut lost = whole;
    lost[2 * SECTOR..3 * SECTOR].copy_from_slice(&sector(2, 8));
    assert_ne!(write_numbers(&lost).expect("nothing is torn")[2], 9);
}

#[test]
fn concurrent_sector_writes_are_all_kept_and_a_read_only_mapping_cannot_write() {
    let cluster = Cluster::start_with("--mdm 1 --sds 3 --sdc 2");
    cluster.expect(0, "volume create shared --size 4MiB");
    cluster.expect(0, "volume map shared sdc1 --wait");
    cluster.expect(0, "volume map shared sdc2 --wait");
    let stop = AtomicBool::new(false);
    let written = std::thread::scope(|scope| {
        let write = |writer: usize| {
            let cluster = &cluster;
            let stop = &stop;
            move || {
                let mut disk = open(cluster, writer % 2, "shared");
                let mut n = 0;
                while !stop.load(Ordering::Relaxed) {
                    n += 1;
                    let at = (writer * SECTOR) as u64;
                    disk.write(at, &sector(writer, n), n % 7 == 0).unwrap_or_else(|error| panic!("write {n}: {error}"));
                    let mut block = vec![0; WRITERS * SECTOR];
                    disk.read(0, &mut block).unwrap_or_else(|error| panic!("read {n}: {error}"));
                    let seen =
                        write_numbers(&block).unwrap_or_else(|wrong| panic!("after write {n} of {writer}: {wrong}"));
                    assert_eq!(seen[writer], n, "a write of writer {writer} was undone");
                }
                n
            }
        };
        let writers: Vec<_> = (0..WRITERS).map(|writer| scope.spawn(write(writer))).collect();
        // Pause each process in turn, and so also the PG's primary, for longer than a failover takes.
        for process in ["sds1", "sds2", "sds3", "sdc2"] {
            std::thread::sleep(Duration::from_millis(500));
            cluster.signal(process, Signal::STOP);
            std::thread::sleep(Duration::from_millis(4_500));
            cluster.signal(process, Signal::CONT);
            let deadline = Instant::now() + TIMEOUT;
            while !cluster.run("status --check", &[]).status.success() {
                assert!(Instant::now() < deadline, "the cluster is healthy again after {process}");
                std::thread::sleep(Duration::from_millis(100));
            }
        }
        cluster.kill("sds1");
        std::thread::sleep(Duration::from_secs(2));
        stop.store(true, Ordering::Relaxed);
        writers.into_iter().map(|writer| writer.join().expect("no writer failed")).collect::<Vec<_>>()
    });
    println!("writes by writer: {written:?}");
    for sdc in [0, 1] {
        let mut block = vec![0; WRITERS * SECTOR];
        open(&cluster, sdc, "shared").read(0, &mut block).expect("the read succeeds");
        assert_eq!(write_numbers(&block).expect("whole"), written, "at sdc{}", sdc + 1);
    }

    let mut before = open(&cluster, 1, "shared");
    cluster.expect(0, "volume map shared sdc2 --access ro --wait");
    let refused = |disk: &mut NbdClient| matches!(disk.write(0, &[0; 4096], false), Err(NbdError::Request(EPERM)));
    assert!(refused(&mut before), "a connection opened before the change is read-only too");
    assert!(refused(&mut open(&cluster, 1, "shared")));
    let mut block = vec![0; WRITERS * SECTOR];
    open(&cluster, 1, "shared").read(0, &mut block).expect("reading is allowed");
    assert_eq!(write_numbers(&block).expect("whole"), written);
    open(&cluster, 0, "shared").write(0, &[0; SECTOR], false).expect("the other client can still write");
}
