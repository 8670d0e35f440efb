use std::{future::poll_fn, net::SocketAddr, pin::Pin, sync::atomic::AtomicBool, sync::atomic::Ordering::Relaxed};

use tokio::net::{TcpListener, TcpStream};
use tonic::codegen::tokio_stream::Stream;

use super::*;
use crate::net::{AcceptedConnection, ConnectionLimits, TlsContext, incoming, incoming_with_limits};

static HEALTHY: AtomicBool = AtomicBool::new(true);

async fn listening() -> (TcpListener, SocketAddr) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    (listener, address)
}

fn pages() -> Pages {
    Pages::new(|| Health::default().check("disk", HEALTHY.load(Relaxed), "as good as \"new\""))
}

/// Starts a port that serves pages. Returns its address and a receiver of its HTTP/2 connections.
async fn port(limits: ConnectionLimits) -> (SocketAddr, tokio::sync::mpsc::Receiver<AcceptedConnection>) {
    let (listener, address) = listening().await;
    let mut incoming = incoming_with_limits(listener, limits, &TlsContext::plaintext()).with_pages(pages());
    let (sender, receiver) = tokio::sync::mpsc::channel(9);
    tokio::spawn(async move {
        while let Some(Ok(guarded)) = poll_fn(|context| Pin::new(&mut incoming).poll_next(context)).await {
            drop(sender.send(guarded).await);
        }
    });
    (address, receiver)
}

async fn ask(address: SocketAddr, request: &str) -> String {
    try_to_ask(address, request).await.unwrap()
}

async fn try_to_ask(address: SocketAddr, request: &str) -> std::io::Result<String> {
    let mut stream = TcpStream::connect(address).await.unwrap();
    stream.write_all(request.as_bytes()).await?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await?;
    Ok(answer)
}

#[tokio::test]
async fn http_gets_pages_and_http2_gets_through_untouched() {
    let (address, mut spoken) = port(ConnectionLimits::new(9)).await;
    let answer = ask(address, "GET /metrics HTTP/1.1\r\nHost: x\r\nAccept: application/openmetrics-text\r\n\r\n").await;
    let (head, body) = answer.split_once("\r\n\r\n").unwrap();
    assert!(head.starts_with("HTTP/1.1 200 OK\r\nContent-Type: application/openmetrics-text; version=1.0.0"), "{head}");
    assert!(head.contains(&format!("Content-Length: {}\r\n", body.len())) && body.ends_with("# EOF\n"), "{answer}");

    let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n and more than that";
    let mut client = TcpStream::connect(address).await.unwrap();
    for byte in preface {
        client.write_all(&[*byte]).await.unwrap();
        client.flush().await.unwrap();
    }
    let mut server = spoken.recv().await.unwrap();
    let mut read = vec![0; preface.len()];
    server.read_exact(&mut read).await.unwrap();
    assert_eq!(read, preface);
}

#[tokio::test]
async fn health_names_the_failing_check() {
    let (address, _spoken) = port(ConnectionLimits::new(9)).await;
    let get = "GET /health HTTP/1.1\r\n\r\n";
    let healthy = ask(address, get).await;
    assert!(healthy.starts_with("HTTP/1.1 200 OK\r\n") && healthy.contains("\"status\":\"well\""), "{healthy}");
    HEALTHY.store(false, Relaxed);
    let unhealthy = ask(address, get).await;
    assert!(unhealthy.starts_with("HTTP/1.1 503 Service Unavailable\r\n"), "{unhealthy}");
    let body: serde_json::Value = serde_json::from_str(unhealthy.split_once("\r\n\r\n").unwrap().1).unwrap();
    assert_eq!(body["checks"][0]["says"], "as good as \"new\"");
}

#[tokio::test]
async fn bad_requests_get_their_response_before_the_connection_closes() {
    let (address, _spoken) = port(ConnectionLimits::new(9)).await;
    let long = format!("POST /metrics HTTP/1.1\r\nContent-Length: 50000\r\n\r\n{}", "x".repeat(50_000));
    for (request, status) in [
        ("GET /console HTTP/1.1\r\n\r\n", "404 Not Found"),
        (&long, "405 Method Not Allowed"),
        ("HEAD /health HTTP/1.1\r\n\r\n", "405 Method Not Allowed"),
        ("\u{16}\u{3}\u{1}\u{2}", "400 Bad Request"),
        (&format!("GET /metrics HTTP/1.1\r\nx: {}", "x".repeat(9_000)), "431 Request Header Fields Too Large"),
    ] {
        let answer = ask(address, request).await;
        assert!(answer.starts_with(&format!("HTTP/1.1 {status}\r\n")), "{request:.40}: {answer}");
        assert_eq!(answer.contains("\r\nAllow: GET\r\n"), status.starts_with("405"));
    }
}

#[tokio::test]
async fn page_requests_hold_slots_only_until_answered() {
    let (address, _spoken) =
        port(ConnectionLimits { connections: 1, handshake_timeout: Duration::from_millis(50) }).await;
    // A client that sends nothing is disconnected.
    let mut silent = TcpStream::connect(address).await.unwrap();
    assert_eq!(silent.read(&mut [0; 1]).await.unwrap(), 0);
    for _ in 0..3 {
        // The connection slot is freed shortly after the client has read EOF. Until then new connections are closed or
        // reset.
        while try_to_ask(address, "GET /health HTTP/1.1\r\n\r\n").await.unwrap_or_default().is_empty() {}
    }
}

#[tokio::test]
async fn without_pages_every_connection_goes_to_the_grpc_server() {
    let (listener, address) = listening().await;
    let mut incoming = incoming(listener, &TlsContext::plaintext());
    let mut client = TcpStream::connect(address).await.unwrap();
    client.write_all(b"GET / HTTP/1.1\r\n\r\n").await.unwrap();
    let mut server = poll_fn(|context| Pin::new(&mut incoming).poll_next(context)).await.unwrap().unwrap();
    let mut begun = [0; 5];
    server.read_exact(&mut begun).await.unwrap();
    assert_eq!(&begun, b"GET /");
}
