//! The ublk server's loop against a real cluster, with channels in place of the kernel. `libublk` and the driver are
//! not involved.

use std::{
    collections::BTreeMap,
    io::{self, Read as _, Write as _},
    os::{
        fd::{AsRawFd, RawFd},
        unix::net::UnixStream,
    },
    sync::mpsc::{self, Receiver, Sender, TryRecvError},
};

use pflex_ublk::{Descriptor, KernelQueue, Tag, request, serve};

use crate::kit::{
    Cluster,
    io::{MIB, TIMEOUT, block, disk, expect_block},
};

type Committed = (Tag, (i32, Vec<u8>));

struct FakeQueue {
    doorbell: UnixStream,
    batches: Receiver<Vec<(Descriptor, Vec<u8>)>>,
    buffers: Vec<Vec<u8>>,
    /// Completed requests. As with io_uring, they become visible only at the next call to the mock kernel.
    committed: Vec<Committed>,
    results: Sender<Committed>,
}

impl AsRawFd for FakeQueue {
    fn as_raw_fd(&self) -> RawFd {
        self.doorbell.as_raw_fd()
    }
}

impl KernelQueue for FakeQueue {
    fn exchange(&mut self) -> io::Result<Option<Vec<(Tag, Descriptor)>>> {
        self.committed.drain(..).for_each(|result| self.results.send(result).unwrap());
        drop(self.doorbell.read_to_end(&mut Vec::new()));
        Ok(match self.batches.try_recv() {
            Ok(batch) => {
                let descriptors: Vec<_>;
                (descriptors, self.buffers) = batch.into_iter().unzip();
                Some((0..).map(Tag).zip(descriptors).collect())
            }
            Err(TryRecvError::Empty) => Some(Vec::new()),
            Err(TryRecvError::Disconnected) => None,
        })
    }

    fn buffer(&mut self, tag: Tag) -> &mut [u8] {
        &mut self.buffers[usize::from(tag.0)]
    }

    fn commit(&mut self, tag: Tag, result: i32) -> io::Result<()> {
        let data = self.buffer(tag).to_vec();
        self.committed.push((tag, (result, data)));
        Ok(())
    }
}

#[test]
fn requests_of_a_block_device_reach_the_volume_and_each_is_committed() {
    let cluster = Cluster::start();
    cluster.expect(0, "sdc add app");
    cluster.expect(0, "volume map demo app");
    let client = pflex::Client::start(&crate::write_config(&cluster)).unwrap().wait(None).unwrap();
    let volume = client.open("demo").unwrap();
    let ((mut ring, doorbell), (issue, batches), (results, committed)) =
        (UnixStream::pair().unwrap(), mpsc::channel(), mpsc::channel());
    doorbell.set_nonblocking(true).unwrap();
    let mut queue = FakeQueue { doorbell, batches, buffers: Vec::new(), committed: Vec::new(), results };
    let server = std::thread::spawn(move || serve(&mut queue, &volume));

    // One block at the start of each of these chunks, from buffers with the stamps `first`, `first + 1` and so on.
    let mut run = |op_flags, chunks: &[u64], first| {
        let descriptors = chunks.iter().map(|chunk| Descriptor { op_flags, sectors: 8, start_sector: chunk * 2048 });
        issue.send(descriptors.zip((first..).map(block)).collect()).unwrap();
        ring.write_all(&[1]).unwrap();
        let by_tag: BTreeMap<_, _> = chunks.iter().map(|_| committed.recv_timeout(TIMEOUT).unwrap()).collect();
        by_tag.into_values().unzip::<_, _, Vec<_>, Vec<_>>()
    };
    assert_eq!(run(request::WRITE, &[0, 1, 2, 3], 10).0, [4096; 4]);
    assert_eq!(run(request::DISCARD, &[1], 0).0, [0]);
    assert_eq!(run(request::WRITE_ZEROES, &[2], 0).0, [0]);
    assert_eq!(run(request::FLUSH, &[0], 0).0, [0]);
    assert_eq!(run(request::READ, &[1 << 30], 0).0, [-22], "beyond the end");
    assert!(run(request::READ, &[0, 1, 2, 3, 4], 90) == (vec![4096; 5], [10, 0, 0, 13, 0].map(block).into()));
    expect_block(&mut disk(&cluster), 3 * MIB, 13);
    drop((issue, ring));
    server.join().unwrap().unwrap();
}
