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

/// Takes one byte per request from a socket: an even tag is a write of four bytes, an odd one a read.
struct FakeQueue {
    tags: UnixStream,
    completions: Sender<Completion>,
}

impl KernelQueue for FakeQueue {
    const DEPTH: usize = 4;
    const MAX_IO_BYTES: usize = 4;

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
            each(Request { tag: tag[0].into(), operation, offset: 0, length: 4, fua: false });
        }
        Ok(true)
    }

    fn copy_data(&mut self, _request: &Request, into: &mut [u8]) -> io::Result<()> {
        into.copy_from_slice(b"data");
        Ok(())
    }

    fn complete(&mut self, request: &Request, outcome: Result<&[u8], Errno>) -> io::Result<()> {
        self.completions.send((request.tag, outcome.map(<[u8]>::to_vec))).map_err(io::Error::other)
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
        let dir = tempfile::tempdir().unwrap();
        let sdc = UnixListener::bind(dir.path().join(SOCKET_FILE)).unwrap();
        let link = Arc::new(Link::new(dir.path().to_owned(), Default::default(), 0, sync_channel(1).0).unwrap());
        let ((kernel, tags), (sender, completions)) = (UnixStream::pair().unwrap(), channel());
        tags.set_nonblocking(true).unwrap();
        let (queue, served) = (FakeQueue { tags, completions: sender }, Arc::clone(&link));
        std::thread::spawn(move || serve(queue, &served, None, io_deadline));
        Self { kernel, completions, sdc, link, _dir: dir }
    }

    /// Answers the relay's next `open`.
    fn accept(&self, refusal: Option<Kind>) -> UnixStream {
        let (mut socket, mut prefix) = (self.sdc.accept().unwrap().0, [0; 4]);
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
    let (mut header, mut data) = ([0; 28], [0; 4]);
    socket.read_exact(&mut header).unwrap();
    if header[7] == 1 {
        socket.read_exact(&mut data).unwrap();
        assert_eq!(&data, b"data");
    }
    header[15]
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
