//! A test client for the servers' data protocol that sends arbitrary requests, one at a time.

use std::{
    io::{Read as _, Write as _},
    net::{SocketAddr, TcpStream},
};

use pflex_proto::{
    auth::io_token::SessionKey,
    codec::Wire,
    data::{
        FlushReply, FlushRequest, Hello, HelloReply, OLDEST_PROTOCOL_VERSION, OpenSession, Peer, ReadReply,
        ReadRequest, Refusal, RefusalCode, SessionOpened, WithToken,
    },
    frame::{FrameHeader, FrameKind, HEADER_SIZE, encode_frame, encode_frame_with},
    ids::{ClusterId, DeviceId, ProcessId, SdcId},
};

use super::io::TIMEOUT;

pub(crate) struct Forger {
    stream: TcpStream,
    requests: u64,
}

impl Forger {
    /// Connects to a storage server's device and performs the data protocol handshake under the given client id.
    pub(crate) fn connect(
        at: SocketAddr,
        cluster: ClusterId,
        device: DeviceId,
        (sdc, process): (SdcId, ProcessId),
    ) -> Self {
        let stream = TcpStream::connect(at).expect("the server accepts the connection");
        stream.set_read_timeout(Some(TIMEOUT)).expect("a socket");
        let mut forger = Self { stream, requests: 0 };
        let peer = Peer::Sdc { sdc, process };
        // Use the oldest data protocol version, as clients of older releases do.
        let version = OLDEST_PROTOCOL_VERSION;
        let hello = Hello { oldest: version, newest: version, cluster, device, peer };
        forger.send(FrameKind::Hello, &hello);
        let (header, body) = forger.receive();
        let reply: HelloReply = header.decode(&body).expect("the server accepts the handshake");
        assert_eq!(reply.version, version);
        forger
    }

    pub(crate) fn open(&mut self, request: &OpenSession) -> Result<SessionOpened, RefusalCode> {
        self.send(FrameKind::OpenSession, request);
        self.receive_reply(FrameKind::SessionOpened)
    }

    pub(crate) fn flush(&mut self, request: &FlushRequest, key: &SessionKey) -> Result<FlushReply, RefusalCode> {
        self.send_sealed(FrameKind::Flush, request, key);
        self.receive_reply(FrameKind::FlushReply)
    }

    /// Sends a read of a range that was never written, so that the server's reply has no payload.
    pub(crate) fn read_hole(
        &mut self,
        request: &WithToken<ReadRequest>,
        key: &SessionKey,
    ) -> Result<ReadReply, RefusalCode> {
        self.send_sealed(FrameKind::ReadWithToken, request, key);
        self.receive_reply(FrameKind::ReadReply)
    }

    fn send_sealed(&mut self, kind: FrameKind, request: &impl Wire, key: &SessionKey) {
        let mut frame = Vec::new();
        self.requests += 1;
        let seal = |header: &_, body: &mut Vec<u8>| key.append_with_mac(header, request, body);
        encode_frame_with(kind, self.requests, 0, &mut frame, seal);
        self.stream.write_all(&frame).expect("the connection is open");
    }

    fn send(&mut self, kind: FrameKind, message: &impl Wire) {
        let mut frame = Vec::new();
        self.requests += 1;
        encode_frame(kind, self.requests, message, 0, &mut frame);
        self.stream.write_all(&frame).expect("the connection is open");
    }

    fn receive_reply<T: Wire>(&mut self, expected: FrameKind) -> Result<T, RefusalCode> {
        let (header, body) = self.receive();
        if header.kind == expected {
            return Ok(header.decode(&body).expect("the reply decodes"));
        }
        let refusal: Refusal = header.decode(&body).expect("a reply or a rejection");
        Err(refusal.code)
    }

    fn receive(&mut self) -> (FrameHeader, Vec<u8>) {
        let mut raw = [0; HEADER_SIZE];
        self.stream.read_exact(&mut raw).expect("a reply");
        let header = FrameHeader::parse(&raw).expect("a frame");
        let mut body = vec![0; header.body_len as usize];
        self.stream.read_exact(&mut body).expect("a body");
        header.check_body(&body).expect("a valid body");
        (header, body)
    }
}
