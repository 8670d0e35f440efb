//! The command line's MDM client: authentication, timeouts, and errors as [`Failure`]s.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use futures::future::BoxFuture;
use pflex_admin::{Admin, DRY_RUN_ATTEMPT_TIMEOUT, mdm_read};
use pflex_common::{
    mdm::{CallTimeouts, MdmClient, MdmError},
    net::{Endpoint, TlsContext},
};
use pflex_proto::{
    auth::bearer::Bearer,
    grpc_error_status::{self, Reason},
    pb::{ErrorCause, WhoAmIRequest},
    rpc::Method,
};
use prost::Message;
use tokio::sync::Mutex;
use tonic::Code;

use crate::{
    base::{
        error::{Exit, Failure},
        trace::Trace,
        units::format_duration,
    },
    connection::{
        address_cache::{self, Members},
        logins,
    },
};

/// Default command timeout: longer than a Raft election plus one lost attempt, yet tolerable interactively.
pub(crate) const DEFAULT_TIMEOUT: Duration = Duration::from_secs(15);

/// Maximum characters in a caller's `user@host` name.
const MAX_CALLER_CHARS: usize = 128;

/// The consistency level of a command's read from the MDMs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Freshness {
    /// The MDM leader answers, with the latest committed state.
    Linearizable,
    /// Any MDM answers, even without a leader; the result may be out of date.
    Stale,
}

impl Freshness {
    pub(crate) fn is_stale(self) -> bool {
        self == Self::Stale
    }
}

/// Returns `user@host`, which names the caller in the audit log when there is no login.
fn caller() -> String {
    let variable = |name| std::env::var(name).ok().filter(|value| !value.is_empty());
    let user = variable("USER").or_else(|| variable("LOGNAME")).unwrap_or_else(|| {
        let passwd = std::fs::read_to_string("/etc/passwd").unwrap_or_default();
        user_name(&passwd, rustix::process::getuid().as_raw())
    });
    let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    let name = format!("{user}@{}", host.trim());
    name.chars().filter(|c| !c.is_control()).take(MAX_CALLER_CHARS).collect()
}

/// Containers and services often run without `USER`, and some without an entry in `passwd`.
fn user_name(passwd: &str, uid: u32) -> String {
    let entry = passwd.lines().find(|line| line.split(':').nth(2).and_then(|id| id.parse().ok()) == Some(uid));
    entry.and_then(|line| line.split(':').next()).map_or_else(|| format!("uid{uid}"), str::to_owned)
}

/// The MDM connection, timeout and credentials that every subcommand uses.
#[derive(Clone, Debug)]
pub(crate) struct Session {
    mdm: MdmClient,
    timeout: Duration,
    trace: Trace,
    login: Arc<Mutex<Login>>,
    is_dry_run: bool,
}

/// The cached result of looking up the user's saved login, which authenticates MDM calls.
#[derive(Debug, Default)]
struct Login {
    token: Option<Bearer>,
    /// When to look up the login again: a token renewal that waited for an absent MDM leader is not repeated at once.
    next_lookup: Option<Instant>,
}

impl Session {
    pub(crate) fn new(members: Vec<Endpoint>, timeout: Duration, trace: Trace, tls: &TlsContext) -> Self {
        Self { mdm: MdmClient::new(caller(), members, tls), timeout, trace, login: Arc::default(), is_dry_run: false }
    }

    /// Creates a client for the MDMs in `members`. If their cluster id is known, MDMs of other clusters reject it.
    pub(crate) fn for_members(members: Members, timeout: Duration, trace: Trace, tls: &TlsContext) -> Self {
        let session = Self::new(members.mdm, timeout, trace, tls);
        if let Some(cluster) = members.cluster {
            session.mdm.set_cluster(cluster);
            session.mdm.set_generation(members.generation.unwrap_or_default());
        }
        session
    }

    pub(crate) fn tls(&self) -> &TlsContext {
        self.mdm.tls()
    }

    /// Returns the trace context of the command.
    pub(crate) const fn trace(&self) -> Trace {
        self.trace
    }

    pub(crate) const fn timeout(&self) -> Duration {
        self.timeout
    }

    /// Returns a copy of this MDM client with another timeout.
    #[must_use]
    pub(crate) fn with_timeout(&self, timeout: Duration) -> Self {
        Self { timeout, ..self.clone() }
    }

    /// Returns an MDM client whose requests the leader checks but does not execute. Their replies are empty.
    #[must_use]
    pub(crate) fn dry_run(&self) -> Self {
        Self { is_dry_run: true, ..self.clone() }
    }

    /// Attaches the user's API key or login token for this cluster, if any.
    ///
    /// Runs before every call: an import or a `--watch` outlives its access token, and any other command may replace
    /// that.
    async fn log_in(&self) -> Result<(), Failure> {
        let mut login = self.login.lock().await;
        let started = Instant::now();
        if login.next_lookup.is_some_and(|next| started < next) {
            return Ok(());
        }
        let token = logins::token(&self.mdm, self.call_timeouts()).await?;
        if token.is_some() && token != login.token {
            self.mdm.set_token(token.as_ref()).await;
        }
        *login = Login { token, next_lookup: Some(Instant::now() + started.elapsed()) };
        Ok(())
    }

    /// Returns the underlying MDM client, for logging in and out.
    pub(crate) const fn mdm(&self) -> &MdmClient {
        &self.mdm
    }

    /// Logs in, and returns the client for operations of several steps. Convert their errors with [`Self::failed`].
    pub(crate) fn admin(&self, freshness: Freshness) -> BoxFuture<'_, Result<Admin, Failure>> {
        Box::pin(async move {
            self.log_in().await?;
            let mdm = self.mdm.clone();
            let timeouts = self.call_timeouts();
            let trace = Some(self.trace.0);
            Ok(Admin { mdm, timeouts, trace, is_dry_run: self.is_dry_run, is_stale: freshness.is_stale() })
        })
    }

    /// Like [`Self::admin`], for calls to the leader.
    pub(crate) async fn leader(&self) -> Result<Admin, Failure> {
        self.admin(Freshness::Linearizable).await
    }

    /// Returns the caller's name and project, if it is confined to one.
    pub(crate) async fn confinement(&self, what: &str) -> Result<Option<(String, String)>, Failure> {
        match mdm_read!(self, what, Freshness::Linearizable, Users.who_am_i(WhoAmIRequest {})) {
            Ok(caller) if !caller.project.is_empty() => Ok(Some((caller.name, caller.project))),
            // MDMs without users have no projects either.
            Err(failure) if !failure.is_unimplemented() => Err(failure),
            Ok(_) | Err(_) => Ok(None),
        }
    }

    /// Refuses a project's credential. A command that acts on an object's absence needs this: the lists that a project
    /// gets lack all servers, and the clients and volumes of others.
    pub(crate) async fn require_whole_cluster(&self, what: &str) -> Result<(), Failure> {
        let Some((caller, project)) = self.confinement(what).await? else { return Ok(()) };
        let why = format!("{what}: {caller} sees only project {project}, not the whole cluster");
        let remedy = if logins::given_key().is_some() { "unset PFLEX_TOKEN" } else { "run `pflex logout` first" };
        Err(Failure::new(Exit::NotAllowed, why).remedy(remedy))
    }

    /// Returns the conversion of an error. `what` names the operation: "list volumes".
    pub(crate) fn failed(&self, what: &str) -> impl Fn(MdmError) -> Failure {
        move |error| self.failure(what, "", error)
    }

    /// Like [`Self::failed`], for a single change.
    pub(crate) fn unchanged(&self, what: &str) -> impl Fn(MdmError) -> Failure {
        move |error| self.failure(what, "; nothing was changed", error)
    }

    /// Serves `mdm_read!`.
    pub(crate) async fn read<In: Message, Out: Message + Default>(
        &self,
        method: Method<In, Out>,
        request: In,
        what: &str,
        freshness: Freshness,
    ) -> Result<Out, Failure> {
        self.admin(freshness).await?.read(method, request).await.map_err(self.failed(what))
    }

    /// Runs an operation that makes one change: `session.change(what, Admin::create_volume, request)`. If it finds no
    /// leader, the error says that nothing was changed.
    pub(crate) async fn change<In, Out>(
        &self,
        what: &str,
        operation: impl AsyncFnOnce(&Admin, In) -> Result<Out, MdmError>,
        request: In,
    ) -> Result<Out, Failure> {
        operation(&self.leader().await?, request).await.map_err(self.unchanged(what))
    }

    /// Runs a check, or an idempotent operation, which may have taken effect even if it finds no leader in the end.
    pub(crate) async fn run<Out>(
        &self,
        what: &str,
        operation: impl AsyncFnOnce(&Admin) -> Result<Out, MdmError>,
    ) -> Result<Out, Failure> {
        operation(&self.leader().await?).await.map_err(self.failed(what))
    }

    pub(crate) const fn call_timeouts(&self) -> CallTimeouts {
        let usual = CallTimeouts::within(self.timeout);
        if self.is_dry_run { CallTimeouts { attempt: DRY_RUN_ATTEMPT_TIMEOUT, ..usual } } else { usual }
    }

    /// Converts an MDM error. `assurance` is appended when the request was certainly not executed.
    fn failure(&self, what: &str, assurance: &str, error: MdmError) -> Failure {
        if error.certificate_problem().is_some() {
            return Failure::new(Exit::Unreachable, format!("{what}: {error}{assurance}")).cause(error);
        }
        let waited = format_duration(self.timeout);
        match error {
            MdmError::Refused(status) if self.is_dry_run && status.code() == Code::Unimplemented => {
                let why = match status.message() {
                    "" => "the MDM leader runs an older release, which has no dry runs",
                    why => why,
                };
                Failure::new(Exit::Failed, format!("{what}: {why}")).cause(*status)
            }
            MdmError::Refused(status) => {
                if grpc_error_status::reason(&status) == Some(Reason::WrongCluster) {
                    // An MDM address now belongs to another cluster: drop the cached addresses, so that the next
                    // command uses only those in the context file.
                    address_cache::forget(&self.mdm.members());
                }
                Failure::status(what, *status)
            }
            MdmError::NoLeader { ref members, last: Some(ref last), .. }
                if grpc_error_status::reason(last) == Some(Reason::OlderGeneration)
                    || grpc_error_status::cause(last) == Some(ErrorCause::Superseded) =>
            {
                let why = grpc_error_status::split_remedy(last.message()).0;
                Failure::new(Exit::Unreachable, format!("{what}: no MDM leader among {members}{assurance}: {why}"))
                    .remedy("start the MDMs of the restored cluster, or add their addresses to the context or to --mdm")
                    .cause(error)
            }
            MdmError::NoLeader { ref members, .. } => Failure::new(
                Exit::Unreachable,
                format!("{what}: no MDM leader among {members} answered within {waited}{assurance}"),
            )
            .remedy("start a majority of the MDMs; if any runs, `pflex status --stale` shows its last known state")
            .cause(error),
            MdmError::Unknown { ref last, .. } => {
                // Distinguish a timeout from an MDM that answered "no quorum".
                let timed_out = matches!(last.code(), Code::DeadlineExceeded | Code::Cancelled);
                let exit = if timed_out { Exit::TimedOut } else { Exit::Unreachable };
                Failure::new(
                    exit,
                    format!("{what}: no answer within {waited}; the change may or may not have been applied"),
                )
                .remedy("check with the matching `list` command before you retry")
                .cause(error)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::task::{Context, Poll};

    use pflex_admin::mdm_read;
    use pflex_proto::{
        grpc_error_status::{Reason, status},
        pb::{ListRequest, ListVolumesReply, Volume},
    };
    use prost::{Message as _, bytes::BufMut as _};
    use tonic::{
        Status,
        body::Body,
        codec::{EncodeBody, EncodeBuf, Encoder},
        codegen::{BoxFuture, Service, http},
    };

    use super::*;

    fn exit_status(error: MdmError) -> Exit {
        Session::new(vec![], Duration::from_secs(5), Trace::new(1, 1), &TlsContext::plaintext())
            .failure("create volume demo", "", error)
            .exit()
    }

    #[test]
    fn without_a_leader_the_status_is_6_and_without_an_answer_7() {
        let waited = Duration::from_secs(5);
        assert_eq!(exit_status(MdmError::NoLeader { members: "a:1".into(), waited, last: None }), Exit::Unreachable);
        let timed_out = Box::new(Status::deadline_exceeded("a:1 did not answer"));
        assert_eq!(exit_status(MdmError::Unknown { waited, last: timed_out }), Exit::TimedOut);
        let no_quorum = Box::new(status(Reason::NoQuorum, "1 of 3 members answer"));
        assert_eq!(exit_status(MdmError::Unknown { waited, last: no_quorum }), Exit::Unreachable);
        assert_eq!(exit_status(MdmError::Refused(Box::new(status(Reason::InUse, "mapped")))), Exit::Conflict);
    }

    /// A mock MDM that answers every admin request with the maximum number of volumes.
    #[derive(Clone)]
    struct MaxVolumesMdm(&'static [u8]);

    impl tonic::server::NamedService for MaxVolumesMdm {
        const NAME: &'static str = "pflex.v1.Admin";
    }

    impl Service<http::Request<Body>> for MaxVolumesMdm {
        type Response = http::Response<Body>;
        type Error = std::convert::Infallible;
        type Future = BoxFuture<Self::Response, Self::Error>;

        fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
            Poll::Ready(Ok(()))
        }

        fn call(&mut self, _: http::Request<Body>) -> Self::Future {
            let message = futures::stream::iter([Ok(self.0)]);
            let body = Body::new(EncodeBody::new_server(PreEncodedCodec, message, None, Default::default(), None));
            Box::pin(async {
                Ok(http::Response::builder().header("content-type", "application/grpc").body(body).unwrap())
            })
        }
    }

    /// Sends a message that was encoded beforehand. Encoding this one takes seconds, in which no ping would be
    /// answered.
    struct PreEncodedCodec;

    impl Encoder for PreEncodedCodec {
        type Item = &'static [u8];
        type Error = Status;

        fn encode(&mut self, message: Self::Item, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
            buffer.put_slice(message);
            Ok(())
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn the_largest_volume_list_is_accepted() {
        let largest = Volume { id: 524_288, name: "v".repeat(63), size_bytes: 1 << 50, ..Volume::default() };
        // Protobuf appends the repeated fields of concatenated messages, so one volume is encoded only once.
        let reply = ListVolumesReply { volumes: vec![largest] }.encode_to_vec().repeat(524_288);
        let listener = pflex_common::net::listen("test", &Endpoint::new("127.0.0.1", 0)).await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let server = tonic::transport::Server::builder().add_service(MaxVolumesMdm(reply.leak()));
        tokio::spawn(server.serve_with_incoming(pflex_common::net::incoming(listener, &TlsContext::plaintext())));
        let timeout = Duration::from_secs(60);
        let session =
            Session::new(vec![Endpoint::new("127.0.0.1", port)], timeout, Trace::new(1, 1), &TlsContext::plaintext());
        let request = ListRequest { stale: true, name: String::new(), brief: false };
        for freshness in [Freshness::Linearizable, Freshness::Stale] {
            let listed = mdm_read!(session, "list volumes", freshness, Admin.list_volumes(request.clone())).unwrap();
            assert_eq!(listed.volumes.len(), 524_288);
        }
    }

    #[test]
    fn a_caller_without_a_variable_is_named_by_its_user_id() {
        let passwd = "root:x:0:0::/root:/bin/sh\npflex:x:998:1000::/:/usr/sbin/nologin\n";
        assert_eq!([0, 998, 1000].map(|uid| user_name(passwd, uid)), ["root", "pflex", "uid1000"]);
    }
}
