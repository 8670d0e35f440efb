//! A small synchronous NBD client: one connection, usually with one request at a time. Fixed newstyle, `NBD_OPT_GO`, simple replies,
//! READ, WRITE, FLUSH and TRIM (NBD protocol document, "Newstyle negotiation" and "Transmission phase").
//!
//! The caller decides whether a failed request may have executed; [`NbdError`] says at which stage it failed.

mod stream;

use std::{
    io::{self, BufReader, Read as _, Write as _},
    time::Duration,
};

pub use stream::Address;
use stream::Stream;

pub(crate) const INIT_MAGIC: &[u8; 8] = b"NBDMAGIC";
const OPTION_MAGIC: &[u8; 8] = b"IHAVEOPT";
const OPTION_REPLY_MAGIC: u64 = 0x0003_e889_0455_65a9;
const REQUEST_MAGIC: u32 = 0x2560_9513;
pub(crate) const SIMPLE_REPLY_MAGIC: u32 = 0x6744_6698;
/// `NBD_FLAG_C_FIXED_NEWSTYLE`; without `NO_ZEROES`, which only matters to the older `EXPORT_NAME`.
const FIXED_NEWSTYLE: u32 = 1;
const OPT_GO: u32 = 7;
const REP_ACK: u32 = 1;
const REP_INFO: u32 = 3;
/// NBD option replies with this bit set are errors.
const REP_ERROR: u32 = 1 << 31;
/// The size limit for an NBD option reply; no reply to `NBD_OPT_GO` is longer.
const MAX_REPLY_BYTES: u32 = 64 << 10;
pub(crate) const COMMAND_READ: u16 = 0;
pub(crate) const COMMAND_WRITE: u16 = 1;
pub(crate) const COMMAND_FLUSH: u16 = 3;
pub(crate) const COMMAND_TRIM: u16 = 4;
const FLAG_FUA: u16 = 1;
/// Timeout for the NBD handshake, which never waits for storage.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// Why an NBD connection or request failed.
#[derive(Debug, thiserror::Error)]
pub enum NbdError {
    /// The connection to the NBD server was refused, closed or timed out.
    #[error("connection: {0}")]
    Connection(#[from] io::Error),
    /// The NBD server refused to open the export.
    #[error("export {export} is refused with reply type {kind:#x}")]
    Refused {
        /// The name of the export that the NBD server refused to open.
        export: String,
        /// The type of the option reply with which the NBD server refused the export.
        kind: u32,
    },
    /// The NBD server answered an IO request with this error code.
    #[error("NBD error {0}")]
    Request(u32),
    /// The server violated the NBD protocol.
    #[error("protocol: {0}")]
    Protocol(&'static str),
}

/// The test harness's connection to an NBD server, past the handshake and ready for IO.
#[derive(Debug)]
pub struct NbdClient {
    stream: BufReader<Stream>,
    cookie: u64,
    size: u64,
}

impl NbdClient {
    /// Connects and opens `export`. `timeout` is the timeout for each later reply.
    ///
    /// # Errors
    /// If connecting or the handshake fails; no request has been sent.
    pub fn open(address: impl Into<Address>, export: &str, timeout: Duration) -> Result<Self, NbdError> {
        let mut stream = Stream::connect(&address.into())?;
        stream.set_timeouts(HANDSHAKE_TIMEOUT)?;
        let greeting: [u8; 18] = read_array(&mut stream)?;
        if &greeting[..8] != INIT_MAGIC || &greeting[8..16] != OPTION_MAGIC {
            return Err(NbdError::Protocol("the greeting is not fixed newstyle"));
        }
        let mut hello = FIXED_NEWSTYLE.to_be_bytes().to_vec();
        hello.extend(OPTION_MAGIC);
        hello.extend(OPT_GO.to_be_bytes());
        hello.extend((export.len() as u32 + 6).to_be_bytes());
        hello.extend((export.len() as u32).to_be_bytes());
        hello.extend(export.as_bytes());
        hello.extend(0_u16.to_be_bytes()); // no information is asked for
        stream.write_all(&hello)?;
        let mut size = 0;
        loop {
            match read_option_reply(&mut stream)? {
                (REP_ACK, _) => break,
                // `NBD_INFO_EXPORT`: its type 0, the size, and flags.
                (REP_INFO, info) if info.len() == 12 && info[..2] == [0, 0] => size = u64_at(&info, 2),
                (kind, _) if kind & REP_ERROR != 0 => {
                    return Err(NbdError::Refused { export: export.to_owned(), kind });
                }
                _ => {} // information about the export, before the ACK
            }
        }
        stream.set_timeouts(timeout)?;
        Ok(Self { stream: BufReader::new(stream), cookie: 0, size })
    }

    /// Returns the size that the NBD export had when it was opened.
    pub const fn size(&self) -> u64 {
        self.size
    }

    /// Fills `data` from `offset`.
    ///
    /// # Errors
    /// If the connection or the request fails.
    pub fn read(&mut self, offset: u64, data: &mut [u8]) -> Result<(), NbdError> {
        self.request(COMMAND_READ, 0, offset, data.len() as u32, &[])?;
        Ok(self.stream.read_exact(data)?)
    }

    /// Writes `data` at `offset`. With `fua`, the write is acknowledged only when durable.
    ///
    /// # Errors
    /// If the connection or the request fails. The write may still have executed, or may execute later.
    pub fn write(&mut self, offset: u64, data: &[u8], fua: bool) -> Result<(), NbdError> {
        self.request(COMMAND_WRITE, if fua { FLAG_FUA } else { 0 }, offset, data.len() as u32, data)
    }

    /// Makes all acknowledged writes durable.
    ///
    /// # Errors
    /// If the connection or the request fails.
    pub fn flush(&mut self) -> Result<(), NbdError> {
        self.request(COMMAND_FLUSH, 0, 0, 0, &[])
    }

    /// Discards a range.
    ///
    /// # Errors
    /// As for [`write`](Self::write).
    pub fn trim(&mut self, offset: u64, length: u32) -> Result<(), NbdError> {
        self.request(COMMAND_TRIM, 0, offset, length, &[])
    }

    /// Sends a write of `data`, or else a read of `length` bytes, without waiting for its reply.
    ///
    /// # Errors
    /// If the connection fails.
    pub fn submit(&mut self, offset: u64, length: u32, data: &[u8]) -> Result<(), NbdError> {
        self.send(if data.is_empty() { COMMAND_READ } else { COMMAND_WRITE }, 0, offset, length, data).map(drop)
    }

    /// Receives the next reply. All submitted requests must return `length` bytes.
    ///
    /// # Errors
    /// If the connection or that request fails.
    pub fn complete(&mut self, length: usize) -> Result<Vec<u8>, NbdError> {
        let mut data = vec![0; length];
        self.complete_into(&mut data)?;
        Ok(data)
    }

    /// Like [`complete`](Self::complete), but fills `data` and returns the request's cookie.
    ///
    /// # Errors
    /// If the connection or that request fails.
    pub fn complete_into(&mut self, data: &mut [u8]) -> Result<u64, NbdError> {
        let cookie = self.next_reply()?;
        self.stream.read_exact(data)?;
        Ok(cookie)
    }

    /// Returns the cookie of the request that was sent last.
    pub const fn last_cookie(&self) -> u64 {
        self.cookie
    }

    /// Sends an NBD request and reads the header of its reply.
    fn request(&mut self, command: u16, flags: u16, offset: u64, length: u32, data: &[u8]) -> Result<(), NbdError> {
        let cookie = self.send(command, flags, offset, length, data)?;
        if self.next_reply()? == cookie { Ok(()) } else { Err(NbdError::Protocol("a reply to another request")) }
    }

    fn send(&mut self, command: u16, flags: u16, offset: u64, length: u32, data: &[u8]) -> Result<u64, NbdError> {
        self.cookie += 1;
        let mut request = Vec::with_capacity(28 + data.len());
        request.extend(REQUEST_MAGIC.to_be_bytes());
        request.extend(flags.to_be_bytes());
        request.extend(command.to_be_bytes());
        request.extend(self.cookie.to_be_bytes());
        request.extend(offset.to_be_bytes());
        request.extend(length.to_be_bytes());
        request.extend(data);
        self.stream.get_mut().write_all(&request)?;
        Ok(self.cookie)
    }

    /// Reads the header of a reply, and returns its cookie.
    fn next_reply(&mut self) -> Result<u64, NbdError> {
        let reply: [u8; 16] = read_array(&mut self.stream)?;
        if u32_at(&reply, 0) != SIMPLE_REPLY_MAGIC {
            return Err(NbdError::Protocol("not a simple reply"));
        }
        match u32_at(&reply, 4) {
            0 => Ok(u64_at(&reply, 8)),
            error => Err(NbdError::Request(error)),
        }
    }
}

fn read_array<const N: usize>(stream: &mut impl io::Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    stream.read_exact(&mut bytes)?;
    Ok(bytes)
}

/// Reads one option reply of the NBD handshake, and returns its type and data.
fn read_option_reply(stream: &mut Stream) -> Result<(u32, Vec<u8>), NbdError> {
    let header: [u8; 20] = read_array(stream)?;
    let length = u32_at(&header, 16);
    if u64_at(&header, 0) != OPTION_REPLY_MAGIC || length > MAX_REPLY_BYTES {
        return Err(NbdError::Protocol("not a reply to an option"));
    }
    let mut data = Vec::new();
    let read = stream.take(length.into()).read_to_end(&mut data)?;
    if read < length as usize { Err(NbdError::Protocol("truncated reply")) } else { Ok((u32_at(&header, 12), data)) }
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_be_bytes(bytes[at..at + 4].try_into().expect("four bytes"))
}

fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_be_bytes(bytes[at..at + 8].try_into().expect("eight bytes"))
}

#[cfg(test)]
mod tests;
