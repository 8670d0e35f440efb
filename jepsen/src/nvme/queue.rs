//! One NVMe/TCP connection: its PDUs, commands and completions.

use std::{
    collections::HashMap,
    io::{self, BufReader, Read as _, Write as _},
    net::{IpAddr, SocketAddr, TcpStream},
    sync::Arc,
    time::Duration,
};

use rustix::net::{self, AddressFamily, SocketFlags, SocketType};

use super::{BLOCK, EVENT_REQUEST, EVENT_REQUEST_ID, Host, NvmeError, authentication};

const TIMEOUT: Duration = Duration::from_secs(120);
/// Larger data goes by R2T, in PDUs of [`Queue::data_pdu`] bytes.
const IN_CAPSULE: usize = 8 << 10;
const MAX_PDU: usize = 2 << 20;
const MAX_HEADER: usize = 128;
/// The flags of a data PDU.
const LAST: u8 = 4;
const SUCCESS: u8 = 8;

/// A submission queue entry. [`Queue::submit`] fills in its id and the description of its data.
#[derive(Clone, Copy, Debug)]
pub struct Command {
    entry: [u8; 64],
    returns: usize,
}

impl Command {
    /// A command without data for the host.
    pub fn new(opcode: u8, namespace: u32) -> Self {
        Self { entry: [0; 64], returns: 0 }.dword(0, u32::from(opcode) | 0x4000).dword(1, namespace)
    }

    /// Sets a command dword.
    pub fn dword(mut self, number: usize, value: u32) -> Self {
        self.entry[4 * number..][..4].copy_from_slice(&value.to_le_bytes());
        self
    }

    /// Sets the size of the buffer for the controller's data.
    pub fn returning(self, bytes: usize) -> Self {
        Self { returns: bytes, ..self }
    }

    /// A fabrics command of this type.
    pub fn fabrics(kind: u32) -> Self {
        Self::new(0x7f, kind)
    }

    /// An NVM command for a range of bytes, which must be aligned to blocks.
    pub fn for_range(opcode: u8, namespace: u32, offset: u64, length: usize) -> Self {
        let first = offset / BLOCK;
        let blocks = (length as u64 / BLOCK) as u32;
        Self::new(opcode, namespace).dword(10, first as u32).dword(11, (first >> 32) as u32).dword(12, blocks - 1)
    }

    /// Identify, for the structure `kind`.
    pub fn identify(kind: u32, namespace: u32) -> Self {
        Self::new(0x06, namespace).dword(10, kind).returning(4096)
    }

    /// Get Log Page, for less than 256 KiB.
    pub fn get_log(page: u32, length: usize) -> Self {
        Self::new(0x02, 0).dword(10, page | (length as u32 / 4 - 1) << 16).returning(length)
    }
}

/// A completion queue entry, with the command's data.
#[derive(Debug)]
pub struct Completion {
    /// The id of the command.
    pub command: u16,
    /// The status type in the high byte, and the code.
    pub status: u16,
    /// Whether the bit "do not retry" is clear.
    pub may_retry: bool,
    /// Dwords 0 and 1.
    pub result: u64,
    /// `None` if a data PDU has completed the command.
    pub queue_head: Option<u16>,
    /// What the controller has sent.
    pub data: Vec<u8>,
}

impl Completion {
    /// Turns a status other than success into an error.
    ///
    /// # Errors
    /// That status.
    pub fn checked(self) -> Result<Self, NvmeError> {
        if self.status == 0 { Ok(self) } else { Err(NvmeError::Status(self.status)) }
    }
}

/// A connection to a controller. All methods fail with the first error of the socket or the protocol.
#[derive(Debug)]
pub struct Queue {
    stream: BufReader<TcpStream>,
    digests: bool,
    flow_control: bool,
    /// Makes the next data digest wrong.
    pub corrupt_next_data: bool,
    /// The most data in a PDU.
    pub data_pdu: usize,
    next_id: u16,
    /// By command: the data that an R2T will ask for.
    unsent: HashMap<u16, Arc<[u8]>>,
    /// By command: the data that the controller has sent.
    data: HashMap<u16, Vec<u8>>,
}

#[allow(clippy::missing_errors_doc, reason = "stated for the type")]
impl Queue {
    /// Initialises a connection, without connecting its queue.
    pub fn open(address: SocketAddr, host: &Host) -> Result<Self, NvmeError> {
        let digests = host.digests;
        let timeout = host.timeout.unwrap_or(TIMEOUT);
        let stream = match host.source {
            Some(source) => connect_from(source, address)?,
            None => TcpStream::connect_timeout(&address, timeout)?,
        };
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(timeout))?;
        let stream = BufReader::new(stream);
        let mut queue = Self {
            stream,
            digests: false,
            flow_control: host.flow_control,
            corrupt_next_data: false,
            data_pdu: 192 << 10,
            next_id: 0,
            unsent: HashMap::new(),
            data: HashMap::new(),
        };
        let mut fields = [0; 120];
        fields[3] = if digests { 3 } else { 0 };
        queue.send(0, 0, &fields, &[])?;
        let (header, _) = queue.receive()?;
        if (header[0], header[11]) != (1, fields[3]) {
            return Err(NvmeError::Protocol("wrong answer to the initialisation"));
        }
        Ok(Self { digests, ..queue })
    }

    /// Connects a queue, and authenticates if that is demanded and the host has a secret. Returns the controller's id.
    pub fn connect(
        address: SocketAddr,
        host: &Host,
        subsystem_nqn: &str,
        (controller, queue_id): (u16, u16),
    ) -> Result<(Self, u16), NvmeError> {
        let mut queue = Self::open(address, host)?;
        let mut data = [0; 1024];
        data[16..18].copy_from_slice(&controller.to_le_bytes());
        data[256..][..subsystem_nqn.len()].copy_from_slice(subsystem_nqn.as_bytes());
        data[512..][..host.nqn.len()].copy_from_slice(host.nqn.as_bytes());
        let attributes = if host.flow_control { 0 } else { 4 << 16 };
        let connect = Command::fabrics(1).dword(10, u32::from(queue_id) << 16).dword(11, attributes | 127);
        let result = queue.run(connect.dword(12, host.keep_alive_ms), &data)?.result;
        if result & 1 << 17 != 0 && host.secret.is_some() {
            authentication::run(&mut queue, host, subsystem_nqn)?;
        }
        Ok((queue, result as u16))
    }

    /// Connects the admin queue of a new controller, and enables that.
    pub fn connect_admin(address: SocketAddr, host: &Host, subsystem_nqn: &str) -> Result<(Self, u16), NvmeError> {
        let (mut admin, id) = Self::connect(address, host, subsystem_nqn, (0xffff, 0))?;
        admin.run(Command::fabrics(0).dword(11, 0x14).dword(12, 0x46_0001), &[])?;
        Ok((admin, id))
    }

    /// Reads a range of a namespace.
    pub fn read(&mut self, namespace: u32, offset: u64, length: usize) -> Result<Vec<u8>, NvmeError> {
        Ok(self.run(Command::for_range(0x02, namespace, offset, length).returning(length), &[])?.data)
    }

    /// Writes to a namespace.
    pub fn write(&mut self, namespace: u32, offset: u64, data: &[u8]) -> Result<(), NvmeError> {
        self.run(Command::for_range(0x01, namespace, offset, data.len()), data).map(drop)
    }

    /// Runs a command while no other is outstanding.
    pub fn run(&mut self, command: Command, data: &[u8]) -> Result<Completion, NvmeError> {
        self.submit(command, data)?;
        self.complete()?.checked()
    }

    /// Sends a command, and returns its id.
    pub fn submit(&mut self, command: Command, data: &[u8]) -> Result<u16, NvmeError> {
        self.submit_shared(command, &data.into())
    }

    /// Like [`Self::submit`], but keeps no copy of the data for the R2T.
    pub fn submit_shared(&mut self, command: Command, data: &Arc<[u8]>) -> Result<u16, NvmeError> {
        self.next_id = (self.next_id + 1) % EVENT_REQUEST_ID;
        let in_capsule = (1..=IN_CAPSULE).contains(&data.len());
        let command = command.dword(8, data.len().max(command.returns) as u32);
        let mut entry = command.dword(9, if in_capsule { 0x01 << 24 } else { 0x5a << 24 }).entry;
        entry[2..4].copy_from_slice(&self.next_id.to_le_bytes());
        if data.len() > IN_CAPSULE {
            self.unsent.insert(self.next_id, Arc::clone(data));
        }
        self.send(4, 0, &entry, if in_capsule { &data[..] } else { &[] })?;
        Ok(self.next_id)
    }

    /// Sends an asynchronous event request.
    pub fn request_event(&mut self) -> Result<(), NvmeError> {
        let request =
            Command::new(EVENT_REQUEST, 0).dword(0, u32::from(EVENT_REQUEST) | u32::from(EVENT_REQUEST_ID) << 16);
        self.send(4, 0, &request.entry, &[])
    }

    /// Transfers data until a command completes.
    pub fn complete(&mut self) -> Result<Completion, NvmeError> {
        loop {
            let (header, data) = self.receive()?;
            let number = |at: usize, bytes: usize| {
                header[at..at + bytes].iter().rev().fold(0, |sum, byte| sum << 8 | u64::from(*byte))
            };
            match header[0] {
                3 => return Err(NvmeError::Terminated(number(8, 2) as u16)),
                5 => {
                    let command = number(20, 2) as u16;
                    let status = (number(22, 2) >> 1 & 0x7ff) as u16;
                    self.unsent.remove(&command);
                    let data = self.data.remove(&command).unwrap_or_default();
                    return Ok(Completion {
                        command,
                        status,
                        may_retry: number(22, 2) >> 15 == 0,
                        result: number(8, 8),
                        queue_head: Some(number(16, 2) as u16),
                        data,
                    });
                }
                7 if header[1] & SUCCESS != 0 => {
                    if self.flow_control || header[1] & LAST == 0 || number(12, 4) != 0 {
                        return Err(NvmeError::Protocol("unexpected success in a data PDU"));
                    }
                    let command = number(8, 2) as u16;
                    return Ok(Completion { command, status: 0, may_retry: true, result: 0, queue_head: None, data });
                }
                7 => drop(self.data.entry(number(8, 2) as u16).and_modify(|first| first.extend(&data)).or_insert(data)),
                9 => {
                    let data = self.unsent.remove(&(number(8, 2) as u16));
                    let data = data.filter(|data| (number(12, 4), number(16, 4)) == (0, data.len() as u64));
                    self.send_data(&header[8..12], &data.ok_or(NvmeError::Protocol("unexpected R2T"))?)?;
                }
                _ => return Err(NvmeError::Protocol("unexpected PDU")),
            }
        }
    }

    /// Returns whether [`Self::complete`] has something to read, which may be the end of the connection.
    pub fn has_input(&mut self) -> Result<bool, NvmeError> {
        let socket = self.stream.get_ref();
        socket.set_nonblocking(true)?;
        let peeked = socket.peek(&mut [0]);
        socket.set_nonblocking(false)?;
        Ok(!self.stream.buffer().is_empty() || !peeked.is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock))
    }

    /// Sends any bytes.
    pub fn send_raw(&mut self, bytes: &[u8]) -> Result<(), NvmeError> {
        Ok(self.stream.get_mut().write_all(bytes)?)
    }

    fn send_data(&mut self, ids: &[u8], data: &[u8]) -> Result<(), NvmeError> {
        for (offset, part) in (0..).step_by(self.data_pdu).zip(data.chunks(self.data_pdu)) {
            let fields = [ids, &(offset as u32).to_le_bytes(), &(part.len() as u32).to_le_bytes(), &[0; 4]].concat();
            self.send(6, if offset + part.len() == data.len() { LAST } else { 0 }, &fields, part)?;
        }
        Ok(())
    }

    fn send(&mut self, kind: u8, flags: u8, fields: &[u8], data: &[u8]) -> Result<(), NvmeError> {
        let header = 8 + fields.len();
        let has_data_digest = self.digests && !data.is_empty();
        let offset = header + 4 * usize::from(self.digests);
        let flags = flags | u8::from(self.digests) | u8::from(has_data_digest) << 1;
        let mut pdu = Vec::with_capacity(offset + data.len() + 4);
        pdu.extend([kind, flags, header as u8, if data.is_empty() { 0 } else { offset as u8 }]);
        pdu.extend(((offset + data.len() + 4 * usize::from(has_data_digest)) as u32).to_le_bytes());
        pdu.extend(fields);
        if self.digests {
            pdu.extend(crc32c::crc32c(&pdu).to_le_bytes());
        }
        pdu.extend_from_slice(data);
        if has_data_digest {
            pdu.extend((crc32c::crc32c(data) ^ u32::from(std::mem::take(&mut self.corrupt_next_data))).to_le_bytes());
        }
        self.send_raw(&pdu)
    }

    /// Returns the header of a PDU, padded with zeros, and its data.
    fn receive(&mut self) -> Result<([u8; MAX_HEADER], Vec<u8>), NvmeError> {
        let mut header = [0; MAX_HEADER];
        self.stream.read_exact(&mut header[..24])?;
        let flags = header[1];
        let header_length = usize::from(header[2]);
        let offset = usize::from(header[3]);
        let length = u32::from_le_bytes([header[4], header[5], header[6], header[7]]) as usize;
        let start = if offset == 0 { length } else { offset };
        let digest = 2 * usize::from(flags & 2);
        if header_length < 24
            || header_length + 4 * usize::from(flags & 1) > start
            || start + digest > length
            || length > MAX_PDU
            || start > MAX_HEADER
        {
            return Err(NvmeError::Protocol("invalid PDU length"));
        }
        self.stream.read_exact(&mut header[24..start])?;
        let mut data = vec![0; length - start];
        self.stream.read_exact(&mut data)?;
        let data_digest = data.split_off(data.len() - digest);
        let matches = |bytes: &[u8], digest: &[u8]| digest.starts_with(&crc32c::crc32c(bytes).to_le_bytes());
        if self.digests
            && header[0] != 3
            && !(matches(&header[..header_length], &header[header_length..])
                && (offset == 0 || matches(&data, &data_digest)))
        {
            return Err(NvmeError::Protocol("wrong digest"));
        }
        Ok((header, data))
    }
}

fn connect_from(source: IpAddr, address: SocketAddr) -> io::Result<TcpStream> {
    let family = if source.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let socket = net::socket_with(family, SocketType::STREAM, SocketFlags::CLOEXEC, None)?;
    net::bind(&socket, &SocketAddr::new(source, 0))?;
    net::connect(&socket, &address)?;
    Ok(socket.into())
}
