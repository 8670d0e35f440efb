//! One thing that is wrong with the cluster, or worth knowing.

use std::time::Duration;

use pflex_proto::{ids::Revision, pb};

use super::{Code, Object, Severity};
use crate::state::Cause;

/// The daemons of a dead node are found within this time of each other, and reports from before a restart are replaced.
const SETTLING: Duration = Duration::from_secs(12);

#[derive(Clone, Debug)]
pub struct Finding {
    pub code: Code,
    pub object: Object,
    /// Other objects whose `pflex why` shows this finding.
    pub related: Vec<Object>,
    pub severity: Severity,
    pub cause: String,
    /// Replaces the code's general remedy.
    pub remedy: Option<String>,
    /// How long it has been so, if the observations tell.
    pub age: Option<Duration>,
    /// The command that made it so.
    pub revision: Option<Revision>,
    /// Daemons in maintenance explain it entirely.
    pub is_planned: bool,
    /// The daemon that stands for the one node whose failure explains it.
    pub part_of: Option<Object>,
}

impl Finding {
    pub fn new(code: Code, severity: Severity, object: impl Into<Object>, cause: impl Into<String>) -> Self {
        let object = object.into();
        let cause = cause.into();
        Self {
            code,
            object,
            related: Vec::new(),
            severity,
            cause,
            remedy: None,
            age: None,
            revision: None,
            is_planned: false,
            part_of: None,
        }
    }

    pub fn notice(code: Code, object: impl Into<Object>, cause: impl Into<String>) -> Self {
        Self::new(code, Severity::Info, object, cause)
    }

    pub fn warning(code: Code, object: impl Into<Object>, cause: impl Into<String>) -> Self {
        Self::new(code, Severity::Warning, object, cause)
    }

    pub fn critical(code: Code, object: impl Into<Object>, cause: impl Into<String>) -> Self {
        Self::new(code, Severity::Critical, object, cause)
    }

    pub fn with_remedy(self, remedy: impl Into<String>) -> Self {
        Self { remedy: Some(remedy.into()), ..self }
    }

    pub fn with_age(self, age: Duration) -> Self {
        Self { age: Some(age), ..self }
    }

    pub fn related_to(mut self, object: Object) -> Self {
        self.related.push(object);
        self
    }

    /// Returns whether reads of some data wait or fail, which makes its volume, pool and cluster unavailable.
    pub const fn stops_reads(&self) -> bool {
        matches!(self.code, Code::IoStopped | Code::PgsUnavailable | Code::ShardsUnavailable | Code::DataUnreadable)
    }

    /// Returns the finding as one line, without its object.
    pub fn text(&self) -> String {
        self.remedy.as_ref().map_or_else(|| self.cause.clone(), |remedy| format!("{}; {remedy}", self.cause))
    }

    /// Returns the finding as `pflex why` lists it for `object`.
    pub fn as_cause_of(&self, object: &Object) -> Cause {
        let what = if self.object == *object { self.text() } else { format!("{}: {}", self.object, self.text()) };
        Cause { what, revision: self.revision }
    }

    pub fn since_ms(&self, wall_ms: u64) -> u64 {
        self.age.map_or(0, |age| wall_ms.saturating_sub(age.as_millis() as u64))
    }

    /// Returns whether it is so new that it may yet pass, or turn out to be part of a node's failure.
    fn is_settling(&self) -> bool {
        let may_pass = matches!(self.code, Code::ServerUnreachable | Code::MembershipChanging | Code::GraceAtRisk);
        (may_pass || self.part_of.is_some()) && self.age.is_some_and(|age| age < SETTLING)
    }

    pub fn into_message(self, wall_ms: u64) -> pb::Reason {
        let why = self.text();
        let since_ms = self.since_ms(wall_ms);
        let settling = self.is_settling();
        let planned = self.is_planned;
        let part_of = self.part_of.map(String::from).unwrap_or_default();
        let general = pb::Reason::new(self.code, self.severity, self.object.into(), self.cause);
        pb::Reason {
            why,
            since_ms,
            planned,
            part_of,
            settling,
            remedy: self.remedy.unwrap_or(general.remedy),
            ..general
        }
    }
}
