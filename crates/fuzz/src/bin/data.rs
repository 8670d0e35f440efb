//! Fuzzes the data plane with frames from clients and other storage servers. The target computes their checksums, or no
//! input would get past that check.

#![no_main]

use bytes::Bytes;
use libfuzzer_sys::fuzz_target;
use pflex_common::frame_io::FrameReader;
use pflex_proto::{
    auth::io_token,
    codec::Wire,
    data::{
        AllocationReply, AllocationRequest, CandidatesReply, CandidatesRequest, ChangesRequest, CopyRequest,
        FlushReply, FlushRequest, Hello, HelloReply, OpenSession, ReadReply, ReadRequest, Refusal, SessionOpened,
        WithToken, WriteReply, WriteRequest, ZerosReply, ZerosRequest,
    },
    frame::{FrameKind, encode_frame_with},
};

/// Asserts that a message that decodes survives a round trip unchanged.
fn decodes<T: Wire>(bytes: &[u8]) {
    if let Ok(message) = T::from_bytes(bytes) {
        let sent = message.to_bytes();
        let again = T::from_bytes(&sent).expect("an encoded message decodes");
        assert_eq!(again.to_bytes(), sent);
    }
}

fuzz_target!(|bytes: &[u8]| {
    let Some((&[kind, payload], body)) = bytes.split_first_chunk() else { return };
    match kind % 24 {
        0 => decodes::<Hello>(body),
        1 => decodes::<HelloReply>(body),
        2 => decodes::<OpenSession>(body),
        3 => decodes::<SessionOpened>(body),
        4 => decodes::<WithToken<ReadRequest>>(body),
        5 => decodes::<ReadReply>(body),
        6 => decodes::<WithToken<WriteRequest>>(body),
        7 => decodes::<WriteReply>(body),
        8 => decodes::<AllocationRequest>(body),
        9 => decodes::<AllocationReply>(body),
        10 => decodes::<ZerosRequest>(body),
        11 => decodes::<ZerosReply>(body),
        12 => decodes::<FlushRequest>(body),
        13 => decodes::<FlushReply>(body),
        14 => decodes::<Refusal>(body),
        15 => drop(io_token::verify(body, &[])),
        16 | 17 => {
            let (head, payload) = body.split_at(body.len().min(payload.into()));
            pflex_sds::decodes_replication(head, Bytes::copy_from_slice(payload));
        }
        18 => decodes::<WithToken<ChangesRequest>>(body),
        19 => decodes::<CopyRequest>(body),
        22 => decodes::<WithToken<CandidatesRequest>>(body),
        23 => decodes::<CandidatesReply>(body),
        _ => {
            // Build a stream of two data-protocol frames, of which the second may be truncated or corrupted.
            let mut stream = Vec::new();
            for _ in 0..2 {
                encode_frame_with(FrameKind::Write, 7, payload.into(), &mut stream, |_, out| {
                    out.extend_from_slice(body)
                });
                stream.extend(std::iter::repeat_n(0xab, payload.into()));
            }
            let at = stream.len() - 1 - usize::from(kind) % stream.len();
            stream[at] ^= payload;
            let runtime = tokio::runtime::Builder::new_current_thread().build().expect("the runtime starts");
            runtime.block_on(async {
                let mut reader = FrameReader::new(&*stream);
                while let Ok(Some(frame)) = reader.next().await {
                    drop(frame.message::<WriteRequest>());
                }
            });
        }
    }
});
