//! Recovery points on the primary.
//!
//! **Invariant:** the primary keeps every point that the peer may have, so the two sides never lose their common point.

use super::refuse;
use crate::{
    command::proto,
    state::{
        apply::{CommandRejection, Context, validate},
        feature,
        limits::MAX_RECOVERY_POINTS,
        model::{Point, Replication, Volume},
    },
};

impl feature::Replications {
    /// Opens the snapshot barrier of a recovery point. A repeat does so again only if that barrier was abandoned.
    pub(super) fn take_point(
        &mut self,
        context: Context,
        mut replication: Replication,
        id: u64,
        take: &proto::TakePoint,
    ) -> Result<(), CommandRejection> {
        if replication.is_standby {
            return Err(refuse(&replication, "this side is the standby"));
        }
        if id == 0 {
            return Err(validate::invalid(format!("replication {}", replication.name), "a recovery point needs an id"));
        }
        let volumes: Vec<&Volume> = self.members_of(&replication).map(|(_, volume)| volume).collect();
        let is_open = volumes.iter().any(|volume| volume.barrier.is_some());
        if replication.point(id).is_some_and(|point| is_open || self.is_complete(&replication, point)) {
            return Ok(());
        }
        // The barrier closes after this time, so the lag is never understated.
        let point = Point { id, taken_at_ms: context.wall_time_ms, is_final: replication.switching_over };
        let staged = self.volumes().stage_internal_snapshots(&volumes, &point.suffix())?;
        replication.points.retain(|older| older.id != id && take.peer_point_ids.contains(&older.id));
        replication.points.drain(..replication.points.len().saturating_sub(MAX_RECOVERY_POINTS - 1));
        replication.points.push(point);
        // The standby may have been deleted, or replaced by an empty one.
        replication.confirmed.take_if(|_| take.peer_point_ids.is_empty());
        self.snapshots_mut().commit_staged_barrier(context, staged);
        self.put(replication);
        Ok(())
    }

    pub(super) fn confirm_point(
        &mut self,
        mut replication: Replication,
        id: u64,
        totals: &proto::TransferTotals,
    ) -> Result<(), CommandRejection> {
        if replication.confirmed.is_some_and(|point| point.id == id)
            && (replication.is_standby || !replication.switching_over)
        {
            return Ok(());
        }
        let at = replication.points.iter().position(|point| point.id == id && self.is_complete(&replication, point));
        let Some(at) = at.filter(|_| !replication.is_standby) else {
            return Err(refuse(&replication, "this side is not the primary, or no longer has that recovery point"));
        };
        let point = replication.points[at];
        if point.is_final {
            self.become_standby(&mut replication)?;
            replication.shown = Some(point);
            replication.switching_over = true;
        }
        replication.points.drain(..at);
        replication.confirmed = Some(point);
        replication.failed_over = false;
        replication.last_transfer_bytes = totals.bytes;
        replication.last_transfer_ms = totals.duration_ms;
        self.put(replication);
        Ok(())
    }
}
