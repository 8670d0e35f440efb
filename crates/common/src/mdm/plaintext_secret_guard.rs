//! Keeps passwords and tokens off the network while it is unknown whether the cluster uses TLS.
//!
//! A client without the CA certificate speaks plain text, and an MDM that requires TLS can only refuse a request after
//! it has crossed the network. So a request with a secret is preceded by one without, and is sent only if the MDM
//! accepts that one. The result is not cached: the cluster may begin to require TLS at any time, and only plain-text
//! clusters pay the round trip.

use std::{
    future::poll_fn,
    task::{Context, Poll},
};

use pflex_proto::auth::bearer::AUTHORIZATION;
use tonic::{
    Status,
    body::Body,
    codegen::{BoxFuture, Service, http},
    transport::{self, Channel},
};

use crate::net::{Endpoint, TlsContext, tls_context::TlsMode};

/// The call that tests whether an MDM accepts plain text. Every release answers it without a login, on leaders and
/// followers alike.
const PROBE: &str = "/pflex.v1.Cluster/Identify";
/// An uncompressed gRPC message of length 0.
const EMPTY_MESSAGE: &str = "\0\0\0\0\0";
/// The gRPC methods whose request bodies contain passwords, tokens, login codes or the secrets of another system.
const SECRET_BODIES: [&str; 5] = [
    "/pflex.v1.Alerts/",
    "/pflex.v1.Users/",
    "/pflex.v1.Joining/Join",
    "/pflex.v1.Backups/SetTarget",
    "/pflex.v1.Replications/AddPeer",
];

/// A channel to an MDM that sends secrets in plain text only if that MDM accepts plain text.
#[derive(Clone, Debug)]
pub struct SecretGuard {
    channel: Channel,
    /// The channel's TLS context; `None` for a local MDM, whose requests never cross the network.
    remote: Option<TlsContext>,
}

impl SecretGuard {
    pub(super) fn new(channel: Channel, endpoint: &Endpoint, tls: &TlsContext) -> Self {
        Self { channel, remote: (!endpoint.is_local()).then(|| tls.clone()) }
    }

    /// Whether requests to the MDM, and any secrets in them, now cross the network in plain text.
    fn is_exposed(&self) -> bool {
        self.remote.as_ref().is_some_and(|tls| tls.mode() < Some(TlsMode::Use))
    }
}

impl Service<http::Request<Body>> for SecretGuard {
    type Response = http::Response<Body>;
    type Error = transport::Error;
    type Future = BoxFuture<Self::Response, Self::Error>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.channel.poll_ready(context)
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        if !(has_secret(&request) && self.is_exposed()) {
            return Box::pin(self.channel.call(request));
        }
        let probed = self.channel.call(probe());
        let mut channel = self.channel.clone();
        Box::pin(async move {
            let answer = probed.await?;
            // A refusal of the plain-text probe has its gRPC status in the headers. It is returned to the caller, since
            // it says what to do.
            if answer.status() != http::StatusCode::OK || answer.headers().contains_key(Status::GRPC_STATUS) {
                return Ok(answer);
            }
            poll_fn(|context| channel.poll_ready(context)).await?;
            let reply = channel.call(request).await;
            // Dropped earlier, the probe's unread response would reset its HTTP/2 stream, and servers limit the rate of
            // resets.
            drop(answer);
            reply
        })
    }
}

fn has_secret(request: &http::Request<Body>) -> bool {
    request.headers().contains_key(AUTHORIZATION)
        || SECRET_BODIES.iter().any(|prefix| request.uri().path().starts_with(prefix))
}

fn probe() -> http::Request<Body> {
    let request = http::Request::post(PROBE).version(http::Version::HTTP_2);
    let request = request.header("content-type", "application/grpc").header("te", "trailers");
    request.body(Body::new(EMPTY_MESSAGE.to_owned())).expect("all parts of the request are constants")
}

#[cfg(test)]
mod tests {
    use std::{
        convert::Infallible,
        sync::{Arc, Mutex},
    };

    use super::*;
    use crate::net;
    use crate::net::Dial as _;

    const STATUS: &str = "/pflex.v1.Cluster/Status";
    const LOGIN: &str = "/pflex.v1.Users/Login";

    /// A mock MDM that records the gRPC paths of all requests.
    #[derive(Clone)]
    struct Mdm {
        requires_tls: bool,
        seen: Arc<Mutex<Vec<String>>>,
    }

    impl Service<http::Request<Body>> for Mdm {
        type Response = http::Response<Body>;
        type Error = Infallible;
        type Future = std::future::Ready<Result<Self::Response, Infallible>>;

        fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
            Poll::Ready(Ok(()))
        }

        fn call(&mut self, request: http::Request<Body>) -> Self::Future {
            self.seen.lock().unwrap().push(request.uri().path().to_owned());
            let refusal = || Status::permission_denied("this cluster speaks TLS").into_http();
            std::future::ready(Ok(if self.requires_tls { refusal() } else { http::Response::default() }))
        }
    }

    /// The paths that reach an MDM when one request is sent to it in plain text.
    async fn received(requires_tls: bool, path: &str, token: Option<&str>) -> Vec<String> {
        let tls = TlsContext::plaintext();
        let listener = net::listen("test", &Endpoint::new("127.0.0.1", 0)).await.unwrap();
        let channel = Endpoint::new("127.0.0.1", listener.local_addr().unwrap().port()).channel(&tls);
        let mdm = Mdm { requires_tls, seen: Arc::default() };
        tokio::spawn(transport::Server::builder().serve_with_incoming(mdm.clone(), net::incoming(listener, &tls)));
        let mut request = http::Request::post(path).body(Body::empty()).unwrap();
        request.headers_mut().extend(token.map(|token| (http::header::AUTHORIZATION, token.parse().unwrap())));
        let mut guard = SecretGuard { channel, remote: Some(tls) };
        poll_fn(|context| guard.poll_ready(context)).await.unwrap();
        let answer = guard.call(request).await.unwrap();
        assert_eq!(Status::from_header_map(answer.headers()).is_some(), requires_tls);
        mdm.seen.lock().unwrap().clone()
    }

    #[tokio::test]
    async fn secrets_are_sent_only_to_an_mdm_that_accepts_plain_text() {
        for (path, token) in [(STATUS, Some("Bearer secret")), (LOGIN, None)] {
            assert_eq!(received(true, path, token).await, [PROBE]);
            assert_eq!(received(false, path, token).await, [PROBE, path]);
        }
        assert_eq!(received(false, STATUS, None).await, [STATUS], "a request without a secret needs no probe");
    }
}
