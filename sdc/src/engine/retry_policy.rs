//! The retry policy: classifies a failed attempt as retryable or permanent.

use pflex_proto::data::{Refusal, RefusalCode};

use super::link::AttemptError;
use crate::block::IoError;

/// What the client does after a failed attempt of an IO request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RetryDecision {
    /// Retry the IO immediately, because the PG's primary or the IO session has changed.
    RetryNow,
    /// Retry after a backoff, or as soon as the PG's primary or epoch changes.
    BackOff,
    /// Request a new IO token, and retry when it arrives or after a backoff.
    NewToken,
    /// Retry for a grace period, then fail with this error. The SDS's map may lack a change that this client already
    /// knows, such as a new mapping or size.
    Grace(IoError),
    /// The pool is full. Retry periodically for a limited time, since a delete, a trim or a new device may free space.
    PoolFull,
    /// Fail the IO with this error: retrying cannot help.
    Fail(IoError),
}

/// Classifies a failed attempt. `learned` says whether the refusal carried a newer PG configuration.
pub fn classify(error: &AttemptError, learned: bool) -> RetryDecision {
    match error {
        // No backoff is needed: the next attempt goes to another primary or uses a newer IO session.
        AttemptError::PrimaryMoved | AttemptError::Retired => RetryDecision::RetryNow,
        AttemptError::Unreachable(_) | AttemptError::ConnectionLost | AttemptError::BadReply(_) => {
            RetryDecision::BackOff
        }
        AttemptError::NoToken => RetryDecision::NewToken,
        AttemptError::NoOperationToken(_) => RetryDecision::BackOff,
        AttemptError::Refused(refusal) => classify_refusal(refusal, learned),
    }
}

fn classify_refusal(refusal: &Refusal, learned: bool) -> RetryDecision {
    let failed = || RetryDecision::Fail(IoError::Failed(refusal.why.clone()));
    match refusal.code {
        RefusalCode::WrongEpoch | RefusalCode::NotPrimary if learned => RetryDecision::RetryNow,
        // The SDS's map is older than this client's, or neither knows the new primary yet.
        RefusalCode::WrongEpoch | RefusalCode::NotPrimary => RetryDecision::BackOff,
        // The address reached the wrong server; a cluster map update will correct it.
        RefusalCode::WrongCluster | RefusalCode::WrongTarget | RefusalCode::WrongVersion => RetryDecision::BackOff,
        // The device no longer accepts this IO session; the link opens another for the next attempt.
        RefusalCode::NoSession | RefusalCode::StaleGeneration => RetryDecision::BackOff,
        RefusalCode::NotAuthentic | RefusalCode::TokenExpired => RetryDecision::NewToken,
        RefusalCode::NotReady | RefusalCode::Busy | RefusalCode::ShuttingDown => RetryDecision::BackOff,
        // Safe to retry, because the server deduplicates a write by its operation id.
        RefusalCode::OutcomeUnknown | RefusalCode::BadChecksum => RetryDecision::BackOff,
        RefusalCode::NoSpace => RetryDecision::PoolFull,
        // Whether a volume needs per-operation IO tokens never changes, so `NoOperationToken` means that client or SDS
        // has a stale cluster map.
        RefusalCode::NotAllowed | RefusalCode::NoOperationToken => {
            RetryDecision::Grace(IoError::NotAllowed(refusal.why.clone()))
        }
        RefusalCode::BadRange | RefusalCode::BadRequest => RetryDecision::Grace(IoError::Invalid(refusal.why.clone())),
        RefusalCode::LostMemory => RetryDecision::Fail(IoError::UnflushedWritesLost(refusal.why.clone())),
        RefusalCode::Unreadable => failed(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refused(code: RefusalCode) -> AttemptError {
        AttemptError::Refused(Refusal { code, config: None, why: "why".into() })
    }

    #[test]
    fn a_wrong_epoch_is_retried_at_once_only_with_a_newer_configuration() {
        for code in [RefusalCode::WrongEpoch, RefusalCode::NotPrimary] {
            assert_eq!(classify(&refused(code), true), RetryDecision::RetryNow);
            assert_eq!(
                classify(&refused(code), false),
                RetryDecision::BackOff,
                "otherwise a client and server that disagree would spin"
            );
        }
    }

    #[test]
    fn only_permanent_errors_are_not_retried() {
        let is_final = |code| matches!(classify(&refused(code), false), RetryDecision::Fail(_));
        for code in [RefusalCode::Unreadable, RefusalCode::LostMemory] {
            assert!(is_final(code), "{code:?}");
        }
        for code in [
            RefusalCode::Busy,
            RefusalCode::NotReady,
            RefusalCode::OutcomeUnknown,
            RefusalCode::ShuttingDown,
            RefusalCode::TokenExpired,
        ] {
            assert!(!is_final(code), "{code:?}");
        }
        assert_eq!(classify(&refused(RefusalCode::NoSpace), false), RetryDecision::PoolFull);
        assert_eq!(classify(&AttemptError::ConnectionLost, false), RetryDecision::BackOff);
        for code in [RefusalCode::NotAllowed, RefusalCode::BadRange, RefusalCode::BadRequest] {
            assert!(
                matches!(classify(&refused(code), false), RetryDecision::Grace(_)),
                "{code:?}: the server's map may be stale"
            );
        }
    }
}
