//! Queries that the tables answer from their indexes (`tag`). Each costs as much as its result, however large the
//! cluster is, and returns rows in id order unless it says otherwise.

use std::{borrow::Cow, ops::Bound};

use pflex_proto::ids::{ByteCount, PoolId, Revision, SdcId, TokenId, VolumeId};

use super::{
    State,
    model::{BarrierId, Event, IoToken, Mapping, PolicyId, Properties, Severity, Volume, VolumeTree},
    tag::{Checksum, Tag},
};

impl State {
    /// Returns the number of volumes and snapshots, except the internal ones.
    pub const fn user_volume_count(&self) -> usize {
        self.names.volumes.len()
    }

    /// Returns the users' volumes in a pool, without snapshots.
    pub fn volumes_in(&self, pool: PoolId) -> impl ExactSizeIterator<Item = &Volume> {
        self.volumes.tagged(Tag::VolumeIn(pool))
    }

    /// Returns the users' snapshots in a pool.
    pub fn snapshots_in(&self, pool: PoolId) -> impl Iterator<Item = &Volume> {
        self.volumes.tagged(Tag::SnapshotIn(pool))
    }

    /// Returns the users' volumes and snapshots in a pool.
    pub fn user_volumes_in(&self, pool: PoolId) -> impl Iterator<Item = &Volume> {
        let mut volumes: Vec<_> = self.volumes_in(pool).chain(self.snapshots_in(pool)).collect();
        volumes.sort_by_key(|volume| volume.id);
        volumes.into_iter()
    }

    /// Returns the snapshots and staging volumes of backups and replications in a pool.
    pub(super) fn internal_volumes_in(&self, pool: PoolId) -> impl Iterator<Item = &Volume> {
        self.volumes.tagged(Tag::InternalIn(pool))
    }

    /// Returns the oldest volume of any kind in a pool.
    pub(super) fn first_volume_in(&self, pool: PoolId) -> Option<&Volume> {
        let kinds = [Tag::VolumeIn(pool), Tag::SnapshotIn(pool), Tag::InternalIn(pool)];
        kinds.into_iter().filter_map(|tag| self.volumes.tagged(tag).next()).min_by_key(|volume| volume.id)
    }

    /// Returns the largest volume or snapshot of a user.
    pub fn largest_volume(&self) -> Option<&Volume> {
        self.volumes.last_up_to(Tag::Size(ByteCount(0)), Tag::Size(ByteCount(u64::MAX)))
    }

    /// Returns the volumes that are assigned to a snapshot schedule, standby volumes included.
    pub fn volumes_assigned_to(&self, policy: PolicyId) -> impl ExactSizeIterator<Item = &Volume> {
        self.volumes.tagged(Tag::OnPolicy(policy))
    }

    /// Every snapshot except the internal ones, the oldest first.
    pub fn all_snapshots(&self) -> impl Iterator<Item = &Volume> {
        self.volumes.tagged(Tag::Snapshot)
    }

    /// Returns the users' snapshots with ids above `after`: all, or only those of one volume, of one barrier, or both.
    pub fn snapshots_after(
        &self,
        after: VolumeId,
        origin: Option<VolumeId>,
        barrier: Option<BarrierId>,
    ) -> impl Iterator<Item = &Volume> {
        let tag = origin.map(Tag::SnapshotOf).or(barrier.map(Tag::TakenBy)).unwrap_or(Tag::Snapshot);
        let found = self.volumes.tagged_after(tag, after);
        found.filter(move |snapshot| barrier.is_none() || snapshot.created_by_barrier == barrier)
    }

    /// Returns the users' snapshots whose names contain `@SCHEDULE.`.
    pub(crate) fn snapshots_named_after(&self, schedule: &str) -> impl Iterator<Item = &Volume> + use<'_> {
        let part = format!("@{schedule}.");
        let tag = Tag::NamedAfter(Checksum::of(schedule));
        self.volumes.tagged(tag).filter(move |snapshot| snapshot.name.contains(&part))
    }

    /// Returns the oldest snapshot that is called `VOLUME@NAME`, also if that volume has been deleted.
    pub fn first_snapshot_under(&self, volume: &str) -> Option<&Volume> {
        let own = self.names.snapshots_under(volume).filter(|(name, _)| !name[volume.len() + 1..].contains('@'));
        own.filter_map(|(_, id)| self.volume(*id)).filter(|it| it.snapshot_of.is_some()).min_by_key(|it| it.id)
    }

    /// Returns the mappings to a client, including those of internal volumes.
    pub fn mappings_to(&self, sdc: SdcId) -> impl ExactSizeIterator<Item = &Mapping> {
        self.mappings.tagged(Tag::MappedTo(sdc))
    }

    /// Counts the users' volumes that are mapped to a client.
    pub fn mapped_volume_count(&self, sdc: SdcId) -> usize {
        self.mappings_to(sdc).len() - self.names.transfers.mapped_to(sdc)
    }

    /// Returns the users' volume with the most mappings, and their number, if it has `at_least` that many.
    pub fn most_mapped_volume(&self, at_least: usize) -> Option<(&Volume, usize)> {
        // A volume's mappings are adjacent, so a sample at this distance misses no volume that has enough.
        let sampled = self.mappings.every(at_least.max(1)).filter_map(|mapping| self.volume(mapping.volume));
        let counted = sampled.filter(|it| !it.is_internal()).map(|it| (it, self.mappings_of(it.id).len()));
        counted.filter(|(_, count)| *count >= at_least).max_by_key(|(_, count)| *count)
    }

    /// Returns the trees that have enough layers to be near a limit.
    pub fn large_trees(&self) -> impl Iterator<Item = &VolumeTree> {
        self.trees.tagged(Tag::Large)
    }

    /// Returns the tree with the most records of deletions and shrinks.
    pub fn tree_with_most_records(&self) -> Option<&VolumeTree> {
        self.trees.last_up_to(Tag::Records(0), Tag::Records(usize::MAX))
    }

    /// Returns the volumes with pending revocations.
    pub fn volumes_with_revocations(&self) -> impl Iterator<Item = &Volume> {
        self.properties.tagged(Tag::Revoking).filter_map(|row| self.volume(row.of.id.into()))
    }

    /// Returns the properties that mark a mapping as temporary.
    pub fn properties_with_temporary_mappings(&self) -> impl Iterator<Item = &Properties> {
        self.properties.tagged(Tag::TemporarilyMapped)
    }

    /// Returns the recorded IO tokens of a volume that have this id, newest first. An id of 0 stands for any.
    pub fn find_tokens(&self, volume: VolumeId, token: TokenId) -> Box<dyn Iterator<Item = &IoToken> + '_> {
        match (volume.get(), token.get()) {
            (0, 0) => Box::new(self.tokens_newest_first()),
            (_, 0) => Box::new(self.tokens.tagged(Tag::TokenFor(volume)).rev()),
            (id, _) => Box::new(self.token(token).filter(|token| id == 0 || token.volume == volume).into_iter()),
        }
    }

    /// Returns the audit events between two revisions that are at least that severe, about one object or all, newest
    /// first.
    pub fn find_events<'a>(
        &'a self,
        (after, before): (Revision, Revision),
        least: Severity,
        object: Option<&str>,
    ) -> impl Iterator<Item = &'a Event> + use<'a> {
        let tag = object.map(|it| Tag::About(Checksum::of(it))).or((least > Severity::Info).then_some(Tag::Warning));
        let candidates: Box<dyn Iterator<Item = &Event>> = match tag {
            Some(tag) => {
                Box::new(self.events.tagged_after(tag, after).rev().skip_while(move |it| it.revision >= before))
            }
            None if after >= before => Box::new(std::iter::empty()),
            None => Box::new(self.events.range((Bound::Excluded(after), Bound::Excluded(before))).rev()),
        };
        let object = object.map(str::to_owned);
        candidates
            .filter(move |it| it.severity >= least && object.as_ref().is_none_or(|of| it.for_object(of).is_some()))
    }

    /// Like [`Self::find_events`], for what a project sees of each event.
    pub fn find_events_of<'a>(
        &'a self,
        project: &'a str,
        revisions: (Revision, Revision),
        least: Severity,
        object: Option<&'a str>,
    ) -> impl Iterator<Item = Cow<'a, Event>> + use<'a> {
        let seen = self.find_events(revisions, least, object).filter_map(move |event| event.for_project(project));
        seen.filter(move |it| it.severity >= least && object.is_none_or(|of| it.for_object(of).is_some()))
    }
}
