//! The formats of NVMe over TCP, after the NVMe base, NVM command set and TCP transport specifications. All numbers are
//! little-endian.

pub(super) mod chap;
pub mod command;
pub(super) mod identify;
pub(super) mod io_command;
pub(super) mod log_pages;
pub mod pdu;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
#[cfg(test)]
mod tests;

/// The most commands that a queue holds.
pub(super) const QUEUE_ENTRIES: u16 = 128;
/// The most IO queues of a controller.
pub(super) const MAX_IO_QUEUES: u16 = 32;
/// The most data of one command.
pub const MAX_TRANSFER: usize = 1 << 20;
/// The most data that may come with a command. A larger write waits for an R2T, and so for its memory.
pub const MAX_IN_CAPSULE: usize = 16 << 10;
/// The size of a logical block. It matches NBD's default, so that a partition table works with both.
pub(super) const BLOCK: u64 = 512;

/// Reads a field of a structure whose length the caller has checked.
fn field<const N: usize>(bytes: &[u8], at: usize) -> [u8; N] {
    let mut field = [0; N];
    field.copy_from_slice(&bytes[at..at + N]);
    field
}

fn u16_at(bytes: &[u8], at: usize) -> u16 {
    u16::from_le_bytes(field(bytes, at))
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(field(bytes, at))
}

fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(field(bytes, at))
}

fn put(bytes: &mut [u8], at: usize, value: impl AsRef<[u8]>) {
    let value = value.as_ref();
    bytes[at..at + value.len()].copy_from_slice(value);
}

/// Fills a text field, which is padded with spaces.
fn put_text(bytes: &mut [u8], at: usize, length: usize, text: &str) {
    put(bytes, at, format!("{text:length$.length$}"));
}
