//! Test doubles for a block device, and the conformance suite that every implementation passes.

#[cfg(test)]
pub mod conformance;
pub(super) mod faulty_device;
pub(super) mod memory_device;

/// Returns how much of a file is in the page cache.
#[cfg(test)]
pub(super) fn cached_bytes(path: &std::path::Path) -> usize {
    let mut fincore = std::process::Command::new("fincore");
    let output = fincore.args(["--bytes", "--noheadings", "--output=RES"]).arg(path).output().expect("fincore runs");
    String::from_utf8_lossy(&output.stdout).trim().parse().expect("fincore prints a number")
}
