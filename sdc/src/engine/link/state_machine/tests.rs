use pflex_proto::ids::{ChunkId, Epoch, LogTime, PgId, ProcessId};

use super::*;
use crate::engine::{TokenKeeper, link::Request, split_into_chunks::Part};

/// Opens a session for the volume, as its first request does.
fn open_session(link: &mut LinkState, auth: Arc<VolumeAuth>) {
    auth.set_token(Vec::new(), TokenKey::from_bytes(Default::default()));
    let part = Part { pg: PgId::default(), chunk: ChunkId::default(), offset: 0, length: 1 };
    let request = Request { auth, part, epoch: Epoch::default(), operation: Operation::Fence, operation_token: None };
    let (outcome, mut reply) = tokio::sync::oneshot::channel();
    let request_id = link.next_request_id;
    link.submit(Submission { request, trace: None, outcome }, Instant::now());
    let opened = SessionOpened { session: SessionId::default(), nonce: [0; 16], log_time: LogTime::default() };
    link.session_opened(request_id, &opened, Instant::now());
    assert_eq!(reply.try_recv().unwrap(), Ok(DeviceReply::Done));
}

#[tokio::test]
async fn sessions_of_unmapped_volumes_do_not_accumulate() {
    let generations = Generations { process: ProcessId::default(), boot: 1.into(), counter: 1.into() };
    let mut link = LinkState::new(DeviceId::default(), CANDIDATES_SINCE, Arc::new(generations), Duration::MAX);
    let tokens = TokenKeeper::default();
    open_session(&mut link, tokens.auth(VolumeId(1)));
    for volume in (2..=100).map(VolumeId) {
        open_session(&mut link, tokens.auth(volume));
        tokens.remove_volume(volume);
    }
    let mut kept: Vec<_> = link.sessions.keys().copied().collect();
    kept.sort_unstable();
    assert_eq!(kept, [VolumeId(1), VolumeId(100)]);
}
