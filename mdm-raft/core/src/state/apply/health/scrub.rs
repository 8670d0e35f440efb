//! Starts and ends the scrub of a pool.
//!
//! The state records only that a scrub was requested and how the last one ended. Devices report progress in heartbeats.

use pflex_proto::ids::PoolId;

use crate::{
    command::{ErrorCode, proto},
    state::{
        apply::{CommandRejection, Context, Effect, audit::AuditEvent, done},
        feature,
        model::{Pool, PoolScrub, ScrubFindings, Severity},
    },
};

impl feature::Health {
    pub(in crate::state::apply) fn start_scrub(&mut self, context: Context, start: &proto::StartScrub) -> Effect {
        let pool = self.named_pool(&start.pool)?;
        let id = pool.id;
        let last = pool.scrub;
        if let Some(scrub) = last.filter(PoolScrub::is_running) {
            let what = format!("scrub {} is already running", scrub.pass);
            return Err(CommandRejection::new(ErrorCode::Precondition, format!("pool {}", start.pool), what));
        }
        let scrub = PoolScrub {
            pass: last.map_or(0, |scrub| scrub.pass) + 1,
            started: context.moment(),
            ended: None,
            found: ScrubFindings::default(),
        };
        self.update::<Pool>(id, |pool| pool.scrub = Some(scrub));
        done(id.get())
    }

    pub(in crate::state::apply) fn start_scrub_event(start: &proto::StartScrub) -> AuditEvent {
        let what = "scrub started: all replicas of every chunk are read and compared";
        AuditEvent::new("pool.scrub", format!("pool {}", start.pool), what)
    }

    pub(in crate::state::apply) fn end_scrub(&mut self, context: Context, end: &proto::EndScrub) -> Effect {
        let id = PoolId(end.pool_id);
        let runs = |scrub: &PoolScrub| scrub.is_running() && scrub.pass == end.pass;
        if !self.pools.get(id).and_then(|pool| pool.scrub).is_some_and(|scrub| runs(&scrub)) {
            let what = format!("scrub {} is not running", end.pass);
            return Err(CommandRejection::new(ErrorCode::Precondition, format!("pool #{id}"), what));
        }
        let found = end.found.unwrap_or_default();
        let found = ScrubFindings {
            chunks: found.chunks,
            bad_blocks: found.bad_blocks,
            mismatches: found.mismatches,
            unreadable_chunks: found.unreadable_chunks,
        };
        self.update::<Pool>(id, |pool| {
            if let Some(scrub) = &mut pool.scrub {
                scrub.ended = Some(context.moment());
                scrub.found = found;
            }
        });
        done(id.get())
    }

    pub(in crate::state::apply) fn end_scrub_event(&self, end: &proto::EndScrub) -> AuditEvent {
        let pool = self.pool(PoolId(end.pool_id)).map_or_else(|| "?".to_owned(), |pool| pool.name.clone());
        let found = end.found.unwrap_or_default();
        let what = format!(
            "scrub {} finished: {} chunks compared, {} unreadable blocks found, {} replicas differed despite \
                 valid checksums, {} chunks not fully readable on any replica",
            end.pass, found.chunks, found.bad_blocks, found.mismatches, found.unreadable_chunks
        );
        let severity = match (found.mismatches + found.unreadable_chunks, found.bad_blocks) {
            (0, 0) => Severity::Info,
            (0, _) => Severity::Warning,
            _ => Severity::Critical,
        };
        AuditEvent::new("pool.scrub", format!("pool {pool}"), what).with_severity(severity)
    }
}
