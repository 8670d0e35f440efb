//! The result of a chaos run.

use serde::{Deserialize, Serialize};

use super::workloads::Checked;

/// Everything that a run found.
#[derive(Clone, Default, Debug, Serialize, Deserialize)]
pub struct Verdict {
    /// The command that repeats the run's choices, though not its timing.
    pub command: String,
    /// The cluster's size and version, for people.
    pub cluster: String,
    /// The result of each workload, by name.
    pub workloads: Vec<(String, Checked)>,
    /// Each liveness check by name, with its failure if it failed.
    pub liveness: Vec<(String, Result<(), String>)>,
    /// What the scenarios and acceptance checks expected, and whether the product met it.
    #[serde(default)]
    pub expectations: Vec<(String, bool)>,
    /// Failures outside the workloads: crashes, panics, and rounds that the cluster did not recover from.
    pub failures: Vec<String>,
    /// The workloads and nemeses that this machine or user cannot run, each with the reason.
    pub skipped: Vec<(String, String)>,
}

impl Verdict {
    /// Returns every reason why the run failed; none if it passed.
    pub fn problems(&self) -> Vec<String> {
        let mut problems = Vec::new();
        for (name, checked) in &self.workloads {
            problems.extend(checked.violations.iter().map(|text| format!("{name}: violation: {text}")));
            problems.extend(checked.inconclusive.iter().map(|text| format!("{name}: inconclusive: {text}")));
            if checked.operations == 0 {
                problems.push(format!("{name}: no operation was checked"));
            }
        }
        let unmet = self.expectations.iter().filter(|(_, is_met)| !is_met);
        problems.extend(unmet.map(|(text, _)| format!("expectation failed: {text}")));
        if self.workloads.is_empty() && self.expectations.is_empty() && self.failures.is_empty() {
            problems.push("no workload ran".to_owned());
        }
        let stuck = self.liveness.iter().filter_map(|(name, result)| Some((name, result.as_ref().err()?)));
        problems.extend(stuck.map(|(name, why)| format!("liveness: {name}: {why}")));
        problems.extend(self.failures.iter().cloned());
        problems
    }
}
