//! A cache of the backups in each target.
//!
//! Only a worker can list a target, which may be slow or unreachable, and an S3 provider charges for each request. Open
//! pages refresh every few seconds, so all users share one listing per target. It is read again when one of the
//! target's jobs has finished, and periodically, because another cluster may write to the same location.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures::future::join_all;
use pflex_admin::mdm_read;
use pflex_common::mdm::{CallTimeouts, MdmError};
use pflex_proto::pb::{Backup, BackupTarget, ListBackupJobsRequest, ListBackupsRequest, ListRequest};
use tokio::{
    sync::watch,
    time::{Instant, timeout_at},
};

use crate::{
    cluster::{Caller, explain},
    login::Viewer,
};

const MAX_AGE: Duration = Duration::from_secs(60);
/// How long a project's listing is kept without a new read, since the project may have been deleted.
const PROJECT_KEEP: Duration = Duration::from_secs(3_600);
const RETRY_AFTER: Duration = Duration::from_secs(10);
/// How long after the start of a read a page still waits for it. The page's next refresh shows a later result.
const PAGE_WAIT: Duration = Duration::from_secs(2);
/// The same for an API client, which does not refresh. Proxies commonly give up after a minute.
const API_WAIT: Duration = Duration::from_secs(45);
/// Timeout of one page of a listing.
const CALL_TIMEOUT: Duration = Duration::from_secs(120);
/// Maximum pages of one listing, each of about 2 MiB at most.
const MAX_PAGES: usize = 10;

/// The backups in one target.
#[derive(Clone, Default, Debug)]
pub(super) struct Listing {
    pub(super) target: String,
    pub(super) backups: Arc<Vec<Backup>>,
    /// Why the listing is incomplete or outdated.
    pub(super) problem: Option<String>,
}

/// The listings of each target.
#[derive(Default)]
pub(crate) struct Catalog(Mutex<HashMap<Key, Read>>);

/// A target's id, and the project whose backups were read; empty for all.
type Key = (u64, String);

/// One read of a target, in flight or finished.
#[derive(Clone)]
struct Read {
    /// When the target's last job had finished as the read began.
    last_job_ms: u64,
    started: Instant,
    result: watch::Receiver<Option<(Listing, Instant)>>,
    /// The backups of the read before, which are shown until this one succeeds.
    previous: Arc<Vec<Backup>>,
}

impl Catalog {
    /// Returns the listing of the target `only`, or of all targets if it is empty. The MDM checks the user's token on
    /// each call, even if the listings are cached.
    pub(super) async fn list(&self, viewer: &Viewer, only: &str) -> Result<Vec<Listing>, MdmError> {
        let caller = &viewer.caller;
        let targets = mdm_read!(caller, Backups.list_targets(ListRequest::default()))?.targets;
        let jobs = mdm_read!(caller, Backups.list_jobs(ListBackupJobsRequest::default()))?.jobs;
        self.forget_unused(&targets, Instant::now());
        let wait = if viewer.session.is_some() { PAGE_WAIT } else { API_WAIT };
        let listings = targets.iter().filter(|target| only.is_empty() || target.name == only).map(|target| {
            let last_job_ms = jobs.iter().filter(|job| job.target == target.name).map(|job| job.finished_at_ms).max();
            let project = viewer.project.as_ref().map_or("", |project| &project.name);
            self.get(
                (target, project),
                last_job_ms.unwrap_or(0),
                wait,
                read_target(caller.clone(), target.name.clone()),
            )
        });
        Ok(join_all(listings).await)
    }

    /// Returns a target's listing, and runs `read` in the background if the cached one is outdated.
    async fn get(
        &self,
        (target, project): (&BackupTarget, &str),
        last_job_ms: u64,
        wait: Duration,
        read: impl Future<Output = Listing> + Send + 'static,
    ) -> Listing {
        let mut current = {
            let mut reads = self.reads();
            let key = (target.id, project.to_owned());
            match reads.get(&key) {
                Some(known) if !known.is_outdated(last_job_ms) => known.clone(),
                known => {
                    let (sender, result) = watch::channel(None);
                    tokio::spawn(async move { sender.send_replace(Some((read.await, Instant::now()))) });
                    let previous = known.map(Read::backups).unwrap_or_default();
                    let new = Read { last_job_ms, started: Instant::now(), result, previous };
                    reads.insert(key, new.clone());
                    new
                }
            }
        };
        let name = &target.name;
        let finished = timeout_at(current.started + wait, current.result.wait_for(Option::is_some)).await;
        let problem = match finished.ok().and_then(|result| result.ok()?.clone()) {
            Some((listing, _)) => listing.problem,
            None => Some(format!("backup target {name} is still being read, so backups may be missing from this list")),
        };
        Listing { target: name.clone(), backups: current.backups(), problem }
    }

    fn forget_unused(&self, targets: &[BackupTarget], now: Instant) {
        self.reads().retain(|(id, project), read| {
            targets.iter().any(|target| target.id == *id) && (project.is_empty() || now < read.started + PROJECT_KEEP)
        });
    }

    fn reads(&self) -> std::sync::MutexGuard<'_, HashMap<Key, Read>> {
        self.0.lock().expect("no code panics while it holds this lock")
    }
}

impl Read {
    /// A read in flight is never outdated, so that a slow target has only one.
    fn is_outdated(&self, last_job_ms: u64) -> bool {
        self.result.borrow().as_ref().is_some_and(|(listing, finished)| {
            let max_age = if listing.has_failed() { RETRY_AFTER } else { MAX_AGE };
            self.last_job_ms != last_job_ms || finished.elapsed() >= max_age
        })
    }

    fn backups(&self) -> Arc<Vec<Backup>> {
        match &*self.result.borrow() {
            Some((listing, _)) if !listing.has_failed() => Arc::clone(&listing.backups),
            _ => Arc::clone(&self.previous),
        }
    }
}

impl Listing {
    fn has_failed(&self) -> bool {
        self.problem.is_some() && self.backups.is_empty()
    }
}

async fn read_target(caller: Caller, target: String) -> Listing {
    let caller = caller.with_timeouts(CallTimeouts { deadline: CALL_TIMEOUT, attempt: CALL_TIMEOUT });
    let mut request = ListBackupsRequest { target: target.clone(), ..Default::default() };
    let mut backups = Vec::new();
    for _ in 0..MAX_PAGES {
        let page = match mdm_read!(caller, Backups.list(request.clone())) {
            Ok(page) => page,
            Err(error) => {
                let problem = Some(format!("backup target {target} cannot be read: {}", explain(&error)));
                return Listing { target, problem, ..Listing::default() };
            }
        };
        backups.extend(page.backups);
        request.before = page.next_before;
        if request.before.is_empty() {
            break;
        }
    }
    let problem = (!request.before.is_empty()).then(|| {
        format!("only the newest {} backups in target {target} are listed; `pflex backup list` has all", backups.len())
    });
    Listing { target, backups: Arc::new(backups), problem }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use super::*;

    fn holding(count: usize) -> Listing {
        Listing { backups: Arc::new(vec![Backup::default(); count]), ..Listing::default() }
    }

    #[tokio::test]
    async fn the_listings_of_an_idle_project_and_of_a_deleted_target_are_forgotten() {
        let catalog = Catalog::default();
        let targets = [BackupTarget::default()];
        for project in ["", "shop"] {
            catalog.get((&targets[0], project), 1, API_WAIT, ready(holding(1))).await;
        }
        let kept = |targets: &[BackupTarget], after| {
            catalog.forget_unused(targets, Instant::now() + after);
            catalog.reads().len()
        };
        assert_eq!([kept(&targets, MAX_AGE), kept(&targets, PROJECT_KEEP), kept(&[], MAX_AGE)], [2, 1, 0]);
    }

    #[tokio::test]
    async fn a_target_is_read_again_only_after_a_job_and_a_slow_one_shows_its_last_listing() {
        let catalog = Catalog::default();
        let target = BackupTarget::default();
        let summary = |listing: Listing| (listing.backups.len(), listing.problem.unwrap_or_default());
        for (last_job_ms, in_target, shown) in [(1, 1, 1), (1, 2, 1), (2, 2, 2)] {
            let listing = catalog.get((&target, ""), last_job_ms, API_WAIT, ready(holding(in_target))).await;
            assert_eq!(summary(listing), (shown, String::new()));
        }
        let failed = Listing { problem: Some("refused".to_owned()), ..Listing::default() };
        assert_eq!(summary(catalog.get((&target, ""), 3, API_WAIT, ready(failed)).await), (2, "refused".to_owned()));

        let (count, problem) = summary(catalog.get((&target, ""), 4, Duration::ZERO, pending()).await);
        assert!(count == 2 && problem.contains("still being read"), "{problem}");
        let second = catalog.get((&target, ""), 5, Duration::from_millis(50), ready(holding(9))).await;
        assert_eq!(second.backups.len(), 2, "the read in flight is the only one");
    }
}
