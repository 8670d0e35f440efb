//! A primary that answers nothing reports that, whatever the cause.

use std::{sync::atomic::Ordering::Relaxed, time::Duration};

use pflex_common::clock::MonotonicTime;
use pflex_proto::ids::{PgId, PgIndex, SdcId, VolumeId};

use super::{
    Pool,
    client::blocks,
    cluster_map::{POOL, VOLUME},
    run,
};
use crate::{
    io_authorization::ConnectionId,
    replication::Extent,
    worker::io::{
        pending_requests::{PendingRequest, RequestKind},
        trace_spans::RequestSpan,
    },
};

const PG: PgId = PgId { pool: POOL, index: PgIndex(0) };

impl Pool {
    /// Lets some seconds pass. Returns the devices that report a stalled PG, and whether that serves.
    async fn stalled_after(&mut self, seconds: u64) -> Vec<(u32, bool)> {
        let end = self.now.plus(Duration::from_secs(seconds));
        self.until("the time has passed", |pool| pool.now >= end).await;
        let reported = self.workers().flat_map(|worker| worker.env.counters.stalled_pgs().clone());
        reported.map(|pg| (pg.device_id, pg.serving)).collect()
    }
}

#[test]
fn a_primary_that_stays_paused_is_reported_until_its_next_epoch() {
    run(async {
        let mut pool = Pool::new("2+1", &[128; 3], &[&[1, 2, 3]], Duration::ZERO).await;
        assert_eq!(pool.stalled_after(20).await, []);
        let now = pool.now;
        pool.worker(1).pgs.pause(PG, now, &mut Vec::new());
        assert_eq!(pool.stalled_after(10).await, []);
        assert_eq!(pool.stalled_after(10).await, [(1, false)]);
        pool.mdm.restart_all(&[]);
        assert_eq!(pool.stalled_after(10).await, []);
    });
}

#[test]
fn a_primary_that_holds_a_request_is_reported_until_it_answers_one() {
    run(async {
        let mut pool = Pool::new("2+1", &[128; 3], &[&[1, 2, 3]], Duration::ZERO).await;
        // No core gets this request.
        pool.worker(1).requests.add(PendingRequest {
            connection: ConnectionId(u64::MAX),
            frame_request_id: 0,
            sdc: SdcId(1),
            volume: VolumeId(VOLUME),
            pg: PG,
            extent: Extent::CHUNK,
            kind: RequestKind::Read,
            admitted_at: MonotonicTime::default(),
            reserved_chunk: None,
            authorization: None,
            recalled: false,
            written_bytes: 0,
            span: RequestSpan::default(),
        });
        assert_eq!(pool.stalled_after(20).await, [(1, true)]);
        pool.write(0, blocks(0, 1)).await.unwrap();
        assert_eq!(pool.stalled_after(2).await, []);
    });
}

#[test]
fn a_primary_whose_write_waits_for_a_secondary_does_not_report_its_own_disk_as_stalled() {
    run(async {
        let mut pool = Pool::new("2+1", &[128; 3], &[&[1, 2, 3]], Duration::ZERO).await;
        pool.write(0, blocks(0, 1)).await.unwrap();
        // The links stay up, but nothing answers.
        pool.running.retain(|device, _| *device == 1);
        pool.begin_write(0, blocks(1, 1));
        let is_idle = |pool: &Pool| pool.workers().all(|it| it.env.counters.journal_pending.load(Relaxed) == 0);
        pool.until("the primary's disk is idle", is_idle).await;
        let primary = pool.worker(1);
        assert!(primary.env.counters.waiting.load(Relaxed));
        assert!(!primary.env.counters.is_io_waiting(MonotonicTime::now()));
    });
}
