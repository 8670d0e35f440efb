//! MDM calls on behalf of a user. Each carries that user's token, so the cluster itself enforces permissions; the
//! console adds no privileges.

use std::time::Duration;

use pflex_admin::Admin;
use pflex_common::mdm::{CallTimeouts, MdmClient, MdmError};
use pflex_proto::{auth::bearer::Bearer, grpc_error_status::Reason};

/// Timeouts of a login call. Generous, because the cluster throttles logins after wrong passwords.
const LOGIN_TIMEOUT: CallTimeouts =
    CallTimeouts { deadline: Duration::from_secs(60), attempt: Duration::from_secs(30) };

/// An MDM client with a caller's credentials and timeouts. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Caller(Admin);

impl std::ops::Deref for Caller {
    type Target = Admin;

    fn deref(&self) -> &Admin {
        &self.0
    }
}

impl Caller {
    /// Creates a caller that calls the MDM as the console itself. On an MDM's host, under the same OS user, it has full
    /// rights without an API key, so it is never used for a user's requests.
    pub(crate) const fn for_console(mdm: MdmClient) -> Self {
        Self(Admin::new(mdm))
    }

    /// Creates a caller that calls the MDM as the user who owns the login token or API key `token`.
    pub(crate) async fn for_user(mdm: MdmClient, token: &Bearer) -> Self {
        let viewer = Self(Admin::new(mdm));
        viewer.set_token(token).await;
        viewer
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
        self.with_timeouts(CallTimeouts::within(deadline))
    }

    /// Returns the same MDM client with other timeouts for a call and for each of its attempts.
    #[must_use]
    pub(crate) fn with_timeouts(self, timeouts: CallTimeouts) -> Self {
        Self(Admin { timeouts, ..self.0 })
    }

    /// Creates a caller that calls the MDM without credentials, to log in or out.
    pub(crate) fn unauthenticated(mdm: MdmClient) -> Self {
        Self(Admin::new(mdm).with_timeouts(LOGIN_TIMEOUT))
    }
}

/// Formats a failed MDM call's error for the console's user.
pub(crate) fn explain(error: &MdmError) -> String {
    match error {
        MdmError::Refused(status) if status.code() == tonic::Code::Unimplemented && status.message().is_empty() => {
            "the MDM's release does not support this; upgrade the MDMs".to_owned()
        }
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
