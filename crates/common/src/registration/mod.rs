//! Registration of an SDS or SDC with the MDM, retried until it succeeds or fails permanently.
//!
//! A component may start before its MDMs, before an operator has created it, or during an election; all of these are
//! waited out. Startup fails only if the component's files belong to another cluster, on a permanent refusal (illegal
//! name, not allowed), or if a newer process has taken the component over ([`RegistrationError`]).
//!
//! This module does no disk IO: the component itself persists what the reply changes. [`Takeover`] covers what happens
//! to a registered process when a newer one registers.

mod exit_when_superseded;

use std::time::Duration;

pub use pflex_base::name::{ABSENT_SUFFIX, is_legal_name, quoted};
use pflex_proto::{
    grpc_error_status::Reason,
    ids::{ClusterGeneration, ClusterId},
    pb::{RegisterReply, RegisterRequest, discovery_client::DiscoveryClient},
};
use rand::RngExt as _;
use tokio::net::TcpListener;
use tracing::warn;

pub use exit_when_superseded::Takeover;

use crate::{
    display::names::without_repeated_kind,
    mdm::{CallTimeouts, MdmClient, MdmError},
    net::{Endpoint, Port},
};

/// Timeout for one attempt to register with the MDM. It outlasts the commits of MDMs with slow disks.
const ATTEMPT_TIMEOUT: CallTimeouts = CallTimeouts::within(Duration::from_secs(20));
/// Delay between attempts. Up to half as much is added as jitter, because all components of a cluster may start
/// together.
const RETRY_DELAY: Duration = Duration::from_millis(300);

/// Why a server or client cannot register with the MDM, when retrying cannot help.
#[derive(Debug, thiserror::Error)]
pub enum RegistrationError {
    /// Registration failed: the MDMs belong to another cluster than the one recorded in this process's files.
    #[error("this process belongs to cluster {ours}, but the MDMs belong to {theirs}")]
    OtherCluster {
        /// The cluster id recorded in this process's files, which differs from that of the MDMs.
        ours: ClusterId,
        /// The id of the other cluster that the MDMs belong to, or their error message.
        theirs: String,
    },
    /// The MDM permanently refuses to register this server or client.
    #[error("the MDM refused the registration: {why}")]
    Refused {
        /// The MDM's reason for refusing the registration.
        why: String,
    },
    /// The MDMs were restored from a backup, and the SDS must report what it stores before it may register (safety rule
    /// S19).
    #[error("the cluster was restored, and this server must report its data before it registers: {why}")]
    ReportFirst {
        /// The MDM's message that asks the server to report its data after a restore of the cluster.
        why: String,
    },
    /// Another process has since registered under the same server or client name.
    #[error("another process has registered under the same name: {why}")]
    Superseded {
        /// The MDM's message that another process has registered under this name.
        why: String,
    },
}

/// The result of a server's or client's successful registration with the MDM.
#[derive(Clone, PartialEq, Debug)]
pub struct Registered {
    /// The cluster id, which the MDM client sends with every later call.
    pub cluster: ClusterId,
    /// The MDM's complete reply to the registration.
    pub reply: RegisterReply,
}

/// Registers a component, retrying indefinitely. `cluster` is the component's cluster id if it has one, and
/// `generation` the newest cluster generation that it has seen (0 for none). MDMs of an older generation are never
/// accepted (safety rule S19). This function fills in the request id, cluster, generation and networks of
/// `request`.
///
/// # Errors
/// A [`RegistrationError`] if retrying cannot help.
pub async fn register(
    client: &MdmClient,
    cluster: Option<ClusterId>,
    generation: ClusterGeneration,
    request: RegisterRequest,
) -> Result<Registered, RegistrationError> {
    register_unless(client, cluster, generation, request, &[]).await
}

/// Like [`register`], but does not wait out a rejection for one of `final_reasons`.
///
/// # Errors
/// As [`register`], and [`RegistrationError::Refused`] for such a rejection.
pub async fn register_unless(
    client: &MdmClient,
    cluster: Option<ClusterId>,
    generation: ClusterGeneration,
    request: RegisterRequest,
    final_reasons: &[Reason],
) -> Result<Registered, RegistrationError> {
    if let Some(cluster) = cluster {
        client.set_cluster(cluster);
        client.set_generation(generation);
    }
    let cluster_id = cluster.map(|cluster| cluster.as_bytes().to_vec()).unwrap_or_default();
    let networks = client.tls().networks().own().to_texts();
    let request = RegisterRequest { cluster_id, cluster_generation: generation.0, networks, ..request };
    let mut last_logged = String::new();
    loop {
        let call = |connection, id| {
            let followed_ms_ago = client.since_generation_before(ClusterGeneration(generation.0.saturating_add(1)));
            let request = RegisterRequest { request: Some(id), followed_ms_ago, ..request.clone() };
            async move { DiscoveryClient::new(connection).register(request).await }
        };
        let why = match client.write(ATTEMPT_TIMEOUT, call).await {
            Ok(reply) if reply.cluster_generation >= generation.0 => return accept(client, cluster, reply).await,
            Ok(reply) => older_generation_message(reply.cluster_generation, generation),
            Err(error) if error.reason().is_some_and(|reason| final_reasons.contains(&reason)) => {
                return Err(RegistrationError::Refused { why: error.to_string() });
            }
            Err(error) => {
                if let Some(final_error) = permanent_error(cluster, &error) {
                    return Err(final_error);
                }
                error.to_string()
            }
        };
        // Log each reason for a failed registration once, not at every attempt.
        if why != last_logged {
            warn!(error = without_repeated_kind(&why), "cannot register with the MDM yet; retrying");
            last_logged = why;
        }
        let jitter = rand::rng().random_range(Duration::ZERO..RETRY_DELAY / 2);
        tokio::time::sleep(RETRY_DELAY + jitter).await;
    }
}

fn older_generation_message(theirs: u64, ours: ClusterGeneration) -> String {
    format!(
        "the MDMs have cluster generation {theirs}, but this process has seen generation {ours}, created by a \
             restore from backup; stop the old MDMs, or list the restored ones in `mdm`"
    )
}

async fn accept(
    client: &MdmClient,
    ours: Option<ClusterId>,
    reply: RegisterReply,
) -> Result<Registered, RegistrationError> {
    let theirs = ClusterId::from_slice(&reply.cluster_id);
    let cluster = theirs.map_err(|error| RegistrationError::Refused { why: error.to_string() })?;
    match ours {
        Some(ours) if ours != cluster => Err(RegistrationError::OtherCluster { ours, theirs: cluster.to_string() }),
        Some(_) | None => {
            client.set_cluster(cluster);
            client.raise_generation(ClusterGeneration(reply.cluster_generation)).await;
            Ok(Registered { cluster, reply })
        }
    }
}

/// Returns the permanent error that an MDM error amounts to; `None` if retrying may help.
fn permanent_error(cluster: Option<ClusterId>, error: &MdmError) -> Option<RegistrationError> {
    let why = error.to_string();
    match error.reason()? {
        Reason::WrongCluster => {
            Some(RegistrationError::OtherCluster { ours: cluster.unwrap_or_default(), theirs: why })
        }
        Reason::Invalid | Reason::NotAllowed | Reason::NotLoggedIn => Some(RegistrationError::Refused { why }),
        Reason::ReportFirst => Some(RegistrationError::ReportFirst { why }),
        // The refusal went through the Raft log, so it is final: another process has since opened one of the devices or
        // registered under this name (safety rules S2, S9).
        Reason::StaleEpoch => Some(RegistrationError::Superseded { why }),
        // Worth retrying: the server or client is not added yet, a device is still to be removed elsewhere, or the MDMs
        // are electing a leader or restarting.
        Reason::NotLeader
        | Reason::UnknownOutcome
        | Reason::NoQuorum
        | Reason::SessionExpired
        | Reason::OutcomeForgotten
        | Reason::NotFound
        | Reason::AlreadyExists
        | Reason::InUse
        | Reason::Precondition
        | Reason::LimitReached
        | Reason::NoCapacity
        | Reason::Overloaded
        | Reason::Compacted
        | Reason::OlderGeneration
        | Reason::OlderHistory
        | Reason::Internal
        | Reason::Behind
        | Reason::Removed
        | Reason::DeadlinePassed => None,
    }
}

/// Returns the address to advertise for a port. If the configured port number is 0, it is replaced by the one that the
/// OS chose.
pub fn advertised_address(port: &Port, listener: &TcpListener) -> Endpoint {
    match port.advertised.port() {
        0 => Endpoint::new(port.advertised.host(), listener.local_addr().map_or(0, |address| address.port())),
        _ => port.advertised.clone(),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use pflex_proto::{
        grpc_error_status,
        pb::{
            OpenClientReply, OpenClientRequest, TopologyReply, TopologyRequest,
            discovery_server::{Discovery, DiscoveryServer},
            sessions_server::{Sessions, SessionsServer},
        },
    };
    use tonic::{Request, Response, Status};

    use super::*;
    use crate::net;

    const CLUSTER: [u8; 16] = [9; 16];

    /// An MDM that gives scripted replies in order and repeats the last one. It records the requests.
    #[derive(Clone, Default)]
    struct FakeMdm(Arc<Mutex<Vec<Result<RegisterReply, Status>>>>, Arc<Mutex<Vec<RegisterRequest>>>);

    #[tonic::async_trait]
    impl Sessions for FakeMdm {
        async fn open_client(&self, _: Request<OpenClientRequest>) -> Result<Response<OpenClientReply>, Status> {
            Ok(Response::new(OpenClientReply { client_id: 1, idle_timeout_ms: 60_000 }))
        }
    }

    #[tonic::async_trait]
    impl Discovery for FakeMdm {
        async fn register(&self, request: Request<RegisterRequest>) -> Result<Response<RegisterReply>, Status> {
            self.1.lock().unwrap().push(request.into_inner());
            let mut answers = self.0.lock().unwrap();
            let answer = if answers.len() > 1 { answers.remove(0) } else { answers[0].clone() };
            answer.map(Response::new)
        }

        async fn topology(&self, _: Request<TopologyRequest>) -> Result<Response<TopologyReply>, Status> {
            Err(Status::unimplemented("not asked for"))
        }
    }

    /// Registers with an MDM that gives these replies. Returns the outcome and the requests that the MDM received.
    async fn registering(
        cluster: Option<ClusterId>,
        answers: Vec<Result<RegisterReply, Status>>,
    ) -> (Result<Registered, RegistrationError>, Vec<RegisterRequest>) {
        let mdm = FakeMdm(Arc::new(Mutex::new(answers)), Arc::default());
        let listener = net::listen("test", &Endpoint::new("127.0.0.1", 0)).await.unwrap();
        let port = Endpoint::new("127.0.0.1", 0).into();
        let endpoint = advertised_address(&port, &listener);
        let serving = tonic::transport::Server::builder()
            .add_service(SessionsServer::new(mdm.clone()))
            .add_service(DiscoveryServer::new(mdm.clone()));
        let serving = tokio::spawn(serving.serve_with_incoming(net::incoming(listener, &net::TlsContext::plaintext())));
        let request = RegisterRequest { name: "sds1".into(), ..Default::default() };
        let outcome = register(
            &MdmClient::new("test", vec![endpoint], &net::TlsContext::plaintext()),
            cluster,
            ClusterGeneration(5),
            request,
        )
        .await;
        serving.abort();
        let requests = std::mem::take(&mut *mdm.1.lock().unwrap());
        (outcome, requests)
    }

    fn welcome() -> Result<RegisterReply, Status> {
        Ok(RegisterReply { cluster_id: CLUSTER.to_vec(), id: 7, cluster_generation: 5, ..Default::default() })
    }

    fn refusal(reason: Reason) -> Result<RegisterReply, Status> {
        Err(grpc_error_status::status(reason, "why"))
    }

    #[tokio::test]
    async fn transient_errors_are_retried() {
        let answers = vec![refusal(Reason::NotFound), refusal(Reason::NotFound), welcome()];
        let (outcome, requests) = registering(None, answers).await;
        assert_eq!(outcome.unwrap().reply.id, 7);
        assert_eq!(requests.len(), 3);
        assert!(requests.iter().all(|request| request.cluster_id.is_empty()), "the component has no cluster id yet");
        let answered = requests.iter().map(|request| request.request.unwrap().sequence).collect::<Vec<_>>();
        assert_eq!(answered.len(), 3);
        assert!(answered.is_sorted_by(|a, b| a < b), "a definite refusal is followed by a new request: {answered:?}");
    }

    #[tokio::test]
    async fn mdms_of_an_older_generation_are_waited_out() {
        let old = welcome().map(|reply| RegisterReply { cluster_generation: 4, ..reply });
        let newer = welcome().map(|reply| RegisterReply { cluster_generation: 9, ..reply });
        let (outcome, requests) = registering(None, vec![old, newer]).await;
        assert_eq!(outcome.unwrap().reply.cluster_generation, 9);
        assert!(requests.len() >= 2, "the older MDM's reply is followed by another request");
        assert!(
            requests.iter().all(|request| request.cluster_generation == 5),
            "requests carry the newest generation seen"
        );
    }

    #[tokio::test]
    async fn permanent_errors_end_the_registration() {
        let ours = ClusterId::from_bytes([1; 16]);
        let (other, requests) = registering(Some(ours), vec![welcome()]).await;
        assert!(matches!(other, Err(RegistrationError::OtherCluster { ours: named, .. }) if named == ours));
        assert_eq!(requests[0].cluster_id, ours.as_bytes());
        for reason in [Reason::Invalid, Reason::NotAllowed] {
            let (outcome, requests) = registering(None, vec![refusal(reason)]).await;
            assert!(matches!(outcome, Err(RegistrationError::Refused { .. })), "{reason:?}");
            assert_eq!(requests.len(), 1);
        }
        let (wrong, _) = registering(Some(ours), vec![refusal(Reason::WrongCluster)]).await;
        assert!(matches!(wrong, Err(RegistrationError::OtherCluster { .. })));
        let (stale, _) = registering(None, vec![refusal(Reason::StaleEpoch)]).await;
        assert!(matches!(stale, Err(RegistrationError::Superseded { .. })));
    }
}
