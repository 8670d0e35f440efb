//! The open repositories of recently used targets. A handle holds a connection pool and a cache of the listing.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use pflex_backup::{Cleanup, Error, Options, Repository, Result};
use pflex_proto::pb::TargetAccess;
use tokio::task::JoinSet;

use crate::pacing::Pacer;

/// More than the targets that a worker normally serves.
const MAX_OPEN: usize = 16;

/// Clones share the handles.
#[derive(Clone)]
pub(super) struct Repositories {
    options: Options,
    /// Most recently used first.
    open: Arc<Mutex<VecDeque<Open>>>,
}

struct Open {
    access: TargetAccess,
    repository: Repository,
    /// Ends with the handle.
    maintenance: JoinSet<()>,
}

impl Repositories {
    pub(super) fn new() -> Self {
        let pacer = Pacer::new(0);
        Self { options: Options { spawner: Some(Arc::new(move |work| pacer.spawn_cpu(work))) }, open: Arc::default() }
    }

    /// Returns the handle for exactly this location and these secrets.
    pub(super) fn get(&self, target: Option<&TargetAccess>) -> Result<Repository> {
        let Some(target @ TargetAccess { location: Some(location), secrets }) = target else {
            return Err(Error::permanent("the MDM sent a backup target without a location"));
        };
        let mut open = self.lock();
        let entry = match open.iter().position(|it| it.access == *target).and_then(|at| open.remove(at)) {
            Some(entry) => entry,
            None => Open {
                access: target.clone(),
                repository: Repository::open(location, &secrets.clone().unwrap_or_default(), self.options.clone())?,
                maintenance: JoinSet::new(),
            },
        };
        let repository = entry.repository.clone();
        open.push_front(entry);
        open.truncate(MAX_OPEN);
        Ok(repository)
    }

    /// Starts the maintenance of an open repository in the background.
    pub(super) fn maintain(&self, target: Option<&TargetAccess>, cleanup: Cleanup) {
        if let Some(open) = self.lock().iter_mut().find(|it| Some(&it.access) == target) {
            while open.maintenance.try_join_next().is_some() {}
            let repository = open.repository.clone();
            open.maintenance.spawn(async move { repository.maintain(&cleanup).await });
        }
    }

    /// Drops a handle, whose cache may describe a repository that has been replaced.
    pub(super) fn forget(&self, target: Option<&TargetAccess>) {
        self.lock().retain(|it| Some(&it.access) != target);
    }

    fn lock(&self) -> MutexGuard<'_, VecDeque<Open>> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
