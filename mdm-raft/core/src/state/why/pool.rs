//! The history of a pool: its jobs, and the commands that changed its placement groups.

use std::collections::{BTreeMap, BTreeSet};

use pflex_base::display::size::format_size;
use pflex_proto::ids::{LogTime, Revision};

use super::{Cause, Explanation, MAX_LISTED_PGS, cause, cause_at, pg_id};
use crate::health::{Noun, ObjectState};
use crate::state::{
    PgState, describe_fault_domains, describe_survival, feature, listed,
    model::{JobKind, Pg, Pool},
};

impl feature::Causes {
    pub(super) fn why_pool(&self, pool: &Pool, now: LogTime) -> Explanation {
        let mut causes = vec![self.pool_cause(pool)];
        causes.extend(self.forced_promotion_cause(pool, Revision(0)));
        causes.extend(self.absent_holder_causes(pool, now));
        for job in JobKind::ALL.into_iter().filter_map(|kind| self.rebuild().open_job(pool.id, kind)) {
            let waits = self.rebuild().job_waits_for(job, now).join("; ");
            let colon = if waits.is_empty() { "" } else { ": " };
            let what = format!("its {} {} is {}{colon}{waits}", job.kind, job.id, job.state);
            causes.push(cause_at(what, job.opened.revision));
        }
        if pool.rebalance_cancelled {
            causes.push(cause(
                "automatic rebalancing is off because an operator cancelled a rebalance; it resumes with \
                 `pflex pool rebalance` or when a device is added",
            ));
        }
        causes.extend(self.unhealthy_pg_causes(pool));
        if let Some(scrub) = &pool.scrub {
            let or_shards = if pool.erasure.is_some() { " or from their shards" } else { "" };
            let how = match scrub.ended {
                None => "is running".to_owned(),
                Some(_) => format!(
                    "compared {} chunks and found {} unreadable blocks, {} replicas that differed despite valid \
                     checksums and {} chunks not fully readable on any replica{or_shards}",
                    scrub.found.chunks, scrub.found.bad_blocks, scrub.found.mismatches, scrub.found.unreadable_chunks
                ),
            };
            let moment = scrub.ended.unwrap_or(scrub.started);
            causes.push(cause_at(format!("scrub {} {how}", scrub.pass), moment.revision));
        }
        let usage = self.usage_of(pool);
        causes.push(cause(format!(
            "over-commit limit is {}; {} are provisioned",
            format_size(usage.limit().get()),
            format_size(usage.provisioned.get())
        )));
        Explanation { object: Noun::Pool.named(&pool.name), state: ObjectState::Ok, causes }
    }

    /// Counts the pool's placement groups that lack nothing.
    pub(super) fn pool_cause(&self, pool: &Pool) -> Cause {
        let name = &pool.name;
        let all = pool.pg_count;
        let copies = pool.copies;
        let whole = self.pgs_of(pool.id).filter(|pg| self.pg_state(pg) == PgState::Active).count();
        let has = if whole == all as usize { format!("all {all}") } else { format!("{whole} of {all}") };
        let has = format!("{has} placement groups of pool {name} have");
        cause(match pool.erasure {
            Some(_) if whole == all as usize => {
                let survival = describe_survival(self.erasure().failures_survived_by_pool(pool));
                format!("{has} their {} and {copies} in-sync replicas, and {survival}", pool.describe_redundancy())
            }
            Some(_) => format!("{has} their {} and {copies} in-sync replicas", pool.describe_redundancy()),
            None => format!("{has} {copies} in-sync replicas"),
        })
    }

    pub(super) fn absent_holder_causes(&self, pool: &Pool, now: LogTime) -> impl Iterator<Item = Cause> {
        pool.erasure.map(|_| self.rebuild().describe_absent_holders(pool.id, now)).into_iter().flatten().map(cause)
    }

    /// Names the pool's PGs that were promoted by force after `revision`. Once they are whole again, only the events
    /// record the loss.
    pub(super) fn forced_promotion_cause(&self, pool: &Pool, revision: Revision) -> Option<Cause> {
        let promotions: Vec<_> = self
            .events
            .tagged_after(crate::state::Tag::Promotion, revision)
            .filter_map(|event| Some((pg_id(event.object.strip_prefix("pg ")?)?, event.revision)))
            .filter(|(pg, _)| pg.pool == pool.id)
            .collect();
        let &(_, newest) = promotions.last()?;
        let pgs: BTreeSet<_> = promotions.iter().map(|(pg, _)| pg).collect();
        let pgs: Vec<String> = pgs.iter().map(ToString::to_string).collect();
        let what = format!(
            "a forced promotion lost writes in pool {} (PG {}): data from before it may read as older data or zeros, \
             unless it was restored since",
            pool.name,
            listed(&pgs)
        );
        Some(cause_at(what, newest))
    }

    /// Explains why a pool has no PGs yet.
    pub(crate) fn describe_unplaced(&self, pool: &Pool) -> String {
        let name = &pool.name;
        let width = describe_fault_domains(pool.width());
        let redundancy = pool.describe_redundancy();
        let domains = self.erasure().fault_domains_in_service(pool);
        format!("pool {name} needs devices in service on {width} for {redundancy}, and has them on {domains}")
    }

    /// Lists the pool's unhealthy PGs, grouped by the command that last changed them, newest first.
    pub(super) fn unhealthy_pg_causes(&self, pool: &Pool) -> Vec<Cause> {
        let mut by_command: BTreeMap<Revision, Vec<&Pg>> = BTreeMap::new();
        // A holder that goes down does not change its PGs, so their last command is not the cause.
        let has_changed = |pg: &&Pg| pg.coding.is_none() || pg.config.primary.is_none() || !pg.is_fully_redundant();
        for pg in self.pgs_of(pool.id).filter(|pg| self.pg_state(pg) != PgState::Active).filter(has_changed) {
            by_command.entry(pg.since).or_default().push(pg);
        }
        let mut causes: Vec<Cause> = by_command
            .into_iter()
            .rev()
            .map(|(revision, groups)| {
                let ids = groups.iter().take(MAX_LISTED_PGS).map(|pg| pg.id.to_string()).collect::<Vec<_>>().join(", ");
                let more = groups.len().saturating_sub(MAX_LISTED_PGS);
                let more = if more > 0 { format!(" and {more} more") } else { String::new() };
                let why = self.event(revision).map(|e| format!(": {}: {}", e.object, e.what)).unwrap_or_default();
                cause_at(format!("PGs {ids}{more} last changed at revision {revision}{why}"), revision)
            })
            .collect();
        causes.truncate(MAX_LISTED_PGS);
        causes
    }
}
