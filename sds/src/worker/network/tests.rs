//! Flow control over loopback sockets, with the test in the place of the event loop.

use bytes::{Bytes, BytesMut};
use pflex_common::{frame_io::FrameQueue, net::data_connection::DetachedStream};
use pflex_proto::{
    codec::Reader,
    data::{Checksums, IoHeader, PROTOCOL_VERSION, WriteKind, WriteRequest},
    frame::FrameKind,
};
use tokio::net::{TcpListener, TcpStream};

use super::{
    connection_table::{Connections, RemoteEnd},
    connection_tasks::Incoming,
    credits::WRITE_CREDIT,
};
use crate::io_authorization::ConnectionId;

const MIB: usize = 1 << 20;

/// Connects a client that sends `count` writes without waiting for replies. Every other one writes zeros, without data.
async fn writer(connections: &mut Connections, count: u64, bytes: usize) -> ConnectionId {
    let listener = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
    let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    let server = DetachedStream::from(listener.accept().await.unwrap().0.into_std().unwrap()).attach().unwrap();
    tokio::task::spawn_local(async move {
        let (mut queue, data) = (FrameQueue::default(), Bytes::from(vec![1; bytes]));
        let io = IoHeader { length: bytes as u32, ..Reader::new(&[0; 128]).get().unwrap() };
        for id in 1..=count {
            let (kind, data) =
                if id % 2 == 0 { (WriteKind::ZeroNoHole, Bytes::new()) } else { (WriteKind::Data, data.clone()) };
            let (operation, low_water) = Default::default();
            let write = WriteRequest { io, operation, low_water, kind, fua: false, checksums: Checksums::Bytes(0) };
            queue.push(FrameKind::Write, id, &write, data);
        }
        queue.send_all(&mut client).await.unwrap();
        std::future::pending::<()>().await;
    });
    let remote = RemoteEnd::Sdc { sdc: Default::default(), process: Default::default() };
    connections.open((remote, PROTOCOL_VERSION), server, BytesMut::new(), None)
}

#[tokio::test]
async fn large_writes_are_read_only_as_earlier_ones_finish_or_lapse() {
    let test = async {
        let (mut connections, mut inboxes) = Connections::new();
        let deep = writer(&mut connections, 400, MIB).await;
        let mut expect_exactly = async |connections: &Connections, from, count| {
            for _ in 0..count {
                assert!(matches!(inboxes.clients.recv().await, Some(Incoming::Frame(id, _)) if id == from));
            }
            while !connections.get(deep).unwrap().outgoing.is_throttled() {
                tokio::task::yield_now().await;
            }
            assert!(inboxes.clients.is_empty());
        };
        expect_exactly(&connections, deep, WRITE_CREDIT / MIB).await;

        connections.push(deep, FrameKind::WriteReply, 1, &0_u8, Bytes::new());
        let neighbour = writer(&mut connections, 3, 4096).await;
        expect_exactly(&connections, neighbour, 3).await;
        connections.credits().renew(false);
        expect_exactly(&connections, deep, 1).await;

        (0..u8::MAX).for_each(|_| connections.tick());
        expect_exactly(&connections, deep, WRITE_CREDIT / MIB).await;
    };
    tokio::task::LocalSet::new().run_until(test).await;
}
