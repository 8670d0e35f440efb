//! Many direct writes with one system call, through Linux AIO.
//!
//! Not `io_uring`: its writes outlive a killed process, and could land after the next one has opened the device. A
//! process that exits waits for its AIO before its files, and so their locks, are released.

#![expect(unsafe_code, reason = "no library wraps these system calls")]

use std::{
    cell::{LazyCell, RefCell},
    fs::File,
    io,
    os::{fd::AsRawFd as _, unix::fs::FileExt as _},
    ptr,
};

/// Maximum writes in flight for one thread. Each context counts this against the host's `fs.aio-max-nr` of 65,536.
pub(super) const DEPTH: usize = 64;
const IOCB_CMD_PWRITE: u16 = 1;

thread_local! {
    static CONTEXT: LazyCell<RefCell<Option<Context>>> = LazyCell::new(|| RefCell::new(Context::new()));
}

/// Returns whether the kernel drops a range from the page cache when an asynchronous direct write to it completes.
/// On a raw disk it does not, and a concurrent buffered read could leave the old bytes there.
pub(super) fn is_coherent(file: &File) -> bool {
    /// ext4, XFS and btrfs.
    const FILE_SYSTEMS: [u32; 3] = [0xef53, 0x5846_5342, 0x9123_683e];
    file.metadata().is_ok_and(|metadata| metadata.is_file())
        && rustix::fs::fstatfs(file).is_ok_and(|found| FILE_SYSTEMS.contains(&(found.f_type as u32)))
}

/// Returns whether this thread can run writes concurrently. A kernel or a sandbox may lack AIO.
pub(super) fn is_available() -> bool {
    CONTEXT.with(|context| context.borrow().is_some())
}

/// Writes each of at most [`DEPTH`] buffers at its offset, and waits for all of them.
pub(super) fn write_all(file: &File, writes: &[(u64, &[u8])]) -> io::Result<()> {
    let written = CONTEXT.with(|context| context.borrow().as_ref().map(|context| context.write(file, writes)));
    let written = written.unwrap_or_else(|| vec![0; writes.len()]);
    writes.iter().zip(written).try_for_each(|((offset, bytes), written)| {
        let written = usize::try_from(written).map_err(|_| io::Error::from_raw_os_error(-written as i32))?;
        // What was not submitted or was cut short goes alone, which fails with the real error if there is one.
        file.write_all_at(&bytes[written..], offset + written as u64)
    })
}

/// `struct iocb` of linux/aio_abi.h.
#[repr(C)]
#[derive(Default)]
struct Request {
    data: u64,
    key_and_flags: u64,
    opcode: u16,
    priority: i16,
    descriptor: u32,
    buffer: u64,
    bytes: u64,
    offset: u64,
    unused: [u64; 2],
}

/// `struct io_event` of linux/aio_abi.h.
#[repr(C)]
#[derive(Clone, Copy, Default)]
struct Event {
    data: u64,
    request: u64,
    result: i64,
    unused: i64,
}

/// An AIO context. It has no requests between calls.
struct Context(libc::c_ulong);

impl Context {
    fn new() -> Option<Self> {
        let mut id: libc::c_ulong = 0;
        // SAFETY: the kernel writes only to `id`.
        (unsafe { libc::syscall(libc::SYS_io_setup, DEPTH, &raw mut id) } == 0).then(|| Self(id))
    }

    /// Returns for each write its number of bytes or its negated error number, and 0 if it was not submitted.
    fn write(&self, file: &File, writes: &[(u64, &[u8])]) -> Vec<i64> {
        let request = |(index, (offset, bytes)): (u64, &(u64, &[u8]))| Request {
            data: index,
            opcode: IOCB_CMD_PWRITE,
            descriptor: file.as_raw_fd().cast_unsigned(),
            buffer: bytes.as_ptr().expose_provenance() as u64,
            bytes: bytes.len() as u64,
            offset: *offset,
            ..Request::default()
        };
        let mut requests: Vec<_> = (0..).zip(writes).take(DEPTH).map(request).collect();
        let pointers: Vec<_> = requests.iter_mut().map(ptr::from_mut).collect();
        // SAFETY: the requests and their buffers are borrowed until the loop below has reaped all that were submitted.
        let submitted = unsafe { libc::syscall(libc::SYS_io_submit, self.0, pointers.len(), pointers.as_ptr()) };
        let mut running = usize::try_from(submitted).unwrap_or(0);
        let mut results = vec![0; writes.len()];
        let mut events = [Event::default(); DEPTH];
        while running > 0 {
            let forever = ptr::null::<libc::timespec>();
            // SAFETY: `events` has room for `running` events.
            let reaped = unsafe {
                libc::syscall(libc::SYS_io_getevents, self.0, running, running, events.as_mut_ptr(), forever)
            };
            let Ok(reaped) = usize::try_from(reaped) else {
                let error = io::Error::last_os_error();
                if error.kind() != io::ErrorKind::Interrupted {
                    // Returning would free buffers that the disk has yet to read.
                    tracing::error!(%error, "cannot wait for disk writes; aborting the process");
                    std::process::abort();
                }
                continue;
            };
            events[..reaped].iter().for_each(|event| results[event.data as usize] = event.result);
            running -= reaped;
        }
        results
    }
}

impl Drop for Context {
    fn drop(&mut self) {
        // SAFETY: the call takes no pointer.
        unsafe { libc::syscall(libc::SYS_io_destroy, self.0) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_buffer_lands_at_its_offset() {
        if pflex_testing::skip_if(!is_available(), "the kernel refuses AIO") {
            return;
        }
        let file = tempfile::NamedTempFile::new().unwrap();
        let results = Context::new().unwrap().write(file.as_file(), &[(4, b"ef"), (0, b"abcd")]);
        assert_eq!(results, [2, 4]);
        assert_eq!(std::fs::read(&file).unwrap(), b"abcdef");
    }

    #[test]
    fn only_regular_files_of_known_file_systems_are_coherent() {
        let directory = tempfile::tempdir().unwrap();
        for path in [directory.path(), "/dev/zero".as_ref(), "/proc/version".as_ref()] {
            assert!(!is_coherent(&File::open(path).unwrap()), "{path:?}");
        }
    }

    #[test]
    fn a_write_that_is_refused_or_fails_is_an_error() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let error = |file: &File, writes: &[(u64, &[u8])]| write_all(file, writes).unwrap_err().raw_os_error();
        assert_eq!(error(&File::open(&file).unwrap(), &[(0, b"a")]), Some(libc::EBADF));
        assert_eq!(error(file.as_file(), &[(0, b"a"), (u64::MAX, b"b")]), Some(libc::EINVAL));
        assert_eq!(error(&File::options().write(true).open("/dev/full").unwrap(), &[(0, b"a")]), Some(libc::ENOSPC));
    }
}
