//! What the harness knows to be true, and whether a view agrees with it. Pure.
//!
//! Some workloads inject faults into daemons of their own, so only the cluster's own processes are judged.

use std::net::SocketAddr;

use serde_json::Value;

/// The exit status of a command that a guard has refused.
const EXIT_REFUSED: i32 = 4;

/// Each process, and whether it is down.
#[derive(Default)]
pub(super) struct Facts {
    pub(super) mdms: Vec<(u64, bool)>,
    pub(super) servers: Vec<(String, bool)>,
    pub(super) clients: Vec<(String, bool)>,
    pub(super) live_apis: Vec<SocketAddr>,
}

impl Facts {
    pub(super) fn has_quorum(&self) -> bool {
        2 * down(&self.mdms) < self.mdms.len()
    }

    /// Whether a quorum would be left without one of the healthy MDMs.
    fn survives_a_removal(&self) -> bool {
        2 * down(&self.mdms) + 1 < self.mdms.len()
    }

    pub(super) fn judge_status(&self, status: &Value) -> Result<(), String> {
        self.judge_findings(status)?;
        for (id, is_down) in &self.mdms {
            agree(&format!("member {id} is down"), *is_down, row(&status["members"], "id", *id)?["state"] != "up")?;
        }
        let mdms = self.mdms.iter().map(|(id, is_down)| (format!("mdm{id}"), *is_down));
        // A new leader gives a client 30 s for its first report.
        let clients = self.clients.iter().filter(|_| down(&self.mdms) == 0);
        for (name, is_down) in mdms.chain(self.servers.iter().chain(clients).cloned()) {
            agree(
                &format!("{name} is not active"),
                is_down,
                row(&status["components"], "name", &*name)?["status"] != "ACTIVE",
            )?;
        }
        Ok(())
    }

    /// Judges the part that the command line's status and the console's have in common.
    pub(super) fn judge_findings(&self, status: &Value) -> Result<(), String> {
        let reasons = status["reasons"].as_array().ok_or("it gives no findings")?;
        let has = |code: &str, object: &str| reasons.iter().any(|it| it["code"] == code && it["object"] == object);
        for (code, object, is_down) in self.objects() {
            agree(&format!("{object} is down"), is_down, has(code, &object))?;
        }
        agree("there is no quorum", !self.has_quorum(), has("no-quorum", "mdm"))?;
        // An MDM cannot tell a frozen majority from one that works without it.
        let warns_of_io =
            ["io-on-grace", "io-stopping", "io-stopped", "io-unknown"].iter().any(|code| has(code, "mdm"));
        agree("IO stops", !self.has_quorum(), warns_of_io)?;
        self.judge_health(status["health"] == "ok")
    }

    pub(super) fn judge_why(&self, explanation: &Value) -> Result<(), String> {
        let causes = explanation["causes"].as_array().ok_or("it gives no causes")?;
        for (_, object, is_down) in self.objects() {
            let is_named =
                causes.iter().filter_map(|it| it["what"].as_str()).any(|it| it.starts_with(&format!("{object}: down")));
            agree(&format!("{object} is down"), is_down, is_named)?;
        }
        self.judge_health(explanation["state"] == "ok")
    }

    /// Judges the joined pages of all running MDMs.
    pub(super) fn judge_metrics(&self, pages: &str) -> Result<(), String> {
        let value = |name: &str, label: &str| {
            let line = pages.lines().find(|line| line.starts_with(name) && line.contains(label))?;
            line.rsplit(' ').next()?.parse::<f64>().ok().map(|value| value as usize)
        };
        let health = value("pflex_cluster_health", "");
        agree("no MDM leads", !self.has_quorum(), health.is_none())?;
        let [mdms, servers] =
            ["\"mdm-down\"", "\"server-down\""].map(|code| value("pflex_cluster_finding_count", code));
        if self.has_quorum() && (mdms != Some(down(&self.mdms)) || servers < Some(down(&self.servers))) {
            return Err(format!("they count {mdms:?} MDMs and {servers:?} servers as down"));
        }
        self.judge_health(health == Some(0))
    }

    /// Judges the dry run of removing a healthy MDM. A refusal counts only if it names the MDMs that are down.
    pub(super) fn judge_removal(&self, status: i32, message: &str) -> Result<(), String> {
        let names_the_cause = || self.down_mdms().all(|id| message.contains(&format!("MDM {id} (unreachable)")));
        match status {
            0 if self.survives_a_removal() => Ok(()),
            0 => Err("they allow the removal of an MDM that the quorum needs".to_owned()),
            _ if !self.has_quorum() => Ok(()),
            EXIT_REFUSED if !self.survives_a_removal() && names_the_cause() => Ok(()),
            _ => Err(format!("the dry run of removing a healthy MDM exits with {status}: {}", message.trim())),
        }
    }

    pub(super) fn judge_upgrade_check(&self, checks: &Value) -> Result<(), String> {
        let blocks = |check| row(checks, "check", check).map(|row| row["verdict"] == "blocks");
        agree("the quorum forbids an upgrade", down(&self.mdms) > 0, blocks("quorum")?)?;
        // An MDM that lags blocks an upgrade too.
        let detail = row(checks, "check", "quorum")?["detail"].as_str().unwrap_or_default();
        let is_named = self.down_mdms().any(|id| detail.starts_with(&format!("mdm{id} is unreachable")));
        agree("an unreachable MDM forbids an upgrade", down(&self.mdms) > 0, is_named)?;
        if down(&self.servers) > 0 {
            agree("a server forbids an upgrade", true, blocks("processes")?)?;
        }
        Ok(())
    }

    fn judge_health(&self, is_ok: bool) -> Result<(), String> {
        if down(&self.mdms) + down(&self.servers) > 0 { agree("the cluster is hurt", true, !is_ok) } else { Ok(()) }
    }

    fn down_mdms(&self) -> impl Iterator<Item = u64> {
        self.mdms.iter().filter(|(_, is_down)| *is_down).map(|(id, _)| *id)
    }

    /// Returns each MDM and server with the code and the object of the finding that says it is down.
    fn objects(&self) -> impl Iterator<Item = (&'static str, String, bool)> {
        let mdms = self.mdms.iter().map(|(id, is_down)| ("mdm-down", format!("mdm {id}"), *is_down));
        mdms.chain(self.servers.iter().map(|(name, is_down)| ("server-down", format!("sds {name}"), *is_down)))
    }
}

fn down<T>(processes: &[(T, bool)]) -> usize {
    processes.iter().filter(|(_, is_down)| *is_down).count()
}

fn row<'a>(rows: &'a Value, key: &str, value: impl Into<Value>) -> Result<&'a Value, String> {
    let value = value.into();
    rows.as_array()
        .into_iter()
        .flatten()
        .find(|row| row[key] == value)
        .ok_or_else(|| format!("it has no row for {value}"))
}

pub(super) fn agree(claim: &str, is_true: bool, is_said: bool) -> Result<(), String> {
    match (is_true, is_said) {
        (true, false) => Err(format!("missed that {claim}")),
        (false, true) => Err(format!("false alarm that {claim}")),
        (true, true) | (false, false) => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn facts(down: u64) -> Facts {
        Facts { mdms: (1..=3).map(|id| (id, id <= down)).collect(), ..Facts::default() }
    }

    #[test]
    fn a_missed_fault_a_false_alarm_and_a_false_ok_are_found() {
        let status = |health| json!({"health": health, "reasons": [{"code": "mdm-down", "object": "mdm 1"}]});
        assert_eq!(facts(1).judge_findings(&status("degraded")), Ok(()));
        assert_eq!(facts(1).judge_findings(&status("ok")).unwrap_err(), "missed that the cluster is hurt");
        assert_eq!(facts(0).judge_findings(&status("degraded")).unwrap_err(), "false alarm that mdm 1 is down");
        assert_eq!(facts(2).judge_findings(&status("degraded")).unwrap_err(), "missed that mdm 2 is down");
        assert!(facts(0).judge_findings(&Value::Null).is_err(), "silence is no agreement");
    }

    #[test]
    fn a_guard_must_refuse_for_the_right_reason() {
        let right = "restart or replace MDM 1 (unreachable) first";
        let wrong = "MDM 3 is still being added";
        let removals = [(0, 0, ""), (1, 4, right), (2, 6, ""), (0, 4, wrong), (1, 4, wrong), (1, 0, ""), (2, 0, "")];
        let accepted = removals.map(|(down, status, message)| facts(down).judge_removal(status, message).is_ok());
        assert_eq!(accepted, [true, true, true, false, false, false, false]);

        let checks = |detail| json!([{"check": "quorum", "verdict": "blocks", "detail": detail}]);
        let details = ["mdm1 is unreachable; start it", "mdm1 is catching up", "mdm2 is unreachable; start it"];
        assert_eq!(details.map(|detail| facts(1).judge_upgrade_check(&checks(detail)).is_ok()), [true, false, false]);
    }

    #[test]
    fn the_metrics_must_count_each_mdm() {
        let count = |code, n| format!("pflex_cluster_finding_count{{pflex_finding_code=\"{code}\"}} {n}\n");
        let page = format!("pflex_cluster_health 1\n{}{}", count("mdm-down", 1), count("server-down", 0));
        assert_eq!([0, 1, 2].map(|down| facts(down).judge_metrics(&page).is_ok()), [false, true, false]);
    }
}
