//! The relay between a fake kernel queue and a fake SDC.

use std::io::{Read, Write};
use std::os::fd::AsFd;
use std::os::unix::net::UnixListener;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel, sync_channel};

use pflex_common::attach::{SOCKET_FILE, encode, message_length};
use pflex_proto::pb::{AttachRefusal, AttachSocketReply, AttachmentState, MappedVolumeInfo, attach_refusal::Kind};

use super::{connection::REPLY_MAGIC, *};

type Completion = (usize, Result<Vec<u8>, Errno>);

const DEPTH: usize = 4;
/// Many times a buffer.
const LARGE: usize = 5000;

/// Takes one byte per request from a socket: an even tag is a write of `data`, an odd one a read of its length.
struct FakeQueue {
    data: Vec<u8>,
    /// The kernel's memory for the reads, by tag.
    filled: Vec<Vec<u8>>,
    tags: UnixStream,
    completions: Sender<Completion>,
}

impl KernelQueue for FakeQueue {
    fn fd(&self) -> Option<BorrowedFd<'_>> {
        Some(self.tags.as_fd())
    }

    fn fetch(&mut self, mut each: impl FnMut(Request)) -> io::Result<bool> {
        let mut tag = [0];
        while let Ok(read) = self.tags.read(&mut tag) {
            if read == 0 {
                return Ok(false);
            }
            let operation = if tag[0].is_multiple_of(2) { Operation::Write } else { Operation::Read };
            each(Request { tag: tag[0].into(), operation, offset: 0, length: self.data.len() as u32, fua: false });
        }
        Ok(true)
    }

    fn copy_data(&mut self, _request: &Request, at: usize, into: &mut [u8]) -> io::Result<()> {
        into.copy_from_slice(&self.data[at..][..into.len()]);
        Ok(())
    }

    fn fill(&mut self, request: &Request, at: usize, data: &[u8]) -> io::Result<()> {
        self.filled[request.tag][at..][..data.len()].copy_from_slice(data);
        Ok(())
    }

    fn complete(&mut self, request: &Request, outcome: Result<&[u8], Errno>) -> io::Result<()> {
        let length = if request.operation == Operation::Read { self.data.len() } else { 0 };
        let outcome = outcome.map(|rest| [&self.filled[request.tag][..length - rest.len()], rest].concat());
        self.completions.send((request.tag, outcome)).map_err(io::Error::other)
    }
}

struct Fixture {
    kernel: UnixStream,
    completions: Receiver<Completion>,
    sdc: UnixListener,
    link: Arc<Link>,
    _dir: tempfile::TempDir,
}

impl Fixture {
    fn start(io_deadline: Option<Duration>) -> Self {
        Self::with_queues(1, b"data", io_deadline)
    }

    fn with_queues(queues: usize, data: &[u8], io_deadline: Option<Duration>) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let sdc = UnixListener::bind(dir.path().join(SOCKET_FILE)).unwrap();
        let link = Arc::new(Link::new(dir.path().to_owned(), Default::default(), 0, sync_channel(1).0).unwrap());
        let (kernel, tags) = UnixStream::pair().unwrap();
        let (sender, completions) = channel();
        tags.set_nonblocking(true).unwrap();
        let filled = vec![vec![0; data.len()]; queues * DEPTH];
        let queue = FakeQueue { data: data.to_vec(), filled, tags, completions: sender };
        let served = Arc::clone(&link);
        let layout = Layout { queues, depth: DEPTH, buffer_bytes: 4 };
        std::thread::spawn(move || serve(queue, layout, &served, Vec::new(), io_deadline));
        Self { kernel, completions, sdc, link, _dir: dir }
    }

    /// Answers the relay's next `open`.
    fn accept(&self, refusal: Option<Kind>) -> UnixStream {
        let mut socket = self.sdc.accept().unwrap().0;
        let mut prefix = [0; 4];
        socket.read_exact(&mut prefix).unwrap();
        socket.read_exact(&mut vec![0; message_length(prefix).unwrap()]).unwrap();
        let refusal =
            refusal.map(|kind| AttachRefusal { kind: kind.into(), message: "refused".to_owned(), needs_key: None });
        let volume = Some(MappedVolumeInfo { size_bytes: 4096, ..Default::default() });
        socket.write_all(&encode(&AttachSocketReply { volume, refusal, ..Default::default() })).unwrap();
        socket
    }
}

/// Reads one request and returns its tag.
fn receive(socket: &mut UnixStream) -> u8 {
    receive_with(socket, b"data")
}

fn receive_with(socket: &mut UnixStream, written: &[u8]) -> u8 {
    let mut header = [0; 28];
    let mut data = vec![0; written.len()];
    socket.read_exact(&mut header).unwrap();
    if header[7] == 1 {
        socket.read_exact(&mut data).unwrap();
        assert_eq!(data, written);
    }
    header[15]
}

fn pattern(length: usize, seed: usize) -> Vec<u8> {
    (0..length).map(|at| ((at + seed) % 251) as u8).collect()
}

fn require_closed(mut socket: UnixStream) {
    assert_eq!(socket.read(&mut [0]).unwrap(), 0);
}

fn reply(socket: &mut UnixStream, tag: u64, error: u32, data: &[u8]) {
    socket
        .write_all(&[&REPLY_MAGIC.to_be_bytes()[..], &error.to_be_bytes(), &tag.to_be_bytes(), data].concat())
        .unwrap();
}

#[test]
fn unanswered_requests_are_sent_again_after_a_reconnect() {
    let mut fixture = Fixture::start(None);
    let mut first = fixture.accept(None);
    fixture.kernel.write_all(&[0, 1, 2]).unwrap();
    assert_eq!([(); 3].map(|()| receive(&mut first)), [0, 1, 2]);
    reply(&mut first, 0, 0, &[]);
    reply(&mut first, 1, 0, b"ha");
    assert_eq!(fixture.completions.recv().unwrap(), (0, Ok(Vec::new())));
    drop(first);

    fixture.accept(Some(Kind::Retry));
    let mut second = fixture.accept(None);
    assert_eq!([(); 2].map(|()| receive(&mut second)), [1, 2]);
    reply(&mut second, 1, 0, b"read");
    reply(&mut second, 2, 28, &[]);
    assert_eq!(fixture.completions.recv().unwrap(), (1, Ok(b"read".to_vec())), "half a reply is discarded");
    assert_eq!(fixture.completions.recv().unwrap(), (2, Err(Errno::NOSPC)));
}

#[test]
fn a_reply_for_no_request_ends_the_connection_and_a_revoked_mapping_ends_the_wait() {
    let mut fixture = Fixture::start(None);
    let mut socket = fixture.accept(None);
    fixture.kernel.write_all(&[0]).unwrap();
    receive(&mut socket);
    reply(&mut socket, 99, 0, &[]);
    fixture.accept(Some(Kind::NotMapped));
    assert_eq!(fixture.completions.recv().unwrap(), (0, Err(Errno::IO)));
    assert_eq!(fixture.link.condition(), (AttachmentState::Failed, "refused".to_owned()));
    fixture.kernel.write_all(&[1]).unwrap();
    assert_eq!(fixture.completions.recv().unwrap(), (1, Err(Errno::IO)));
}

#[test]
fn a_deadline_fails_a_request_that_the_sdc_never_answers_and_later_ones_run() {
    let mut fixture = Fixture::start(Some(Duration::from_millis(1)));
    let _frozen = fixture.accept(None);
    fixture.kernel.write_all(&[0]).unwrap();
    assert_eq!(fixture.completions.recv().unwrap(), (0, Err(Errno::IO)));
    let mut socket = fixture.accept(None);
    fixture.kernel.write_all(&[1]).unwrap();
    assert_eq!(receive(&mut socket), 1);
}

#[test]
fn each_queue_has_its_own_connection_and_all_are_replaced_when_one_ends() {
    let mut fixture = Fixture::with_queues(3, b"data", None);
    let [mut first, mut second, idle] = [(); 3].map(|()| fixture.accept(None));
    fixture.kernel.write_all(&[4, 0, 5]).unwrap();
    assert_eq!([receive(&mut first), receive(&mut second), receive(&mut second)], [0, 4, 5]);
    reply(&mut second, 5, 0, b"read");
    assert_eq!(fixture.completions.recv().unwrap(), (5, Ok(b"read".to_vec())));
    drop(idle);
    [first, second].into_iter().for_each(require_closed);

    let [mut first, mut second, third] = [(); 3].map(|()| fixture.accept(None));
    assert_eq!([receive(&mut first), receive(&mut second)], [0, 4]);
    // A reply for another queue's request completes nothing.
    reply(&mut first, 4, 0, &[]);
    [first, second, third].into_iter().for_each(require_closed);
    fixture.accept(Some(Kind::NotMapped));
    assert_eq!([(); 2].map(|()| fixture.completions.recv().unwrap()), [0, 4].map(|tag| (tag, Err(Errno::IO))));
}

#[test]
fn data_of_any_length_passes_through_the_buffers() {
    // Around the ends of the first and second buffer, which has 116 bytes.
    for length in [87, 88, 89, 99, 100, 101, 204, 205, 216, 217, LARGE] {
        let written = pattern(length, 0);
        let read = pattern(length, 1);
        let mut fixture = Fixture::with_queues(1, &written, None);
        let mut socket = fixture.accept(None);
        fixture.kernel.write_all(&[0, 1, 2, 3]).unwrap();
        assert_eq!([(); 4].map(|()| receive_with(&mut socket, &written)), [0, 1, 2, 3]);
        let replies: [(u8, &[u8]); 4] = [(1, &read), (0, &[]), (3, &written), (2, &[])];
        replies.iter().for_each(|(tag, data)| reply(&mut socket, (*tag).into(), 0, data));
        for (tag, data) in replies {
            assert_eq!(fixture.completions.recv().unwrap(), (tag.into(), Ok(data.to_vec())));
        }
    }
}

#[test]
fn a_stalled_queue_delays_no_other_and_half_transferred_data_starts_again() {
    // More than a socket holds in pieces of this size.
    let written = pattern(1 << 20, 0);
    let read = pattern(1 << 20, 1);
    let mut fixture = Fixture::with_queues(2, &written, None);
    let [mut stalled, mut second] = [(); 2].map(|()| fixture.accept(None));
    fixture.kernel.write_all(&[0]).unwrap();
    stalled.read_exact(&mut [0; LARGE]).unwrap();
    fixture.kernel.write_all(&[5, 7]).unwrap();
    assert_eq!([(); 2].map(|()| receive(&mut second)), [5, 7]);
    reply(&mut second, 7, 0, &read);
    assert!(fixture.completions.recv().unwrap() == (7, Ok(read.clone())));
    reply(&mut second, 5, 0, &written[..LARGE]);
    drop(second);

    let [mut first, mut second] = [(); 2].map(|()| fixture.accept(None));
    assert_eq!([receive_with(&mut first, &written), receive(&mut second)], [0, 5]);
    reply(&mut second, 5, 0, &read);
    assert!(fixture.completions.recv().unwrap() == (5, Ok(read)));
}

#[test]
fn a_deadline_in_one_queue_ends_the_connections_of_all() {
    let mut fixture = Fixture::with_queues(2, b"data", Some(Duration::from_millis(1)));
    let [idle, _frozen] = [(); 2].map(|()| fixture.accept(None));
    fixture.kernel.write_all(&[4]).unwrap();
    assert_eq!(fixture.completions.recv().unwrap(), (4, Err(Errno::IO)));
    require_closed(idle);
}
