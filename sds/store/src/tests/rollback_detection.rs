//! If a device is older than its `sds_local.db`, or the reverse, the device is refused and both are left untouched.
//! `random_crash_simulation` and `power_loss_sweep` show that a crash never triggers this check.

use super::*;
use crate::device::{self, AlignedBuffer, Op, SECTORS};

type Disk = (Arc<MemoryDevice>, Arc<MemoryMeta>);

fn copy((device, meta): &Disk) -> Disk {
    (device.after_power_loss(|_| [true; SECTORS]), meta.after_power_loss(0))
}

fn refusal(device: &Arc<MemoryDevice>, meta: &Arc<MemoryMeta>) -> String {
    let before = device::read_blocking(device.as_ref(), 0, 4096).unwrap();
    let error = Store::open(device.clone(), meta.clone(), CONFIG).map(drop).unwrap_err().to_string();
    assert_eq!(device::read_blocking(device.as_ref(), 0, 4096).unwrap(), before, "the device is untouched");
    error
}

/// Returns a device's state before and after its last writes. With `checkpointed`, the later state is fully
/// checkpointed.
fn earlier_and_now(checkpointed: bool) -> [Disk; 2] {
    let disk = formatted(4);
    let (mut store, _) = Store::open(disk.0.clone(), disk.1.clone(), CONFIG).unwrap();
    store.mark_registered(DeviceId(12)).unwrap();
    store.apply(write(pg(0), chunk(0), 1, run(0, 1, 5))).unwrap();
    settle(&mut store);
    store.record_journal_progress();
    let earlier = copy(&disk);
    store.apply(write(pg(0), chunk(0), 2, run(0, 1, 6))).unwrap();
    settle(&mut store);
    if checkpointed {
        close(store).unwrap();
    } else {
        store.record_journal_progress();
        store.apply(write(pg(0), chunk(0), 3, run(0, 1, 7))).unwrap();
        settle(&mut store);
    }
    [earlier, disk]
}

#[test]
fn a_device_that_is_older_than_its_local_database_is_refused() {
    for checkpointed in [false, true] {
        let [earlier, now] = earlier_and_now(checkpointed);
        let why = refusal(&earlier.0, &now.1);
        assert!(why.contains("ends at group 1, but sds_local.db recorded group 2"), "{why}");
        for (device, meta) in [earlier, now] {
            Store::open(device, meta, CONFIG).expect("a matching device and database open");
        }
    }
}

#[test]
fn a_local_database_that_is_older_than_its_device_is_refused() {
    let [earlier, now] = earlier_and_now(false);
    let why = refusal(&now.0, &earlier.1);
    assert!(why.contains("ends at batch 1 for this device, but the journal recorded batch 2"), "{why}");
}

#[test]
fn the_progress_record_detects_the_rollback() {
    let [earlier, now] = earlier_and_now(false);
    let forgotten = Batch::of(vec![(Table::Notes, Vec::new(), None)]);
    now.1.commit(FORMAT.uuid, forgotten, Box::new(|result| result.unwrap()));
    // With its progress record deleted, the device looks like one from a release without rollback detection: journal
    // group 1 precedes the first metadata batch, so its batch count is 0.
    let (mut store, _) =
        Store::open(earlier.0, now.1, CONFIG).expect("without a progress record the rollback is not detected");
    assert_eq!(tags(&read_now(&mut store, chunk(0), range(0, 1)).unwrap().data), [5]);
}

#[test]
fn parts_that_are_more_than_one_step_apart_do_not_belong_together() {
    let (device, meta) = formatted(4);
    let open = || Store::open(device.clone(), meta.clone(), CONFIG);
    open().unwrap().0.mark_registered(DeviceId(12)).unwrap();
    let second = geometry(4).front_bytes();
    let of = |at| device::read_blocking(device.as_ref(), at, 4096).unwrap();
    for (at, older) in [(0, "journal"), (second, "data")] {
        drop(open().unwrap());
        let put = |block: &[u8]| {
            device::run(device.as_ref(), Op::WriteDurable { offset: at, data: AlignedBuffer::padded(block) }).unwrap()
        };
        let before = of(at);
        drop(open().unwrap());
        let between = of(at);
        put(&before);
        drop(open().expect("a power cut may leave the copies one step apart"));
        drop(open().unwrap());
        let now = of(at);
        put(&between);
        let why = refusal(&device, &meta);
        assert!(why.contains(&format!("the {older} part is older")), "{why}");
        put(&now);
    }
    drop(open().unwrap());
}
