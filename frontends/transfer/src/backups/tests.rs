//! Jobs on volumes in memory and a directory target, without an MDM.

use std::sync::Arc;
use std::time::Duration;

use pflex_common::mdm::MdmClient;
use pflex_common::net::{Endpoint, TlsContext};
use pflex_proto::ids::{ClusterId, SdcId, VolumeId};
use pflex_proto::pb::{
    AssignedVolume, Backup, BackupAssignment, BackupJobKind, BackupLocation, BackupVolume, TargetAccess,
};
use pflex_sdc::block::ByteRange;
use tokio::sync::watch;

use super::{Job, Repositories, job::GIVE_UP_AFTER, volume_io::VolumeIo};
use crate::{context::Context, pacing::Pacer, testing::MemoryVolumes};

const SIZE: u64 = 8 << 20;
const GIB: u64 = 1 << 30;

struct Worker {
    memory: MemoryVolumes,
    context: Context,
    repositories: Repositories,
    target: TargetAccess,
    _dir: tempfile::TempDir,
}

impl Worker {
    async fn new() -> Self {
        let memory = MemoryVolumes::default();
        let dir = tempfile::tempdir().unwrap();
        let context = Context {
            // Never called: these tests stop before a job reports its end.
            mdm: MdmClient::new("test", vec![Endpoint::new("127.0.0.1", 0)], &TlsContext::plaintext()),
            sdc: SdcId(1),
            cluster: ClusterId::default(),
            assignments: watch::channel(Arc::default()).1,
            status: Default::default(),
            volumes: memory.volumes(),
        };
        let location = BackupLocation { url: format!("file://{}", dir.path().display()), ..Default::default() };
        let target = TargetAccess { location: Some(location), secrets: None };
        let repositories = Repositories::new();
        repositories.get(Some(&target)).unwrap().check().await.unwrap();
        Self { memory, context, repositories, target, _dir: dir }
    }

    /// A job on one volume. `base` is an earlier backup and its snapshot.
    fn job(&self, kind: BackupJobKind, id: &str, volume_id: u64, base: Option<(&str, u64)>) -> Job {
        let name = "db".to_owned();
        let (base_backup, base_volume_id) = base.unwrap_or_default();
        let volumes = vec![BackupVolume { name: name.clone(), size_bytes: SIZE, ..Default::default() }];
        let base_backup = base_backup.to_owned();
        let base_name = name.clone();
        let assignment = BackupAssignment {
            job_id: 1,
            kind: kind.into(),
            target: Some(self.target.clone()),
            backup: Some(Backup { id: id.to_owned(), volumes, ..Default::default() }),
            volumes: vec![AssignedVolume { name, volume_id, base_backup, base_name, base_volume_id }],
            ..Default::default()
        };
        Job::new(self.context.clone(), self.repositories.clone(), assignment, Pacer::new(0))
    }
}

#[tokio::test]
async fn an_incremental_backup_reads_only_changes_and_falls_back_to_a_full_one() {
    let worker = Worker::new().await;
    worker.memory.create(VolumeId(1), SIZE).write(4096, vec![1; 3 << 20].into()).await.unwrap();
    assert_eq!(worker.job(BackupJobKind::Backup, "a", 1, None).execute().await.done_bytes, 3 << 20);
    let next = worker.memory.clone_volume(VolumeId(1), VolumeId(2), SIZE);
    next.write(6 << 20, vec![2; 8192].into()).await.unwrap();
    next.zero(ByteRange::new(8192, 8192)).await.unwrap();
    let incremental = worker.job(BackupJobKind::Backup, "b", 2, Some(("a", 1))).execute().await;
    assert!(incremental.failure.is_empty() && incremental.done_bytes < 3 << 20, "{incremental:?}");
    let without_snapshot = worker.job(BackupJobKind::Backup, "c", 2, Some(("a", 99))).execute().await;
    assert_eq!(without_snapshot.done_bytes, 3 << 20);

    assert_eq!(worker.job(BackupJobKind::Delete, "a", 0, None).execute().await.deleted_backups, ["a"]);
    for (id, volume) in [("b", 3), ("c", 4)] {
        worker.memory.create(VolumeId(volume), SIZE);
        for _repeat in 0..2 {
            assert_eq!(worker.job(BackupJobKind::Restore, id, volume, None).execute().await.failure, "");
            assert!(worker.memory.content(VolumeId(volume)) == worker.memory.content(VolumeId(2)));
        }
    }
    assert!(worker.job(BackupJobKind::Verify, "a", 0, None).execute().await.failure.contains("backup a"));
}

#[tokio::test(start_paused = true)]
async fn a_job_shows_its_problem_and_retries_until_it_succeeds_or_has_made_no_progress_for_hours() {
    let worker = Worker::new().await;
    let job = worker.job(BackupJobKind::Backup, "a", 1, None);
    let map_late = async {
        tokio::time::sleep(Duration::from_secs(600)).await;
        assert!(worker.context.status.poll(SdcId(1), 0).jobs[0].problem.contains("cannot open volume db"));
        worker.memory.create(VolumeId(1), SIZE);
    };
    assert_eq!(tokio::join!(job.execute(), map_late).0.failure, "");

    let started = tokio::time::Instant::now();
    let failure = worker.job(BackupJobKind::Backup, "b", 2, None).execute().await.failure;
    assert!(failure.starts_with("no progress for") && started.elapsed() >= GIVE_UP_AFTER, "{failure}");
}

#[tokio::test]
async fn a_restore_resumes_in_the_last_gib_that_really_has_data() {
    let worker = Worker::new().await;
    let listed = BackupVolume { size_bytes: 5 * GIB, ..Default::default() };
    let volume = worker.memory.create(VolumeId(1), listed.size_bytes);
    let sink = VolumeIo::open(&worker.context.volumes, VolumeId(1), &listed, &Pacer::new(0)).await.unwrap();
    assert_eq!(sink.restored_offset().await.unwrap(), 0);
    for (offset, byte, resumes_at) in [(GIB + 4096, 1, GIB + 4096), (3 * GIB, 1, 3 * GIB), (4 * GIB, 0, 3 * GIB)] {
        volume.write(offset, vec![byte; 4096].into()).await.unwrap();
        assert_eq!(sink.restored_offset().await.unwrap(), resumes_at);
    }
}
