//! Aggregates refused requests for the audit log. The leader records the counts every few seconds, so that a flood of
//! requests does not flood the event log.

use std::{
    collections::BTreeMap,
    sync::{Mutex, MutexGuard},
    time::Duration,
};

use pflex_mdm_core::{
    command::{Body, proto},
    state::limits::MAX_REFUSED_CALLERS,
};
use pflex_proto::grpc_error_status::{self, Reason};
use tonic::Status;

use super::access_control::Admission;
use crate::api::Mdm;

/// The interval between audit events about refused requests.
const FLUSH_INTERVAL: Duration = Duration::from_secs(5);
/// In the audit log of denied requests, the caller's name and the reason are each truncated to this many bytes.
const MAX_TEXT_BYTES: usize = 256;
const OTHERS: &str = "others";

/// Counts of denied API requests, by caller and reason, that are not yet in the audit log.
#[derive(Debug, Default)]
pub(crate) struct DeniedRequests(Mutex<BTreeMap<(String, String), u64>>);

impl DeniedRequests {
    pub(crate) fn record(&self, who: &str, why: &str) {
        let mut refused = self.lock();
        let mut key = (truncate(who), truncate(why));
        if refused.len() >= MAX_REFUSED_CALLERS - 1 && !refused.contains_key(&key) {
            key = (OTHERS.to_owned(), "too many distinct callers to list separately".to_owned());
        }
        *refused.entry(key).or_default() += 1;
    }

    fn drain(&self) -> Vec<proto::RefusedCaller> {
        let counts = std::mem::take(&mut *self.lock());
        counts.into_iter().map(|((who, what), times)| proto::RefusedCaller { who, what, times }).collect()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<(String, String), u64>> {
        self.0.lock().expect("no code panics while it holds this lock")
    }
}

fn truncate(text: &str) -> String {
    let mut end = text.len().min(MAX_TEXT_BYTES);
    while !text.is_char_boundary(end) {
        end -= 1;
    }
    text[..end].to_owned()
}

impl Admission {
    /// Periodically records refused requests in the audit log until `shutdown`. A follower, which refuses few requests,
    /// writes them only to its process log.
    pub(crate) async fn record_denials(self) {
        while tokio::time::timeout(FLUSH_INTERVAL, self.mdm.shutdown().cancelled()).await.is_err() {
            let callers = self.mdm.denied_requests().drain();
            for caller in &callers {
                tracing::warn!(who = %caller.who, times = caller.times, "request denied: {}", caller.what);
            }
            if callers.is_empty() || self.mdm.require_leader().is_err() {
                continue;
            }
            if let Err(error) = self.mdm.propose_own(Body::NoteRefusals(proto::NoteRefusals { callers })).await {
                tracing::warn!(error = error.message(), "cannot record denied requests in the audit log");
            }
        }
    }
}

impl Mdm {
    /// Records an authentication or authorization failure for the audit log, and returns `refusal` unchanged.
    pub(in crate::api) fn audit_denial(&self, who: &str, refusal: Status) -> Status {
        if matches!(grpc_error_status::reason(&refusal), Some(Reason::NotLoggedIn | Reason::NotAllowed)) {
            self.denied_requests().record(who, refusal.message());
        }
        refusal
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_of_distinct_callers_is_counted_in_bounded_memory() {
        let refusals = DeniedRequests::default();
        for n in 0..10_000 {
            refusals.record(&format!("caller {n}"), "not known");
        }
        let counts = refusals.drain();
        assert_eq!(counts.len(), MAX_REFUSED_CALLERS);
        assert_eq!(counts.iter().map(|caller| caller.times).sum::<u64>(), 10_000);
        assert!(refusals.drain().is_empty());
        refusals.record(&"é".repeat(1_000), "x");
        assert!(refusals.drain()[0].who.len() <= MAX_TEXT_BYTES);
    }
}
