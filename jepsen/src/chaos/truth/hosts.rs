//! Checks that a failed attachment or lost paths show as a finding and an event, and only while they last.

use std::{thread, time::Instant};

use serde_json::Value;

use super::{DEADLINE, POLL_INTERVAL, facts::agree, run};
use crate::cluster::Access;

/// Waits until the finding `code` about `object` and its event exist, or until the finding is gone.
pub(in crate::chaos) fn expect_interruption(
    access: &Access,
    code: &str,
    object: &str,
    is_interrupted: bool,
) -> Result<(), String> {
    let started = Instant::now();
    loop {
        let is_last = started.elapsed() >= DEADLINE;
        match judge(
            &run(access, "status")?.1,
            &run(access, "event list --severity warning")?.1,
            (code, object),
            is_interrupted,
        ) {
            Err(_) if !is_last => thread::sleep(POLL_INTERVAL),
            result => return result.map_err(|why| format!("violation of truth: {why}")),
        }
    }
}

fn judge(status: &Value, events: &Value, (code, object): (&str, &str), is_interrupted: bool) -> Result<(), String> {
    let has = |rows: &Value, key: &str, value: &str| {
        rows.as_array().map(|rows| rows.iter().any(|it| it[key] == value && it["object"] == object)).ok_or("no answer")
    };
    agree(&format!("{object} has {code}"), is_interrupted, has(&status["reasons"], "code", code)?)?;
    if is_interrupted {
        agree("the cluster is hurt", true, status["health"] != "ok")?;
        agree(&format!("{object} needs an event"), true, has(events, "kind", "io.interrupt")?)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_missing_finding_a_missing_event_and_a_false_alarm_are_found() {
        let (named, silent) = (json!({"reasons": [{"code": "c", "object": "o"}]}), json!({"reasons": []}));
        let (event, none) = (json!([{"kind": "io.interrupt", "object": "o"}]), json!([]));
        let verdicts = |status, events| [true, false].map(|fact| judge(status, events, ("c", "o"), fact).is_ok());
        assert_eq!(verdicts(&named, &event), [true, false]);
        assert_eq!(verdicts(&named, &none), [false, false]);
        assert_eq!(verdicts(&silent, &event), [false, true]);
    }
}
