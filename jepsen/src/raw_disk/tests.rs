//! The simulated disk, as a process sees it through the kernel.

use std::os::unix::fs::FileExt as _;

use rand::SeedableRng as _;
use rand_chacha::ChaCha8Rng;

use super::*;

const BYTES: usize = SECTOR as usize;

/// Returns a disk in `dir` and its block device, or `None` if this machine or user cannot create one.
fn create(dir: &Path) -> Option<(RawDisk, File)> {
    if pflex_testing::skip_for(unavailable()) {
        return None;
    }
    let disk = RawDisk::create(dir, "disk", 16 << 20).unwrap();
    let file = File::options().read(true).write(true).open(disk.path()).unwrap();
    // Readahead would meet the neighbours of a sector.
    rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::Random).unwrap();
    Some((disk, file))
}

fn first_byte(file: &File, sector: u64) -> Option<u8> {
    let mut data = [0; BYTES];
    file.read_exact_at(&mut data, sector * SECTOR).ok().map(|()| data[0])
}

#[test]
fn a_bad_sector_fails_until_it_is_written() {
    let dir = tempfile::tempdir().unwrap();
    let Some((disk, file)) = create(dir.path()) else { return };
    disk.drive.spoil(5 * SECTOR);
    disk.drop_page_cache().unwrap();
    assert_eq!([4, 5, 6, 5].map(|sector| first_byte(&file, sector)), [Some(0), None, Some(0), None]);
    file.write_all_at(&[7; BYTES], 5 * SECTOR).unwrap();
    disk.drop_page_cache().unwrap();
    assert_eq!(first_byte(&file, 5), Some(7));
}

#[test]
fn a_power_cut_tears_the_write_that_is_being_flushed_and_loses_the_page_cache() {
    let dir = tempfile::tempdir().unwrap();
    let Some((disk, file)) = create(dir.path()) else { return };
    file.write_all_at(&vec![1; 65 * BYTES], 0).and_then(|()| file.sync_data()).unwrap();
    disk.drive.hold_next_flush();
    let (lost, kept) = thread::scope(|scope| {
        let write = scope.spawn(|| file.write_all_at(&vec![2; 64 * BYTES], 0).and_then(|()| file.sync_data()));
        while !disk.drive.is_holding() && !write.is_finished() {
            thread::sleep(POLL_INTERVAL);
        }
        let torn = disk.drive.power_off(&mut ChaCha8Rng::seed_from_u64(1)).unwrap();
        write.join().unwrap().unwrap_err();
        torn
    });
    file.write_all_at(&[3; BYTES], 64 * SECTOR).unwrap();
    disk.drop_page_cache().unwrap();
    disk.drive.power_on();
    let count = |byte| (0..65).filter(|sector| first_byte(&file, *sector) == Some(byte)).count();
    assert!(lost > 0 && kept > 0, "{lost} sectors lost, {kept} kept");
    assert_eq!([1, 2, 3].map(count), [65 - kept, kept, 0]);
    File::open(disk.path()).unwrap().sync_data().unwrap();
}
