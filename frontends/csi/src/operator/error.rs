//! The errors of the operator's tasks, and a log that reports a persistent problem once.

use std::collections::HashMap;

use pflex_common::mdm::MdmError;

/// Why a task of the operator failed. The next pass tries again.
#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    /// Kubernetes answered, and changed nothing unless `code` is 500 or above.
    #[error("Kubernetes refused {request} with status {code}: {message}")]
    Refused { request: String, code: u16, message: String },
    #[error("no usable answer from Kubernetes to {request}: {cause}")]
    NoAnswer { request: String, cause: String },
    #[error(transparent)]
    Mdm(#[from] MdmError),
    #[error("{0}")]
    Setup(String),
}

impl Error {
    pub(super) const fn is_not_found(&self) -> bool {
        matches!(self, Self::Refused { code: 404, .. })
    }

    /// Whether the release lacks the object. The chart grants no right to an object that it does not create.
    pub(super) const fn is_absent_or_forbidden(&self) -> bool {
        matches!(self, Self::Refused { code: 403 | 404, .. })
    }

    /// Whether a precondition failed, because the object has changed since it was read.
    pub(super) const fn is_conflict(&self) -> bool {
        matches!(self, Self::Refused { code: 409, .. })
    }
}

/// Problems that need an administrator, as complete messages.
pub(super) type Warnings = Vec<String>;

/// The problems that each task reported when it last ran.
#[derive(Debug, Default)]
pub(super) struct ProblemLog(HashMap<String, Vec<String>>);

impl ProblemLog {
    /// Logs the problems that are new. `task` completes the sentence "cannot ...".
    pub(super) fn report(&mut self, task: &str, outcome: Result<Warnings, Error>) {
        for message in self.new_messages(task, outcome) {
            tracing::warn!(target: "pflex_csi::operator", "{message}");
        }
    }

    /// Like [`Self::report`], but logs a task's messages at the level INFO. Errors are still warnings.
    pub(super) fn report_progress(&mut self, task: &str, outcome: Result<Vec<String>, Error>) {
        if outcome.is_err() {
            return self.report(task, outcome);
        }
        for message in self.new_messages(task, outcome) {
            tracing::info!(target: "pflex_csi::operator", "{message}");
        }
    }

    fn new_messages(&mut self, task: &str, outcome: Result<Warnings, Error>) -> Vec<String> {
        let (keys, messages) = match outcome {
            Err(error) if error.is_conflict() => return Vec::new(),
            Err(error) => {
                // The durations and ports in an error differ from one attempt to the next.
                let key = error.to_string().replace(|c: char| c.is_ascii_digit() || c == '.', "");
                (vec![key], vec![format!("cannot {task}: {error}")])
            }
            Ok(warnings) => (warnings.clone(), warnings),
        };
        let known = self.0.insert(task.to_owned(), keys.clone()).unwrap_or_default();
        keys.iter().zip(messages).filter(|(key, _)| !known.contains(key)).map(|(_, message)| message).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lasting_problem_is_logged_once_and_again_when_it_returns() {
        let mut log = ProblemLog::default();
        let timeout = |text: &str| Err(Error::Setup(format!("no answer after {text}")));
        assert_eq!(log.new_messages("read", timeout("10s")), ["cannot read: no answer after 10s"]);
        assert!(log.new_messages("read", timeout("10.2s")).is_empty());
        assert_eq!(log.new_messages("write", timeout("10s")).len(), 1);
        assert_eq!(log.new_messages("read", Ok(vec!["sds-1".into()])), ["sds-1"]);
        assert_eq!(log.new_messages("read", Ok(vec!["sds-1".into(), "sds-2".into()])), ["sds-2"]);
        assert_eq!(log.new_messages("read", timeout("10s")).len(), 1);
        let conflict = Error::Refused { request: String::new(), code: 409, message: String::new() };
        assert!(log.new_messages("read", Err(conflict)).is_empty());
    }
}
