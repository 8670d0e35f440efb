//! Searches a process's memory or a directory's files for bytes, both raw and in hexadecimal.
//!
//! Reading another process's memory needs ptrace permission, which a test has for its own children unless the host
//! forbids it. In that case the search panics instead of reporting no match.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::FileExt as _,
    path::Path,
};

/// How many bytes are read at a time when a test searches process memory or a file for a secret.
const READ_SIZE: usize = 1 << 20;

/// Returns the forms, raw and hexadecimal, in which a test searches memory or files for `bytes`.
pub(crate) fn encodings(bytes: &[u8]) -> Vec<Vec<u8>> {
    let lower: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
    vec![bytes.to_vec(), lower.to_uppercase().into_bytes(), lower.into_bytes()]
}

/// Whether one of the byte strings in `forms`, such as the encodings of a key, is in the process's memory.
pub(crate) fn in_memory(pid: u32, forms: &[Vec<u8>]) -> bool {
    let memory = File::open(format!("/proc/{pid}/mem")).expect("permission to read a child's memory");
    let maps = fs::read_to_string(format!("/proc/{pid}/maps")).expect("the process is running");
    let mut searched = 0_u64;
    let mut found = false;
    for line in maps.lines().filter(|line| line.split(' ').nth(1).is_some_and(|rights| rights.starts_with('r'))) {
        let (start, end) = line.split(' ').next().and_then(|range| range.split_once('-')).expect("a range");
        let address = |word| u64::from_str_radix(word, 16).expect("hexadecimal");
        let start = address(start);
        let end = address(end);
        // Ignore read errors: the process's memory map also lists kernel pages, which cannot be read.
        let mut read = |at, buffer: &mut [u8]| memory.read_at(buffer, at).unwrap_or(0);
        let (bytes, here) = scan_range(start, end, forms, &mut read);
        searched += bytes;
        found |= here;
    }
    assert!(searched > READ_SIZE as u64, "only {searched} bytes of process {pid} could be read");
    found
}

/// Whether one of `forms` is in a file below `dir`. The scan is retried if a file vanishes during it.
pub(crate) fn in_files(dir: &Path, forms: &[Vec<u8>]) -> bool {
    let mut scans = (0..100).map(|_| scan_dir(dir, forms));
    scans.find_map(Result::ok).expect("files vanished during each of 100 scans")
}

fn scan_dir(dir: &Path, forms: &[Vec<u8>]) -> io::Result<bool> {
    let mut found = false;
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        found |= match entry.file_type()? {
            kind if kind.is_dir() => scan_dir(&entry.path(), forms)?,
            kind if kind.is_file() => {
                let file = File::open(entry.path())?;
                let length = file.metadata()?.len();
                let mut read = |at, buffer: &mut [u8]| file.read_at(buffer, at).expect("the file is readable");
                scan_range(0, length, forms, &mut read).1
            }
            // Sockets and symlinks have no content to search.
            _ => false,
        };
    }
    Ok(found)
}

/// Searches from `start` to `end`, and returns the bytes read and whether anything matched. Reads overlap, so that a
/// match across a boundary is found.
fn scan_range(start: u64, end: u64, forms: &[Vec<u8>], read: &mut impl FnMut(u64, &mut [u8]) -> usize) -> (u64, bool) {
    let longest = forms.iter().map(Vec::len).max().unwrap_or(0);
    let mut buffer = vec![0; longest + READ_SIZE];
    let mut at = start;
    let mut kept = 0;
    let mut searched = 0;
    let mut found = false;
    while at < end {
        let length = usize::try_from(end - at).map_or(READ_SIZE, |left| left.min(READ_SIZE));
        let got = read(at, &mut buffer[kept..kept + length]);
        if got == 0 {
            break;
        }
        let there = kept + got;
        found |= contains(&buffer[..there], forms);
        at += got as u64;
        searched += got as u64;
        kept = there.min(longest);
        buffer.copy_within(there - kept..there, 0);
    }
    (searched, found)
}

fn contains(haystack: &[u8], forms: &[Vec<u8>]) -> bool {
    forms.iter().any(|form| memchr::memmem::find(haystack, form).is_some())
}
