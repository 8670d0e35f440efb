//! Checks that a failed attachment or lost paths show as a finding and an event, and only while they last.

use std::{thread, time::Instant};

use serde_json::Value;

use super::{DEADLINE, POLL_INTERVAL, facts::agree, run};
use crate::cluster::Access;

const EVENTS: &str = "event list --severity warning";

/// An interruption of IO that a workload is about to cause.
pub(in crate::chaos) struct Interruption {
    code: &'static str,
    object: String,
    /// Events up to this revision belong to earlier faults.
    after: u64,
}

impl Interruption {
    pub(in crate::chaos) fn prepare(access: &Access, code: &'static str, object: String) -> Result<Self, String> {
        let after = until_deadline(|| {
            let events = run(access, EVENTS)?;
            Ok(events.as_array().ok_or("no answer")?.iter().filter_map(|it| it["revision"].as_u64()).max())
        })?;
        Ok(Self { code, object, after: after.unwrap_or_default() })
    }

    /// Waits until the finding and a new event exist, or until the finding is gone.
    pub(in crate::chaos) fn expect(&self, access: &Access, is_interrupted: bool) -> Result<(), String> {
        until_deadline(|| self.judge(&run(access, "status")?, &run(access, EVENTS)?, is_interrupted))
    }

    fn judge(&self, status: &Value, events: &Value, is_interrupted: bool) -> Result<(), String> {
        let Self { code, object, after } = self;
        let has = |rows: &Value, matches: &dyn Fn(&Value) -> bool| {
            rows.as_array().map(|rows| rows.iter().any(|it| it["object"] == *object && matches(it))).ok_or("no answer")
        };
        agree(&format!("{object} has {code}"), is_interrupted, has(&status["reasons"], &|it| it["code"] == *code)?)?;
        if is_interrupted {
            let is_new = |it: &Value| it["kind"] == "io.interrupt" && it["revision"].as_u64() > Some(*after);
            agree("the cluster is hurt", true, status["health"] != "ok")?;
            agree(&format!("{object} needs an event"), true, has(events, &is_new)?)?;
        }
        Ok(())
    }
}

fn until_deadline<T>(attempt: impl Fn() -> Result<T, String>) -> Result<T, String> {
    let started = Instant::now();
    loop {
        let is_last = started.elapsed() >= DEADLINE;
        match attempt() {
            Err(_) if !is_last => thread::sleep(POLL_INTERVAL),
            result => return result.map_err(|why| format!("violation of truth: {why}")),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_missing_finding_a_missing_event_and_a_false_alarm_are_found() {
        let named = json!({"reasons": [{"code": "c", "object": "o"}]});
        let silent = json!({"reasons": []});
        let [old, new] = [7, 8].map(|revision| json!([{"kind": "io.interrupt", "object": "o", "revision": revision}]));
        let interruption = Interruption { code: "c", object: "o".into(), after: 7 };
        let verdicts = |status, events| [true, false].map(|fact| interruption.judge(status, events, fact).is_ok());
        assert_eq!(verdicts(&named, &new), [true, false]);
        assert_eq!(verdicts(&named, &old), [false, false]);
        assert_eq!(verdicts(&silent, &new), [false, true]);
    }
}
