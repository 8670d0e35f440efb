//! A transparent huge page for each disk thread, as a bounce buffer for direct IO.
//!
//! A megabyte of ordinary memory is up to 256 scattered pages. The kernel pins each and gives each its own segment of
//! the request, so one write can fill a virtio disk's whole ring, and all other IO waits behind it. In a huge page the
//! same write is one segment, which saves more than the copy costs.

#![expect(unsafe_code, reason = "the allocator cannot be asked for a huge page")]

use std::{
    cell::{LazyCell, RefCell},
    fs, ptr, slice,
};

/// The size of a huge page where pages are 4 KiB.
pub(super) const HUGE_PAGE_BYTES: usize = 2 << 20;
/// Twice the page, so that an aligned one fits. The rest is never touched, and takes no memory.
const MAPPED_BYTES: usize = 2 * HUGE_PAGE_BYTES;
/// The kernel's settings for transparent huge pages.
const SETTINGS: &str = "/sys/kernel/mm/transparent_hugepage";

thread_local! {
    static PAGE: LazyCell<RefCell<Option<HugePage>>> = LazyCell::new(|| RefCell::new(HugePage::map()));
}

/// Calls `body` with the first `length` bytes of this thread's huge page, which hold whatever was there last. Passes
/// `None` if they do not fit, or the kernel provides no such pages.
pub(super) fn with_huge_page<T>(length: usize, body: impl FnOnce(Option<&mut [u8]>) -> T) -> T {
    PAGE.with(|page| body(page.borrow_mut().as_mut().and_then(|page| page.bytes().get_mut(..length))))
}

/// An anonymous mapping of [`MAPPED_BYTES`].
struct HugePage(*mut u8);

impl HugePage {
    fn map() -> Option<Self> {
        let setting = |name| fs::read_to_string(format!("{SETTINGS}/{name}")).ok();
        if setting("enabled")?.contains("[never]") || setting("hpage_pmd_size")?.trim().parse() != Ok(HUGE_PAGE_BYTES) {
            return None;
        }
        let access = libc::PROT_READ | libc::PROT_WRITE;
        let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS;
        // SAFETY: a new anonymous mapping at an address of the kernel's choice overlaps no existing memory.
        let start = unsafe { libc::mmap(ptr::null_mut(), MAPPED_BYTES, access, flags, -1, 0) };
        let mut page = (start != libc::MAP_FAILED).then(|| Self(start.cast()))?;
        // SAFETY: the range is within the mapping, and this advice does not change its contents.
        let advised = unsafe { libc::madvise(page.bytes().as_mut_ptr().cast(), HUGE_PAGE_BYTES, libc::MADV_HUGEPAGE) };
        (advised == 0).then_some(page)
    }

    fn bytes(&mut self) -> &mut [u8] {
        let padding = self.0.addr().wrapping_neg() % HUGE_PAGE_BYTES;
        // SAFETY: the range is within the mapping, which starts as zeros and is reachable only through `self`.
        unsafe { slice::from_raw_parts_mut(self.0.add(padding), HUGE_PAGE_BYTES) }
    }
}

impl Drop for HugePage {
    fn drop(&mut self) {
        // SAFETY: this is the whole mapping, and no borrow of it outlives `self`.
        unsafe { libc::munmap(self.0.cast(), MAPPED_BYTES) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_thread_has_its_own_aligned_page_and_a_larger_request_gets_none() {
        let address = || with_huge_page(HUGE_PAGE_BYTES, |page| page.map(|page| page.as_ptr().addr()));
        let Some(own) = pflex_testing::found_or_skip(address(), "the kernel provides no huge pages") else { return };
        assert!(own.is_multiple_of(HUGE_PAGE_BYTES));
        assert_eq!(address(), Some(own));
        assert_ne!(std::thread::spawn(address).join().unwrap(), Some(own));
        assert!(with_huge_page(HUGE_PAGE_BYTES + 1, |page| page.is_none()));
    }
}
