//! Scrubs all pools, and checks that the scrub ends and finds nothing.

use serde::Deserialize;

use super::{eventually, judge_all, query, run};
use crate::cluster::Cluster;

/// A pool with the result of its latest scrub. The counts are absent before the first one.
#[derive(Clone, Debug, Deserialize)]
pub(crate) struct Pool {
    name: String,
    scrub: String,
    scrub_pass: Option<u64>,
    scrubbed_chunks: Option<u64>,
    pub(crate) scrub_bad_blocks: Option<u64>,
    scrub_mismatches: Option<u64>,
    unreadable_chunks: Option<u64>,
}

pub(super) fn check(cluster: &Cluster) -> Result<(), String> {
    judge_clean(&scrub_all(cluster, &|| false)?)
}

/// Runs a new scrub of every pool at full speed, and returns the results. If `stop` ends the wait they are partial.
pub(crate) fn scrub_all(cluster: &Cluster, stop: &dyn Fn() -> bool) -> Result<Vec<Pool>, String> {
    let await_end = |earlier: &[Pool]| {
        eventually(|| {
            let pools: Vec<Pool> = query(cluster, "pool list")?;
            if stop() { Ok(pools) } else { judge_ended(&pools, earlier).map(|()| pools) }
        })
    };
    run(cluster, "settings set scrub.rate_mib_s=0")?;
    // A scrub that is already running may have passed some chunks long ago.
    let earlier = await_end(&[])?;
    for pool in earlier.iter().take_while(|_| !stop()) {
        run(cluster, &format!("pool scrub {}", pool.name))?;
    }
    await_end(&earlier)
}

/// Accepts the pools if none is being scrubbed, and each has had a scrub since it was listed in `earlier`.
fn judge_ended(pools: &[Pool], earlier: &[Pool]) -> Result<(), String> {
    judge_all("pool", pools, |pool| {
        let name = &pool.name;
        let chunks = pool.scrubbed_chunks.unwrap_or(0);
        if pool.scrub == "running" {
            return Some(format!("the scrub of pool {name} has not ended ({chunks} chunks compared)"));
        }
        let is_old = earlier.iter().any(|old| old.name == *name && old.scrub_pass >= pool.scrub_pass);
        is_old.then(|| format!("the scrub of pool {name} has not started"))
    })
}

/// Accepts a scrub that found at most damage that it could repair from another replica.
pub(crate) fn judge_repairable(pools: &[Pool]) -> Result<(), String> {
    judge_count(pools, "chunks that are unreadable on every replica", |pool| pool.unreadable_chunks)?;
    judge_count(pools, "replicas that differ although their checksums are valid", |pool| pool.scrub_mismatches)
}

/// Accepts a scrub that compared some data and found nothing.
fn judge_clean(pools: &[Pool]) -> Result<(), String> {
    judge_repairable(pools)?;
    judge_count(pools, "damaged blocks", |pool| pool.scrub_bad_blocks)?;
    let compared = pools.iter().any(|pool| pool.scrubbed_chunks > Some(0));
    if compared { Ok(()) } else { Err("the scrub compared no chunk, although volumes have data".to_owned()) }
}

fn judge_count(pools: &[Pool], what: &str, count: fn(&Pool) -> Option<u64>) -> Result<(), String> {
    judge_all("pool", pools, |pool| match count(pool) {
        Some(0) => None,
        Some(count) => Some(format!("the scrub of pool {} found {count} {what}", pool.name)),
        None => Some(format!("pool {} has no scrub result", pool.name)),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn clean() -> Pool {
        Pool {
            name: "p".to_owned(),
            scrub: "done".to_owned(),
            scrub_pass: Some(2),
            scrubbed_chunks: Some(16),
            scrub_bad_blocks: Some(0),
            scrub_mismatches: Some(0),
            unreadable_chunks: Some(0),
        }
    }

    #[test]
    fn only_a_new_scrub_that_has_ended_counts() {
        let earlier = [Pool { scrub_pass: Some(1), ..clean() }];
        assert_eq!(judge_ended(&[clean()], &earlier), Ok(()));
        let running = Pool { scrub: "running".to_owned(), ..clean() };
        assert!(judge_ended(&[running], &earlier).unwrap_err().contains("has not ended"));
        assert!(judge_ended(&earlier, &earlier).unwrap_err().contains("has not started"));
        assert!(judge_ended(&[], &[]).is_err());
    }

    #[test]
    fn every_finding_and_an_empty_scrub_fail() {
        assert_eq!(judge_clean(&[clean()]), Ok(()));
        for (pool, words, repairable) in [
            (Pool { scrub_mismatches: Some(4), ..clean() }, "4 replicas that differ", false),
            (Pool { unreadable_chunks: Some(1), ..clean() }, "unreadable on every replica", false),
            (Pool { unreadable_chunks: None, ..clean() }, "no scrub result", false),
            (Pool { scrub_bad_blocks: Some(2), ..clean() }, "2 damaged blocks", true),
            (Pool { scrubbed_chunks: Some(0), ..clean() }, "compared no chunk", true),
        ] {
            let pools = [pool];
            assert!(judge_clean(&pools).unwrap_err().contains(words), "{words}");
            assert_eq!(judge_repairable(&pools).is_ok(), repairable, "{words}");
        }
        assert!(judge_clean(&[]).is_err());
    }
}
