//! The health of a process, as a list of checks that each pass or fail.

use serde::Serialize;
use tonic::codegen::http::StatusCode;

use super::PageResponse;
use crate::telemetry::otel_resource;

/// The result of a health request.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Health {
    /// The checks, all of which must pass.
    pub checks: Vec<Check>,
}

/// One health check.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct Check {
    /// What is checked, in a word or two.
    pub name: &'static str,
    /// Whether the check passes.
    pub well: bool,
    /// The problem, or the current state if the check passes.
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
    /// Adds a check.
    #[must_use]
    pub fn check(mut self, name: &'static str, well: bool, says: impl Into<String>) -> Self {
        self.checks.push(Check { name, well, says: says.into() });
        self
    }

    /// Returns whether all checks pass.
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
