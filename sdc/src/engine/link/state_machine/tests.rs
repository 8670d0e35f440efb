use pflex_proto::auth::io_token::{Rights, Token, TokenKey, TokenMode};
use pflex_proto::data::Checksums;
use pflex_proto::ids::{ChunkId, Epoch, LogTime, PgId, ProcessId};

use super::*;
use crate::engine::{
    TokenKeeper,
    link::{Request, window::VOLUME_BYTES},
    split_into_chunks::Part,
};

const MIB: u32 = 1 << 20;
const WINDOW: usize = (VOLUME_BYTES / MIB) as usize;
const TIMEOUT: Duration = Duration::from_secs(5);

type Reply = tokio::sync::oneshot::Receiver<Result<DeviceReply, AttemptError>>;

fn request(auth: Arc<VolumeAuth>, operation: Operation, length: u32) -> Request {
    let part = Part { pg: PgId::default(), chunk: ChunkId::default(), offset: 0, length };
    Request { auth, part, epoch: Epoch::default(), operation, operation_token: None, is_background: false }
}

fn submit(link: &mut LinkState, request: Request) -> Reply {
    let (outcome, reply) = tokio::sync::oneshot::channel();
    link.submit(Submission { request, trace: None, outcome, slot: None }, Instant::now());
    link.start_queued(Instant::now());
    reply
}

/// Returns a link with open sessions for the volumes from 1 to `volumes`.
fn link_with(volumes: u64) -> (LinkState, TokenKeeper) {
    let generations = Generations { process: ProcessId::default(), boot: 1.into(), counter: 1.into() };
    let mut link = LinkState::new(DeviceId::default(), CANDIDATES_SINCE, Arc::new(generations), TIMEOUT);
    let tokens = TokenKeeper::default();
    (1..=volumes).for_each(|volume| open_session(&mut link, tokens.auth(VolumeId(volume))));
    (link, tokens)
}

fn read_chunks(link: &mut LinkState, tokens: &TokenKeeper, volume: u64, count: usize) -> Vec<Reply> {
    (0..count).map(|_| submit(link, request(tokens.auth(VolumeId(volume)), Operation::Read, MIB))).collect()
}

fn receive(link: &mut LinkState, kind: FrameKind, request_id: u64, message: &impl Wire) {
    let mut frame = Vec::new();
    encode_frame(kind, request_id, message, 0, &mut frame);
    link.receive(&mut BytesMut::from(&frame[..]), Instant::now()).unwrap();
    link.start_queued(Instant::now());
}

/// Answers the oldest read, and returns its volume.
fn answer_oldest(link: &mut LinkState) -> u64 {
    let oldest = *link.sent.keys().min().unwrap();
    let volume = link.sent[&oldest].submission.request.auth.volume();
    receive(link, FrameKind::ReadReply, oldest, &ReadReply { hole: true, checksums: Checksums::Bytes(0) });
    volume.0
}

fn set_token(auth: &VolumeAuth, issued_s: u64, rights: Rights) {
    let (cluster, key, id, sdc, process, from, to, volume_epoch) = Default::default();
    let issued = LogTime(issued_s * 1000);
    let expires = LogTime((issued_s + 60) * 1000);
    let volume = auth.volume();
    let mode = TokenMode::Lease;
    let plan = None;
    let token =
        Token { cluster, key, id, sdc, process, volume, rights, from, to, volume_epoch, issued, expires, mode, plan };
    auth.set_token(token.to_bytes(), TokenKey::from_bytes(Default::default()));
}

/// Opens a session for the volume, as its first request does.
fn open_session(link: &mut LinkState, auth: Arc<VolumeAuth>) {
    set_token(&auth, 0, Rights::Read);
    let request_id = link.next_request_id;
    let mut reply = submit(link, request(auth, Operation::Fence, 1));
    let opened = SessionOpened { session: SessionId::default(), nonce: [0; 16], log_time: LogTime::default() };
    link.session_opened(request_id, &opened, Instant::now());
    assert!(matches!(reply.try_recv().unwrap(), Ok(DeviceReply::Done)));
}

#[tokio::test]
async fn sessions_of_unmapped_volumes_do_not_accumulate() {
    let (mut link, tokens) = link_with(1);
    for volume in (2..=100).map(VolumeId) {
        open_session(&mut link, tokens.auth(volume));
        tokens.remove_volume(volume);
    }
    let mut kept: Vec<_> = link.sessions.keys().copied().collect();
    kept.sort_unstable();
    assert_eq!(kept, [VolumeId(1), VolumeId(100)]);
}

#[tokio::test]
async fn deep_queues_wait_in_the_client_and_take_turns_while_a_small_request_passes() {
    let (mut link, tokens) = link_with(11);
    let _first = read_chunks(&mut link, &tokens, 1, 400);
    assert_eq!(link.sent.len(), WINDOW);
    let _others: Vec<_> = (2..=10).map(|volume| read_chunks(&mut link, &tokens, volume, 100)).collect();
    let in_flight = link.sent.len();
    assert!(in_flight <= 2 * WINDOW, "{in_flight}");
    let _small = submit(&mut link, request(tokens.auth(VolumeId(11)), Operation::Read, 4096));
    assert_eq!(link.sent.len(), in_flight + 1);
    let served: Vec<_> = (0..200).map(|_| answer_oldest(&mut link)).collect();
    for volume in 1..=10 {
        assert!(served.iter().filter(|served| **served == volume).count() >= 15, "{served:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn requests_time_out_only_when_the_device_stops_answering() {
    let (mut link, tokens) = link_with(1);
    let mut replies = read_chunks(&mut link, &tokens, 1, 20);
    for reply in &mut replies[..10] {
        tokio::time::advance(TIMEOUT * 3 / 4).await;
        link.tick(Instant::now()).unwrap();
        answer_oldest(&mut link);
        link.tick(Instant::now()).unwrap();
        assert!(matches!(reply.try_recv().unwrap(), Ok(DeviceReply::Read(None))));
    }
    tokio::time::advance(TIMEOUT).await;
    link.tick(Instant::now()).unwrap();
    let errors = replies[10..].iter_mut().map(|reply| reply.try_recv().unwrap().unwrap_err());
    assert_eq!(errors.filter(AttemptError::may_have_run).count(), WINDOW, "the queued ones fail as never sent");
}

#[tokio::test(start_paused = true)]
async fn a_new_session_may_wait_while_the_device_answers_abandoned_requests() {
    let (mut link, tokens) = link_with(1);
    let _abandoned = read_chunks(&mut link, &tokens, 1, WINDOW);
    let ids: Vec<_> = link.sent.keys().copied().collect();
    tokio::time::advance(TIMEOUT).await;
    link.tick(Instant::now()).unwrap();
    let _retry = read_chunks(&mut link, &tokens, 1, 1);
    for id in ids {
        tokio::time::advance(TIMEOUT / 2).await;
        link.tick(Instant::now()).unwrap();
        receive(&mut link, FrameKind::ReadReply, id, &ReadReply { hole: true, checksums: Checksums::Bytes(0) });
    }
    assert!(matches!(link.tick(Instant::now() + TIMEOUT), Err(ConnectionFault::OpenTimeout)));
}

#[tokio::test(start_paused = true)]
async fn stalled_volumes_leave_the_link_to_others() {
    let (mut link, tokens) = link_with(3);
    let _replies = [1, 2, 3].map(|volume| read_chunks(&mut link, &tokens, volume, 10));
    let is_sending =
        |link: &LinkState| link.sent.values().any(|sent| sent.submission.request.auth.volume() == VolumeId(3));
    assert!(!is_sending(&link));
    tokio::time::advance(TIMEOUT / 4).await;
    link.tick(Instant::now()).unwrap();
    link.start_queued(Instant::now());
    assert!(is_sending(&link));
}

#[tokio::test(start_paused = true)]
async fn a_pause_holds_only_background_requests_until_it_is_ended_or_expires() {
    let (mut link, tokens) = link_with(2);
    for is_ended in [true, false] {
        receive(&mut link, FrameKind::Pause, 0, &Pause { milliseconds: 1000 });
        let background = Request { is_background: true, ..request(tokens.auth(VolumeId(1)), Operation::Read, 4096) };
        let _replies = (submit(&mut link, background), read_chunks(&mut link, &tokens, 2, 1));
        assert_eq!((answer_oldest(&mut link), link.sent.len()), (2, 0));
        if is_ended {
            receive(&mut link, FrameKind::Pause, 0, &Pause { milliseconds: 0 });
        } else {
            link.start_queued(Instant::now() + Duration::from_secs(1));
        }
        assert_eq!(answer_oldest(&mut link), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn requests_wait_for_a_renewal_only_if_the_old_token_allows_less_or_may_have_expired() {
    for (issued_s, rights, idle_s, sent) in
        [(15, Rights::Read, 0, 2), (15, Rights::ReadWrite, 0, 0), (55, Rights::Read, 0, 0), (15, Rights::Read, 40, 0)]
    {
        let (mut link, tokens) = link_with(1);
        set_token(&tokens.auth(VolumeId(1)), issued_s, rights);
        tokio::time::advance(Duration::from_secs(idle_s)).await;
        let _first = read_chunks(&mut link, &tokens, 1, 2);
        assert_eq!(link.sent.len(), sent, "{issued_s} {rights:?} {idle_s}");
        let renewal = link.sessions[&VolumeId(1)].opening.as_ref().unwrap().request_id;
        let opened = SessionOpened { session: SessionId(2), nonce: [0; 16], log_time: LogTime::default() };
        receive(&mut link, FrameKind::SessionOpened, renewal, &opened);
        let _last = read_chunks(&mut link, &tokens, 1, 1);
        let in_new = link.sent.values().filter(|request| request.session == opened.session).count();
        assert_eq!((link.sent.len(), in_new), (3, 3 - sent));
    }
}

#[tokio::test]
async fn a_session_that_no_request_has_used_is_replaced_and_not_renewed() {
    let (mut link, tokens) = link_with(1);
    let mut renews = |issued_s, session| {
        set_token(&tokens.auth(VolumeId(1)), issued_s, Rights::Read);
        let _reply = read_chunks(&mut link, &tokens, 1, 1);
        let &PendingOpen { request_id, renews, .. } = link.sessions[&VolumeId(1)].opening.as_ref().unwrap();
        let opened = SessionOpened { session: SessionId(session), nonce: [0; 16], log_time: LogTime::default() };
        receive(&mut link, FrameKind::SessionOpened, request_id, &opened);
        renews
    };
    assert_eq!([renews(15, 2), renews(90, 3), renews(180, 4)], [true, false, true]);
}
