//! A mock collector for either protocol. It records each request and sends scripted responses.

use std::{
    collections::VecDeque,
    convert::Infallible,
    sync::{Arc, Mutex},
    time::Instant,
};

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::{
    HeaderMap, Request, Response,
    body::Incoming,
    server::conn::{http1, http2},
    service::service_fn,
};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::{TcpListener, UnixListener},
};
use tokio_rustls::TlsAcceptor;

pub(super) type Reply = Response<Full<Bytes>>;

/// What the mock collector accepts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Speaks {
    Grpc,
    Http,
    /// `http/protobuf`, also over HTTP/2, where gRPC's paths are not found.
    HttpOnBothVersions,
    Both,
}

/// A request that the mock collector received in a protocol that it speaks.
#[derive(Clone, Debug)]
pub(super) struct Received {
    pub(super) at: Instant,
    pub(super) path: String,
    pub(super) headers: HeaderMap,
    pub(super) body: Bytes,
}

#[derive(Clone)]
pub(super) struct ScriptedCollector {
    pub(super) url: String,
    speaks: Speaks,
    script: Arc<Mutex<VecDeque<Reply>>>,
    received: Arc<Mutex<Vec<Received>>>,
}

impl ScriptedCollector {
    /// Starts a collector that sends the replies of `script` in order, and then accepts every message.
    pub(super) async fn start(speaks: Speaks, tls: Option<TlsAcceptor>, script: Vec<Reply>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("{}://{}", if tls.is_some() { "https" } else { "http" }, listener.local_addr().unwrap());
        let collector = Self { url, speaks, script: Arc::new(Mutex::new(script.into())), received: Arc::default() };
        let serving = collector.clone();
        drop(tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let collector = serving.clone();
                let tls = tls.clone();
                drop(tokio::spawn(async move {
                    if let Some(tls) = tls {
                        let Ok(stream) = tls.accept(stream).await else { return };
                        let is_http2 = stream.get_ref().1.alpn_protocol() == Some(b"h2");
                        collector.serve(stream, is_http2).await;
                    } else {
                        // The preface of HTTP/2 starts with `PRI`, an export by HTTP/1.1 with `POST`.
                        let mut start = [0; 2];
                        let is_http2 = stream.peek(&mut start).await.is_ok() && start == *b"PR";
                        collector.serve(stream, is_http2).await;
                    }
                }));
            }
        }));
        collector
    }

    /// Starts a collector on a Unix socket, for one connection.
    pub(super) fn start_on_socket(speaks: Speaks, path: &std::path::Path) -> Self {
        let listener = UnixListener::bind(path).unwrap();
        let url = format!("unix://{}", path.display());
        let collector = Self { url, speaks, script: Arc::default(), received: Arc::default() };
        let serving = collector.clone();
        drop(tokio::spawn(async move { serving.serve(listener.accept().await.unwrap().0, false).await }));
        collector
    }

    /// Replaces the replies that are still to be sent.
    pub(super) fn script(&self, replies: impl IntoIterator<Item = Reply>) {
        *self.script.lock().unwrap() = replies.into_iter().collect();
    }

    pub(super) fn received(&self) -> Vec<Received> {
        self.received.lock().unwrap().clone()
    }

    async fn serve(self, stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static, client_uses_http2: bool) {
        let use_http2 = match self.speaks {
            Speaks::Grpc => true,
            Speaks::Http => false,
            Speaks::HttpOnBothVersions | Speaks::Both => client_uses_http2,
        };
        let stream = TokioIo::new(stream);
        let service = service_fn(move |request| self.clone().answer(request));
        let _ = if use_http2 {
            http2::Builder::new(TokioExecutor::new()).serve_connection(stream, service).await
        } else {
            http1::Builder::new().serve_connection(stream, service).await
        };
    }

    async fn answer(self, request: Request<Incoming>) -> Result<Reply, Infallible> {
        let (head, body) = request.into_parts();
        let is_grpc = head.headers["content-type"] == "application/grpc";
        if is_grpc && self.speaks == Speaks::HttpOnBothVersions {
            return Ok(reply(404, &[], ""));
        }
        let path = head.uri.path().to_owned();
        let body = body.collect().await.unwrap().to_bytes();
        self.received.lock().unwrap().push(Received { at: Instant::now(), path, headers: head.headers, body });
        let accepted = || if is_grpc { grpc_reply(tonic::Status::ok("")) } else { reply(200, &[], "") };
        Ok(self.script.lock().unwrap().pop_front().unwrap_or_else(accepted))
    }
}

pub(super) fn reply(status: u16, headers: &[(&str, &str)], body: impl Into<Bytes>) -> Reply {
    let head = headers.iter().fold(Response::builder(), |head, (name, value)| head.header(*name, *value));
    head.status(status).body(Full::new(body.into())).unwrap()
}

pub(super) fn grpc_reply(status: tonic::Status) -> Reply {
    status.into_http()
}
