//! One client connection to a fake SDS: asserts that each request is valid, and injects the configured faults.

use std::collections::HashMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::process::abort;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use pflex_checksum::Checksum;
use pflex_common::frame_io::{Frame, FrameQueue, FrameReader};
use pflex_proto::auth::io_token::{self, SessionKey};
use pflex_proto::data::{
    AllocationReply, CandidatesReply, CandidatesRequest, Checksums, FlushReply, FlushRequest, Hello, HelloReply,
    IoHeader, OpenSession, ReadReply, ReadRequest, Refusal, RefusalCode, SessionOpened, WriteKind, WriteRequest,
    ZerosReply, ZerosRequest,
};
use pflex_proto::frame::FrameKind;
use pflex_proto::ids::{
    ChunkId, ChunkIndex, DeviceId, Generation, Incarnation, LogTime, PgId, SessionId, TokenId, VolumeId,
};
use pflex_proto::sizes_and_chunk_to_pg::pg_of;
use rand::RngExt;
use tokio::net::TcpStream;
use tokio::sync::mpsc;

use super::{POOL, Shared, refusal};

/// A reply frame that the fake SDS sends to the client.
struct Answer {
    kind: FrameKind,
    request_id: u64,
    body: Vec<u8>,
    payload: Bytes,
}

impl Answer {
    fn new(kind: FrameKind, request_id: u64, message: &impl pflex_proto::codec::Wire, payload: Bytes) -> Self {
        Self { kind, request_id, body: message.to_bytes(), payload }
    }
}

/// The fake server's state of one IO session.
struct Session {
    volume: VolumeId,
    token: TokenId,
    generation: Generation,
    key: SessionKey,
    sequence: u64,
    /// The session that this one renews, which stays open until the first request in this one.
    replaces: Option<SessionId>,
}

/// Serves a connection to a fake SDS until the client closes it or an injected fault breaks it.
pub(super) async fn serve(stream: TcpStream, device: DeviceId, shared: Arc<Mutex<Shared>>) {
    // Disable Nagle's algorithm, as a real SDS does: small replies would otherwise wait 40 ms each.
    stream.set_nodelay(true).unwrap();
    let delay = {
        let mut shared = shared.lock().unwrap();
        shared.connections += 1;
        (shared.accept_delay)(shared.connections - 1)
    };
    if !delay.is_zero() {
        tokio::time::sleep(delay).await;
    }
    let (from, mut to) = stream.into_split();
    let (answers, mut outgoing) = mpsc::unbounded_channel::<Answer>();
    let sending = async move {
        while let Some(answer) = outgoing.recv().await {
            let mut queue = FrameQueue::default();
            queue.push_with(answer.payload, |length, out| {
                pflex_proto::frame::encode_frame_with(answer.kind, answer.request_id, length, out, |_, body| {
                    body.extend_from_slice(&answer.body);
                });
            });
            if queue.send_all(&mut to).await.is_err() {
                return;
            }
        }
    };
    let receiving = async {
        let mut reader = FrameReader::new(from);
        let mut sessions = HashMap::new();
        while let Ok(Some(frame)) = reader.next().await {
            // A panic alone would look like a broken connection, and the client would retry.
            let served = catch_unwind(AssertUnwindSafe(|| request(&frame, device, &shared, &mut sessions, &answers)));
            if !served.unwrap_or_else(|_| abort()) {
                return;
            }
        }
    };
    tokio::select! {
        () = sending => {}
        () = receiving => {}
    }
}

/// Handles one frame that a client sent to the fake SDS. Returns whether the connection stays open.
fn request(
    frame: &Frame,
    device: DeviceId,
    shared: &Arc<Mutex<Shared>>,
    sessions: &mut HashMap<SessionId, Session>,
    answers: &mpsc::UnboundedSender<Answer>,
) -> bool {
    let id = frame.header.request_id;
    match frame.header.kind {
        FrameKind::Hello => {
            let hello: Hello = frame.message().unwrap();
            // Another test's client may dial a port that this fake has since been given.
            if hello.device != device {
                return false;
            }
            let version = shared.lock().unwrap().protocol_version;
            let reply = HelloReply { version, incarnation: Incarnation(1) };
            let _ = answers.send(Answer::new(FrameKind::HelloReply, id, &reply, Bytes::new()));
            true
        }
        FrameKind::OpenSession => {
            let answer = match open(&frame.message().unwrap(), device, &mut shared.lock().unwrap(), sessions) {
                Ok(opened) => Answer::new(FrameKind::SessionOpened, id, &opened, Bytes::new()),
                Err(refusal) => Answer::new(FrameKind::Refusal, id, &refusal, Bytes::new()),
            };
            let _ = answers.send(answer);
            true
        }
        FrameKind::Read | FrameKind::Write | FrameKind::Flush | FrameKind::Allocation => {
            io(frame, device, shared, sessions, answers)
        }
        FrameKind::Zeros => {
            let _ = answers.send(zeros(frame, device, &mut shared.lock().unwrap(), sessions));
            true
        }
        FrameKind::Candidates => {
            let _ = answers.send(candidates(frame, device, &mut shared.lock().unwrap(), sessions));
            true
        }
        other => panic!("a client sent {other:?}"),
    }
}

#[allow(clippy::result_large_err, reason = "a refusal is sent at once")]
fn open(
    message: &OpenSession,
    device: DeviceId,
    shared: &mut Shared,
    sessions: &mut HashMap<SessionId, Session>,
) -> Result<SessionOpened, Refusal> {
    let (token, key) =
        io_token::verify(&message.token, std::slice::from_ref(&shared.secret)).expect("the client has a signed token");
    if token.id < shared.oldest_token {
        return Err(refusal(RefusalCode::TokenExpired, None));
    }
    assert_eq!((token.volume, token.process), (message.volume, message.generation.process));
    if message.renews.is_some() && shared.faults.refuse_renewals {
        shared.renewals_refused += 1;
        return Err(refusal(RefusalCode::NotReady, None));
    }
    let known = shared.generations.get(&(device, message.volume)).copied();
    if let Some(renewed) = message.renews {
        assert_eq!(sessions[&renewed].generation, message.generation, "a renewal keeps its generation");
        if known != Some(message.generation) {
            return Err(refusal(RefusalCode::StaleGeneration, None));
        }
    } else if known.is_some_and(|known| known.order() >= message.generation.order()) {
        return Err(refusal(RefusalCode::StaleGeneration, None));
    }
    shared.sessions += 1;
    shared.generations.insert((device, message.volume), message.generation);
    let nonce: [u8; 16] = shared.random.random();
    let session = SessionId(shared.sessions as u32);
    let key = key.session_key(&nonce, &message.generation, device);
    let volume = message.volume;
    let generation = message.generation;
    let replaces = message.renews;
    sessions.insert(session, Session { volume, token: token.id, generation, key, sequence: 0, replaces });
    Ok(SessionOpened { session, nonce, log_time: LogTime(0) })
}

fn io(
    frame: &Frame,
    device: DeviceId,
    shared: &Arc<Mutex<Shared>>,
    sessions: &mut HashMap<SessionId, Session>,
    answers: &mpsc::UnboundedSender<Answer>,
) -> bool {
    let id = frame.header.request_id;
    if frame.header.kind == FrameKind::Flush {
        let answer = flush(frame, device, &mut shared.lock().unwrap(), sessions);
        let _ = answers.send(answer);
        return true;
    }
    let write = (frame.header.kind == FrameKind::Write)
        .then(|| io_token::decode_unverified::<WriteRequest>(&frame.body).unwrap());
    let io = write
        .as_ref()
        .map_or_else(|| io_token::decode_unverified::<ReadRequest>(&frame.body).unwrap().io, |write| write.io);
    let generation = check_session(frame, &io, sessions);
    let session = &sessions[&io.session];
    assert!(io.volume == session.volume && io.range_is_valid());
    let token = session.token;
    // An allocation request has the same body as a read.
    let is_allocation = frame.header.kind == FrameKind::Allocation;
    if let Some(write) = &write {
        let expected = if matches!(write.kind, WriteKind::Data | WriteKind::BulkData) { io.length as usize } else { 0 };
        assert_eq!(frame.payload.len(), expected);
        assert!(expected == 0 || write.checksums.verify(io.offset, &frame.payload));
        if let Checksums::Blocks(sums) = &write.checksums {
            let is_old = shared.lock().unwrap().protocol_version < pflex_proto::data::XXH3_SINCE;
            let is_crc = |(sum, block): (&Checksum, &[u8])| sum.to_le_bytes() == crc32c::crc32c(block).to_le_bytes();
            assert!(sums.iter().zip(frame.payload.chunks(4096)).all(|block| is_crc(block) == is_old));
        }
    }

    let mut locked = shared.lock().unwrap();
    locked.requests += 1;
    if write.is_some() && token < locked.writes_since {
        let refusal = refusal(RefusalCode::NotAllowed, None);
        let _ = answers.send(Answer::new(FrameKind::Refusal, id, &refusal, Bytes::new()));
        return true;
    }
    let faults = locked.faults;
    if locked.chance(faults.break_before) {
        return false;
    }
    if locked.chance(faults.refuse) {
        let code = [RefusalCode::NotReady, RefusalCode::Busy, RefusalCode::NoSession][locked.random.random_range(0..3)];
        let _ = answers.send(Answer::new(FrameKind::Refusal, id, &refusal(code, None), Bytes::new()));
        return true;
    }
    if write.as_ref().is_some_and(|write| locked.is_full_for(write)) {
        let _ = answers.send(Answer::new(FrameKind::Refusal, id, &refusal(RefusalCode::NoSpace, None), Bytes::new()));
        return true;
    }
    let held = locked.chance(faults.hold);
    let mute = locked.chance(faults.mute);
    if held || mute {
        let pause = Duration::from_millis(locked.random.random_range(0..40));
        drop(locked);
        let shared = Arc::clone(shared);
        let answers = answers.clone();
        let payload = frame.payload.clone();
        tokio::spawn(async move {
            tokio::time::sleep(pause).await;
            let mut locked = shared.lock().unwrap();
            let answer = execute(&mut locked, device, (id, is_allocation), &io, write.as_ref(), &payload, &generation);
            if !mute {
                let _ = answers.send(answer);
            }
        });
        return true;
    }
    if locked.chance(faults.unknown) {
        if locked.random.random() {
            execute(&mut locked, device, (id, is_allocation), &io, write.as_ref(), &frame.payload, &generation);
        }
        let _ = answers.send(Answer::new(
            FrameKind::Refusal,
            id,
            &refusal(RefusalCode::OutcomeUnknown, None),
            Bytes::new(),
        ));
        return true;
    }
    let answer = execute(&mut locked, device, (id, is_allocation), &io, write.as_ref(), &frame.payload, &generation);
    if locked.chance(faults.break_after) {
        return false;
    }
    let _ = answers.send(answer);
    true
}

fn flush(frame: &Frame, device: DeviceId, shared: &mut Shared, sessions: &mut HashMap<SessionId, Session>) -> Answer {
    let id = frame.header.request_id;
    let FlushRequest { io, volatility } = io_token::decode_unverified(&frame.body).unwrap();
    assert_eq!((io.offset, io.length), (0, 0), "a flush has no range");
    if let Err(refusal) = shared.may_order(device, &io, &check_session(frame, &io, sessions)) {
        return Answer::new(FrameKind::Refusal, id, &refusal, Bytes::new());
    }
    if shared.configs[&io.pg].volatility != volatility {
        return Answer::new(FrameKind::Refusal, id, &refusal(RefusalCode::LostMemory, None), Bytes::new());
    }
    shared.flushes.push((io.pg, volatility));
    Answer::new(FrameKind::FlushReply, id, &FlushReply { volatility }, Bytes::new())
}

/// Asserts that a request belongs to a session of this connection and has a higher sequence number than all earlier
/// ones.
fn check_session(frame: &Frame, io: &IoHeader, sessions: &mut HashMap<SessionId, Session>) -> Generation {
    let session = sessions.get_mut(&io.session).expect("a session of this connection");
    assert!(frame.has_valid_mac(&session.key), "the MAC is the session's");
    assert!(io.session_sequence > session.sequence, "sequences rise");
    session.sequence = io.session_sequence;
    let generation = session.generation;
    if let Some(old) = session.replaces.take() {
        sessions.remove(&old);
    }
    generation
}

fn zeros(frame: &Frame, device: DeviceId, shared: &mut Shared, sessions: &mut HashMap<SessionId, Session>) -> Answer {
    let id = frame.header.request_id;
    let ZerosRequest { io, chunks } = io_token::decode_unverified(&frame.body).unwrap();
    assert!(io.range_is_valid());
    if let Err(refusal) = shared.may_order(device, &io, &check_session(frame, &io, sessions)) {
        return Answer::new(FrameKind::Refusal, id, &refusal, Bytes::new());
    }
    shared.zeros_queries += 1;
    let mut reply = ZerosReply::default();
    for nth in 0..chunks {
        let chunk = ChunkId { index: ChunkIndex(io.chunk.index.0 + u64::from(nth)), ..io.chunk };
        let pg = PgId { pool: POOL, index: pg_of(chunk.vtree, chunk.index, shared.pg_count) };
        let is_zeros = shared.chunks.get(&chunk).is_none_or(|data| data.iter().all(|byte| *byte == 0));
        if shared.configs[&pg].primary == Some(device) && is_zeros {
            reply.insert(nth);
        }
    }
    Answer::new(FrameKind::ZerosReply, id, &reply, Bytes::new())
}

fn candidates(
    frame: &Frame,
    device: DeviceId,
    shared: &mut Shared,
    sessions: &mut HashMap<SessionId, Session>,
) -> Answer {
    let CandidatesRequest { io, end, limit, .. } = io_token::decode_unverified(&frame.body).unwrap();
    assert!(io.range_is_valid());
    check_session(frame, &io, sessions);
    shared.candidate_queries += 1;
    let pg_count = shared.pg_count;
    let led = shared.configs.values().filter(|config| config.primary == Some(device));
    let pgs: Vec<_> = led.map(|config| config.pg.index).collect();
    let is_wanted = |chunk: &&ChunkId| {
        (io.chunk.index..end).contains(&chunk.index) && pgs.contains(&pg_of(chunk.vtree, chunk.index, pg_count))
    };
    let mut chunks: Vec<_> = shared.chunks.keys().filter(is_wanted).map(|chunk| chunk.index).collect();
    chunks.sort_unstable();
    let end = chunks.get(limit as usize).copied().unwrap_or(end);
    chunks.truncate(limit as usize);
    let mut reply = CandidatesReply { pg_count, pgs, end, chunks };
    if shared.faults.cover_all_pgs {
        reply.pgs = shared.configs.keys().map(|pg| pg.index).collect();
    }
    Answer::new(FrameKind::CandidatesReply, frame.header.request_id, &reply, Bytes::new())
}

fn execute(
    shared: &mut Shared,
    device: DeviceId,
    (id, is_allocation): (u64, bool),
    io: &IoHeader,
    write: Option<&WriteRequest>,
    payload: &[u8],
    generation: &Generation,
) -> Answer {
    if let Err(refusal) = shared.may_order(device, io, generation)
        && !shared.faults.ignore_fencing
    {
        return Answer::new(FrameKind::Refusal, id, &refusal, Bytes::new());
    }
    if let Some(write) = write {
        return Answer::new(FrameKind::WriteReply, id, &shared.write(write, payload), Bytes::new());
    }
    if is_allocation {
        let mut reply = AllocationReply { written: [0; 4] };
        let chunk = shared.chunks.get(&io.chunk).map_or(&[][..], |chunk| chunk);
        for (block, data) in chunk.chunks(4096).enumerate() {
            reply.written[block / 64] |= u64::from(data.iter().any(|byte| *byte != 0)) << (block % 64);
        }
        return Answer::new(FrameKind::AllocationReply, id, &reply, Bytes::new());
    }
    let range = io.offset as usize..(io.offset + io.length) as usize;
    let Some(chunk) = shared.chunks.get(&io.chunk) else {
        let hole = ReadReply { hole: true, checksums: Checksums::Bytes(0) };
        return Answer::new(FrameKind::ReadReply, id, &hole, Bytes::new());
    };
    let mut data = chunk[range].to_vec();
    let reply = ReadReply { hole: false, checksums: Checksums::compute(io.offset, &data) };
    if shared.chance(shared.faults.damage) {
        let at = shared.random.random_range(0..data.len());
        data[at] ^= 0x10;
    }
    Answer::new(FrameKind::ReadReply, id, &reply, data.into())
}
