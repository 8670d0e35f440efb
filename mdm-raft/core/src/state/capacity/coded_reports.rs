//! What the primaries of coded placement groups (PGs) have last counted.

use std::{collections::BTreeMap, sync::Arc};

use pflex_proto::{
    ids::{DeviceId, PgId, PgIndex, PoolId, SdsId},
    pb::CodedPgReport,
};

use crate::state::{
    State,
    model::{Pg, Pool},
};

/// Each coded PG's newest report. It outlasts its primary, so that the figures hold during a failover.
///
/// A pool has one slot for each PG that it had at its last report. That bounds the memory, and reveals a split.
#[derive(Clone, Debug, Default)]
pub struct CodedReports(BTreeMap<PoolId, Arc<Vec<Option<Counted>>>>);

#[derive(Clone, Copy, Debug)]
struct Counted {
    by: DeviceId,
    report: CodedPgReport,
}

impl CodedReports {
    /// Keeps those reports of a device of `sds` that are from a PG's primary in its current epoch. One from an earlier
    /// epoch may predate a split.
    pub fn record(&mut self, state: &State, sds: SdsId, device: DeviceId, reports: &[CodedPgReport]) {
        let pool = state.device(device).filter(|device| device.sds == sds).and_then(|it| state.pool(it.pool?));
        let Some(pool) = pool.filter(|pool| pool.erasure.is_some()) else { return };
        if self.0.get(&pool.id).is_none_or(|slots| slots.len() != pool.pg_count as usize) {
            let slots = (0..pool.pg_count).map(|index| self.counted(pool, index)).collect();
            self.0.retain(|id, _| state.pool(*id).is_some());
            self.0.insert(pool.id, Arc::new(slots));
        }
        let slots = Arc::make_mut(self.0.entry(pool.id).or_default());
        for report in reports.iter().take(slots.len()) {
            let is_current = |pg: &Pg| pg.config.primary == Some(device) && pg.config.epoch.get() == report.epoch;
            let pg = state.pg(PgId { pool: pool.id, index: PgIndex(report.index) });
            if let Some(slot) = slots.get_mut(report.index as usize).filter(|_| pg.is_some_and(is_current)) {
                *slot = Some(Counted { by: device, report: *report });
            }
        }
    }

    /// Returns a PG's last report. The state of its sealing holds only while the reporter is its primary.
    pub(super) fn of(&self, pool: &Pool, pg: &Pg) -> Option<CodedPgReport> {
        let Counted { by, report } = self.counted(pool, pg.id.index.get())?;
        let past = CodedPgReport { writers_slowed: false, sealing_blocked: false, ..report };
        Some(if pg.config.primary == Some(by) { report } else { past })
    }

    /// After a split, a PG has its share of its parent's last report.
    fn counted(&self, pool: &Pool, index: u32) -> Option<Counted> {
        let slots = self.0.get(&pool.id)?;
        let children = u64::from(pool.pg_count).checked_div(slots.len() as u64).filter(|children| *children > 0)?;
        let Counted { by, report } = slots[index as usize % slots.len()]?;
        Some(Counted { by, report: divided(report, children) })
    }
}

pub(super) const fn divided(report: CodedPgReport, by: u64) -> CodedPgReport {
    CodedPgReport {
        unsealed_blocks: report.unsealed_blocks / by,
        coded_blocks: report.coded_blocks / by,
        dead_blocks: report.dead_blocks / by,
        shard_blocks: report.shard_blocks / by,
        sealed_blocks: report.sealed_blocks / by,
        ..report
    }
}
