//! The health of a process, as a list of checks that each pass or fail.

use serde::Serialize;
use tonic::codegen::http::StatusCode;

use super::PageResponse;
use crate::telemetry::otel_resource;

/// A process's answer to a `/health` request.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Health {
    /// The process's health checks, all of which must pass for it to be healthy.
    pub checks: Vec<Check>,
}

/// One of the checks that a process reports on its `/health` page.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct Check {
    /// What the health check covers, in a word or two.
    pub name: &'static str,
    /// Whether the health check passes.
    pub well: bool,
    /// The problem that the health check found, or the current state if it passes.
    pub says: String,
}

#[derive(Serialize)]
struct Body<'a> {
    status: &'static str,
    /// The OpenTelemetry resource attributes that identify the process.
    process: serde_json::Map<String, serde_json::Value>,
    checks: &'a [Check],
}

impl Health {
    /// Adds a check and its outcome to the process's health report.
    #[must_use]
    pub fn check(mut self, name: &'static str, well: bool, says: impl Into<String>) -> Self {
        self.checks.push(Check { name, well, says: says.into() });
        self
    }

    /// Returns whether all of the process's health checks pass.
    pub fn is_healthy(&self) -> bool {
        self.checks.iter().all(|check| check.well)
    }

    /// Returns the JSON response, with status 200 or 503 for load balancers and orchestrators.
    pub(super) fn response(&self) -> PageResponse {
        let (word, status) =
            if self.is_healthy() { ("well", StatusCode::OK) } else { ("not well", StatusCode::SERVICE_UNAVAILABLE) };
        let process = otel_resource::attributes().into_iter().map(|(name, value)| (name, value.into())).collect();
        let body = serde_json::to_string(&Body { status: word, process, checks: &self.checks });
        let body = body.expect("strings and booleans serialize as JSON") + "\n";
        PageResponse { status, content_type: "application/json", body }
    }
}
