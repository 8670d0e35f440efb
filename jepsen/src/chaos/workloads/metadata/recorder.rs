//! Gives the clients' operations to the journal and to the checker, in the same order, and collects the findings.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex, MutexGuard},
};

use serde_json::{Value, json};

use super::{
    KIND,
    linearizability::{Completion, Finding, Linearizability},
    model::{Reply, Request},
};
use crate::chaos::{
    journal::{Journal, Outcome},
    workloads::Checked,
};

/// The first findings are enough for a diagnosis.
const MAX_FINDINGS: usize = 20;

/// The history of the workload, shared by its clients.
pub(super) struct Recorder {
    journal: Arc<Journal>,
    progress: Mutex<Progress>,
}

/// A change with its first reply.
#[derive(Clone, Debug)]
pub(super) struct Answered {
    /// The journal index of its invocation.
    pub(super) operation: u64,
    pub(super) request: Request,
    pub(super) reply: Reply,
}

#[derive(Default)]
struct Progress {
    checker: Linearizability,
    findings: Vec<Finding>,
    /// The kinds of change whose resend got another reply. One bug can fail every resend, so each is reported once.
    repeated: BTreeSet<&'static str>,
    changes: u64,
    reads: u64,
    resends: u64,
}

impl Recorder {
    pub(super) fn new(journal: Arc<Journal>) -> Self {
        Self { journal, progress: Mutex::default() }
    }

    /// Records that `client` is about to send a new request, and returns the operation's journal index.
    pub(super) fn invoke(&self, client: u32, request: Request, arguments: Value) -> u64 {
        let mut progress = self.lock();
        let operation = self.journal.invoke(KIND.name, client, request.operation(), arguments);
        progress.checker.invoke(operation, request);
        operation
    }

    pub(super) fn complete(&self, operation: u64, ending: Completion) {
        let mut progress = self.lock();
        self.journal_ending(operation, &ending);
        if let Completion::Answered(reply) = &ending {
            progress.changes += u64::from(reply.is_change());
            progress.reads += u64::from(matches!(reply, Reply::Volumes(_) | Reply::Labels(_)));
        }
        let result = progress.checker.complete(operation, ending);
        drop(progress);
        if let Err(finding) = result {
            self.report(finding);
        }
    }

    /// Records that `client` is about to send an answered request again. The model does not see a resend, so any effect
    /// that it has makes later operations fail the check.
    pub(super) fn invoke_resend(&self, client: u32, first: &Answered) -> u64 {
        let arguments = json!({ "of": first.operation, "operation": first.request.operation() });
        self.journal.invoke(KIND.name, client, "resend", arguments)
    }

    /// Checks that a resend got the first reply.
    pub(super) fn complete_resend(&self, operation: u64, first: &Answered, ending: &Completion) {
        self.journal_ending(operation, ending);
        let Completion::Answered(reply) = ending else { return };
        self.lock().resends += 1;
        if *reply != first.reply && self.lock().repeated.insert(first.request.operation()) {
            self.report(Finding::Violation(format!(
                "not exactly once: operation {}, {:?}, returned {:?}, but its resend {operation} returned {reply:?}",
                first.operation, first.request, first.reply
            )));
        }
    }

    pub(super) fn report(&self, finding: Finding) {
        let mut progress = self.lock();
        if progress.findings.len() < MAX_FINDINGS {
            progress.findings.push(finding);
        }
    }

    /// Returns the result, once all clients have stopped.
    pub(super) fn checked(&self) -> Checked {
        let progress = self.lock();
        let mut checked = Checked { operations: progress.checker.checked() + progress.resends, ..Checked::default() };
        for finding in progress.findings.iter().cloned() {
            match finding {
                Finding::Violation(text) => checked.violations.push(text),
                Finding::Inconclusive(text) => checked.inconclusive.push(text),
            }
        }
        if !progress.checker.is_settled() {
            checked.inconclusive.push("an operation never ended, so the later ones were not checked".to_owned());
        }
        for (count, what) in [(progress.changes, "change"), (progress.reads, "read"), (progress.resends, "resend")] {
            if count == 0 {
                checked.inconclusive.push(format!("no {what} succeeded"));
            }
        }
        checked
    }

    /// A rejection counts as `Ok`, because it observes the state as a read does.
    fn journal_ending(&self, operation: u64, ending: &Completion) {
        let (outcome, value) = match ending {
            Completion::Answered(reply) => (Outcome::Ok, json!(reply)),
            Completion::NotExecuted(why) => (Outcome::Fail, json!(why)),
            Completion::Unknown(why) => (Outcome::Unknown, json!(why)),
        };
        self.journal.complete(operation, outcome, value);
    }

    fn lock(&self) -> MutexGuard<'_, Progress> {
        self.progress.lock().expect("no code panics while it holds this lock")
    }
}
