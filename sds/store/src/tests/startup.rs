//! Devices that open and format refuse and leave untouched, and the state that a restart recovers.

use tempfile::TempDir;

use super::*;
use crate::device::{self, AlignedBuffer, Device, FileConfig, Op};

fn open(device: &Arc<MemoryDevice>, meta: &Arc<MemoryMeta>) -> Result<(Store, OpenReport), OpenError> {
    Store::open(device.clone(), meta.clone(), CONFIG)
}

fn superblock_bytes(device: &MemoryDevice) -> Vec<u8> {
    device::read_blocking(device, 0, 4096).unwrap().to_vec()
}

#[test]
fn a_device_of_another_cluster_is_refused_and_untouched() {
    let (device, meta) = formatted(4);
    let before = superblock_bytes(&device);
    let other = StoreConfig { cluster: ClusterId::from_bytes([9; 16]), ..CONFIG };
    let error = Store::open(device.clone(), meta.clone(), other).map(drop).unwrap_err();
    assert!(matches!(error, OpenError::OtherCluster { found: CLUSTER, .. }), "{error}");
    let error = Store::format(device.as_ref(), geometry(4), meta.as_ref(), &FORMAT).unwrap_err();
    assert!(matches!(error, OpenError::AlreadyFormatted { cluster: CLUSTER }), "{error}");
    assert_eq!(superblock_bytes(&device), before);
}

#[test]
fn a_device_of_another_server_is_refused_and_untouched_unless_it_is_known_here() {
    let (device, meta) = formatted(4);
    let before = superblock_bytes(&device);
    let other = StoreConfig { sds: SdsId(8), ..CONFIG };
    let error = Store::open(device.clone(), MemoryMeta::new(), other).map(drop).unwrap_err();
    let expected = (SdsId(7), SdsId(8));
    assert!(matches!(error, OpenError::OtherServer { found, expected: ours } if (found, ours) == expected), "{error}");
    assert_eq!(superblock_bytes(&device), before);
    // The server was recreated under another id, but its database has a row for the device.
    assert!(!Store::open(device, meta, other).unwrap().1.reinitialized);
}

#[test]
fn a_blank_or_small_device_is_refused() {
    let meta = MemoryMeta::new();
    let error = Store::open(MemoryDevice::new(64 << 20), meta.clone(), CONFIG).map(drop).unwrap_err();
    assert!(matches!(error, OpenError::NotFormatted), "{error}");
    let error = Store::open(MemoryDevice::new(4096), meta.clone(), CONFIG).map(drop).unwrap_err();
    assert!(matches!(error, OpenError::TooSmall { bytes: 4096, .. }), "{error}");
    let small = MemoryDevice::new(30 << 20);
    let error = Store::format(small.as_ref(), geometry(100), meta.as_ref(), &FORMAT).unwrap_err();
    assert!(matches!(error, OpenError::TooSmall { .. }), "{error}");
    assert!(matches!(Geometry::for_size(1 << 20, 0), Err(OpenError::TooSmall { .. })));
}

#[test]
fn one_damaged_superblock_copy_is_survived_two_are_not() {
    let (device, meta) = formatted(4);
    drop(open(&device, &meta).unwrap());
    device.corrupt(100);
    let (store, report) = open(&device, &meta).unwrap();
    assert_eq!(report.superblock.incarnation, Incarnation(2), "from the other copy");
    drop(store);
    device.corrupt(100);
    device.corrupt(geometry(4).front_bytes() + 40);
    let before = superblock_bytes(&device);
    let error = open(&device, &meta).map(drop).unwrap_err();
    assert!(matches!(error, OpenError::Damaged { .. }), "{error}");
    assert_eq!(superblock_bytes(&device), before);
}

#[test]
fn a_newer_format_is_refused() {
    let (device, meta) = formatted(4);
    let mut block = superblock_bytes(&device);
    block[8..12].copy_from_slice(&99_u32.to_le_bytes());
    block[12..16].fill(0);
    let crc = crc32c::crc32c(&block);
    block[12..16].copy_from_slice(&crc.to_le_bytes());
    device::run(device.as_ref(), Op::WriteDurable { offset: 0, data: AlignedBuffer::padded(&block) }).unwrap();
    let error = open(&device, &meta).map(drop).unwrap_err();
    assert!(matches!(error, OpenError::NewerFormat { found: 99, known: 5 }), "{error}");
}

/// Creates a test device that has registered and holds one block, and its metadata database.
fn in_use() -> (Arc<MemoryDevice>, Arc<MemoryMeta>) {
    let (device, meta) = formatted(4);
    let (mut store, _) = open(&device, &meta).unwrap();
    store.mark_registered(DeviceId(12)).unwrap();
    store.apply(write(pg(0), chunk(0), 1, run(0, 1, 5))).unwrap();
    settle(&mut store);
    (device, meta)
}

/// Returns the message of the expected `OpenError::Incomplete`.
fn incomplete(opened: Result<(Store, OpenReport), OpenError>) -> String {
    match opened.map(drop).unwrap_err() {
        OpenError::Incomplete { superblock, what } if superblock.uuid == FORMAT.uuid => what,
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_registered_device_is_refused_untouched_until_its_local_database_returns() {
    let (device, meta) = in_use();
    let before = superblock_bytes(&device);
    let elsewhere = MemoryMeta::new();
    for _attempt in 0..2 {
        let why = incomplete(open(&device, &elsewhere));
        assert!(why.contains("has no record of device 12") && why.contains("mounted"), "{why}");
    }
    assert_eq!(superblock_bytes(&device), before);
    assert!(
        elsewhere.rows(FORMAT.uuid, Table::Devices).unwrap().is_empty(),
        "nothing is written to the wrong database"
    );
    let (mut store, report) = open(&device, &meta).unwrap();
    assert!(!report.reinitialized);
    assert_eq!(tags(&read_now(&mut store, chunk(0), range(0, 1)).unwrap().data), [5]);
}

#[test]
fn an_incomplete_device_is_reinitialized_if_allowed() {
    let (device, meta) = in_use();
    let (mut store, report) = Store::open(device.clone(), MemoryMeta::new(), REINITIALIZING).unwrap();
    assert!(report.reinitialized && report.pgs.is_empty());
    assert_eq!(report.superblock.device, DeviceId(12), "the device keeps its identity");
    assert_eq!(report.superblock.incarnation, Incarnation(2));
    assert_eq!(store.chunk(chunk(0)), None);
    store.mark_registered(DeviceId(12)).unwrap();
    store.apply(write(pg(0), chunk(0), 1, run(0, 1, 6))).unwrap();
    settle(&mut store);
    drop(store);
    // The metadata database from before the reinitialisation returns. Its store generation is outdated, so the device
    // must be refused.
    let why = incomplete(open(&device, &meta));
    assert!(why.contains("has generation 1 of device 12, but its superblock has 2"), "{why}");
    let (store, report) = Store::open(device, meta, REINITIALIZING).unwrap();
    assert!(report.reinitialized);
    assert_eq!((store.chunk(chunk(0)), report.superblock.generation), (None, 3));
}

#[test]
fn files_of_an_earlier_incarnation_are_refused_on_every_attempt() {
    let (device, meta) = in_use();
    let known = StoreConfig { registered: Incarnation(2), ..CONFIG };
    for _attempt in 0..3 {
        let why = incomplete(Store::open(device.clone(), meta.clone(), known));
        assert!(why.contains("from incarnation 1, but device 12 last registered incarnation 2"), "{why}");
    }
    let emptying = StoreConfig { registered: Incarnation(2), ..REINITIALIZING };
    let (_, report) = Store::open(device.clone(), meta.clone(), emptying).unwrap();
    assert!(
        report.reinitialized && report.superblock.incarnation == Incarnation(3),
        "the incarnation exceeds every registered one"
    );
    // A device opens if its incarnation is the last one that the MDM registered, or a later one that never registered.
    for registered in [3, 4, 4] {
        Store::open(device.clone(), meta.clone(), StoreConfig { registered: Incarnation(registered), ..CONFIG })
            .unwrap();
    }
}

#[test]
fn a_loss_is_reported_until_the_mdm_knows_it() {
    let (device, _) = in_use();
    let meta = MemoryMeta::new();
    drop(Store::open(device.clone(), meta.clone(), REINITIALIZING).unwrap());
    for _crash_before_registering in 0..2 {
        let (_, report) = open(&device, &meta).unwrap();
        assert!(report.reinitialized, "the loss is still reported after a reopen");
    }
    let (mut store, _) = open(&device, &meta).unwrap();
    store.mark_registered(DeviceId(12)).unwrap();
    drop(store);
    assert!(!open(&device, &meta).unwrap().1.reinitialized);
}

#[test]
fn a_device_that_has_never_registered_has_nothing_to_lose() {
    let (device, _) = formatted(4);
    assert!(open(&device, &MemoryMeta::new()).unwrap().1.reinitialized);
}

#[test]
fn a_corrupt_journal_group_in_the_middle_is_refused() {
    let (device, meta) = formatted(4);
    let (mut store, _) = open(&device, &meta).unwrap();
    store.mark_registered(DeviceId(12)).unwrap();
    for sequence in 1..=3 {
        store.apply(write(pg(0), chunk(0), sequence, run(0, 1, 5))).unwrap();
        settle(&mut store);
    }
    drop(store);
    // Each journal group takes two blocks. Corrupt the payload of the second group.
    device.corrupt(geometry(4).journal_offset() + 8192 + 1000);
    let what = incomplete(open(&device, &meta));
    assert!(what.contains("the journal is corrupt: group 2 "), "{what}");
}

#[test]
fn a_restart_brings_back_versions_ids_and_watermarks() {
    let directory = TempDir::new().unwrap();
    let files = FileConfig::default_layout(&directory.path().join("device"));
    let meta = || LocalDb::open(&directory.path().join("sds_local.db"), &["verified_tokens"]).unwrap();
    Store::format_files(&files, 64 << 20, false, meta().as_ref(), &FORMAT).unwrap();
    for clean in [false, true, false] {
        let (mut store, report) = Store::open_files(&files, meta(), CONFIG).unwrap();
        let highest = report.pgs.first().map_or(0, |pg| pg.highest.sequence.0);
        let busy = Store::open_files(&files, MemoryMeta::new(), CONFIG).map(drop).unwrap_err();
        assert!(matches!(busy, OpenError::Busy { .. }), "{busy}");
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            if highest > 0 {
                let data = store.read(chunk(1), BlockRange::WHOLE).await.unwrap();
                assert_eq!(tags(&data.data)[..2], [highest as u32 - 1, highest as u32]);
                assert_eq!(data.version, Some(version(highest)));
                assert_eq!(
                    store.find_operation(pg(0), CLIENT, OperationId(highest)),
                    Some((version(highest), chunk(1)))
                );
                assert_eq!(store.watermark(pg(0)).unwrap().0, Sequence(highest - 3));
            }
            let mut last = Ticket(0);
            for run in [run(0, 256, highest as u32 + 4), run(1, 1, highest as u32 + 5)] {
                let sequence = u64::from(u32::from_le_bytes(run.data.as_ref().unwrap()[..4].try_into().unwrap()));
                last = store.apply(write(pg(0), chunk(1), sequence, run)).unwrap();
            }
            while store.durable().await.unwrap().last().unwrap().through < last {}
            if clean {
                store.close().await.unwrap();
            }
        });
    }
    let again = Store::format_files(&files, 64 << 20, false, meta().as_ref(), &FORMAT).unwrap_err();
    assert!(matches!(again, OpenError::AlreadyFormatted { cluster: CLUSTER }), "{again}");
    std::fs::remove_file(directory.path().join("device.journal")).unwrap();
    let error = Store::open_files(&files, meta(), CONFIG).map(drop).unwrap_err();
    assert!(error.to_string().ends_with("device.journal"), "{error}");
    assert!(meta().rows(FORMAT.uuid, Table::Chunks).unwrap().len() == 1);
    assert_eq!(MemoryDevice::new(1).data_file_offset(), None);
}

#[test]
fn files_behind_the_mdm_record_are_refused_untouched() {
    let (device, meta) = in_use();
    let (mut store, _) = open(&device, &meta).unwrap();
    let older = (device.after_power_loss(|_| std::array::from_fn(|_| true)), meta.after_power_loss(usize::MAX));
    store.apply(write(pg(0), chunk(0), 2, run(0, 1, 6))).unwrap();
    settle(&mut store);
    let journal_groups = store.stats().durable_groups;
    drop(store);
    let reported = StoreConfig { journal_groups, ..CONFIG };
    drop(Store::open(device, meta, reported).unwrap());

    let (device, meta) = older;
    let before = superblock_bytes(&device);
    let why = incomplete(Store::open(device.clone(), meta.clone(), reported));
    assert!(why.contains("files are outdated") && why.contains("the MDM recorded group"), "{why}");
    assert!(superblock_bytes(&device) == before, "untouched");

    let as_it_is = StoreConfig { registered: Incarnation(40), if_incomplete: IfIncomplete::AcceptStale, ..reported };
    let (mut store, report) = Store::open(device, meta, as_it_is).unwrap();
    assert!(
        !report.reinitialized && report.superblock.incarnation == Incarnation(41),
        "the incarnation exceeds every registered one"
    );
    assert_eq!(tags(&read_now(&mut store, chunk(0), range(0, 1)).unwrap().data), [5]);
}

#[test]
fn new_checksums_raise_the_format_of_any_layout_and_old_blocks_stay_readable() {
    for (device, meta) in [formatted(4), formatted_self_contained(4)] {
        let (mut store, _) = open(&device, &meta).unwrap();
        store.apply(write(pg(0), chunk(0), 1, run(0, 1, 5))).unwrap();
        settle(&mut store);
        let before = *store.superblock();
        store.allow_xxh3().unwrap();
        assert_eq!(superblock_bytes(&device)[8], 5);
        let Run { blocks, data, .. } = run(1, 1, 6);
        let checksums = ChecksumKind::Xxh3.of_blocks(data.as_ref().unwrap());
        store.apply(write(pg(0), chunk(0), 2, Run { blocks, data, checksums })).unwrap();
        settle(&mut store);
        drop(store);
        let (mut store, OpenReport { superblock, .. }) = open(&device, &meta).unwrap();
        let Superblock { sequence, incarnation, .. } = superblock;
        assert_eq!(superblock, Superblock { sequence, incarnation, checksum: ChecksumKind::Xxh3, ..before });
        checkpoint(&mut store);
        assert_eq!(tags(&read_now(&mut store, chunk(0), range(0, 2)).unwrap().data), [5, 6]);
    }
}
