//! Growing a device that is in service, with a power cut at each of its IOs.

use std::sync::{
    Mutex,
    atomic::{AtomicU64, Ordering::Relaxed},
};

use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;

use super::{power_loss_sweep::Survival, *};
use crate::device::{Completion, DeviceError, DiskLayout, Label, Op, OpKind, SECTORS};

const MIB: u64 = 1 << 20;
const UNITS: u32 = 12;
const ADDED: u32 = 9;
const CHUNKS: u64 = 4;

/// What a power cut leaves: the content and the size.
type Image = (Arc<MemoryDevice>, u64);

/// The first `size` bytes of a simulated device. The size of a file is durable only after a sync.
struct Disk {
    memory: Arc<MemoryDevice>,
    is_raw: bool,
    size: AtomicU64,
    capacity: AtomicU64,
    durable_size: AtomicU64,
    /// While this is set, it collects the images of a power cut during each operation.
    images: Mutex<Option<Vec<Image>>>,
}

impl Disk {
    fn new((memory, size): Image, is_raw: bool) -> Arc<Self> {
        let [size, capacity, durable_size] = [size; 3].map(AtomicU64::new);
        Arc::new(Self { memory, is_raw, size, capacity, durable_size, images: Mutex::default() })
    }

    fn image(&self, survival: Survival) -> Image {
        let mut random = ChaCha8Rng::seed_from_u64(self.memory.boundary());
        let size = if self.is_raw { &self.size } else { &self.durable_size };
        (self.memory.after_power_loss(|page| survival.keeps(page, &mut random)), size.load(Relaxed))
    }
}

impl Device for Disk {
    fn capacity(&self) -> u64 {
        self.capacity.load(Relaxed)
    }

    fn update_capacity(&self) -> Result<(), DeviceError> {
        self.capacity.store(self.size.load(Relaxed), Relaxed);
        Ok(())
    }

    fn disk_layout(&self) -> Option<DiskLayout> {
        self.is_raw.then_some(DiskLayout { sector_bytes: 512, is_mapped: false })
    }

    fn submit(&self, op: Op, done: Completion) {
        let kind = op.kind();
        let (offset, length) = op.extent();
        assert!(offset + length <= self.capacity(), "{kind:?} beyond the end");
        let is_cut = self.images.lock().unwrap().is_some();
        self.memory.set_manual(is_cut);
        self.memory.submit(op, done);
        if is_cut {
            self.images.lock().unwrap().as_mut().unwrap().extend(Survival::ALL.map(|survival| self.image(survival)));
            self.memory.step(&mut ChaCha8Rng::seed_from_u64(0));
        }
        if kind == OpKind::Sync {
            self.durable_size.store(self.size.load(Relaxed), Relaxed);
        }
    }
}

fn put(store: &mut Store, index: u64) {
    store.apply(write(pg(0), chunk(index), index + 1, run(0, WHOLE, index as u32 + 1))).unwrap();
    settle(store);
}

fn assert_has(store: &mut Store, chunks: u64) {
    for index in 0..chunks {
        let found = tags(&read_now(store, chunk(index), range(0, WHOLE)).unwrap().data);
        assert_eq!(found, [index as u32 + 1; WHOLE as usize]);
    }
}

/// Returns a store with data in its data area and in its journal, on a disk that has just grown.
fn on_grown_disk(layout: Layout, is_raw: bool) -> (Store, Arc<Disk>, Arc<MemoryMeta>) {
    let metadata_units = if layout == Layout::Device { meta::location::initial_units(UNITS) } else { 0 };
    let geometry = Geometry { metadata_units, ..geometry(UNITS) };
    let size = geometry.total_bytes() + if is_raw { Label::TAIL_BYTES } else { 0 };
    let disk = Disk::new((MemoryDevice::new(1 << 30), size), is_raw);
    let meta = MemoryMeta::new();
    Store::format(disk.as_ref(), geometry, meta.as_ref(), &FORMAT).unwrap();
    let (mut store, _) = Store::open(disk.clone(), meta.clone(), CONFIG).unwrap();
    store.mark_registered(DeviceId(12)).unwrap();
    (0..CHUNKS / 2).for_each(|index| put(&mut store, index));
    checkpoint(&mut store);
    (CHUNKS / 2..CHUNKS).for_each(|index| put(&mut store, index));
    if layout == Layout::Converting {
        store.start_conversion().unwrap();
    }
    disk.size.fetch_add(u64::from(ADDED) * MIB, Relaxed);
    (store, disk, meta)
}

fn cut_power_while_growing(layout: Layout, is_raw: bool) {
    let (mut store, disk, meta) = on_grown_disk(layout, is_raw);
    let before = store.superblock().geometry;
    let meta_image = meta.after_power_loss(0);
    *disk.images.lock().unwrap() = Some(Vec::new());
    store.grow(u64::MAX).unwrap();
    let after = store.superblock().geometry;
    let images = disk.images.lock().unwrap().take().unwrap();
    assert_eq!(after.total_bytes(), before.total_bytes() + u64::from(ADDED) * MIB);
    let mut outcomes = [0, 0];
    for image in images {
        let survivor = Disk::new(image, is_raw);
        let (mut store, report) = Store::open(survivor.clone(), meta_image.after_power_loss(0), CONFIG).unwrap();
        outcomes[[before, after].iter().position(|known| *known == report.superblock.geometry).unwrap()] += 1;
        survivor.size.store(disk.size.load(Relaxed), Relaxed);
        store.grow(u64::MAX).unwrap();
        assert_eq!((store.superblock().geometry, store.stats().units_total), (after, UNITS + ADDED));
        assert_has(&mut store, CHUNKS);
    }
    assert!(outcomes.iter().all(|count| *count > 0), "{outcomes:?}");
}

#[test]
fn a_power_cut_while_growing_leaves_the_old_or_the_new_size() {
    for (layout, is_raw) in [Layout::Server, Layout::Device].into_iter().flat_map(|it| [(it, false), (it, true)]) {
        cut_power_while_growing(layout, is_raw);
    }
}

#[test]
#[should_panic(expected = "Shrunk")]
fn power_cuts_detect_a_file_size_that_was_not_synced() {
    INJECTED_BUG.set(Some(Bug::GrowBeforeSync));
    cut_power_while_growing(Layout::Server, false);
}

#[test]
fn all_the_added_space_holds_data_and_none_of_it_overwrites_metadata_or_the_label() {
    for layout in [Layout::Server, Layout::Device, Layout::Converting] {
        let (mut store, disk, meta) = on_grown_disk(layout, true);
        let before = store.stats();
        store.grow(u64::MAX).unwrap();
        assert!(store.stats().units_available > before.units_available, "{layout:?}");
        let mut chunks = CHUNKS;
        while store.stats().units_available > 0 {
            put(&mut store, chunks);
            checkpoint(&mut store);
            chunks += 1;
        }
        assert!(chunks == u64::from(store.stats().units_total) && chunks > u64::from(UNITS), "{layout:?}: {chunks}");
        assert_eq!(store.superblock().self_contained, layout != Layout::Server);
        let last_sector = crate::device::read_blocking(disk.as_ref(), disk.capacity() - 512, 512).unwrap();
        assert!(last_sector.starts_with(b"EFI PART"));
        let image = (disk.memory.after_power_loss(|_| [false; SECTORS]), disk.capacity());
        let (mut store, _) = Store::open(Disk::new(image, true), meta.after_power_loss(0), CONFIG).unwrap();
        assert_has(&mut store, chunks);
    }
}

#[test]
fn a_device_grows_only_to_the_limit_and_never_shrinks() {
    let (mut store, disk, _) = on_grown_disk(Layout::Device, false);
    let size = store.superblock().geometry.total_bytes();
    for (limit, added) in [(0, 0), (size + MIB - 1, 0), (size + 2 * MIB, 2), (size, 2)] {
        store.grow(limit).unwrap();
        assert_eq!(store.stats().units_total, UNITS + added);
    }
    disk.size.store(size, Relaxed);
    assert!(matches!(store.grow(u64::MAX), Err(OpenError::Shrunk { .. })) && store.poison().is_some());
}

#[test]
fn a_grown_device_can_be_reinitialized() {
    let (mut store, disk, meta) = on_grown_disk(Layout::Device, false);
    store.grow(u64::MAX).unwrap();
    close(store).unwrap();
    let outdated = StoreConfig { registered: Incarnation(9), ..REINITIALIZING };
    let (mut store, report) = Store::open(disk, meta, outdated).unwrap();
    assert!(report.reinitialized && store.stats().units_total >= UNITS + ADDED);
    put(&mut store, 0);
    assert_has(&mut store, 1);
}
