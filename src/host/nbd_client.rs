//! A minimal NBD client: STARTTLS, one metadata context, and batched reads or writes for export and import, and a probe
//! that checks whether an export can be opened. It uses extended headers, so that one request can cover a whole volume.
//!
//! A whole batch is sent before its replies are read. That cannot deadlock, because either its requests or its replies
//! are small.

use std::{io, net::SocketAddr, ops::Range, time::Duration};

use pflex_sdc::nbd::protocol_constants::{self, chunk, command, command_flag, info, option, rep};
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufStream},
    net::TcpStream,
    time::timeout,
};
use tokio_rustls::{TlsConnector, rustls::pki_types::ServerName};

/// Maximum number of NBD requests in flight during a volume export or import.
pub(crate) const BATCH: usize = 32;
/// Timeout for one batch of NBD requests; longer than a storage client keeps retrying an IO.
const BATCH_TIMEOUT: Duration = Duration::from_secs(600);
/// Timeout for each step of checking whether an NBD export can be opened.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// NBD option replies with this bit set are errors.
const REP_ERROR: u32 = 1 << 31;

/// One range of a volume: data or zeros.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Record {
    pub(crate) offset: u64,
    pub(crate) length: u64,
    /// `None` for a range of zeros.
    pub(crate) data: Option<Vec<u8>>,
}

/// Returns whether the NBD server at `address` would open `export`.
pub(crate) async fn is_open(address: SocketAddr, export: &str) -> io::Result<bool> {
    refusal(address, export).await.map(|refusal| refusal.is_none())
}

/// Returns the error with which the server at `address` rejects `NBD_OPT_INFO` for `export`; `None` if it accepts it.
pub(crate) async fn refusal(address: SocketAddr, export: &str) -> io::Result<Option<String>> {
    let socket = timeout(PROBE_TIMEOUT, TcpStream::connect(address)).await??;
    let mut disk = timeout(PROBE_TIMEOUT, Disk::handshake(Box::new(socket))).await??;
    // The export's name, followed by a count of zero NBD information requests.
    let request = [&length_prefixed(export)[..], &0_u16.to_be_bytes()].concat();
    let replies = timeout(PROBE_TIMEOUT, disk.try_option(option::INFO, &request)).await??;
    timeout(PROBE_TIMEOUT, disk.send_option(option::ABORT, &[])).await??;
    Ok(replies.err().map(|error| error.message))
}

/// The NBD server's error reply to a negotiation option.
struct OptionError {
    kind: u32,
    message: String,
}

pub(crate) trait Socket: AsyncRead + AsyncWrite + Unpin {}
impl<S: AsyncRead + AsyncWrite + Unpin> Socket for S {}

pub(crate) struct Disk {
    socket: BufStream<Box<dyn Socket>>,
    pub(crate) size: u64,
    pub(crate) description: String,
    /// Whether `extents` returns ranges that differ from another snapshot instead of ranges that hold data.
    is_diff: bool,
}

impl Disk {
    /// Negotiates an NBD export. Fails with `NotFound` if it is refused, possibly because the storage client has not
    /// learned of the volume's mapping yet.
    pub(crate) async fn open(
        socket: Box<dyn Socket>,
        tls: Option<(TlsConnector, ServerName<'static>)>,
        export: &str,
        since: Option<&str>,
    ) -> io::Result<Self> {
        let mut disk = Self::handshake(socket).await?;
        disk.is_diff = since.is_some();
        if let Some((connector, host)) = tls {
            disk.option(option::STARTTLS, &[]).await?;
            disk.socket = BufStream::new(Box::new(connector.connect(host, disk.socket.into_inner()).await?));
        }
        disk.option(option::EXTENDED_HEADERS, &[]).await?;
        let context = since.map_or_else(
            || protocol_constants::BASE_ALLOCATION.to_owned(),
            |base| format!("{}{base}", protocol_constants::SINCE),
        );
        let query = [&length_prefixed(export)[..], &1_u32.to_be_bytes(), &length_prefixed(&context)].concat();
        if disk.option(option::SET_META_CONTEXT, &query).await?.is_empty() {
            return Err(io::Error::new(
                io::ErrorKind::NotFound,
                format!(
                    "the NBD server does not offer the metadata context {context}; that storage client may need an \
                     upgrade"
                ),
            ));
        }
        let go_request =
            [&length_prefixed(export)[..], &1_u16.to_be_bytes(), &info::DESCRIPTION.to_be_bytes()].concat();
        for reply in disk.option(option::GO, &go_request).await? {
            let mut reply = reply.as_slice();
            match reply.read_u16().await? {
                info::EXPORT => disk.size = reply.read_u64().await?,
                info::DESCRIPTION => disk.description = String::from_utf8_lossy(reply).into_owned(),
                _other => {}
            }
        }
        Ok(disk)
    }

    /// Reads the NBD server's greeting and selects fixed newstyle negotiation.
    async fn handshake(socket: Box<dyn Socket>) -> io::Result<Self> {
        let mut socket = BufStream::new(socket);
        if (socket.read_u64().await?, socket.read_u64().await?)
            != (protocol_constants::INIT_MAGIC, protocol_constants::OPTION_MAGIC)
        {
            return Err(malformed());
        }
        socket.read_u16().await?;
        socket.write_u32(protocol_constants::FLAG_FIXED_NEWSTYLE.into()).await?;
        Ok(Self { socket, size: 0, description: String::new(), is_diff: false })
    }

    /// Returns the allocated or changed ranges from `*offset` on, and advances `offset` past the part that the NBD
    /// block status reply covers.
    pub(crate) async fn extents(&mut self, offset: &mut u64) -> io::Result<Vec<Range<u64>>> {
        let requested = *offset..self.size;
        let reply = self.exchange(&[(command::BLOCK_STATUS, requested, &[])]).await?.remove(0);
        // Skip the metadata context id and the descriptor count that start an NBD block status reply.
        let mut descriptors = reply.get(8..).filter(|rest| !rest.is_empty()).ok_or_else(malformed)?;
        let mut found = Vec::new();
        while !descriptors.is_empty() {
            let length = descriptors.read_u64().await?;
            let flags = descriptors.read_u64().await? as u32;
            let range = *offset..self.size.min(offset.saturating_add(length));
            if range.is_empty() {
                return Err(malformed());
            }
            *offset = range.end;
            let wanted = if self.is_diff {
                flags & protocol_constants::state::CHANGED != 0
            } else {
                flags & protocol_constants::state::ZERO == 0
            };
            found.extend(wanted.then_some(range));
        }
        Ok(found)
    }

    /// Reads the ranges, and calls `on_read` with the length of each as it arrives.
    pub(crate) async fn read(&mut self, ranges: &[Range<u64>], on_read: impl FnMut(u64)) -> io::Result<Vec<Vec<u8>>> {
        let requests: Vec<_> = ranges.iter().map(|range| (command::READ, range.clone(), &[][..])).collect();
        let replies = self.exchange_reporting(&requests, on_read).await?;
        let data = |(reply, range): (Vec<u8>, &Range<u64>)| {
            let data = reply.strip_prefix(&range.start.to_be_bytes());
            data.filter(|data| data.len() as u64 == range.end - range.start).map(<[u8]>::to_vec).ok_or_else(malformed)
        };
        replies.into_iter().zip(ranges).map(data).collect()
    }

    pub(crate) async fn write(&mut self, records: &[Record]) -> io::Result<()> {
        let requests = records.iter().map(|Record { offset, length, data }| {
            let kind = if data.is_some() { command::WRITE } else { command::WRITE_ZEROES };
            (kind, *offset..offset + length, data.as_deref().unwrap_or_default())
        });
        self.exchange(&requests.collect::<Vec<_>>()).await.map(drop)
    }

    pub(crate) async fn flush(&mut self) -> io::Result<()> {
        self.exchange(&[(command::FLUSH, 0..0, &[])]).await.map(drop)
    }

    /// Sends NBD requests, and returns the payloads of their replies in the same order.
    pub(crate) async fn exchange(&mut self, requests: &[(u16, Range<u64>, &[u8])]) -> io::Result<Vec<Vec<u8>>> {
        self.exchange_reporting(requests, drop).await
    }

    /// Like [`Self::exchange`], and calls `on_reply` with the length of each request's range when it is answered.
    async fn exchange_reporting(
        &mut self,
        requests: &[(u16, Range<u64>, &[u8])],
        mut on_reply: impl FnMut(u64),
    ) -> io::Result<Vec<Vec<u8>>> {
        let exchange = async {
            for (cookie, (kind, range, data)) in (0..).zip(requests) {
                let flags = match *kind {
                    command::READ => command_flag::DF,
                    command::WRITE => command_flag::PAYLOAD_LEN,
                    _other => 0,
                };
                self.socket.write_u32(protocol_constants::EXTENDED_REQUEST_MAGIC).await?;
                self.socket.write_u16(flags).await?;
                self.socket.write_u16(*kind).await?;
                self.socket.write_u64(cookie).await?;
                self.socket.write_u64(range.start).await?;
                self.socket.write_u64(range.end - range.start).await?;
                self.socket.write_all(data).await?;
            }
            self.socket.flush().await?;
            let mut payloads = vec![None; requests.len()];
            for _ in requests {
                let (cookie, payload) = self.reply().await?;
                let (_, range, _) = requests.get(cookie as usize).ok_or_else(malformed)?;
                on_reply(range.end - range.start);
                payloads[cookie as usize] = Some(payload);
            }
            payloads.into_iter().collect::<Option<_>>().ok_or_else(malformed)
        };
        timeout(BATCH_TIMEOUT, exchange).await?
    }

    /// Reads one NBD reply and returns its cookie and payload. With unfragmented reads and one metadata context, a
    /// storage client answers each request in one reply chunk.
    async fn reply(&mut self) -> io::Result<(u64, Vec<u8>)> {
        let magic = self.socket.read_u32().await?;
        let flags = self.socket.read_u16().await?;
        let kind = self.socket.read_u16().await?;
        let cookie = self.socket.read_u64().await?;
        let _offset = self.socket.read_u64().await?;
        let length = self.socket.read_u64().await?;
        match (magic, flags, kind) {
            (protocol_constants::EXTENDED_REPLY_MAGIC, _, chunk::ERROR) => {
                // The text of an NBD error follows its error code and message length.
                Err(io::Error::other(String::from_utf8_lossy(self.payload(length).await?.get(6..).unwrap_or_default())))
            }
            (
                protocol_constants::EXTENDED_REPLY_MAGIC,
                chunk::FLAG_DONE,
                chunk::NONE | chunk::OFFSET_DATA | chunk::BLOCK_STATUS_EXT,
            ) => Ok((cookie, self.payload(length).await?)),
            _ => Err(malformed()),
        }
    }

    /// Sends an NBD negotiation option, and returns the server's replies before its acknowledgement.
    async fn option(&mut self, option: u32, data: &[u8]) -> io::Result<Vec<Vec<u8>>> {
        self.try_option(option, data).await?.map_err(|error| match error.kind {
            rep::ERR_TLS_REQD => io::Error::other("the NBD server requires TLS; give --tls-certificates"),
            rep::ERR_UNKNOWN | rep::ERR_POLICY => io::Error::new(io::ErrorKind::NotFound, error.message),
            _ => io::Error::other(error.message),
        })
    }

    /// Like [`Self::option`], but keeps the server's error reply apart from a failure of the connection.
    async fn try_option(&mut self, option: u32, data: &[u8]) -> io::Result<Result<Vec<Vec<u8>>, OptionError>> {
        self.send_option(option, data).await?;
        let mut replies = Vec::new();
        while (self.socket.read_u64().await?, self.socket.read_u32().await?)
            == (protocol_constants::OPTION_REPLY_MAGIC, option)
        {
            let kind = self.socket.read_u32().await?;
            let length = self.socket.read_u32().await?;
            let payload = self.payload(length.into()).await?;
            match kind {
                rep::ACK => return Ok(Ok(replies)),
                rep::INFO | rep::META_CONTEXT if replies.len() < BATCH => replies.push(payload),
                _ if kind & REP_ERROR != 0 => {
                    return Ok(Err(OptionError { kind, message: String::from_utf8_lossy(&payload).into_owned() }));
                }
                _ => break,
            }
        }
        Err(malformed())
    }

    async fn send_option(&mut self, option: u32, data: &[u8]) -> io::Result<()> {
        self.socket.write_u64(protocol_constants::OPTION_MAGIC).await?;
        self.socket.write_u32(option).await?;
        self.socket.write_all(&length_prefixed(data)).await?;
        self.socket.flush().await
    }

    /// Reads the payload of an NBD reply.
    async fn payload(&mut self, length: u64) -> io::Result<Vec<u8>> {
        if length > u64::from(protocol_constants::MAXIMUM_PAYLOAD) {
            return Err(malformed());
        }
        let mut payload = vec![0; length as usize];
        self.socket.read_exact(&mut payload).await.map(|_| payload)
    }
}

fn length_prefixed(bytes: impl AsRef<[u8]>) -> Vec<u8> {
    [&(bytes.as_ref().len() as u32).to_be_bytes(), bytes.as_ref()].concat()
}

fn malformed() -> io::Error {
    io::Error::other("unexpected NBD reply; the peer is not a pflex storage client")
}

#[cfg(test)]
mod tests {
    use std::{
        io::{Read as _, Write as _},
        net::{SocketAddr, TcpListener},
        thread,
    };

    use pflex_sdc::nbd::protocol_constants::{self, option, rep};

    use super::is_open;

    /// Starts a mock NBD server that answers one `NBD_OPT_INFO` with this reply type.
    fn server(reply: u32) -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            stream.write_all(b"NBDMAGICIHAVEOPT\x00\x03").unwrap();
            let mut requested = vec![0; 4 + 16 + 4 + "demo".len() + 2];
            stream.read_exact(&mut requested).unwrap();
            assert_eq!(&requested[24..28], b"demo");
            let mut answer = protocol_constants::OPTION_REPLY_MAGIC.to_be_bytes().to_vec();
            for word in [option::INFO, reply, 0] {
                answer.extend(word.to_be_bytes());
            }
            stream.write_all(&answer).unwrap();
            stream.read_exact(&mut [0; 16]).unwrap();
        });
        address
    }

    #[tokio::test]
    async fn an_acknowledged_export_is_open_and_an_unknown_one_is_not() {
        assert!(is_open(server(rep::ACK), "demo").await.unwrap());
        assert!(!is_open(server(rep::ERR_UNKNOWN), "demo").await.unwrap());
    }

    #[tokio::test]
    async fn a_refused_connection_is_an_error() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        drop(listener);
        assert!(is_open(address, "demo").await.is_err());
    }
}
