//! An authenticated connection: message queues, keep-alives and the bandwidth limit.
//!
//! Each direction sends keep-alives independently of the other. So a side that stops reading, because its disks are
//! stalled, blocks the sender without appearing dead.

use std::{
    convert::Infallible,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use tokio::{
    io::{AsyncRead, AsyncWrite},
    sync::mpsc,
    time::Instant,
};
use tokio_util::task::AbortOnDropHandle;

use super::{frame, message::Message};
use crate::replication::error::Error;

const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(2);
/// Messages queued in each direction. TCP's buffers cover the link's delay.
const QUEUE: usize = 2;
/// A limited connection sends this many slices per second, so that it is smooth and a new limit applies at once.
const SLICES_PER_SECOND: u64 = 20;

/// Closes when dropped, discarding queued messages.
pub(crate) struct Connection {
    pub(in crate::replication) outbox: Outbox,
    pub(in crate::replication) inbox: Inbox,
    _task: AbortOnDropHandle<()>,
}

pub(crate) struct Outbox {
    frames: mpsc::Sender<Vec<u8>>,
    bytes_per_second: Arc<AtomicU64>,
}

pub(crate) struct Inbox(mpsc::Receiver<Result<Message, Error>>);

impl Connection {
    pub(in crate::replication) fn new(stream: impl AsyncRead + AsyncWrite + Send + 'static) -> Self {
        let (frames, outgoing) = mpsc::channel(QUEUE);
        let (incoming, inbox) = mpsc::channel(QUEUE);
        let bytes_per_second = Arc::new(AtomicU64::new(0));
        let limit = Arc::clone(&bytes_per_second);
        let task = tokio::spawn(async move {
            let (reader, writer) = tokio::io::split(stream);
            let Err(error) = tokio::select! {
                biased;
                ended = read_all(reader, &incoming) => ended,
                ended = write_all(writer, outgoing, &limit) => ended,
            };
            drop(incoming.send(Err(error)).await);
        });
        Self { outbox: Outbox { frames, bytes_per_second }, inbox: Inbox(inbox), _task: AbortOnDropHandle::new(task) }
    }

    /// Sends a request and returns the reply.
    pub(in crate::replication) async fn call(&mut self, request: Message) -> Result<Message, Error> {
        self.outbox.send(request).await;
        self.inbox.receive().await
    }
}

impl Outbox {
    /// Queues a message. If the connection has failed, the inbox reports why.
    pub(in crate::replication) async fn send(&self, message: Message) {
        drop(self.frames.send(frame::encode(message)).await);
    }

    /// Limits the bytes sent per second; 0 removes the limit.
    pub(in crate::replication) fn set_bandwidth(&self, bytes_per_second: u64) {
        self.bytes_per_second.store(bytes_per_second, Ordering::Relaxed);
    }
}

impl Inbox {
    /// Returns the next message. Cancel-safe.
    pub(in crate::replication) async fn receive(&mut self) -> Result<Message, Error> {
        self.0.recv().await.unwrap_or_else(|| Err(Error::Link("the connection is closed".to_owned())))
    }
}

async fn read_all(
    mut reader: impl AsyncRead + Unpin,
    incoming: &mpsc::Sender<Result<Message, Error>>,
) -> Result<Infallible, Error> {
    loop {
        let message = frame::read(&mut reader, frame::MAX_FRAME).await?;
        drop(incoming.send(Ok(message)).await);
    }
}

async fn write_all(
    mut writer: impl AsyncWrite + Unpin,
    mut outgoing: mpsc::Receiver<Vec<u8>>,
    bytes_per_second: &AtomicU64,
) -> Result<Infallible, Error> {
    let slice_time = Duration::from_millis(1_000 / SLICES_PER_SECOND);
    let mut due = Instant::now();
    loop {
        let frame = match tokio::time::timeout(KEEP_ALIVE_INTERVAL, outgoing.recv()).await {
            Ok(Some(frame)) => frame,
            Ok(None) => return Err(Error::Link("the connection is closed".to_owned())),
            Err(_idle) => frame::KEEP_ALIVE.to_vec(),
        };
        let mut rest = &frame[..];
        while !rest.is_empty() {
            let limit = bytes_per_second.load(Ordering::Relaxed);
            let mut length = rest.len();
            if limit > 0 {
                length = length.min(usize::try_from(limit.div_ceil(SLICES_PER_SECOND)).unwrap_or(usize::MAX));
                tokio::time::sleep_until(due).await;
                // One slice of credit absorbs late timers; idle time earns no more than that.
                due = (due + slice_time).max(Instant::now()) - slice_time;
                due += Duration::from_secs_f64(length as f64 / limit as f64);
            }
            frame::write_bytes(&mut writer, &rest[..length]).await?;
            rest = &rest[length..];
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{super::message::Show, *};

    fn pair() -> (Connection, Connection) {
        let (near, far) = tokio::io::duplex(1_024);
        (Connection::new(near), Connection::new(far))
    }

    fn large() -> Message {
        Show::message(vec![7; 100_000], false)
    }

    #[tokio::test(start_paused = true)]
    async fn a_silent_link_is_detected() {
        let (near, _far) = tokio::io::duplex(1 << 20);
        let started = Instant::now();
        let error = Connection::new(near).call(large()).await.unwrap_err();
        assert_eq!(
            (error.to_string().as_str(), started.elapsed()),
            ("no answer from the peer for 10 s", frame::SILENCE_TIMEOUT)
        );
    }

    #[tokio::test(start_paused = true)]
    async fn a_receiver_that_stops_reading_does_not_appear_dead() {
        let (mut near, mut far) = pair();
        let sending = async {
            for _ in 0..20 {
                near.outbox.send(large()).await;
            }
            near.inbox.receive().await.unwrap()
        };
        let receiving = async {
            tokio::time::sleep(10 * frame::SILENCE_TIMEOUT).await;
            for _ in 0..20 {
                assert_eq!(far.inbox.receive().await.unwrap(), large());
            }
            far.outbox.send(Message::Done(())).await;
        };
        assert_eq!(tokio::join!(sending, receiving).0, Message::Done(()));
    }

    #[tokio::test(start_paused = true)]
    async fn the_bandwidth_limit_holds_and_a_new_one_applies_within_a_frame() {
        let (near, mut far) = pair();
        near.outbox.set_bandwidth(1_000);
        near.outbox.send(large()).await;
        let started = Instant::now();
        tokio::time::sleep(Duration::from_secs(50)).await;
        near.outbox.set_bandwidth(10_000);
        assert_eq!(far.inbox.receive().await.unwrap(), large());
        assert_eq!(started.elapsed().as_secs_f64().round(), 55.0);
    }
}
