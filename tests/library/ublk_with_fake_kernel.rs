//! The ublk server's loop against a real cluster, with channels in place of the kernel.

use std::{
    collections::BTreeMap,
    io::{self, Read as _, Write as _},
    os::{
        fd::{AsFd, BorrowedFd},
        unix::net::UnixStream,
    },
    sync::mpsc::{self, Receiver, Sender, TryRecvError},
};

use pflex_attach::{KernelQueue, Operation, Request};
use pflex_ublk::serve;
use rustix::io::Errno;

use crate::kit::{
    Cluster,
    io::{MIB, TIMEOUT, block, disk, expect_block},
};

type Committed = (usize, Result<Vec<u8>, Errno>);

struct FakeQueue {
    doorbell: UnixStream,
    batches: Receiver<Vec<(Request, Vec<u8>)>>,
    buffers: Vec<Vec<u8>>,
    /// Completed requests. As with io_uring, they become visible only at the next call to the mock kernel.
    committed: Vec<Committed>,
    results: Sender<Committed>,
}

impl KernelQueue for FakeQueue {
    fn fd(&self) -> Option<BorrowedFd<'_>> {
        Some(self.doorbell.as_fd())
    }

    fn fetch(&mut self, each: impl FnMut(Request)) -> io::Result<bool> {
        self.committed.drain(..).for_each(|result| self.results.send(result).unwrap());
        drop(self.doorbell.read_to_end(&mut Vec::new()));
        let requests: Vec<_>;
        (requests, self.buffers) = match self.batches.try_recv() {
            Ok(batch) => batch.into_iter().unzip(),
            Err(error) => return Ok(error == TryRecvError::Empty),
        };
        requests.into_iter().for_each(each);
        Ok(true)
    }

    fn copy_data(&mut self, request: &Request, at: usize, into: &mut [u8]) -> io::Result<()> {
        (&self.buffers[request.tag][at..]).read_exact(into)
    }

    fn complete(&mut self, request: &Request, outcome: Result<&[u8], Errno>) -> io::Result<()> {
        self.committed.push((request.tag, outcome.map(<[u8]>::to_vec)));
        Ok(())
    }
}

#[test]
fn requests_of_a_block_device_reach_the_volume_and_each_is_committed() {
    let cluster = Cluster::start();
    cluster.expect(0, "sdc add app");
    cluster.expect(0, "volume map demo app");
    let client = pflex::Client::start(&crate::library::write_config(&cluster)).unwrap().wait(None).unwrap();
    let volume = client.open("demo").unwrap();
    let (mut ring, doorbell) = UnixStream::pair().unwrap();
    let (issue, batches) = mpsc::channel();
    let (results, committed) = mpsc::channel();
    doorbell.set_nonblocking(true).unwrap();
    let queue = FakeQueue { doorbell, batches, buffers: Vec::new(), committed: Vec::new(), results };
    let server = std::thread::spawn(move || serve(queue, &volume));

    // One block at the start of each of these chunks, from buffers with the stamps `first`, `first + 1` and so on.
    let mut run = |operation, chunks: &[u64], first| {
        let request = |(tag, chunk)| Request { tag, operation, offset: chunk * MIB, length: 4096, fua: false };
        issue.send(chunks.iter().enumerate().map(request).zip((first..).map(block)).collect()).unwrap();
        ring.write_all(&[1]).unwrap();
        let by_tag: BTreeMap<_, _> = chunks.iter().map(|_| committed.recv_timeout(TIMEOUT).unwrap()).collect();
        by_tag.into_values().collect::<Result<Vec<_>, _>>().map(|data| data.concat())
    };
    assert_eq!(run(Operation::Write, &[0, 1, 2, 3], 10), Ok(vec![]));
    assert_eq!(run(Operation::Discard, &[1], 0), Ok(vec![]));
    assert_eq!(run(Operation::WriteZeroes { keep_allocated: false }, &[2], 0), Ok(vec![]));
    assert_eq!(run(Operation::Flush, &[0], 0), Ok(vec![]));
    assert_eq!(run(Operation::Read, &[1 << 30], 0), Err(Errno::INVAL), "beyond the end");
    assert!(run(Operation::Read, &[0, 1, 2, 3, 4], 90) == Ok([10, 0, 0, 13, 0].map(block).concat()));
    expect_block(&mut disk(&cluster), 3 * MIB, 13);
    drop((issue, ring));
    server.join().unwrap().unwrap();
}
