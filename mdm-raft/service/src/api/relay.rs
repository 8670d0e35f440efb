//! A follower relays the calls of a caller that cannot reach the leader.
//!
//! The caller asks for that by naming the MDMs that it cannot reach, so a healthy cluster relays nothing. The follower
//! tells the leader who the caller is, and the leader authorizes the call as if it had come directly. A call is relayed
//! at most once.

use std::{
    convert::Infallible,
    sync::{Arc, Mutex, PoisonError},
    task::{Context, Poll},
    time::Duration,
};

use pflex_common::{
    certificate::ProcessRole,
    net::{Dial as _, Endpoint, ExpectedPeer, Peer, connect_lazy, tls_context::TlsMode},
};
use pflex_mdm_raft::LeaderInfo;
use pflex_proto::{
    dry_run_path_prefix,
    grpc_error_status::{self, RELAYED, RELAYED_FOR, Reason, UNREACHABLE},
    ids::MdmId,
};
use tonic::{
    Status,
    body::Body,
    codegen::{BoxFuture, Service, http},
    service::Routes,
    transport::Channel,
};
use tower::ServiceExt as _;

use super::{Mdm, auth::access_control::Admission};

/// A follower that has not heard from the leader for this long relays nothing, so that the caller tries another.
const MAX_SILENCE: Duration = Duration::from_millis(500);
/// Together below the heartbeat timeout, so that servers leave a follower that has lost its own link in time.
const KEEPALIVE_INTERVAL: Duration = Duration::from_millis(500);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(1);

/// The API's routes, behind the decision whether to relay a request.
#[derive(Clone)]
pub(crate) struct Relay {
    routes: Routes,
    mdm: Mdm,
    admission: Admission,
    /// The channel to the last leader, and its Raft address.
    channel: Arc<Mutex<Option<(MdmId, String, Channel)>>>,
}

impl Relay {
    pub(crate) fn new(routes: Routes, mdm: Mdm, admission: Admission) -> Self {
        Self { routes, mdm, admission, channel: Arc::default() }
    }

    /// Returns the leader, if the caller cannot reach it and this MDM can.
    fn leader_for(&self, request: &http::Request<Body>) -> Option<LeaderInfo> {
        let mut unreachable = request.headers().get(UNREACHABLE)?.to_str().ok()?.split(',');
        let group = self.mdm.group();
        let view = self.mdm.group().leader().get();
        // While TLS is being introduced, a secret that arrived encrypted would go on in plain text.
        let may_expose = group.tls().mode().is_some_and(|mode| mode < TlsMode::Use);
        let can_relay = !view.is_leader && !may_expose && group.since_quorum_contact() < MAX_SILENCE;
        let is_api_call = real_path(request).starts_with("/pflex.v1.");
        view.leader.filter(|leader| can_relay && is_api_call && unreachable.any(|it| it == leader.api_address))
    }

    async fn forward(self, leader: MdmId, mut request: http::Request<Body>) -> Result<http::Response<Body>, Status> {
        self.admission.admit_request(real_path(&request), request.headers(), request.extensions())?;
        let caller = request.extensions().get::<Peer>().and_then(|peer| peer.describe()?.try_into().ok());
        let (caller, channel) = caller.zip(self.channel_to(leader)).ok_or_else(|| self.mdm.not_leader())?;
        request.extensions_mut().clear();
        request.headers_mut().remove(UNREACHABLE);
        request.headers_mut().insert(RELAYED_FOR, caller);
        channel.oneshot(request).await.map_err(|error| {
            let what = format!("cannot relay the request to MDM {leader} ({error}); it may still have taken effect");
            grpc_error_status::status(Reason::UnknownOutcome, what)
        })
    }

    fn channel_to(&self, leader: MdmId) -> Option<Channel> {
        let address = self.mdm.group().status().members.remove(&leader)?.raft_address;
        let mut known = self.channel.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((.., channel)) = known.as_ref().filter(|(id, at, _)| (*id, at) == (leader, &address)) {
            return Some(channel.clone());
        }
        let endpoint: Endpoint = address.parse().ok()?;
        let settings = endpoint.http().ok()?.connect_timeout(MAX_SILENCE);
        let settings = settings.http2_keep_alive_interval(KEEPALIVE_INTERVAL).keep_alive_timeout(KEEPALIVE_TIMEOUT);
        let expected = ExpectedPeer::exactly(ProcessRole::Mdm, leader.get());
        let channel = connect_lazy(&settings, &endpoint, expected, self.mdm.group().tls());
        *known = Some((leader, address, channel.clone()));
        Some(channel)
    }
}

impl Service<http::Request<Body>> for Relay {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<Self::Response, Self::Error>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let Some(leader) = self.leader_for(&request) else { return Box::pin(self.routes.call(request)) };
        let forwarded = self.clone().forward(leader.id, request);
        Box::pin(async { Ok(forwarded.await.unwrap_or_else(Status::into_http)) })
    }
}

fn real_path(request: &http::Request<Body>) -> &str {
    let path = request.uri().path();
    path.strip_prefix(dry_run_path_prefix::PREFIX).unwrap_or(path)
}

/// Serves the calls that other MDMs relay, until this one shuts down.
pub(crate) async fn serve_relayed(mdm: Mdm, routes: Routes) {
    let Some(mut calls) = mdm.group().take_relayed_calls() else { return };
    while let Some(Some((mut request, mut reply))) = mdm.shutdown().run_until_cancelled(calls.recv()).await {
        let claimed = request.headers().get(RELAYED_FOR).and_then(|it| it.to_str().ok()).unwrap_or_default();
        let is_member = |id| mdm.group().status().members.contains_key(&MdmId(id));
        let Some(caller) = request.extensions().get::<Peer>().map(|relay| relay.relayed_caller(claimed, is_member))
        else {
            continue;
        };
        request.extensions_mut().insert(caller);
        let response = routes.clone().call(request);
        tokio::spawn(async move {
            let Ok(mut response) = tokio::select! {
                response = response => response,
                () = reply.closed() => return,
            };
            response.headers_mut().insert(RELAYED, http::HeaderValue::from_static("1"));
            drop(reply.send(response));
        });
    }
}
