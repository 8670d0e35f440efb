//! Requests in raw HTTP/2 frames, with the authorities that other gRPC implementations send over a unix socket.

use std::{collections::VecDeque, path::Path};

use tempfile::TempDir;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{UnixListener, UnixStream},
};
use tokio_stream::wrappers::UnixListenerStream;

use super::{NEVER, Running, options};
use crate::{identity::Identity, pb::identity_server::IdentityServer};

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const GOAWAY: u8 = 7;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;
const TABLE_BYTES: usize = 4096;
const ENTRY_OVERHEAD_BYTES: usize = 32;
const FIRST_DYNAMIC_INDEX: usize = 62;

/// An authority, and its encoding as a literal that is added to the table.
type Authority = (&'static str, &'static [u8]);

const HOSTS: [Authority; 2] = [
    ("localhost", b"\x41\x86\xa0\xe4\x1d\x13\x9d\x09"),
    // The Huffman code of this one is longer than its text.
    ("[::1]", b"\x41\x86\xff\xdd\xcb\x81\xff\xe7"),
];
const PATHS: [Authority; 4] = [
    // grpc-go indexes the name, and uses the Huffman code if it is shorter.
    ("/csi/csi.sock", b"\x41\x89\x60\x88\x33\x04\x41\x97\x41\xc9\xd7"),
    ("%2Fcsi%2Fcsi.sock", b"\x41\x8c\x54\x58\x48\x83\x2a\x2c\x24\x41\x97\x41\xc9\xd7"),
    ("/s", b"\x41\x02/s"),
    // The C library, which Python uses, spells out the name.
    ("csi%2Fcsi.sock", b"\x40\x0a:authority\x0ecsi%2Fcsi.sock"),
];

/// A client that adds every header to its table, and refers to it by index for as long as it stays there.
struct RawClient {
    stream: UnixStream,
    stream_id: u32,
    table: VecDeque<(&'static str, String)>,
}

impl RawClient {
    async fn connect(socket: &Path) -> Self {
        let mut stream = UnixStream::connect(socket).await.unwrap();
        stream.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await.unwrap();
        let mut client = Self { stream, stream_id: 0, table: VecDeque::new() };
        client.send(SETTINGS, 0, &[]).await;
        client
    }

    /// Calls GetPluginInfo, and returns whether the server answered instead of resetting the stream.
    async fn call(&mut self, (authority, literal): Authority, filler: &str) -> bool {
        self.stream_id = (self.stream_id + 1) | 1;
        let block = [
            b"\x83\x86".to_vec(),
            self.field(":path", "/csi.v1.Identity/GetPluginInfo", None),
            self.field(":authority", authority, Some(literal)),
            self.field("content-type", "application/grpc", None),
            self.field("te", "trailers", None),
            self.field("filler", filler, None),
        ];
        self.send(HEADERS, END_HEADERS, &block.concat()).await;
        self.send(DATA, END_STREAM, &[0; 5]).await;
        loop {
            let mut header = [0; 9];
            self.stream.read_exact(&mut header).await.unwrap();
            let mut payload = vec![0; usize::from(u16::from_be_bytes([header[1], header[2]]))];
            self.stream.read_exact(&mut payload).await.unwrap();
            assert_ne!(header[3], GOAWAY, "{payload:x?}");
            if header[5..] == self.stream_id.to_be_bytes() && [DATA, RST_STREAM].contains(&header[3]) {
                return String::from_utf8_lossy(&payload).contains("csi.pflex.io");
            }
        }
    }

    fn field(&mut self, name: &'static str, value: &str, literal: Option<&[u8]>) -> Vec<u8> {
        let entry = (name, value.to_owned());
        if let Some(position) = self.table.iter().position(|known| *known == entry) {
            let index = u8::try_from(FIRST_DYNAMIC_INDEX + position).unwrap();
            return if index < 0x7f { vec![0x80 | index] } else { vec![0xff, index - 0x7f] };
        }
        self.table.push_front(entry);
        while self.table_bytes() > TABLE_BYTES {
            self.table.pop_back();
        }
        let plain = [&[0x40, name.len() as u8], name.as_bytes(), &[value.len() as u8], value.as_bytes()].concat();
        literal.map_or(plain, <[u8]>::to_vec)
    }

    fn table_bytes(&self) -> usize {
        self.table.iter().map(|(name, value)| name.len() + value.len() + ENTRY_OVERHEAD_BYTES).sum()
    }

    async fn send(&mut self, kind: u8, flags: u8, payload: &[u8]) {
        let length = (payload.len() as u32).to_be_bytes();
        let frame = [&length[1..], &[kind, flags], &self.stream_id.to_be_bytes(), payload].concat();
        self.stream.write_all(&frame).await.unwrap();
    }
}

#[tokio::test]
async fn every_authority_is_served_while_the_header_table_fills_and_evicts() {
    let dir = TempDir::new().unwrap();
    let server = Running::start(options(&dir), NEVER).await;
    for authority in HOSTS.into_iter().chain(PATHS) {
        let mut client = RawClient::connect(&server.options.socket).await;
        for call in 0..100 {
            // Fill the table exactly, so that the next call's oldest index fails if the server's entries are larger.
            let free = TABLE_BYTES.saturating_sub(client.table_bytes() + ENTRY_OVERHEAD_BYTES + "filler".len());
            let filler = format!("{call:0width$}", width = if (2..100).contains(&free) { free } else { 50 });
            assert!(client.call(authority, &filler).await, "call {call} with {}", authority.0);
        }
    }
}

/// Once this fails, `authority.rs` may no longer be needed.
#[tokio::test]
async fn tonic_alone_refuses_a_path_as_authority() {
    let dir = TempDir::new().unwrap();
    let socket = options(&dir).socket;
    let incoming = UnixListenerStream::new(UnixListener::bind(&socket).unwrap());
    let identity = IdentityServer::new(Identity::new("csi.pflex.io").unwrap());
    tokio::spawn(tonic::transport::Server::builder().add_service(identity).serve_with_incoming(incoming));
    for authority in HOSTS.into_iter().chain(PATHS) {
        let is_served = RawClient::connect(&socket).await.call(authority, "").await;
        assert_eq!(is_served, HOSTS.contains(&authority), "{}", authority.0);
    }
}
