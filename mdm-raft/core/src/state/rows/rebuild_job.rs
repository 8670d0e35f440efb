//! Rows of rebuild, drain and rebalance jobs.

use pflex_proto::ids::{LogTime, PoolId, Revision};

use super::{
    Row, RowError, decode_value, encode_value, invalid_field,
    key_encoding::{keyed, parse_key},
    proto,
};
use crate::state::model::{Job, JobId, JobKind, JobState, Moment};

pub(super) fn moment_row(moment: Moment) -> proto::Moment {
    proto::Moment { revision: moment.revision.get(), log_time_ms: moment.at.get(), wall_ms: moment.wall_ms }
}

pub(super) fn moment(row: proto::Moment) -> Moment {
    Moment { revision: Revision(row.revision), at: LogTime(row.log_time_ms), wall_ms: row.wall_ms }
}

impl Row for Job {
    keyed!(RebuildJobs, (PoolId, JobId), |row| (row.pool, row.id));

    fn encode(&self) -> Vec<u8> {
        encode_value(&proto::RebuildJob {
            state: match self.state {
                JobState::Waiting => 1,
                JobState::Running => 2,
                JobState::Done => 3,
            },
            groups_left: self.pgs_left,
            groups_done: self.pgs_done,
            opened: Some(moment_row(self.opened)),
            finished: self.finished.map(moment_row),
            since_log_ms: self.since.get(),
            done_before: self.done_before,
            why: self.why.clone(),
            kind: match self.kind {
                JobKind::Rebuild => 0,
                JobKind::Drain => 1,
                JobKind::Rebalance => 2,
            },
            planned: self.planned,
        })
    }

    fn decode(key: &[u8], value: &[u8]) -> Result<Self, RowError> {
        let (pool, id) = parse_key(key)?;
        let row: proto::RebuildJob = decode_value(value)?;
        Ok(Self {
            pool,
            id,
            state: match row.state {
                1 => JobState::Waiting,
                2 => JobState::Running,
                3 => JobState::Done,
                other => return Err(invalid_field("rebuild state", other)),
            },
            kind: match row.kind {
                0 => JobKind::Rebuild,
                1 => JobKind::Drain,
                2 => JobKind::Rebalance,
                other => return Err(invalid_field("job kind", other)),
            },
            planned: row.planned,
            pgs_left: row.groups_left,
            pgs_done: row.groups_done,
            opened: row.opened.map(moment).ok_or_else(|| invalid_field("rebuild", "without a start time"))?,
            finished: row.finished.map(moment),
            since: LogTime(row.since_log_ms),
            done_before: row.done_before,
            why: row.why,
        })
    }
}
