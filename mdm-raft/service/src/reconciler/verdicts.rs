//! Batches the failure detector's verdicts of one poll into one command, so that a switch failure that takes down many
//! servers costs one log entry and one map update.

use pflex_mdm_core::{
    command::{Answer, Body, Outcome, proto},
    state::limits::MAX_VERDICTS,
};
use pflex_proto::ids::{DeviceId, Incarnation, ProcessId, SdsId};
use proto::sds_verdict::Verdict as Judged;

use crate::liveness::tracker::LivenessVerdict;

/// Packs failure detection results (down or back) into Raft commands of at most `MAX_VERDICTS` each.
pub(super) fn verdict_commands(verdicts: Vec<LivenessVerdict>) -> Vec<Body> {
    let all: Vec<proto::SdsVerdict> = verdicts.into_iter().map(message).collect();
    all.chunks(MAX_VERDICTS).map(|part| Body::JudgeSds(proto::JudgeSds { verdicts: part.to_vec() })).collect()
}

/// Returns one log line per failure detection result in `body`; none for another kind of Raft command.
pub(super) fn describe_verdicts(body: &Body) -> Vec<String> {
    let Body::JudgeSds(judge) = body else { return Vec::new() };
    let description = |verdict: &proto::SdsVerdict| match &verdict.verdict {
        Some(Judged::Lost(lost)) if lost.whole => format!("server #{} is down ({})", lost.sds_id, lost.why),
        Some(Judged::Lost(lost)) => {
            format!("server #{} has {} devices down: {}", lost.sds_id, lost.devices.len(), lost.why)
        }
        Some(Judged::Returned(returned)) => format!("server #{} is active again", returned.sds_id),
        None => "empty failure detection result".to_owned(),
    };
    judge.verdicts.iter().map(description).collect()
}

/// Logs whether each proposed failure detection result (down or back) was applied.
pub(super) fn log_results(descriptions: &[String], outcome: &Outcome) {
    let Some(Answer::Judged(judged)) = &outcome.result else { return };
    for (description, result) in descriptions.iter().zip(&judged.results) {
        match &result.error {
            None => tracing::info!("{description}"),
            // The state changed, for example because a newer process registered. The next poll decides again.
            Some(error) => tracing::info!("{description}: not applied: {error}"),
        }
    }
}

fn message(verdict: LivenessVerdict) -> proto::SdsVerdict {
    let verdict = match verdict {
        LivenessVerdict::Down { sds, process, proven, why } => Judged::Lost(proto::SdsLost {
            whole: true,
            proven_dead: proven,
            ..down_message(sds, process, Vec::new(), why)
        }),
        LivenessVerdict::DevicesDown { sds, process, devices, why } => {
            Judged::Lost(down_message(sds, process, devices, why))
        }
        LivenessVerdict::Returned { sds, process, devices } => Judged::Returned(proto::SdsReturned {
            sds_id: sds.get(),
            devices: incarnations(devices),
            process_id: process.as_bytes().to_vec(),
        }),
    };
    proto::SdsVerdict { verdict: Some(verdict) }
}

fn down_message(sds: SdsId, process: ProcessId, devices: Vec<(DeviceId, Incarnation)>, why: String) -> proto::SdsLost {
    let process_id = process.as_bytes().to_vec();
    proto::SdsLost { sds_id: sds.get(), devices: incarnations(devices), process_id, why, ..proto::SdsLost::default() }
}

fn incarnations(devices: Vec<(DeviceId, Incarnation)>) -> Vec<proto::DeviceLife> {
    let to_message = |(device, incarnation): (DeviceId, Incarnation)| proto::DeviceLife {
        device_id: device.get(),
        incarnation: incarnation.get(),
    };
    devices.into_iter().map(to_message).collect()
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use pflex_mdm_core::state::model::Settings;

    use super::*;
    use crate::liveness::tracker::{RegisteredSds, Thresholds, Tracker};

    fn timeout_verdicts(n: u32) -> Vec<LivenessVerdict> {
        let servers: Vec<RegisteredSds> = (1..=n)
            .map(|n| RegisteredSds {
                sds: SdsId(n),
                process: ProcessId::from_bytes([1; 16]),
                alive: true,
                is_awaited: false,
                devices: Vec::new(),
                is_damped: false,
                damped_devices: Vec::new(),
                dispensable_devices: Vec::new(),
            })
            .collect();
        let start = Instant::now();
        let thresholds = Thresholds::from_settings(&Settings::default());
        let mut tracker = Tracker::default();
        let mut scan_at = |ms| tracker.scan(start + Duration::from_millis(ms), &servers, &thresholds, true).verdicts;
        (0..3_000).step_by(500).for_each(|ms| assert!(scan_at(ms).is_empty()));
        scan_at(3_000)
    }

    #[test]
    fn a_hundred_servers_down_in_one_scan_make_one_command() {
        let bodies = verdict_commands(timeout_verdicts(100));
        assert_eq!(bodies.len(), 1);
        let description = describe_verdicts(&bodies[0]);
        assert_eq!(
            (description.len(), description[99].as_str()),
            (100, "server #100 is down (heartbeat timed out after 3 s)")
        );
    }

    #[test]
    fn verdicts_beyond_the_limit_are_split_and_none_make_no_command() {
        let most = u32::try_from(MAX_VERDICTS).unwrap();
        let sizes = |n| {
            verdict_commands(timeout_verdicts(n)).iter().map(|body| describe_verdicts(body).len()).collect::<Vec<_>>()
        };
        assert_eq!(sizes(0), Vec::<usize>::new());
        assert_eq!(sizes(most), [MAX_VERDICTS]);
        assert_eq!(sizes(most + 1), [MAX_VERDICTS, 1]);
    }
}
