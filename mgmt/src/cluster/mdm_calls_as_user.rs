//! MDM calls on behalf of a user. Each carries that user's token, so the cluster itself enforces permissions; the
//! console adds no privileges.

use std::time::Duration;

use pflex_common::{
    mdm::{CallTimeouts, Connection, MdmClient, MdmError, RequestId},
    net::TlsContext,
};
use pflex_proto::{auth::bearer::Bearer, grpc_error_status::Reason};
use tonic::{Response, Status};

/// Default deadline of an MDM call; after it, the console page shows an error.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeouts of a login call. Generous, because the cluster throttles logins after wrong passwords.
const LOGIN_TIMEOUT: CallTimeouts =
    CallTimeouts { deadline: Duration::from_secs(60), attempt: Duration::from_secs(30) };
/// Timeout for each MDM tried, in a read that any MDM may answer.
const MEMBER_TIMEOUT: Duration = Duration::from_millis(1_500);
/// Maximum gRPC response size. Lists are not paginated; the cluster's limits bound them.
pub(crate) const MAX_RESPONSE_BYTES: usize = 1 << 30;

/// An MDM client with a caller's credentials and timeouts. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Caller {
    mdm: MdmClient,
    timeouts: CallTimeouts,
}

impl Caller {
    /// Creates a caller that calls the MDM as the console itself. On an MDM's host, under the same OS user, it has full
    /// rights without an API key, so it is never used for a user's requests.
    pub(crate) const fn for_console(mdm: MdmClient) -> Self {
        Self { mdm, timeouts: CallTimeouts::within(CALL_TIMEOUT) }
    }

    /// Creates a caller that calls the MDM as the user who owns the login token or API key `token`.
    pub(crate) async fn for_user(mdm: MdmClient, token: &Bearer) -> Self {
        let viewer = Self { mdm, timeouts: CallTimeouts::within(CALL_TIMEOUT) };
        viewer.set_token(token).await;
        viewer
    }

    pub(crate) fn tls(&self) -> &TlsContext {
        self.mdm.tls()
    }

    /// Takes over the MDMs that the console knows, because those of this caller may all have been replaced.
    pub(crate) async fn learn_members(&self, console: &MdmClient) {
        self.mdm.learn_members(0, console.members()).await;
    }

    /// Replaces the access token that this caller sends with its MDM calls.
    pub(crate) async fn set_token(&self, token: &Bearer) {
        self.mdm.set_token(Some(token)).await;
    }

    /// Returns the same MDM client with another deadline for each call.
    #[must_use]
    pub(crate) fn with_deadline(self, deadline: Duration) -> Self {
        Self { timeouts: CallTimeouts::within(deadline), ..self }
    }

    /// Returns the same MDM client with other timeouts for a call and for each of its attempts.
    #[must_use]
    pub(crate) fn with_timeouts(self, timeouts: CallTimeouts) -> Self {
        Self { timeouts, ..self }
    }

    /// Creates a caller that calls the MDM without credentials, to log in or out.
    pub(crate) const fn unauthenticated(mdm: MdmClient) -> Self {
        Self { mdm, timeouts: LOGIN_TIMEOUT }
    }

    /// Sends a read-only call to the MDM leader.
    pub(crate) async fn read<T, F, Fut>(&self, call: F) -> Result<T, MdmError>
    where
        T: Send,
        F: Fn(Connection) -> Fut + Sync,
        Fut: Future<Output = Result<Response<T>, Status>> + Send,
    {
        self.mdm.read(self.timeouts, call).await
    }

    /// Sends a mutating call to the MDM leader, which executes it exactly once despite retries.
    pub(crate) async fn write<T, F, Fut>(&self, call: F) -> Result<T, MdmError>
    where
        T: Send,
        F: Fn(Connection, RequestId) -> Fut + Sync,
        Fut: Future<Output = Result<Response<T>, Status>> + Send,
    {
        self.mdm.write(self.timeouts, call).await
    }

    /// Reads from the first MDM that answers; for when there is no leader.
    pub(crate) async fn read_any<T, F, Fut>(&self, call: F) -> Result<T, Status>
    where
        F: Fn(Connection) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        let mut last = Status::unavailable("no MDM is configured; set `mdm` in the console's configuration");
        for _ in 0..self.mdm.members().len() {
            let (endpoint, connection) = self.mdm.any_member();
            match tokio::time::timeout(MEMBER_TIMEOUT, call(connection)).await {
                Ok(Ok(answer)) => return Ok(answer.into_inner()),
                Ok(Err(error)) => last = error,
                Err(_) => last = Status::unavailable(format!("the MDM at {endpoint} did not answer")),
            }
        }
        Err(last)
    }
}

/// Formats a failed MDM call's error for the console's user.
pub(crate) fn explain(error: &MdmError) -> String {
    match error {
        MdmError::Refused(status) => status.message().to_owned(),
        MdmError::NoLeader { .. } if error.certificate_problem().is_some() => format!("{error}. Nothing was changed"),
        MdmError::NoLeader { .. } => {
            "no MDM leader is reachable; start a majority of the MDMs. Nothing was changed".to_owned()
        }
        MdmError::Unknown { .. } => {
            "the request timed out and may or may not have been applied; check before you retry".to_owned()
        }
    }
}

/// Whether this MDM error means that the console's user has to log in again.
pub(crate) fn is_logged_out(error: &MdmError) -> bool {
    error.reason() == Some(Reason::NotLoggedIn)
}

/// Sends a read-only RPC to the leader: `mdm_read!(caller, AdminClient.list_volumes(request))`.
macro_rules! mdm_read {
    ($caller:expr, $client:ident . $method:ident ($request:expr)) => {{
        let (caller, request) = (&$caller, $request);
        caller
            .read(|connection| {
                let request = request.clone();
                async move {
                    let client = $client::new(connection);
                    client.max_decoding_message_size($crate::cluster::MAX_RESPONSE_BYTES).$method(request).await
                }
            })
            .await
    }};
}

/// Sends a mutating RPC and fills in its request id: `mdm_write!(caller, AdminClient.create_volume(request))`.
macro_rules! mdm_write {
    ($caller:expr, $client:ident . $method:ident ($request:expr)) => {{
        let (caller, request) = (&$caller, $request);
        caller
            .write(|connection, id| {
                let mut request = request.clone();
                request.request = Some(id);
                async move { $client::new(connection).$method(request).await }
            })
            .await
    }};
}
pub(crate) use {mdm_read, mdm_write};
