//! Authentication and authorization: access control, users and logins, IO tokens, and audit of denied requests.

pub(super) mod access_control;
pub(super) mod denials;
pub(super) mod grace;
pub(super) mod io_tokens;
pub(super) mod login_throttle;
pub(super) mod password_hashing;
pub(super) mod stream_expiry;
#[cfg(test)]
pub(super) mod tests;
pub(super) mod token_rejections;
mod token_usage;
pub(super) mod users;

/// What this MDM has collected for the audit, and has yet to propose.
#[derive(Default)]
pub(super) struct AuthState {
    denied_requests: denials::DeniedRequests,
    token_usage: token_usage::TokenUsage,
}
