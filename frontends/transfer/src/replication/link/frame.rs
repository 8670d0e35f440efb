//! Frames: a big-endian 32-bit length, then that many bytes of a protobuf `Envelope`. An empty frame is a keep-alive.
//!
//! Frames have no checksum, because TLS authenticates every byte.

use std::time::Duration;

use bytes::Bytes;
use pflex_common::display::format_duration;
use prost::Message as _;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

use super::message::{Envelope, Message};
use crate::replication::error::Error;

/// The frame limit until the peer is authenticated.
pub(crate) const MAX_HELLO_FRAME: usize = 32 << 10;
/// Holds a full batch, or a point of 1,024 volumes.
pub(crate) const MAX_FRAME: usize = 2 << 20;
/// The link is dead if no byte arrives for this long. A frame may take longer, so that a slow link works.
pub(super) const SILENCE_TIMEOUT: Duration = Duration::from_secs(10);
pub(super) const KEEP_ALIVE: [u8; 4] = [0; 4];

pub(super) fn encode(message: Message) -> Vec<u8> {
    let envelope = Envelope { message: Some(message) };
    let length = envelope.encoded_len();
    let mut frame = Vec::with_capacity(4 + length);
    frame.extend(u32::try_from(length).unwrap_or(u32::MAX).to_be_bytes());
    envelope.encode(&mut frame).expect("a vector grows as needed");
    frame
}

pub(in crate::replication) async fn write(to: &mut (impl AsyncWrite + Unpin), message: Message) -> Result<(), Error> {
    write_bytes(to, &encode(message)).await
}

pub(super) async fn write_bytes(to: &mut (impl AsyncWrite + Unpin), bytes: &[u8]) -> Result<(), Error> {
    to.write_all(bytes).await.map_err(|error| Error::link(&error))?;
    to.flush().await.map_err(|error| Error::link(&error))
}

/// Reads the next message, skipping keep-alives. Not cancel-safe.
pub(in crate::replication) async fn read(from: &mut (impl AsyncRead + Unpin), limit: usize) -> Result<Message, Error> {
    let mut header = KEEP_ALIVE;
    while header == KEEP_ALIVE {
        fill(from, &mut header).await?;
    }
    let length = u32::from_be_bytes(header) as usize;
    if length > limit {
        return Err(Error::protocol(format!("a frame has {length} bytes, and the limit is {limit}")));
    }
    let mut body = vec![0; length];
    fill(from, &mut body).await?;
    let envelope = Envelope::decode(Bytes::from(body)).map_err(|error| Error::protocol(error.to_string()))?;
    envelope.message.ok_or_else(|| Error::protocol("a message is of an unknown kind"))
}

async fn fill(from: &mut (impl AsyncRead + Unpin), mut buffer: &mut [u8]) -> Result<(), Error> {
    while !buffer.is_empty() {
        match tokio::time::timeout(SILENCE_TIMEOUT, from.read(buffer)).await {
            Ok(Ok(0)) => return Err(Error::link(&std::io::ErrorKind::UnexpectedEof.into())),
            Ok(Ok(read)) => buffer = &mut buffer[read..],
            Ok(Err(error)) => return Err(Error::link(&error)),
            Err(_) => {
                return Err(Error::Link(format!("no answer from the peer for {}", format_duration(SILENCE_TIMEOUT))));
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use futures::executor::block_on;
    use proptest::prelude::*;

    use super::{super::message::*, *};

    fn read_from(mut bytes: &[u8]) -> Result<Message, Error> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        let _timers = runtime.enter();
        block_on(read(&mut bytes, MAX_HELLO_FRAME))
    }

    #[test]
    fn the_encoding_of_version_1_is_fixed() {
        let hello = Hello { min_version: 1, max_version: 2, release: "r".to_owned(), ..Hello::default() };
        assert_eq!(encode(Message::Hello(hello)), b"\0\0\0\x09\x0a\x07\x08\x01\x10\x02\x1a\x01r");
        assert_eq!(encode(Message::Refusal("no".to_owned())), b"\0\0\0\x04\x12\x02no");
        let batch = Batch {
            start: Position { volume_index: 1, offset: 2 },
            end: 3,
            runs: vec![Run { offset: 4, length: 5, is_zero: true }],
            data: Bytes::from_static(b"d"),
            is_compressed: true,
            is_urgent: true,
        };
        assert_eq!(
            encode(Message::Batch(batch)),
            b"\0\0\0\x19\x4a\x17\x0a\x04\x08\x01\x10\x02\x10\x03\x1a\x06\x08\x04\x10\x05\x18\x01\x22\x01d\x28\x01\x30\x01"
        );
    }

    #[test]
    fn an_oversized_frame_is_refused_by_its_header() {
        assert!(matches!(read_from(&u32::MAX.to_be_bytes()), Err(Error::Protocol(_))));
    }

    proptest! {
        #[test]
        fn a_message_round_trips_after_keep_alives_and_no_prefix_of_it_is_accepted(
            uuid: Vec<u8>, point_id: u64, keep_alives in 0..3_usize, cut: prop::sample::Index,
        ) {
            let message = Message::Handover(Handover { uuid, point_id });
            let bytes = [KEEP_ALIVE.repeat(keep_alives), encode(message.clone())].concat();
            prop_assert_eq!(read_from(&bytes).unwrap(), message);
            prop_assert!(matches!(read_from(&bytes[..cut.index(bytes.len())]), Err(Error::Link(_))));
        }

        #[test]
        fn arbitrary_bytes_are_an_error_or_a_message_that_round_trips(body in prop::collection::vec(0..128_u8, 1..12)) {
            if let Ok(message) = read_from(&[&(body.len() as u32).to_be_bytes()[..], &body].concat()) {
                prop_assert_eq!(read_from(&encode(message.clone())).unwrap(), message);
            }
        }
    }
}
