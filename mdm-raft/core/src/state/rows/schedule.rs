//! Rows of snapshot schedules.

use super::{
    Row, RowError, decode_value, encode_value, invalid_field,
    key_encoding::{keyed, parse_key_after},
    proto,
    snapshot::POLICY,
};
use crate::state::model::{BarrierId, Calendar, FormerName, Minute, Policy, PolicyId};

impl Row for Policy {
    keyed!(DataProtection as POLICY, PolicyId, |row| row.id);

    fn encode(&self) -> Vec<u8> {
        let name = self.name.clone();
        let keep = self.keep.clone();
        let calendar = self.calendar.clone().map(|Calendar { at_minute, weekdays, time_zone }| proto::Calendar {
            at_minute,
            weekdays: weekdays.into(),
            time_zone,
        });
        let former = |it: &FormerName| proto::FormerPolicyName { name: it.name.clone(), last_cut: it.last_barrier.0 };
        encode_value(&proto::Policy {
            name,
            every_minutes: self.every_minutes,
            keep,
            last_minute: self.last.0,
            calendar,
            paused: self.paused,
            secure: self.secure,
            project: self.project.clone(),
            former_names: self.former_names.iter().map(former).collect(),
        })
    }

    fn decode(key: &[u8], value: &[u8]) -> Result<Self, RowError> {
        let row: proto::Policy = decode_value(value)?;
        if row.every_minutes == 0 || row.keep.is_empty() {
            return Err(invalid_field("policy", "without an interval or a level"));
        }
        let id = parse_key_after(POLICY, key)?;
        let last = Minute(row.last_minute);
        let calendar = |proto::Calendar { at_minute, weekdays, time_zone }| match u8::try_from(weekdays) {
            Ok(weekdays @ 1..=0x7f) => Ok(Calendar { at_minute, weekdays, time_zone }),
            Ok(_) | Err(_) => Err(invalid_field("weekdays of a schedule", weekdays)),
        };
        let calendar = row.calendar.map(calendar).transpose()?;
        let former = |it: proto::FormerPolicyName| FormerName { name: it.name, last_barrier: BarrierId(it.last_cut) };
        let former_names = row.former_names.into_iter().map(former).collect();
        let proto::Policy { name, every_minutes, keep, paused, secure, project, .. } = row;
        Ok(Self { id, name, every_minutes, keep, last, calendar, paused, secure, former_names, project })
    }
}
