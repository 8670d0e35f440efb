//! The retry policy: classifies a failed attempt as retryable or permanent.

use pflex_proto::data::{Refusal, RefusalCode};

use super::link::AttemptError;
use crate::block::IoError;

/// The action to take after a failed attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Retry immediately, because the route or the session has changed.
    Again,
    /// Retry after a backoff, or as soon as the route changes.
    Wait,
    /// Request a new token, and retry when it arrives or after a backoff.
    NewToken,
    /// Retry for a grace period, then fail with this error. The SDS's map may lack a change that this client already
    /// knows, such as a new mapping or size.
    Grace(IoError),
    /// The pool is full. Retry periodically for a limited time, since a delete, a trim or a new device may free space.
    Full,
    /// Fail with this error: retrying cannot help.
    Final(IoError),
}

/// Classifies a failed attempt. `learned` says whether the refusal carried a newer PG configuration.
pub fn judge(error: &AttemptError, learned: bool) -> Verdict {
    match error {
        // The next attempt goes to another primary or uses a newer session.
        AttemptError::Moved | AttemptError::Retired => Verdict::Again,
        AttemptError::Unreachable(_) | AttemptError::Lost | AttemptError::BadReply(_) => Verdict::Wait,
        AttemptError::NoToken => Verdict::NewToken,
        AttemptError::NoOperationToken(_) => Verdict::Wait,
        AttemptError::Refused(refusal) => judge_refusal(refusal, learned),
    }
}

fn judge_refusal(refusal: &Refusal, learned: bool) -> Verdict {
    let failed = || Verdict::Final(IoError::Failed(refusal.why.clone()));
    match refusal.code {
        RefusalCode::WrongEpoch | RefusalCode::NotPrimary if learned => Verdict::Again,
        // The SDS's map is older than this client's, or neither knows the new primary yet.
        RefusalCode::WrongEpoch | RefusalCode::NotPrimary => Verdict::Wait,
        // The address reached the wrong peer; a map update will correct it.
        RefusalCode::WrongCluster | RefusalCode::WrongTarget | RefusalCode::WrongVersion => Verdict::Wait,
        // The link opens another session for the next attempt.
        RefusalCode::NoSession | RefusalCode::StaleGeneration => Verdict::Wait,
        RefusalCode::NotAuthentic | RefusalCode::TokenExpired => Verdict::NewToken,
        RefusalCode::NotReady | RefusalCode::Busy | RefusalCode::ShuttingDown => Verdict::Wait,
        // Safe to retry, because the operation id deduplicates the write (S7).
        RefusalCode::OutcomeUnknown | RefusalCode::BadChecksum => Verdict::Wait,
        RefusalCode::NoSpace => Verdict::Full,
        // A volume's token mode never changes, so `NoOperationToken` means that client or SDS has a stale map.
        RefusalCode::NotAllowed | RefusalCode::NoOperationToken => {
            Verdict::Grace(IoError::NotAllowed(refusal.why.clone()))
        }
        RefusalCode::BadRange | RefusalCode::BadRequest => Verdict::Grace(IoError::Invalid(refusal.why.clone())),
        RefusalCode::LostMemory => Verdict::Final(IoError::LostMemory(refusal.why.clone())),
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
    fn a_wrong_epoch_is_sent_again_at_once_only_when_it_was_news() {
        for code in [RefusalCode::WrongEpoch, RefusalCode::NotPrimary] {
            assert_eq!(judge(&refused(code), true), Verdict::Again);
            assert_eq!(judge(&refused(code), false), Verdict::Wait, "or two that disagree would spin");
        }
    }

    #[test]
    fn only_what_waiting_cannot_cure_is_final() {
        let is_final = |code| matches!(judge(&refused(code), false), Verdict::Final(_));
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
        assert_eq!(judge(&refused(RefusalCode::NoSpace), false), Verdict::Full);
        assert_eq!(judge(&AttemptError::Lost, false), Verdict::Wait);
        for code in [RefusalCode::NotAllowed, RefusalCode::BadRange, RefusalCode::BadRequest] {
            assert!(matches!(judge(&refused(code), false), Verdict::Grace(_)), "{code:?}: its map may be behind");
        }
    }
}
