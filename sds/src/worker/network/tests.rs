//! Flow control over loopback sockets, with the test in the place of the event loop.

use std::{future::poll_fn, task::Poll};

use bytes::{Bytes, BytesMut};
use pflex_common::{frame_io::FrameQueue, net::data_connection::DetachedStream};
use pflex_proto::{
    codec::Reader,
    data::{Checksums, IoHeader, PROTOCOL_VERSION, WriteKind, WriteRequest},
    frame::FrameKind,
};
use tokio::net::{TcpListener, TcpStream};

use super::{
    connection_table::{Connections, Inbox, RemoteEnd},
    credits::WRITE_CREDIT,
    socket::{Incoming, MAX_UNSENT_BYTES},
};
use crate::io_authorization::ConnectionId;

const MIB: usize = 1 << 20;

async fn connect(connections: &mut Connections) -> (ConnectionId, TcpStream) {
    let listener = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
    let client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    let server = DetachedStream::from(listener.accept().await.unwrap().0.into_std().unwrap()).attach().unwrap();
    let remote = RemoteEnd::Sdc { sdc: Default::default(), process: Default::default() };
    (connections.open((remote, PROTOCOL_VERSION), server, BytesMut::new(), None), client)
}

/// Connects a client that sends `count` writes without waiting for replies. Every other one writes zeros, without data.
async fn writer(connections: &mut Connections, count: u64, bytes: usize) -> ConnectionId {
    let (connection, mut client) = connect(connections).await;
    tokio::task::spawn_local(async move {
        let mut queue = FrameQueue::default();
        let data = Bytes::from(vec![1; bytes]);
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
    connection
}

/// Waits for `count` frames of `from`, and then until `deep` is throttled without any further frame.
async fn expect_exactly(connections: &mut Connections, deep: ConnectionId, from: ConnectionId, mut count: usize) {
    poll_fn(|context| {
        connections.collect_ready(context.waker());
        connections.grant_credit();
        while let Some(incoming) = connections.receive(Inbox::Clients) {
            assert!(count > 0 && matches!(incoming, Incoming::Frame(id, _) if id == from));
            count -= 1;
        }
        let is_done = count == 0 && connections.get(deep).unwrap().socket.is_throttled();
        if is_done { Poll::Ready(()) } else { Poll::Pending }
    })
    .await;
}

#[tokio::test(flavor = "local")]
async fn large_writes_are_read_only_as_earlier_ones_finish_or_lapse() {
    let connections = &mut Connections::default();
    let deep = writer(connections, 400, MIB).await;
    expect_exactly(connections, deep, deep, WRITE_CREDIT / MIB).await;

    connections.push(deep, FrameKind::WriteReply, 1, &0_u8, Bytes::new());
    let neighbour = writer(connections, 3, 4096).await;
    expect_exactly(connections, deep, neighbour, 3).await;
    connections.renew_credit(false);
    expect_exactly(connections, deep, deep, 1).await;

    (0..u8::MAX).for_each(|_| connections.tick());
    expect_exactly(connections, deep, deep, WRITE_CREDIT / MIB).await;
}

#[tokio::test(flavor = "local")]
async fn a_closed_connection_leaves_its_credit_and_its_turn_to_the_next() {
    let connections = &mut Connections::default();
    let first = writer(connections, 400, MIB).await;
    expect_exactly(connections, first, first, WRITE_CREDIT / MIB).await;
    let second = writer(connections, 400, MIB).await;
    expect_exactly(connections, second, second, 0).await;
    connections.close(first);
    expect_exactly(connections, second, second, WRITE_CREDIT / MIB).await;
}

#[tokio::test(flavor = "local")]
async fn a_client_that_reads_no_replies_is_read_again_when_it_has_caught_up() {
    let connections = &mut Connections::default();
    let (id, mut client) = connect(connections).await;
    let reply = Bytes::from(vec![1; MIB]);
    (0..2 * MAX_UNSENT_BYTES / MIB).for_each(|_| connections.push(id, FrameKind::ReadReply, 0, &0_u8, reply.clone()));
    let mut request = FrameQueue::default();
    request.push(FrameKind::Flush, 1, &0_u8, Bytes::new());
    request.send_all(&mut client).await.unwrap();
    tokio::task::spawn_local(async move { tokio::io::copy(&mut client, &mut tokio::io::sink()).await });
    let incoming = poll_fn(|context| {
        connections.collect_ready(context.waker());
        let incoming = connections.receive(Inbox::Clients);
        assert!(incoming.is_none() || connections.get(id).unwrap().socket.unsent_bytes() <= MAX_UNSENT_BYTES);
        connections.flush();
        incoming.map_or(Poll::Pending, Poll::Ready)
    });
    assert!(matches!(incoming.await, Incoming::Frame(..)));
}

#[test]
fn a_connection_keeps_no_receive_buffer() {
    const CLIENTS: usize = 100;
    let runtime = tokio::runtime::LocalRuntime::new().unwrap();
    let mut connections = Connections::default();
    let mut clients = Vec::new();
    let exchange = async {
        for _ in 0..CLIENTS {
            let (id, mut client) = connect(&mut connections).await;
            let mut request = FrameQueue::default();
            request.push(FrameKind::Flush, 1, &0_u8, Bytes::new());
            request.send_all(&mut client).await.unwrap();
            let incoming = poll_fn(|context| {
                connections.collect_ready(context.waker());
                connections.receive(Inbox::Clients).map_or(Poll::Pending, Poll::Ready)
            });
            assert!(matches!(incoming.await, Incoming::Frame(from, _) if from == id));
            connections.push(id, FrameKind::ReadReply, 1, &0_u8, Bytes::from(vec![1; 4096]));
            connections.flush();
            clients.push(client);
        }
    };
    let kept = allocation_counter::measure(|| runtime.block_on(exchange)).bytes_current;
    assert!(kept < CLIENTS as i64 * (16 << 10), "{kept} bytes");
}
