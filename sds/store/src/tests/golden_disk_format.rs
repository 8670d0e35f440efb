//! The on-disk format of devices without layers stays byte-identical to the first release, so that old and new builds
//! can open each other's devices. Only bytes that the first release ignores differ. The checksums were taken at commit c8eaa07.

use super::{journal_content::as_earlier_release, *};
use crate::device;

/// CRC32C of all bytes of the device, and of its metadata rows.
fn sums(device: &Arc<MemoryDevice>, meta: &Arc<MemoryMeta>) -> (u32, u32) {
    let mut rows = 0;
    for table in Table::ALL {
        for (key, row) in meta.rows(FORMAT.uuid, table).unwrap() {
            rows = crc32c::crc32c_append(crc32c::crc32c_append(rows, &key), &row);
        }
    }
    let bytes =
        device::read_blocking(as_earlier_release(device, geometry(6)).as_ref(), 0, geometry(6).total_bytes() as usize)
            .unwrap();
    (crc32c::crc32c(&bytes), rows)
}

#[test]
fn devices_without_layers_keep_the_original_format() {
    let (device, meta) = formatted(6);
    let (mut store, _) = Store::open(device.clone(), meta.clone(), CONFIG).unwrap();
    store.mark_registered(DeviceId(12)).unwrap();
    let changes = [(0, 0, 1), (0, 40, 20), (1, 0, 256), (2, 7, 3), (1, 30, 2), (0, 41, 5), (2, 0, 256), (3, 0, 16)];
    for (sequence, (index, first, count)) in (1..).zip(changes) {
        let tag = if sequence == 6 || sequence == 7 { 0 } else { sequence as u32 };
        store.apply(write(pg(index as u32 % 2), chunk(index), sequence, run(first, count, tag))).unwrap();
        settle(&mut store);
    }
    store.mark_unsynced(pg(0), chunk(4)).unwrap();
    store.write_blocks(pg(0), chunk(4), vec![run(0, 2, 8), run(9, 1, 0)]).unwrap();
    store.set_version(pg(0), chunk(4), Some(version(9))).unwrap();
    let operations = vec![Operation { client: CLIENT, id: OperationId(1), version: version(1), chunk: chunk(0) }];
    let runs = vec![run(0, 1, 77)];
    store.fix_chunk(Fix { pg: pg(0), chunk: chunk(0), version: Some(version(3)), runs, operations }).unwrap();
    settle(&mut store);
    assert_eq!(sums(&device, &meta), (3_985_131_295, 3_237_399_476), "journal and superblock");
    close(store).unwrap();
    assert_eq!(sums(&device, &meta), (1_244_478_648, 403_964_718), "data area and rows");
}
