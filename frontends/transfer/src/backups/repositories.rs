//! The open repositories of recently used targets. A handle holds a connection pool and a cache of the listing.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use pflex_backup::{Error, Options, Repository, Result};
use pflex_proto::pb::TargetAccess;

use crate::pacing::Pacer;

/// More than the targets that a worker normally serves.
const MAX_OPEN: usize = 16;

/// Clones share the handles.
#[derive(Clone)]
pub(super) struct Repositories {
    options: Options,
    /// Most recently used first.
    open: Arc<Mutex<VecDeque<(TargetAccess, Repository)>>>,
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
        let repository = match open.iter().position(|(known, _)| known == target).and_then(|at| open.remove(at)) {
            Some((_, repository)) => repository,
            None => Repository::open(location, &secrets.clone().unwrap_or_default(), self.options.clone())?,
        };
        open.push_front((target.clone(), repository.clone()));
        open.truncate(MAX_OPEN);
        Ok(repository)
    }

    /// Drops a handle, whose cache may describe a repository that has been replaced.
    pub(super) fn forget(&self, target: Option<&TargetAccess>) {
        self.lock().retain(|(known, _)| Some(known) != target);
    }

    fn lock(&self) -> MutexGuard<'_, VecDeque<(TargetAccess, Repository)>> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
