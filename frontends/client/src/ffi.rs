//! The C boundary: the functions of `include/pflex.h`, which documents them.
//!
//! All unsafe code of the library is here. "The contract" in the SAFETY lines is the header's: a pointer is null, or
//! valid for its type and count during the call; a handle came from this library and is not closed; the buffer of a
//! submitted read stays valid until its event is returned. No reference to the caller's memory outlives a call, and no
//! panic leaves one.

#![allow(unsafe_code, reason = "C passes raw pointers")]

use std::{
    cell::RefCell,
    ffi::{CStr, CString, OsStr, c_char, c_int, c_void},
    mem,
    os::unix::ffi::OsStrExt as _,
    panic::{AssertUnwindSafe, catch_unwind},
    path::Path,
    ptr::{self, NonNull},
    slice,
    time::Duration,
};

use bytes::Bytes;
use pflex_sdc::block::{ByteRange, Durability, Payload, ZeroOptions};

use crate::{Client, Completion, Error, MAX_DEPTH, Request, request::check_length};

const ABI_VERSION: u32 = 1 << 16;

const READ: u32 = 1;
const WRITE: u32 = 2;
const FLUSH: u32 = 3;
const TRIM: u32 = 4;
const WRITE_ZEROES: u32 = 5;

const FUA: u32 = 1;
const NO_HOLE: u32 = 2;
const SUBMIT_MORE: u32 = 1;

type Volume = crate::Volume<Tag>;

/// What is kept of a submitted request until its completion event is returned to the caller.
struct Tag {
    user_data: u64,
    buffer_address: usize,
}

// `pflex.h` lets any thread use a handle. The compiler cannot check that through a raw pointer, so this asserts it.
const fn is_thread_safe<T: Send + Sync>() {}
const _: () = is_thread_safe::<(Client, Volume)>();

#[repr(C)]
struct RawInfo {
    size: u64,
    alignment: u32,
    read_only: u32,
}

#[repr(C)]
struct RawRequest {
    operation: u32,
    flags: u32,
    offset: u64,
    length: u64,
    buffer: *mut c_void,
    user_data: u64,
}

#[repr(C)]
struct RawEvent {
    user_data: u64,
    result: i32,
    reserved: u32,
}

thread_local! {
    static LAST_ERROR: RefCell<CString> = RefCell::default();
}

#[unsafe(no_mangle)]
const extern "C" fn pflex_abi_version() -> u32 {
    ABI_VERSION
}

#[unsafe(no_mangle)]
extern "C" fn pflex_last_error() -> *const c_char {
    LAST_ERROR.try_with(|text| text.borrow().as_ptr()).unwrap_or(c"".as_ptr())
}

#[unsafe(no_mangle)]
unsafe extern "C" fn pflex_connect(config_path: *const c_char, timeout_ms: c_int, client: *mut *mut Client) -> c_int {
    catch_errors(|| {
        let result = required(client, "client")?;
        // SAFETY: not null, and a C string by the contract.
        let path = unsafe { CStr::from_ptr(required(config_path, "config_path")?.as_ptr()) };
        ignore_sigpipe();
        let connecting = {
            let _inherited_by_new_threads = BlockedSignals::all();
            Client::start(Path::new(OsStr::from_bytes(path.to_bytes())))?
        };
        let client = Box::new(connecting.wait(timeout(timeout_ms))?);
        // SAFETY: not null, and writable by the contract.
        unsafe { result.write(Box::into_raw(client)) };
        Ok(0)
    })
}

#[unsafe(no_mangle)]
unsafe extern "C" fn pflex_disconnect(client: *mut Client) -> c_int {
    catch_errors(|| {
        // SAFETY: null or a live handle, by the contract.
        match unsafe { client.as_ref() }.map(Client::open_volumes) {
            None => {}
            // SAFETY: it came from `Box::into_raw`, and by the contract nobody uses it any more.
            Some(0) => drop(unsafe { Box::from_raw(client) }),
            Some(open) => {
                return Err(Error::new(
                    libc::EBUSY,
                    format!("cannot disconnect while volumes are open ({open}); close them first"),
                ));
            }
        }
        Ok(0)
    })
}

#[unsafe(no_mangle)]
unsafe extern "C" fn pflex_open(client: Option<&Client>, name: *const c_char, volume: *mut *mut Volume) -> c_int {
    catch_errors(|| {
        let client = client.ok_or_else(|| null("client"))?;
        let result = required(volume, "volume")?;
        // SAFETY: not null, and a C string by the contract.
        let name = unsafe { CStr::from_ptr(required(name, "name")?.as_ptr()) };
        let volume = Box::new(client.open(&name.to_string_lossy())?);
        // SAFETY: not null, and writable by the contract.
        unsafe { result.write(Box::into_raw(volume)) };
        Ok(0)
    })
}

#[unsafe(no_mangle)]
extern "C" fn pflex_close(volume: Option<Box<Volume>>) -> c_int {
    catch_errors(|| {
        drop(volume);
        Ok(0)
    })
}

#[unsafe(no_mangle)]
unsafe extern "C" fn pflex_get_info(volume: Option<&Volume>, info: *mut RawInfo) -> c_int {
    on_volume(volume, |volume| {
        let result = required(info, "info")?;
        let info = volume.info();
        let info = RawInfo { size: info.size.0, alignment: info.minimum_block, read_only: info.read_only.into() };
        // SAFETY: not null, and writable by the contract.
        unsafe { result.write(info) };
        Ok(0)
    })
}

#[unsafe(no_mangle)]
unsafe extern "C" fn pflex_read(volume: Option<&Volume>, buffer: *mut c_void, length: usize, offset: u64) -> c_int {
    // SAFETY: the buffer is null or writable for `length` bytes, by the contract.
    unsafe { RawRequest { buffer, ..RawRequest::new(READ, length as u64, offset, 0) }.execute(volume) }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn pflex_write(
    volume: Option<&Volume>,
    buffer: *const c_void,
    length: usize,
    offset: u64,
    flags: u32,
) -> c_int {
    let request = RawRequest { buffer: buffer.cast_mut(), ..RawRequest::new(WRITE, length as u64, offset, flags) };
    // SAFETY: the buffer is null or readable for `length` bytes, by the contract.
    unsafe { request.execute(volume) }
}

#[unsafe(no_mangle)]
extern "C" fn pflex_flush(volume: Option<&Volume>) -> c_int {
    // SAFETY: the buffer is null.
    unsafe { RawRequest::new(FLUSH, 0, 0, 0).execute(volume) }
}

#[unsafe(no_mangle)]
extern "C" fn pflex_trim(volume: Option<&Volume>, length: u64, offset: u64, flags: u32) -> c_int {
    // SAFETY: the buffer is null.
    unsafe { RawRequest::new(TRIM, length, offset, flags).execute(volume) }
}

#[unsafe(no_mangle)]
extern "C" fn pflex_write_zeroes(volume: Option<&Volume>, length: u64, offset: u64, flags: u32) -> c_int {
    // SAFETY: the buffer is null.
    unsafe { RawRequest::new(WRITE_ZEROES, length, offset, flags).execute(volume) }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn pflex_submit(
    volume: Option<&Volume>,
    requests: *const RawRequest,
    count: c_int,
    flags: u32,
) -> c_int {
    on_volume(volume, |volume| {
        check_flags(flags, SUBMIT_MORE)?;
        let requests = match usize::try_from(count)
            .map_err(|_| Error::invalid("the application passed a negative request count to pflex_submit"))?
        {
            0 => &[],
            // SAFETY: not null, and `count` requests by the contract.
            count => unsafe { slice::from_raw_parts(required(requests, "requests")?.as_ptr(), count) },
        };
        let mut started = 0;
        let outcome = requests.iter().try_for_each(|raw| {
            let tag = Tag { user_data: raw.user_data, buffer_address: raw.buffer.expose_provenance() };
            // SAFETY: the buffer is null or valid for the request's length, by the contract.
            volume.submit(unsafe { raw.parse() }?, tag).map(|()| started += 1)
        });
        if flags & SUBMIT_MORE == 0 {
            volume.send();
        }
        if started > 0 { Ok(started) } else { outcome.map(|()| 0) }
    })
}

#[unsafe(no_mangle)]
unsafe extern "C" fn pflex_poll(
    volume: Option<&Volume>,
    events: *mut RawEvent,
    min: c_int,
    max: c_int,
    timeout_ms: c_int,
) -> c_int {
    on_volume(volume, |volume| {
        let events = required(events, "events")?;
        if !(0..=max.min(MAX_DEPTH as c_int)).contains(&min) {
            return Err(Error::invalid(format!(
                "cannot poll for events: min must be between 0 and max ({max}) and at most {MAX_DEPTH}, got {min}"
            )));
        }
        let completions = volume.poll(min as usize, max as usize, timeout(timeout_ms));
        let count = completions.len();
        for (index, Completion { tag, outcome, .. }) in completions.into_iter().enumerate() {
            let buffer = ptr::with_exposed_provenance_mut(tag.buffer_address);
            // SAFETY: the payload is that of the tag's request, whose buffer is valid until now by the contract.
            let result = outcome.map(|payload| unsafe { deliver(payload, buffer) }).map_or_else(set_last_error, |()| 0);
            // SAFETY: there are at most `max` completions, and room for `max` events by the contract.
            unsafe { events.add(index).write(RawEvent { user_data: tag.user_data, result, reserved: 0 }) };
        }
        Ok(count as c_int)
    })
}

impl RawRequest {
    const fn new(operation: u32, length: u64, offset: u64, flags: u32) -> Self {
        Self { operation, flags, offset, length, buffer: ptr::null_mut(), user_data: 0 }
    }

    /// # Safety
    /// The buffer is null, or for `length` bytes readable (a write) or writable (a read).
    unsafe fn execute(&self, volume: Option<&Volume>) -> c_int {
        on_volume(volume, |volume| {
            // SAFETY: the caller's promise, and the payload is that of this request.
            unsafe { deliver(volume.execute(self.parse()?)?, self.buffer.cast()) };
            Ok(0)
        })
    }

    /// Copies the data of a write. A connection may still hold it after a retry elsewhere has completed the request, so
    /// it cannot be borrowed.
    ///
    /// # Safety
    /// The buffer of a write is null or readable for `length` bytes.
    unsafe fn parse(&self) -> Result<Request, Error> {
        let range = ByteRange::new(self.offset, self.length);
        let durability = if self.flags & FUA == 0 { Durability::Policy } else { Durability::Stable };
        let buffer =
            || if self.length == 0 { Ok(NonNull::dangling()) } else { required(self.buffer.cast::<u8>(), "buffer") };
        let (request, allowed_flags) = match self.operation {
            READ => (buffer().map(|_| Request::Read(range))?, 0),
            WRITE => {
                // SAFETY: not null, of a bounded length, and readable by the caller's promise.
                let data = unsafe { slice::from_raw_parts(buffer()?.as_ptr(), check_length(self.length)?) };
                (Request::Write(range.offset, Bytes::copy_from_slice(data), durability), FUA)
            }
            FLUSH => (Request::Flush, 0),
            TRIM => (Request::Trim(range, durability), FUA),
            WRITE_ZEROES => {
                let options =
                    ZeroOptions { durability, keep_provisioned: self.flags & NO_HOLE != 0, only_if_fast: false };
                (Request::WriteZeroes(range, options), FUA | NO_HOLE)
            }
            other => {
                return Err(Error::invalid(format!("the application passed unknown opcode {other} to pflex_submit")));
            }
        };
        check_flags(self.flags, allowed_flags).map(|()| request)
    }
}

/// Copies what was read to the caller, whose buffer may be uninitialised.
///
/// # Safety
/// `buffer` is writable for the payload's length. That holds for the buffer of the payload's request: see
/// [`Request::execute`].
unsafe fn deliver(payload: Payload, mut buffer: *mut u8) {
    for piece in payload.pieces().filter(|piece| !piece.is_empty()) {
        // SAFETY: the pieces together have the payload's length, and are in the library's own memory.
        unsafe {
            buffer.copy_from_nonoverlapping(piece.as_ptr(), piece.len());
            buffer = buffer.add(piece.len());
        }
    }
}

/// Turns a failure or a panic into a negative errno.
fn catch_errors(call: impl FnOnce() -> Result<c_int, Error>) -> c_int {
    catch_unwind(AssertUnwindSafe(call)).unwrap_or_else(|_panic| Err(Error::panicked())).unwrap_or_else(set_last_error)
}

fn on_volume(volume: Option<&Volume>, call: impl FnOnce(&Volume) -> Result<c_int, Error>) -> c_int {
    catch_errors(|| call(volume.ok_or_else(|| null("volume"))?))
}

fn set_last_error(error: Error) -> c_int {
    let text = CString::new(error.to_string().replace('\0', " ")).unwrap_or_default();
    // Storing the thread-local error text fails only in a thread that is exiting.
    let _ = LAST_ERROR.try_with(|last| last.replace(text));
    -error.errno()
}

fn required<T>(pointer: *const T, name: &str) -> Result<NonNull<T>, Error> {
    NonNull::new(pointer.cast_mut()).ok_or_else(|| null(name))
}

fn null(name: &str) -> Error {
    Error::invalid(format!("the application passed NULL to libpflex as `{name}`"))
}

fn check_flags(flags: u32, allowed: u32) -> Result<(), Error> {
    match flags & !allowed {
        0 => Ok(()),
        unknown => Err(Error::invalid(format!(
            "the application passed flags {unknown:#x}, which this operation does not take"
        ))),
    }
}

fn timeout(milliseconds: c_int) -> Option<Duration> {
    u64::try_from(milliseconds).ok().map(Duration::from_millis)
}

/// `writev` to a server that has died raises SIGPIPE, which ends a C program by default. Masking it would cost two
/// system calls for each request. Unlike `SIG_IGN`, a handler is not passed on to programs that the application starts.
fn ignore_sigpipe() {
    const extern "C" fn ignore(_signal: c_int) {}
    // SAFETY: zeros are a valid `sigaction`, the pointers are to a local or null, and the handler does nothing.
    unsafe {
        let mut action: libc::sigaction = mem::zeroed();
        if libc::sigaction(libc::SIGPIPE, ptr::null(), &raw mut action) == 0 && action.sa_sigaction == libc::SIG_DFL {
            action.sa_sigaction = ignore as extern "C" fn(c_int) as usize;
            action.sa_flags = libc::SA_RESTART;
            libc::sigaction(libc::SIGPIPE, &raw const action, ptr::null_mut());
        }
    }
}

/// Blocks all signals in this thread until dropped. Holds the previous signal mask.
struct BlockedSignals(libc::sigset_t);

impl BlockedSignals {
    fn all() -> Self {
        // SAFETY: zeros are a valid `sigset_t`, and the pointers are to locals.
        unsafe {
            let mut all = mem::zeroed();
            let mut before = mem::zeroed();
            libc::sigfillset(&raw mut all);
            libc::pthread_sigmask(libc::SIG_BLOCK, &raw const all, &raw mut before);
            Self(before)
        }
    }
}

impl Drop for BlockedSignals {
    fn drop(&mut self) {
        // SAFETY: the pointer is to a mask that the same function has filled in.
        unsafe { libc::pthread_sigmask(libc::SIG_SETMASK, &raw const self.0, ptr::null_mut()) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_panic_becomes_an_error() {
        assert_eq!(catch_errors(|| panic!("planted")), -libc::EIO);
        assert!(LAST_ERROR.with_borrow(|text| text.to_string_lossy().contains("internal error")));
    }
}
