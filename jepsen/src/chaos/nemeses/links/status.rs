//! Checks that `status` names a true cause of the injected faults, and blames nothing else.

use std::time::{Duration, Instant};

use pflex_testing::links::{Fault, Port, Site};
use serde_json::Value;

use super::{Machines, machine_of};
use crate::chaos::nemeses::Round;

const DEADLINE: Duration = Duration::from_secs(25);
const LINK_CODES: [&str; 4] = ["link-down", "link-lossy", "packets-dropped", "server-unreachable"];
const HOST_CODES: [&str; 4] = ["server-down", "client-down", "mdm-down", "mdm-link-down"];

/// `faults` are in force, and `so_far` also has those that have just ended.
pub(super) fn check(
    round: &Round<'_>,
    site: &Site,
    machines: &Machines,
    faults: &[Fault],
    so_far: &[Fault],
) -> Result<String, String> {
    // A process notices its link to an MDM's API only if it needs that MDM.
    let must_name = faults.iter().any(|fault| site.is_felt(fault, Port::Raft) || site.is_felt(fault, Port::Data));
    let began = Instant::now();
    loop {
        let status = round.cluster.expect("status -o json --timeout 5s", &[]).unwrap_or_default();
        let status: Value = serde_json::from_str(&status).unwrap_or_default();
        match true_cause(&status, machines, so_far)? {
            Some(cause) => return Ok(format!("status names {cause}")),
            None if !must_name => return Ok("status blames nothing".to_owned()),
            None if began.elapsed() > DEADLINE => return Err(format!("status names no cause: {}", status["reasons"])),
            None => round.hold(Duration::from_millis(500)),
        }
    }
}

/// Returns the first finding that names a true cause, or a false one as an error.
fn true_cause(status: &Value, machines: &Machines, faults: &[Fault]) -> Result<Option<String>, String> {
    let mut found = None;
    for finding in status["reasons"].as_array().into_iter().flatten().filter(|it| it["severity"] != "info") {
        let [code, object, cause] = ["code", "object", "cause"].map(|key| finding[key].as_str().unwrap_or_default());
        // An MDM may be called by its id alone.
        let text = format!("{object} {}", cause.split(';').next().unwrap_or_default());
        let named = text.replace("mdm mdm", "mdm").replace("mdm ", "mdm");
        let named: Vec<_> = named.split([' ', ',', ':']).filter_map(|word| machine_of(machines, word)).collect();
        let is_true = match named[..] {
            [own, ref peers @ ..] if LINK_CODES.contains(&code) => {
                peers.iter().all(|peer| faults.iter().any(|fault| fault.joins(own, *peer)))
            }
            [own, ..] if HOST_CODES.contains(&code) => faults.iter().any(|fault| fault.from == own || fault.to == own),
            _ => continue,
        };
        if !is_true {
            return Err(format!("status blames what works: {code} {text}"));
        }
        found = found.or(Some(format!("{code} {text}")));
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::chaos::nemeses::steps::server;

    #[test]
    fn a_link_or_a_server_without_a_fault_must_not_be_blamed() {
        let machines = (0..3).map(|index| (server(index), index as usize)).collect();
        let judge = |code: &str, object: &str, cause: &str| {
            let status = json!({"reasons": [{"severity": "warning", "code": code, "object": object, "cause": cause}]});
            let fault = Fault { from: 1, to: 0, port: None, loss_percent: 100 };
            true_cause(&status, &machines, &[fault]).map(|cause| cause.is_some()).ok()
        };
        assert_eq!(judge("link-down", "sds sds1", "its link to sds sds2 is down"), Some(true));
        assert_eq!(judge("link-down", "sds sds1", "its links to sds sds2 and sds sds3 are down"), None);
        assert_eq!(judge("server-down", "sds sds3", "down"), None);
        assert_eq!(judge("pgs-degraded", "pool default", "sds1 is out of sync"), Some(false));
    }
}
