//! The part of `pflex why` that tells an object's history: its rows, and the commands that made them so. What is wrong
//! with the object is judged by the findings (`health::judge`), which `pflex why` lists first.
//!
//! Everything is derived from rows; nothing is guessed. A cause that no command produced has no revision.

mod component;
mod deleted;
mod device;
mod node;
mod pg;
mod pool;
mod volume;

use pflex_base::display::format_ms;
use pflex_proto::ids::{DeviceId, LogTime, PgId, PgIndex, PoolId, Revision};

use super::{
    feature,
    model::{ObjectEvent, Severity},
};
use crate::health::{Noun, Object, ObjectState};
pub use volume::describe_limits;

/// One reason for an object's state, as `pflex why` shows it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Cause {
    /// One reason for an object's state, as a sentence that `pflex why` prints.
    pub what: String,
    /// The revision of the command responsible for this cause in `pflex why`, if any.
    pub revision: Option<Revision>,
}

/// The answer of `pflex why`: an object's state and its causes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Explanation {
    /// The object that `pflex why` explains.
    pub object: Object,
    /// The state that the object's row records, or `Ok` if it records none; `health::judge` has the last word.
    pub state: ObjectState,
    /// The causes of the object's state that `pflex why` lists, most important first.
    pub causes: Vec<Cause>,
}

/// The maximum number of placement groups (PGs) listed individually; the rest are counted.
const MAX_LISTED_PGS: usize = 8;

impl Explanation {
    /// Creates an explanation whose causes no command produced.
    pub fn new(object: Object, state: ObjectState, causes: impl IntoIterator<Item = String>) -> Self {
        Self { object, state, causes: causes.into_iter().map(cause).collect() }
    }
}

fn cause(what: impl Into<String>) -> Cause {
    Cause { what: what.into(), revision: None }
}

fn cause_at(what: impl Into<String>, revision: Revision) -> Cause {
    Cause { what: what.into(), revision: Some(revision).filter(|revision| revision.get() != 0) }
}

impl feature::Causes {
    /// Explains the objects that `words` name: `noun name`, or a name alone, which may fit several.
    pub fn why(&self, words: &str) -> Vec<Explanation> {
        self.why_at(words, self.log_time())
    }

    /// Like `why`, with remaining waits computed from `now`, which may be well after the last command.
    pub fn why_at(&self, words: &str, now: LogTime) -> Vec<Explanation> {
        let (noun, name) = noun_and_name(words);
        let asks = |kind: &str| noun.is_none_or(|noun| noun == kind);
        let mut found = Vec::new();
        if asks("volume") {
            found.extend(self.volume_by_name(name).map(|volume| self.why_volume(volume, now)));
        }
        if asks("pool") {
            found.extend(self.pool_by_name(name).map(|pool| self.why_pool(pool, now)));
        }
        if asks("sds") {
            found.extend(self.sds_by_name(name).map(|sds| self.why_sds(sds, now)));
        }
        // The status names a client by its NVMe role.
        if let Some(sdc) = self.sdc_by_name(name)
            && (asks("sdc")
                || (asks("host") && sdc.nvme_host.is_some())
                || (asks("gateway") && sdc.nvme_gateway.is_some()))
        {
            found.push(self.why_sdc(sdc));
        }
        if asks("domain") {
            found.extend(self.domain_by_name(name).map(|domain| Explanation {
                object: Noun::Domain.named(name),
                state: ObjectState::InUse,
                causes: self.pools.values().filter(|p| p.domain == domain.id).map(|p| self.pool_cause(p)).collect(),
            }));
        }
        if asks("fault-set") {
            found.extend(self.fault_set_by_name(name).map(|set| Explanation {
                object: Noun::FaultSet.named(name),
                state: if self.sds_in(set.id).next().is_some() { ObjectState::InUse } else { ObjectState::Empty },
                causes: self.sds_in(set.id).map(|sds| self.sds_cause(sds)).collect(),
            }));
        }
        if noun == Some("device")
            && let Some(device) = name.parse().ok().and_then(|id| self.device(DeviceId(id)))
        {
            found.push(self.why_device(device, now));
        }
        if asks("pg")
            && let Some(pg) = pg_id(name).and_then(|id| self.pg(id))
        {
            found.push(self.why_pg(pg, now));
        }
        if asks("mdm") || asks("mgmt") {
            // The status names an MDM by its member number.
            let is_number = noun == Some("mdm") && name.parse::<u64>().is_ok();
            let name = if is_number { format!("mdm{name}") } else { name.to_owned() };
            let named =
                self.control_daemons().filter(|daemon| daemon.name == name && asks(&daemon.component.kind.to_string()));
            found.extend(named.map(|daemon| self.why_component(daemon.component, &daemon.name)));
        }
        found
    }

    fn last_event(&self, object: &str, kinds: &[&str]) -> Option<ObjectEvent<'_>> {
        let mut events = self
            .find_events((Revision(0), Revision(u64::MAX)), Severity::Info, Some(object))
            .filter_map(|event| event.for_object(object));
        events.find(|events| kinds.is_empty() || kinds.contains(&events.kind))
    }

    /// Returns the object's latest audit event as a cause.
    fn last_change(&self, object: &str) -> Option<Cause> {
        let event = self.last_event(object, &[])?;
        Some(cause_at(format!("last change: {} ({}), by {}", event.what, event.kind, event.who), event.revision))
    }
}

/// Splits `noun name`, or a name alone.
fn noun_and_name(words: &str) -> (Option<&str>, &str) {
    match words.trim().split_once(char::is_whitespace) {
        Some((noun, name)) => (Some(noun), name.trim()),
        None => (None, words.trim()),
    }
}

/// Formats the time from `now` to `until`, rounded up to whole seconds.
pub(super) fn time_left(now: LogTime, until: LogTime) -> String {
    format_ms(until.get().saturating_sub(now.get()).div_ceil(1_000).saturating_mul(1_000))
}

/// Parses a PG id of the form `pool.index`.
fn pg_id(text: &str) -> Option<PgId> {
    let (pool, index) = text.split_once('.')?;
    Some(PgId { pool: PoolId(pool.parse().ok()?), index: PgIndex(index.parse().ok()?) })
}
