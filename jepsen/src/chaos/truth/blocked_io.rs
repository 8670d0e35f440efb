//! Watches a whole run for IO that is blocked while no finding names it.

use std::{
    sync::{
        Arc,
        mpsc::{self, RecvTimeoutError},
    },
    thread::{self, JoinHandle},
    time::Duration,
};

use serde_json::Value;

use super::run;
use crate::{chaos::journal::Journal, cluster::Access};

/// The cluster reports a request that has waited for 30 s; the rest is margin.
const MAX_UNNAMED: Duration = Duration::from_secs(45);
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The workload whose operations are single block requests.
const WORKLOAD: &str = "registers";
/// The findings that say that IO waits.
const CODES: [&str; 15] = [
    "io-blocked",
    "io-stopping",
    "io-stopped",
    "io-unknown",
    "no-leader",
    "pgs-unavailable",
    "shards-unavailable",
    "sealing-blocked",
    "writes-blocked",
    "server-unreachable",
    "link-down",
    "client-down",
    "pool-full",
    "pg-frozen",
    "recovering",
];

pub(in crate::chaos) struct BlockedIoWatch {
    stop: mpsc::SyncSender<()>,
    thread: JoinHandle<Option<String>>,
}

impl BlockedIoWatch {
    pub(in crate::chaos) fn start(access: Access, journal: Arc<Journal>) -> Self {
        let (stop, stopped) = mpsc::sync_channel(0);
        let watch = move || {
            let mut suspect = None;
            while stopped.recv_timeout(POLL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                let blocked =
                    journal.oldest_open(WORKLOAD).filter(|(_, age)| *age >= MAX_UNNAMED).map(|(index, _)| index);
                // The request was still blocked after the status that did not name it.
                if let Some(index) = blocked.filter(|_| blocked == suspect) {
                    return Some(format!(
                        "violation of truth: operation {index} is blocked, and no finding names that"
                    ));
                }
                suspect = blocked.filter(|_| run(&access, "status").is_ok_and(|status| hides_blocked_io(&status)));
            }
            None
        };
        Self { stop, thread: thread::spawn(watch) }
    }

    /// Returns the first violation.
    pub(in crate::chaos) fn finish(self) -> Option<String> {
        drop(self.stop);
        self.thread.join().expect("the watch does not panic")
    }
}

fn hides_blocked_io(status: &Value) -> bool {
    let names_it = |reason: &Value| CODES.iter().any(|code| reason["code"] == *code);
    status["reasons"].as_array().is_some_and(|reasons| !reasons.iter().any(names_it))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::chaos::workloads;

    #[test]
    fn an_unrelated_warning_does_not_name_blocked_io() {
        assert!(workloads::ALL.iter().any(|kind| kind.name == WORKLOAD), "the workload was renamed");
        assert!(hides_blocked_io(&json!({"reasons": [{"code": "clock-skew"}]})));
        assert!(!hides_blocked_io(&json!({"reasons": [{"code": "clock-skew"}, {"code": "io-blocked"}]})));
    }
}
