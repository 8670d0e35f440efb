//! Creates the files of a new device, or prepares its raw disk.

use std::{
    fs::{File, OpenOptions},
    io::{self, Seek as _, SeekFrom, Write as _},
    os::unix::fs::OpenOptionsExt as _,
    path::{Path, PathBuf},
};

use rustix::fs::{FallocateFlags, fallocate};

use super::{FileConfig, detect_thin_provisioning, file::lock, raw_disk_claim::ClaimedDisk};

/// The size of each write that zero-fills the journal region.
const FILL_BYTES: usize = 1 << 20;

pub(super) fn create_files(
    config: &FileConfig,
    is_block: bool,
    front_bytes: u64,
    total_bytes: u64,
    preallocate: bool,
    created: &mut Vec<PathBuf>,
) -> io::Result<()> {
    let fresh = |path: &Path, created: &mut Vec<PathBuf>| {
        let file = OpenOptions::new().read(true).write(true).create_new(true).mode(0o600).open(path)?;
        created.push(path.to_owned());
        lock(&file)?;
        detect_thin_provisioning::set_nocow(&file);
        io::Result::Ok(file)
    };
    let _claim = is_block.then(|| ClaimedDisk::claim(&config.path)).transpose()?;
    let mut data = if is_block {
        OpenOptions::new().read(true).write(true).open(&config.path)?
    } else {
        fresh(&config.path, created)?
    };
    let split = if config.journal_path.is_some() { front_bytes } else { 0 };
    if !is_block {
        data.set_len(total_bytes - split)?;
        if preallocate {
            fallocate(&data, FallocateFlags::empty(), 0, total_bytes - split)?;
        }
    }
    match &config.journal_path {
        Some(path) => {
            let mut front = fresh(path, created)?;
            zero_fill(&mut front, front_bytes)?;
        }
        None => {
            data.seek(SeekFrom::Start(0))?;
            zero_fill(&mut data, front_bytes)?;
        }
    }
    data.sync_all()?;
    // Sync the directories, so that the new file names are durable too.
    for path in created.iter() {
        let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
        File::open(parent)?.sync_all()?;
    }
    Ok(())
}

fn zero_fill(file: &mut File, bytes: u64) -> io::Result<()> {
    let zeros = vec![0; FILL_BYTES];
    let mut left = bytes;
    while left > 0 {
        let piece = left.min(FILL_BYTES as u64);
        file.write_all(&zeros[..piece as usize])?;
        left -= piece;
    }
    file.sync_all()
}
