//! The sender and the receiver together, and the receiver with faulty senders.

use bytes::Bytes;
use pflex_proto::{
    ids::VolumeId,
    pb::{PointVolume, RecoveryPoint, ReplicationSide},
};
use pflex_sdc::block::ByteRange;
use tokio::time::Instant;

use super::*;
use crate::{
    replication::{
        link::{
            batch,
            message::{Batch, Begin, Counts, PeerSide, Position, Show},
        },
        primary::{Settings, sender::Transfer},
    },
    testing::MemoryVolumes,
};

const MIB: u64 = 1 << 20;
const BLOCK: u64 = 4_096;

/// A point whose volumes have these sizes. On both sides, member 2 of point 1 is volume 102.
fn point(id: u64, sizes: &[u64]) -> RecoveryPoint {
    let volume =
        |(member, &size_bytes)| PointVolume { member, volume_id: id * 100 + member, size_bytes, ..Default::default() };
    RecoveryPoint { id, volumes: (1..).zip(sizes).map(volume).collect(), ..RecoveryPoint::default() }
}

fn pattern(length: u64, seed: u64) -> Bytes {
    pflex_testing::blocks::data(seed, length as usize).into()
}

/// Sends the last of `points`, checks the standby's copy, and returns the bytes of volume data sent.
async fn send(standby: &Standby, connection: &mut Connection, memory: &MemoryVolumes, points: &[RecoveryPoint]) -> u64 {
    let local = ReplicationSide { points: points.to_vec(), ..ReplicationSide::default() };
    let point = points.last().unwrap();
    let peer = PeerSide::of(&standby.mdm.side.lock().unwrap());
    let context = Context { volumes: memory.volumes(), ..standby.peer.context.clone() };
    let status = &Default::default();
    let transfer = Transfer {
        context: &context,
        status,
        local: &local,
        read_at: Instant::now(),
        peer: &peer,
        answered_at: Instant::now(),
        point,
        expected: Default::default(),
    };
    let sent = transfer.run(connection, &mut watch::channel(Settings::of(&local)).1).await.unwrap().unwrap();
    assert_eq!(standby.mdm.side.lock().unwrap().points[0].id, point.id);
    for id in point.volumes.iter().map(|volume| VolumeId(volume.volume_id)) {
        assert!(memory.content(id) == standby.mdm.volumes.content(id), "volume {id} differs");
    }
    sent.bytes
}

async fn begin(standby: &Standby, client: &PeerAssignment, point: &RecoveryPoint) -> Connection {
    let mut connection = standby.open(client).await.unwrap();
    let ready = connection.call(Message::Begin(Begin { point: point.clone(), ..Begin::default() })).await;
    assert!(matches!(ready, Ok(Message::Ready(_))), "{ready:?}");
    connection
}

/// Sends a batch and `Commit`, and returns the receiver's verdict.
async fn commit(connection: &mut Connection, batch: Batch) -> Result<(), Error> {
    let mut counts = Counts::default();
    counts.add(&batch);
    connection.outbox.send(Message::Batch(batch)).await;
    connection.outbox.send(Message::Commit(counts)).await;
    loop {
        match connection.inbox.receive().await? {
            Message::Progress(_) => {}
            Message::Done(()) => return Ok(()),
            other => return Err(other.unexpected("Done")),
        }
    }
}

#[tokio::test]
async fn the_delay_of_the_link_adds_to_the_age_of_a_point_but_the_time_at_the_primary_does_not() {
    const DELAY_MS: u64 = 200;
    for (held_ms, least_ms) in [(Some(0), DELAY_MS), (Some(150), 50), (Some(u64::MAX), 0), (None, 0)] {
        let standby = Standby::start().await;
        let mut connection = standby.open(&standby.invited()).await.unwrap();
        let asked = Instant::now();
        connection.call(Show::message(Vec::new(), false)).await.unwrap();
        tokio::time::sleep(std::time::Duration::from_millis(DELAY_MS)).await;
        let begin = Begin { point: point(1, &[MIB]), held_ms, ..Begin::default() };
        connection.call(Message::Begin(begin)).await.unwrap();
        let most_ms = asked.elapsed().as_millis() as u64 + 1 - (DELAY_MS - least_ms);
        let age_ms = standby.mdm.side.lock().unwrap().incoming.clone().unwrap().point.unwrap().age_ms;
        assert!((least_ms..=most_ms).contains(&age_ms), "{age_ms} ms, if held for {held_ms:?}");
    }
}

#[tokio::test]
async fn a_second_point_sends_only_writes_and_trims_and_follows_resizes() {
    let standby = Standby::start().await;
    let memory = MemoryVolumes::default();
    let mut connection = standby.open(&standby.invited()).await.unwrap();
    memory.create(VolumeId(101), 4 * MIB).write(MIB - BLOCK, pattern(3 * MIB + BLOCK, 1)).await.unwrap();
    memory.create(VolumeId(102), MIB).write(0, pattern(MIB, 2)).await.unwrap();
    let points = [point(1, &[4 * MIB, MIB]), point(2, &[3 * MIB, 4 * MIB, MIB])];
    assert_eq!(send(&standby, &mut connection, &memory, &points[..1]).await, 4 * MIB + BLOCK);

    memory.clone_volume(VolumeId(101), VolumeId(201), 3 * MIB).zero(ByteRange::new(MIB, 2 * BLOCK)).await.unwrap();
    let grown = memory.clone_volume(VolumeId(102), VolumeId(202), 4 * MIB);
    for n in 0..300 {
        grown.write(3 * n * BLOCK, pattern(BLOCK, n)).await.unwrap();
    }
    memory.create(VolumeId(203), MIB);
    assert_eq!(send(&standby, &mut connection, &memory, &points).await, 302 * BLOCK);
}

#[tokio::test]
async fn a_new_connection_ends_the_old_one_and_resumes_after_its_writes() {
    let standby = Standby::start().await;
    let memory = MemoryVolumes::default();
    let client = standby.invited();
    let point = point(1, &[3 * MIB]);
    let data = pattern(3 * MIB, 1);
    memory.create(VolumeId(101), 3 * MIB).write(0, data.clone()).await.unwrap();
    let mut old = begin(&standby, &client, &point).await;
    let first = batch::pack(Position::default(), MIB, &[(0, data.slice(..MIB as usize))], true);
    old.outbox.send(Message::Batch(first)).await;
    while !matches!(old.inbox.receive().await.unwrap(), Message::Progress(progress) if progress.written_bytes == MIB) {}

    assert_eq!(send(&standby, &mut standby.open(&client).await.unwrap(), &memory, &[point]).await, 2 * MIB);
    while old.inbox.receive().await.is_ok() {}
}

#[tokio::test]
async fn a_point_with_missing_or_misplaced_data_or_a_failed_write_is_not_committed() {
    let standby = Standby::start().await;
    let client = standby.invited();
    let point = point(1, &[2 * MIB]);
    let batch =
        |offset, end, at| batch::pack(Position { volume_index: 0, offset }, end, &[(at, pattern(BLOCK, 1))], true);
    for (faulty, why) in [
        (batch(0, MIB, 0), "the point is incomplete"),
        (batch(MIB, 2 * MIB, MIB), "does not fit"),
        (batch(0, 3 * MIB, 0), "does not fit"),
        (batch(0, 2 * MIB, 2 * MIB), "is misplaced"),
    ] {
        expect_error(commit(&mut begin(&standby, &client, &point).await, faulty).await, why);
        standby.mdm.side.lock().unwrap().incoming = None;
    }
    let mut connection = begin(&standby, &client, &point).await;
    standby.mdm.volumes.remove(VolumeId(101));
    expect_error(commit(&mut connection, batch(0, 2 * MIB, 0)).await, "cannot write to the standby volumes");
    let side = std::mem::take(&mut *standby.mdm.side.lock().unwrap());
    assert!(side.points.is_empty() && side.incoming.unwrap().position.is_none());

    commit(&mut begin(&standby, &client, &point).await, batch(0, 2 * MIB, 0)).await.unwrap();
}
