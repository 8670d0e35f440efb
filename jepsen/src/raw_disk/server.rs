//! Serves a [`Drive`] over NBD, one request at a time: this is the disk's only queue. The negotiation is the old style,
//! which has no options.

use std::{
    io::{self, Read as _, Write as _},
    os::unix::net::UnixStream,
};

use super::Drive;
use crate::nbd::{COMMAND_FLUSH, COMMAND_READ, COMMAND_TRIM, COMMAND_WRITE, INIT_MAGIC, SIMPLE_REPLY_MAGIC};

const OLDSTYLE_MAGIC: u64 = 0x0000_4202_8186_1253;
/// `NBD_FLAG_HAS_FLAGS`, `NBD_FLAG_SEND_FLUSH` and `NBD_FLAG_SEND_TRIM`.
const FLAGS: u32 = 1 | 4 | 32;
const EIO: u32 = 5;

/// Returns when the client has disconnected.
pub(super) fn serve(drive: &Drive, mut socket: &UnixStream, bytes: u64) -> io::Result<()> {
    let greeting = [*INIT_MAGIC, OLDSTYLE_MAGIC.to_be_bytes(), bytes.to_be_bytes()].concat();
    socket.write_all(&[&greeting[..], &FLAGS.to_be_bytes(), &[0; 124]].concat())?;
    let mut request = [0; 28];
    loop {
        socket.read_exact(&mut request)?;
        let number = |at: usize, bytes| request[at..][..bytes].iter().fold(0, |sum, byte| sum << 8 | u64::from(*byte));
        let command = number(6, 2) as u16;
        let offset = number(16, 8);
        let length = number(24, 4);
        let no_data = |()| Vec::new();
        let result = match command {
            COMMAND_READ => drive.read(offset, length),
            COMMAND_WRITE => {
                let mut data = vec![0; length as usize];
                socket.read_exact(&mut data)?;
                drive.write(offset, &data).map(no_data)
            }
            COMMAND_FLUSH => drive.flush().map(no_data),
            COMMAND_TRIM => drive.discard(offset, length).map(no_data),
            _ => return Ok(()),
        };
        let (error, data) = result.map_or((EIO, Vec::new()), |data| (0, data));
        let cookie = &request[8..16];
        socket.write_all(&[&SIMPLE_REPLY_MAGIC.to_be_bytes(), &error.to_be_bytes(), cookie, &data].concat())?;
    }
}
