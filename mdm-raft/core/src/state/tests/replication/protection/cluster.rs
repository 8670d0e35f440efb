//! A site with a backup target, a schedule `s` and clients with keys, and what its leader and workers do.

use std::collections::BTreeSet;

use pflex_base::{retention, volume_wrapping_keys::wrapped_id};
use pflex_proto::{ids::LogTime, pb};

use super::{Bug, EPOCH_MS, Verdict};
use crate::{
    command::{
        Body,
        proto::{self, backup_command::Action},
    },
    health::{self, Finding},
    planner::{
        schedules::Clocks,
        standby_keys::{DeclinedKeys, KeyReport},
        volume_backup::{
            assign::{Presence, next_action},
            due::due_backups,
        },
    },
    state::{
        StoredRow,
        model::{BackupJob, BackupJobKind, BackupTarget, Position, Volume},
        rows::config::ConfigRow,
        tests::{
            recovery::{catalogs::returns, end, restored},
            replication::site::Site,
            snapshot::schedule_commands::{assign_policy, due, set_policy},
        },
    },
};

pub(super) struct Cluster {
    pub(super) site: Site,
    /// What the target holds, in the order in which it was made.
    pub(super) backups: Vec<pb::Backup>,
    /// The number of backups that the operator has last asked for.
    pub(super) keep: u32,
    pub(super) mdm_backup: Vec<StoredRow>,
    /// The wrapped keys that the clients open.
    pub(super) keys: BTreeSet<Vec<u8>>,
    pub(super) declined: DeclinedKeys,
    bug: Option<Bug>,
}

impl Cluster {
    pub(super) fn new(mut site: Site, key: Vec<u8>, bug: Option<Bug>) -> Self {
        let location = Some(proto::BackupLocation { url: "file:///nas".into(), ..Default::default() });
        let workers = Some(proto::BackupWorkerNames { names: vec!["c1".into()] });
        let target =
            proto::SetBackupTarget { name: "t".into(), must_be_new: true, location, workers, ..Default::default() };
        for body in
            [Body::AdoptFormat(proto::AdoptFormat {}), Action::SetTarget(target).into(), set_policy("s", 1, &[1])]
        {
            site.world.ok(body);
        }
        let mut cluster = Self {
            site,
            backups: Vec::new(),
            keep: 0,
            mdm_backup: Vec::new(),
            keys: [key].into(),
            declined: DeclinedKeys::default(),
            bug,
        };
        cluster.set_schedule(1);
        cluster
    }

    pub(super) fn writable(&self) -> Vec<Volume> {
        self.site.world.state.user_volumes().filter(|volume| !volume.frozen).cloned().collect()
    }

    /// The true time. The MDMs' clock may be ahead.
    pub(super) fn now_ms(&self) -> u64 {
        EPOCH_MS + self.site.world.now
    }

    pub(super) fn set_schedule(&mut self, last: u32) {
        let keep = Some(proto::BackupRetention { last, ..Default::default() });
        self.site.world.ok(Action::SetSchedule(proto::SetBackupSchedule {
            schedule: "s".into(),
            keep,
            ..Default::default()
        })
        .into());
        self.writable().iter().for_each(|volume| drop(self.site.world.ok(assign_policy(&volume.name, "s"))));
        self.keep = last;
    }

    pub(super) fn run_schedule(&mut self, ahead_ms: u64) -> Verdict {
        self.site.world.wall_offset_ms += ahead_ms;
        let clocks = Clocks { log: LogTime(self.site.world.now), wall_ms: self.now_ms() + ahead_ms };
        for tick in due(&self.site.world.state, clocks.log) {
            self.site.world.ok(tick);
            if self.site.world.state.snapshots().all_barriers().next().is_some() {
                self.site.end_barrier();
            }
        }
        for action in due_backups(&self.site.world.state, clocks) {
            self.site.world.ok(action.into());
        }
        self.run_jobs()
    }

    pub(super) fn find_damage(&mut self) -> Verdict {
        let Some(newest) = self.backups.last() else { return Ok(()) };
        let volume = |it: &pb::BackupVolume| proto::BackupManifestVolume {
            name: it.name.clone(),
            volume_id: it.volume_id,
            ..Default::default()
        };
        let manifest = Some(proto::BackupManifest {
            id: newest.id.clone(),
            schedule: "s".into(),
            volumes: newest.volumes.iter().map(volume).collect(),
        });
        self.site
            .world
            .ok(Action::StartVerifyOrDelete(proto::StartVerifyOrDelete { manifest, ..Default::default() }).into());
        self.run_jobs()
    }

    pub(super) fn restore_mdms(&mut self) {
        let mut world = restored(&self.mdm_backup);
        let lost = &self.site.world;
        world.now = lost.now;
        world.wall_offset_ms = lost.wall_offset_ms;
        if self.bug == Some(Bug::RestoreIgnoresPoints) {
            world.state.config.put(ConfigRow::Position(Position { command_version_used: 9, ..world.state.position() }));
        }
        returns(&mut world, 1..=2, &lost.state);
        world.ok(end(&[]));
        self.mdm_backup = world.state.dump();
        self.site.world = world;
        if self.bug == Some(Bug::RestoredRetentionApplies) {
            let wanted = self.keep;
            let old = self.site.world.state.backups().all_backup_schedules().next().unwrap().keep.last;
            self.set_schedule(old);
            self.keep = wanted;
        }
    }

    pub(super) fn key_reports(&mut self) -> [KeyReport; 1] {
        [self
            .declined
            .to_try(&self.site.world.state)
            .iter()
            .map(|key| (wrapped_id(key), self.keys.contains(key)))
            .collect()]
    }

    pub(super) fn undamaged(&self) -> Vec<pb::Backup> {
        self.backups.iter().filter(|it| !self.target().damaged.contains_key(&it.id)).cloned().collect()
    }

    pub(super) fn backup_findings(&self) -> Vec<Finding> {
        let state = &self.site.world.state;
        let backups = retention::newest(&self.undamaged(), self.now_ms());
        let inventory = (self.bug != Some(Bug::TrustsOwnRecords))
            .then(|| (state.revision(), pb::Inventory { backups, problems: Vec::new() }));
        health::backups::findings(state, self.target(), inventory.as_ref(), self.now_ms())
    }

    pub(super) fn standby_findings(&mut self) -> Vec<Finding> {
        let reports = self.key_reports();
        health::standbys::findings(&self.site.world.state, &self.site.row(), "", &self.declined, &reports)
    }

    fn target(&self) -> &BackupTarget {
        self.site.world.state.backups().all_backup_targets().next().unwrap()
    }

    fn run_jobs(&mut self) -> Verdict {
        while let Some(action) = next_action(&self.site.world.state, |_, _| Presence::Alive) {
            self.site.world.ok(action.into());
            let job = self.site.world.state.backups().all_backup_jobs().next().unwrap().clone();
            let mut finish = proto::FinishBackupJob { job_id: job.id.0, sdc_id: 1, ..Default::default() };
            let volumes = job.volumes.iter().map(|it| pb::BackupVolume {
                name: it.name.clone(),
                volume_id: it.origin.get(),
                ..Default::default()
            });
            match job.kind {
                BackupJobKind::Prune => finish.deleted_backups = self.prune(&job)?,
                BackupJobKind::Verify => {
                    finish.failure = "bad checksum".into();
                    finish.damaged = true;
                    finish.damaged_volumes = volumes.map(|it| it.name).collect();
                }
                _backup => self.backups.push(pb::Backup {
                    id: job.backup.clone(),
                    taken_at_ms: job.taken_wall_ms,
                    finished_at_ms: self.now_ms(),
                    volumes: volumes.collect(),
                    ..Default::default()
                }),
            }
            self.site.world.ok(Action::FinishJob(finish).into());
        }
        Ok(())
    }

    fn prune(&mut self, job: &BackupJob) -> Result<Vec<String>, String> {
        let keep = pb::BackupRetention {
            last: self.site.world.state.backups().retention_of(job).unwrap().last,
            ..Default::default()
        };
        let mut seen = if self.bug == Some(Bug::CountsDamaged) { self.backups.clone() } else { self.undamaged() };
        if self.bug == Some(Bug::CountsBySchedule) {
            seen.iter_mut().for_each(|backup| backup.volumes.clear());
        }
        let expired = retention::expired(
            &seen,
            &keep,
            if self.bug == Some(Bug::CountsFuture) { u64::MAX } else { self.now_ms() },
        );
        let deleted: Vec<_> = self.backups.extract_if(.., |it| expired.contains(&it.id)).collect();
        let left = self.undamaged();
        for (backup, volume) in deleted.iter().flat_map(|backup| backup.volumes.iter().map(move |it| (backup, it))) {
            let newer =
                left.iter().filter(|it| it.finished_at_ms > backup.finished_at_ms && it.volumes.contains(volume));
            if newer.count() < self.keep as usize {
                return Err(format!("S30: backup {} of {} was deleted", backup.id, volume.name));
            }
        }
        Ok(expired)
    }
}
