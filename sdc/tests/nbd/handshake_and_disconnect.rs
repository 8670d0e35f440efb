//! How connections end, and what a reconnect sees.

use std::sync::atomic::Ordering;
use std::time::Duration;

use pflex_sdc::nbd::ServerLimits;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::{
    client::*,
    testing::fake_device::{SIZE, Server, is_closed},
};

#[tokio::test]
async fn an_export_that_disappears_answers_what_runs_refuses_what_follows_and_closes() {
    let server = Server::with_defaults().await;
    for form in [Form::Simple, Form::Structured, Form::Extended] {
        let mut client = Client::open(server.stream().await, "demo", form).await;
        if form == Form::Simple {
            server.take_requests();
        }
        server.hold();
        let running = client.send(WRITE, 0, 0, 4, b"data").await;
        while server.take_requests().is_empty() {
            tokio::task::yield_now().await;
        }
        if form == Form::Extended {
            server.exports.ended.cancel();
            let refused = client.send(READ, 0, 0, 512, &[]).await;
            let (cookie, answer) = client.answer().await;
            assert_eq!((cookie, answer.error), (refused, ESHUTDOWN));
        }
        server.release();
        let (cookie, answer) = client.answer().await;
        assert_eq!((cookie, answer.error), (running, 0), "a running request gets its real outcome");
        if form == Form::Extended {
            assert!(is_closed(&mut client.stream).await);
        }
    }
    let mut late = Client::greet(server.stream().await, 3).await;
    assert_eq!(late.go("demo").await, Err(0x8000_0006), "ERR_UNKNOWN");
}

#[tokio::test]
async fn a_device_that_is_unmapped_under_a_request_is_eshutdown() {
    let server = Server::with_defaults().await;
    let mut client = server.open(Form::Structured).await;
    *server.exports.device.broken.lock().unwrap() = Some(pflex_sdc::block::IoError::Unmapped("volume demo".into()));
    for kind in [READ, TRIM, BLOCK_STATUS] {
        assert_eq!(client.ask(kind, 0, 0, 4096).await.error, ESHUTDOWN);
    }
}

/// A reconnecting client resends unanswered requests, whereas an error reply would reach its application.
#[tokio::test]
async fn a_server_that_ends_answers_what_runs_and_nothing_else() {
    let server = Server::with_defaults().await;
    let mut clients = Vec::new();
    server.hold();
    for form in [Form::Simple, Form::Structured, Form::Extended] {
        let mut client = server.open(form).await;
        let running = [client.send(READ, 0, 0, 512, &[]).await, client.send(WRITE, 0, 0, 4, b"data").await];
        clients.push((client, running));
    }
    let mut idle = server.open(Form::Structured).await;
    let mut greeted = Client::greet(server.stream().await, 3).await;
    server.wait_for_requests(6).await;
    server.shutdown.cancel();
    assert!(is_closed(&mut greeted.stream).await, "a connection in its handshake is closed too");
    for (client, _) in &mut clients {
        client.send(READ, 0, 0, 512, &[]).await;
        client.send(FLUSH, 0, 0, 0, &[]).await;
    }
    assert!(is_closed(&mut idle.stream).await);
    server.release();
    for (mut client, running) in clients {
        let mut answered = Vec::new();
        while let Some((cookie, answer)) = client.try_answer().await {
            assert_eq!(answer.error, 0);
            answered.push(cookie);
        }
        answered.sort_unstable();
        assert_eq!(answered, running);
    }
    assert!(server.take_requests().is_empty(), "no further request is started");
    server.task.await.unwrap();
}

/// A client that reconnects to a closing port can be left with a connection that no process has.
#[tokio::test]
async fn a_server_that_ends_closes_its_port_before_any_connection() {
    let server = Server::with_defaults().await;
    let mut idle = server.open(Form::Structured).await;
    let mut busy = server.open(Form::Structured).await;
    server.hold();
    busy.send(READ, 0, 0, 512, &[]).await;
    server.wait_for_requests(1).await;
    server.shutdown.cancel();
    assert!(is_closed(&mut idle.stream).await);
    let reconnected = tokio::net::TcpStream::connect(server.address).await;
    assert_eq!(reconnected.unwrap_err().kind(), std::io::ErrorKind::ConnectionRefused);
    server.release();
    assert_eq!(busy.answer().await.1.error, 0);
}

#[tokio::test]
async fn requests_waiting_for_memory_are_not_started_at_shutdown() {
    let server = Server::with_defaults().await;
    let mut client = server.open(Form::Structured).await;
    server.hold();
    // Two maximum-size requests are in flight; the third has been parsed, and waits for memory.
    for nth in 0..3 {
        client.send(READ, 0, nth, 32 << 20, &[]).await;
    }
    server.wait_for_requests(2).await;
    server.shutdown.cancel();
    server.release();
    for _ in 0..2 {
        assert_eq!(client.answer().await.1.error, 0);
    }
    assert!(is_closed(&mut client.stream).await);
    assert!(server.take_requests().is_empty());
}

#[tokio::test]
async fn what_does_not_finish_in_time_is_closed_without_an_answer() {
    let limits = ServerLimits { drain_timeout: Duration::from_millis(300), ..ServerLimits::default() };
    let server = Server::start(limits, 0).await;
    let mut waiting = server.open(Form::Structured).await;
    let mut slow = server.open(Form::Simple).await;
    // This reply exceeds the socket buffers, so it is only partly sent when the drain timeout expires.
    let sent = slow.send(READ, 0, 0, 32 << 20, &[]).await;
    slow.stream.peek(&mut [0]).await.unwrap();
    server.take_requests();
    server.hold();
    waiting.send(WRITE, 0, 0, 4, b"data").await;
    server.wait_for_requests(1).await;
    server.shutdown.cancel();
    server.task.await.unwrap();
    assert!(is_closed(&mut waiting.stream).await);
    let mut reply = Vec::new();
    let _ = slow.stream.read_to_end(&mut reply).await;
    assert!(reply.len() < 32 << 20, "the reply is truncated, so no client can accept it");
    let header = [&0x6744_6698_u32.to_be_bytes()[..], &[0; 4], &sent.to_be_bytes()].concat();
    assert!(
        reply.starts_with(&header) && reply[header.len()..].iter().all(|byte| *byte == 0),
        "the bytes that were sent are correct"
    );
}

#[tokio::test]
async fn a_device_that_goes_down_under_a_request_closes_its_connection_without_an_answer() {
    let server = Server::with_defaults().await;
    for kind in [READ, TRIM, BLOCK_STATUS] {
        let mut client = server.open(Form::Structured).await;
        *server.exports.device.broken.lock().unwrap() = Some(pflex_sdc::block::IoError::ShuttingDown);
        client.send(kind, 0, 0, 4096, &[]).await;
        assert!(is_closed(&mut client.stream).await);
    }
}

#[tokio::test]
async fn a_resize_is_seen_on_reconnect_and_an_open_connection_keeps_its_size() {
    let server = Server::with_defaults().await;
    server.exports.size.store(SIZE / 2, Ordering::Relaxed);
    let mut before = server.open(Form::Structured).await;
    server.exports.size.store(SIZE, Ordering::Relaxed);
    let mut after = server.open(Form::Structured).await;
    assert_eq!((before.size, after.size), (SIZE / 2, SIZE));
    assert_eq!(before.ask(READ, 0, SIZE / 2, 512).await.error, EINVAL);
    assert_eq!(after.ask(READ, 0, SIZE / 2, 512).await.error, 0);
}

#[tokio::test]
async fn disc_handles_outstanding_requests_and_has_no_reply() {
    let server = Server::with_defaults().await;
    let mut client = server.open(Form::Extended).await;
    for nth in 0..50 {
        client.send(READ, 0, nth * 4096, 4096, &[]).await;
    }
    client.send(DISC, 0, 0, 0, &[]).await;
    for _ in 0..50 {
        assert_eq!(client.answer().await.1.error, 0);
    }
    assert!(is_closed(&mut client.stream).await);
}

#[tokio::test]
async fn an_abrupt_disconnect_does_not_undo_or_disturb() {
    let server = Server::with_defaults().await;
    let mut other = server.open(Form::Simple).await;
    let mut client = server.open(Form::Simple).await;
    assert_eq!(client.write(0, b"kept").await, 0);
    client.send(WRITE, 0, 4096, 4096, &[1; 100]).await;
    drop(client);
    assert_eq!(other.read(0, 4).await, b"kept");
    assert_eq!(other.read(4096, 4096).await, vec![0; 4096], "a partial request is not executed");
}

#[tokio::test]
async fn abort_is_answered_with_ack_even_with_data() {
    let server = Server::with_defaults().await;
    for data in [&b""[..], b"bye"] {
        let mut client = Client::greet(server.stream().await, 3).await;
        assert_eq!(client.option(OPT_ABORT, data).await, [(1, vec![])]);
        assert!(is_closed(&mut client.stream).await);
    }
    // An NBD client may also close without waiting for the ACK of its ABORT option.
    let mut client = Client::greet(server.stream().await, 3).await;
    client.send_option(OPT_ABORT, &[]).await;
    drop(client);
    server.open(Form::Simple).await;
}

#[tokio::test]
async fn export_name_of_an_unknown_export_terminates_the_session() {
    let server = Server::with_defaults().await;
    let mut client = Client::greet(server.stream().await, 3).await;
    client.send_option(OPT_EXPORT_NAME, b"nothing").await;
    assert!(is_closed(&mut client.stream).await);
}

#[tokio::test]
async fn export_name_sends_124_zeroes_unless_they_were_agreed_away() {
    let server = Server::with_defaults().await;
    for (flags, rest) in [(1, 10 + 124), (3, 10)] {
        let mut client = Client::greet(server.stream().await, flags).await;
        client.send_option(OPT_EXPORT_NAME, b"demo").await;
        let mut received = vec![0; rest];
        client.stream.read_exact(&mut received).await.unwrap();
        assert!(received[..8] == SIZE.to_be_bytes() && received[10..].iter().all(|byte| *byte == 0));
        assert_eq!(client.read(0, 512).await, vec![0; 512], "nothing lies between");
    }
}

#[tokio::test]
async fn unknown_client_flags_drop_the_connection() {
    let server = Server::with_defaults().await;
    let mut client = Client::greet(server.stream().await, 3 | 1 << 7).await;
    assert!(is_closed(&mut client.stream).await);
}

#[tokio::test]
async fn list_names_all_exports_with_descriptions() {
    let server = Server::with_defaults().await;
    let mut client = Client::greet(server.stream().await, 3).await;
    let listed = client.option(OPT_LIST, &[]).await;
    let texts: Vec<_> = listed.iter().map(|(_, data)| String::from_utf8_lossy(data).into_owned()).collect();
    assert_eq!(texts, ["\0\0\0\u{4}demowhat demo is", "\0\0\0\u{6}frozenwhat frozen is", ""]);
}

#[tokio::test]
async fn starttls_is_refused_and_no_option_says_tls_is_required() {
    let server = Server::with_defaults().await;
    let mut client = Client::greet(server.stream().await, 3).await;
    assert_eq!(client.option(OPT_STARTTLS, &[]).await.last().unwrap().0, 0x8000_0001);
    for kind in [OPT_LIST, OPT_INFO, OPT_STRUCTURED_REPLY, OPT_LIST_META_CONTEXT, 99] {
        assert!(client.option(kind, &export("demo", &[])).await.iter().all(|(reply, _)| *reply != 0x8000_0005));
    }
}

#[tokio::test]
async fn half_a_handshake_and_a_close_are_the_end_of_it() {
    let server = Server::with_defaults().await;
    for half in [&b""[..], &[0, 0], b"\0\0\0\x03IHAVEOPT\0\0\0\x07\0\0\0\x20abc"] {
        let mut stream = server.stream().await;
        stream.write_all(half).await.unwrap();
        stream.shutdown().await.unwrap();
        let mut rest = Vec::new();
        stream.read_to_end(&mut rest).await.unwrap();
        assert_eq!(rest.len(), 18, "the greeting only");
    }
    server.open(Form::Simple).await;
}
