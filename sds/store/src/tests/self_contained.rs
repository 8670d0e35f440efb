//! Devices with their metadata on the device: without `sds_local.db`, on another server, rolled back, growing, and
//! converted. The crash simulations run on such devices too.

use std::sync::atomic::{AtomicU64, Ordering};

use super::{random_crash_simulation::assert_bugs_detected, *};
use crate::device::{Fault, FaultEffect, FaultyDevice, OpKind, SECTORS};

fn copy(device: &MemoryDevice) -> Arc<MemoryDevice> {
    device.after_power_loss(|_| [true; SECTORS])
}

fn registered((device, meta): &(Arc<MemoryDevice>, Arc<MemoryMeta>)) -> Store {
    let (mut store, report) = Store::open(device.clone(), meta.clone(), CONFIG).unwrap();
    assert!(!report.reinitialized);
    store.mark_registered(DeviceId(12)).unwrap();
    store
}

fn put(store: &mut Store, index: u64, tag: u32) {
    store.apply(write(pg(0), chunk(index), u64::from(tag), run(0, 1, tag))).unwrap();
    settle(store);
}

fn tag_of(store: &mut Store, index: u64) -> u32 {
    tags(&read_now(store, chunk(index), range(0, 1)).unwrap().data)[0]
}

fn config(epoch: u64) -> PersistedConfig {
    let (generation, volatility, in_sync, replicas) = Default::default();
    PersistedConfig {
        generation,
        epoch: Epoch(epoch),
        primary: None,
        in_sync,
        replicas,
        volatility,
        served: false,
        coding: None,
    }
}

fn convert(store: &mut Store) {
    store.start_conversion().unwrap();
    poll_durable(store).unwrap();
    assert_eq!(store.metadata_location(), MetadataLocation::Device);
}

fn refusal(device: &Arc<MemoryDevice>, meta: &Arc<MemoryMeta>, config: StoreConfig) -> OpenError {
    let before = device.boundary();
    let survivor = copy(device);
    let error = Store::open(survivor.clone(), meta.clone(), config).map(drop).unwrap_err();
    let bytes = |device: &MemoryDevice| crate::device::read_blocking(device, 0, device.capacity() as usize).unwrap();
    assert!(device.boundary() == before && bytes(&survivor) == bytes(device), "the device is untouched");
    error
}

#[test]
fn the_device_alone_has_its_data_and_its_catalog() {
    let disk = formatted_self_contained(4);
    let mut store = registered(&disk);
    assert_eq!((store.stats().units_total, store.stats().units_available), (4, 4), "metadata is not counted as data");
    put(&mut store, 0, 5);
    let catalog = store.catalog().unwrap();
    catalog.replace(vec![9; 10_000]).unwrap();
    catalog.replace(b"full".to_vec()).unwrap();
    catalog.append(b" update".to_vec()).unwrap();
    close(store).unwrap();
    assert!(catalog.append(b"late".to_vec()).is_err() && catalog.read().is_none(), "the device is closed");
    let mut store = registered(&disk);
    put(&mut store, 1, 6);
    let (mut store, _) = Store::open(copy(&disk.0), MemoryMeta::new(), CONFIG).unwrap();
    assert_eq!([0, 1].map(|index| tag_of(&mut store, index)), [5, 6]);
    assert_eq!(store.catalog().unwrap().read().unwrap(), b"full update");
}

#[test]
fn a_catalog_without_room_makes_the_area_grow_and_does_not_fail_the_device() {
    let disk = formatted_self_contained(16);
    let mut store = registered(&disk);
    let catalog = store.catalog().unwrap();
    assert!(catalog.replace(vec![7; 1 << 20]).is_err());
    store.housekeeping();
    catalog.replace(vec![7; 1 << 20]).unwrap();
    let total = store.stats().units_total;
    put(&mut store, 0, 5);
    let (store, _) = Store::open(copy(&disk.0), MemoryMeta::new(), CONFIG).unwrap();
    assert!(total < 16 && store.stats().units_total == total && store.catalog().unwrap().read() == catalog.read());
}

#[test]
fn another_server_opens_the_device_only_to_adopt_it() {
    let disk = formatted_self_contained(4);
    put(&mut registered(&disk), 0, 5);
    let other = StoreConfig { sds: SdsId(8), ..CONFIG };
    let elsewhere = MemoryMeta::new();
    assert!(matches!(refusal(&disk.0, &elsewhere, other), OpenError::OtherServer { .. }));
    let (mut store, _) = Store::open(disk.0.clone(), elsewhere, StoreConfig { may_adopt: true, ..other }).unwrap();
    assert_eq!((tag_of(&mut store, 0), store.superblock().sds), (5, SdsId(8)));
    assert!(matches!(refusal(&disk.0, &disk.1, CONFIG), OpenError::OtherServer { .. }));
}

#[test]
fn the_progress_copy_or_the_mdm_reveals_a_device_that_was_rolled_back() {
    let disk = formatted_self_contained(4);
    let mut store = registered(&disk);
    put(&mut store, 0, 5);
    let earlier = copy(&disk.0);
    put(&mut store, 0, 6);
    store.record_journal_progress();
    let why = refusal(&earlier, &disk.1, CONFIG).to_string();
    assert!(why.contains("ends at group 1, but sds_local.db recorded group 2"), "{why}");
    let reported = StoreConfig { journal_groups: store.stats().durable_groups, ..CONFIG };
    assert!(refusal(&earlier, &MemoryMeta::new(), reported).to_string().contains("the MDM recorded"));
    let accepted = StoreConfig { if_incomplete: IfIncomplete::AcceptStale, ..CONFIG };
    drop(Store::open(earlier.clone(), disk.1.clone(), accepted).unwrap());
    let (mut store, _) = Store::open(earlier, disk.1, CONFIG).expect("the progress copy follows the accepted device");
    assert_eq!(tag_of(&mut store, 0), 5);
}

#[test]
fn a_data_part_that_is_older_than_the_journal_is_refused() {
    let disk = formatted_self_contained(4);
    let mut store = registered(&disk);
    let front = store.superblock().geometry.front_bytes() as usize;
    let earlier = copy(&disk.0);
    store.persist_configs(&[], Box::new(|result| result.unwrap()));
    put(&mut store, 0, 5);
    let journal = crate::device::read_blocking(disk.0.as_ref(), 0, front).unwrap();
    crate::device::run(earlier.as_ref(), crate::device::Op::Write { offset: 0, data: vec![journal.freeze()] }).unwrap();
    let why = refusal(&earlier, &MemoryMeta::new(), CONFIG).to_string();
    assert!(why.contains("the metadata on the device is older than the device's journal"), "{why}");
}

#[test]
fn a_device_whose_metadata_is_gone_can_be_reinitialized() {
    for disk in [formatted_self_contained(4), formatted(4)] {
        let mut store = registered(&disk);
        put(&mut store, 0, 5);
        convert(&mut store);
        let start = store.superblock().geometry.front_bytes();
        [1, 2, 129, 130].into_iter().for_each(|block| disk.0.corrupt(start + block * 4096));
        assert!(matches!(refusal(&disk.0, &disk.1, CONFIG), OpenError::Incomplete { .. }));
        let (mut store, report) = Store::open(disk.0.clone(), disk.1.clone(), REINITIALIZING).unwrap();
        assert!(report.reinitialized && store.stats().chunks == 0);
        put(&mut store, 1, 6);
        close(store).unwrap();
        assert_eq!(tag_of(&mut Store::open(disk.0, disk.1, CONFIG).unwrap().0, 1), 6);
    }
}

#[test]
fn a_converted_device_needs_no_server_database_and_leaves_only_its_progress_copy_there() {
    let disk = formatted(40);
    let mut store = registered(&disk);
    (0..30).for_each(|index| put(&mut store, index, index as u32 + 1));
    close(store).unwrap();
    let mut store = registered(&disk);
    assert!(store.metadata_location() == MetadataLocation::Server && store.catalog().is_none());
    convert(&mut store);
    assert_eq!((store.stats().units_total, store.stats().units_available), (39, 9));
    for meta in [MemoryMeta::new(), disk.1.clone()] {
        let (mut store, _) = Store::open(copy(&disk.0), meta, CONFIG).unwrap();
        assert!((0..30).all(|index| tag_of(&mut store, index) == index as u32 + 1));
        assert_eq!(store.stats().units_available, 9);
    }
    let rows = |table| disk.1.rows(FORMAT.uuid, table).unwrap().len();
    assert_eq!([Table::Chunks, Table::Index, Table::Devices, Table::Notes].map(rows), [0, 0, 0, 1]);
}

#[test]
fn a_full_device_is_not_converted() {
    let disk = formatted(2);
    let mut store = registered(&disk);
    (0..2).for_each(|index| put(&mut store, index, index as u32 + 1));
    assert!(matches!(store.start_conversion(), Err(ConversionError::NoRoom { free: 0, .. })));
    assert_eq!(store.metadata_location(), MetadataLocation::Server);
}

#[test]
fn a_full_file_system_refuses_the_conversion_and_does_not_fail_the_device() {
    let (device, meta) = formatted(4);
    let device = FaultyDevice::new(device);
    let (mut store, _) = Store::open(device.clone(), meta, CONFIG).unwrap();
    put(&mut store, 0, 5);
    poll_durable(&mut store).unwrap();
    let within = Some(store.superblock().geometry.front_bytes()..store.superblock().geometry.unit_offset(0));
    device.inject(Fault { kind: OpKind::Allocate, within, after: 0, effect: FaultEffect::Error });
    assert!(matches!(store.start_conversion(), Err(ConversionError::NoRoom { .. })));
    assert!(store.poison().is_none() && store.check_conversion().is_err());
    convert(&mut store);
}

#[test]
fn rows_without_data_grow_the_area_until_the_device_is_full_and_can_then_be_removed() {
    let disk = formatted_self_contained(1);
    let mut store = registered(&disk);
    let tombstone = |store: &mut Store, index| {
        let mut write = write(pg(0), chunk(index), index + 1, run(0, 1, 0));
        write.origin.low_water = OperationId(index);
        let ticket = store.apply(write);
        if index % 64 == 0 {
            settle(store);
            store.checkpoint.request();
        }
        ticket
    };
    let refused = (0..10_000).find(|index| tombstone(&mut store, *index).is_err()).expect("the area has a limit");
    assert!(refused > 2000 && store.stats().units_total == 0 && store.poison().is_none(), "{refused}");
    settle(&mut store);
    store.trim_volume(pg(0), chunk(0).vtree).unwrap();
    settle(&mut store);
    tombstone(&mut store, refused).unwrap();
    close(store).unwrap();
    assert_eq!(Store::open(disk.0, MemoryMeta::new(), CONFIG).unwrap().0.stats().chunks, 1);
}

/// Converts a device one commit at a time while writes, checkpoints and configurations continue, and opens what a power
/// cut leaves after each step.
fn convert_with_power_cuts(phase: u64) {
    let disk = formatted(40);
    let mut store = registered(&disk);
    (0..20).for_each(|index| store.apply(write(pg(0), chunk(index), index + 1, run(0, 100, 1))).map(drop).unwrap());
    close(store).unwrap();
    let mut store = registered(&disk);
    disk.1.set_manual(true);
    store.start_conversion().unwrap();
    let mut expected = [1; 20];
    let durable = Arc::new(AtomicU64::new(0));
    let mut steps_after = 0;
    for step in 100..400_u64 {
        if (step + phase).is_multiple_of(4) {
            let durable = Arc::clone(&durable);
            store.persist_configs(&[(pg(0), config(step))], Box::new(move |_| durable.store(step, Ordering::Relaxed)));
        }
        if step.is_multiple_of(7) {
            expected[step as usize % 20] = step as u32;
            put(&mut store, step % 20, step as u32);
            store.checkpoint.request();
        }
        disk.1.step();
        poll_durable(&mut store).unwrap();
        // The gaps between batches let the conversion end.
        if store.metadata_location() == (MetadataLocation::Converting { percent: 99 }) && step.is_multiple_of(16) {
            while disk.1.step() {}
            store.housekeeping();
        }
        let image = disk.0.after_power_loss(|_| [false; SECTORS]);
        let (mut found, report) = Store::open(image, disk.1.after_power_loss(0), CONFIG).unwrap();
        assert!((0..20).all(|index| tag_of(&mut found, index) == expected[index as usize]), "step {step}");
        assert!(report.configs.first().map_or(0, |(_, config)| config.epoch.0) >= durable.load(Ordering::Relaxed));
        if store.metadata_location() == MetadataLocation::Device {
            assert!(report.superblock.self_contained);
            steps_after += 1;
            if steps_after == 10 {
                return;
            }
        }
    }
    panic!("the conversion does not end");
}

#[test]
fn a_power_cut_at_any_step_of_a_conversion_loses_nothing() {
    convert_with_power_cuts(0);
    assert_bugs_detected(4, &[Bug::CopyWithoutMirror], convert_with_power_cuts);
}

/// Submits a batch while the last rows are being copied, and another one as soon as they are.
fn commit_around_the_end_of_a_conversion(_: u64) {
    let disk = formatted(4);
    let mut store = registered(&disk);
    disk.1.set_manual(true);
    store.start_conversion().unwrap();
    disk.1.step();
    store.persist_configs(&[(pg(0), config(1))], Box::new(drop));
    disk.1.step();
    poll_durable(&mut store).unwrap();
    store.persist_configs(&[(pg(0), config(2))], Box::new(drop));
    while disk.1.step() {}
    store.housekeeping();
    let (_, report) = Store::open(copy(&disk.0), MemoryMeta::new(), CONFIG).unwrap();
    assert_eq!(report.configs, [(pg(0), config(2))]);
}

#[test]
fn batches_keep_their_order_across_the_end_of_a_conversion() {
    commit_around_the_end_of_a_conversion(0);
    assert_bugs_detected(1, &[Bug::SwitchWithBatchInFlight], commit_around_the_end_of_a_conversion);
}
