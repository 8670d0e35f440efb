//! A FUSE connection as a queue of block requests. A request's tag is its slot in the journal.

use std::fs::File;
use std::io::{self, IoSlice};
use std::os::fd::{AsFd, BorrowedFd};

use rustix::io::Errno;
use tracing::warn;
use uuid::Uuid;

use super::{
    holder::Holder,
    journal::{Journal, LARGE_SLOTS},
    protocol::{self, Action, WRITE_DATA_START},
};
use crate::drivers::relay::{KernelQueue, Operation, Request};

pub(super) struct Queue {
    id: Uuid,
    connection: File,
    journal: Journal,
    holder: Holder,
    /// Whether the requests that the previous process left in the journal have been taken up.
    has_recovered: bool,
}

impl Queue {
    pub(super) const fn new(id: Uuid, connection: File, journal: Journal, holder: Holder) -> Self {
        Self { id, connection, journal, holder, has_recovered: false }
    }

    /// Returns a slot that can receive any request.
    fn free_slot(&self) -> Option<usize> {
        (0..LARGE_SLOTS).find(|slot| self.journal.is_free(*slot))
    }

    /// Answers the request in a slot, or returns it if it is for the SDC.
    fn dispatch(&mut self, slot: usize) -> io::Result<Option<Request>> {
        match protocol::decide(self.journal.request(slot), slot) {
            Action::Relay(request) => match self.journal.outcome(slot) {
                Some(errno) => self.reply_to_change(&request, errno)?,
                None => return Ok(Some(request)),
            },
            Action::Reply(body) => self.reply(slot, 0, &body)?,
            Action::Refuse(errno) => self.reply(slot, errno, &[])?,
            Action::Ignore => self.journal.free(slot),
        }
        Ok(None)
    }

    fn reply_to_change(&mut self, request: &Request, errno: i32) -> io::Result<()> {
        let written = protocol::write_reply(request.length);
        self.reply(request.tag, errno, if errno == 0 && request.operation == Operation::Write { &written } else { &[] })
    }

    fn reply(&mut self, slot: usize, errno: i32, body: &[u8]) -> io::Result<()> {
        let header = protocol::reply_header(protocol::request_id(self.journal.request(slot)), errno, body.len());
        match rustix::io::writev(&self.connection, &[IoSlice::new(&header), IoSlice::new(body)]) {
            // ENOENT: the previous process had replied, or the connection has ended, which the next read reports.
            Ok(_) | Err(Errno::NOENT | Errno::NODEV) => self.journal.free(slot),
            Err(error) => return Err(error.into()),
        }
        Ok(())
    }
}

impl KernelQueue for Queue {
    fn fd(&self) -> Option<BorrowedFd<'_>> {
        self.free_slot().map(|_| self.connection.as_fd())
    }

    fn fetch(&mut self, mut each: impl FnMut(Request)) -> io::Result<bool> {
        if !std::mem::replace(&mut self.has_recovered, true) {
            for slot in 0..self.journal.slots() {
                if !self.journal.is_free(slot) {
                    self.dispatch(slot)?.map(&mut each);
                }
            }
        }
        while let Some(slot) = self.free_slot() {
            match rustix::io::read(&self.connection, self.journal.request(slot)) {
                Ok(_) => {
                    let is_read = protocol::is_read(self.journal.request(slot));
                    let slot = if is_read { self.journal.move_read(slot) } else { slot };
                    self.dispatch(slot)?.map(&mut each);
                }
                Err(Errno::AGAIN | Errno::INTR) => break,
                Err(Errno::NODEV | Errno::CONNABORTED) => return Ok(false),
                Err(error) => return Err(error.into()),
            }
        }
        Ok(true)
    }

    fn copy_data(&mut self, request: &Request, at: usize, into: &mut [u8]) -> io::Result<()> {
        into.copy_from_slice(&self.journal.request(request.tag)[WRITE_DATA_START + at..][..into.len()]);
        Ok(())
    }

    fn complete(&mut self, request: &Request, outcome: Result<&[u8], Errno>) -> io::Result<()> {
        let errno = outcome.err().map_or(0, Errno::raw_os_error);
        if request.operation == Operation::Read {
            return self.reply(request.tag, errno, outcome.unwrap_or_default());
        }
        self.journal.record_outcome(request.tag, errno);
        self.reply_to_change(request, errno)
    }

    /// Replaces a holder that was killed.
    fn maintain(&mut self) {
        if self.holder.has_exited() {
            self.holder.stop();
            match Holder::start(self.id, &self.connection, self.journal.file()) {
                Ok(holder) => self.holder = holder,
                Err(error) => warn!(%error, "cannot replace the process that holds a FUSE connection; retrying"),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};

    use rustix::net::{AddressFamily, SocketFlags, SocketType, socketpair};

    use super::*;

    /// A FUSE write of four bytes at `offset`.
    fn write_request(id: u64, offset: u64) -> Vec<u8> {
        let header = [&84_u32.to_ne_bytes()[..], &16_u32.to_ne_bytes(), &id.to_ne_bytes(), &[0; 24]].concat();
        [&header[..], &[0; 8], &offset.to_ne_bytes(), &4_u32.to_ne_bytes(), &[0; 20], b"data"].concat()
    }

    /// A FUSE read of four bytes at `offset`.
    fn read_request(id: u64, offset: u64) -> Vec<u8> {
        let header = [80_u32, 15].map(u32::to_ne_bytes).concat();
        [&header, &write_request(id, offset)[8..80]].concat()
    }

    /// Returns the kernel's end of a connection, and the queue at its other end.
    fn connect() -> (File, Queue) {
        // Like /dev/fuse, a packet socket delivers one whole message per call.
        let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
        let (kernel, connection) = socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, flags, None).unwrap();
        let connection = File::from(connection);
        let id = Uuid::new_v4();
        let journal = Journal::create_file(&crate::drivers::backend_name(id)).unwrap();
        let holder = Holder::start(id, &connection, &journal).unwrap();
        (kernel.into(), Queue::new(id, connection, Journal::open(journal).unwrap(), holder))
    }

    /// Returns the queue of the next process, without a holder.
    fn successor(first: &Queue) -> Queue {
        let holder = Holder::find(first.id).unwrap().unwrap();
        let (connection, journal) = holder.files().unwrap();
        holder.stop();
        Queue::new(first.id, connection, Journal::open(journal).unwrap(), holder)
    }

    fn fetch(queue: &mut Queue) -> Vec<Request> {
        let mut requests = Vec::new();
        assert!(queue.fetch(|request| requests.push(request)).unwrap());
        requests
    }

    #[test]
    fn a_successor_repeats_only_the_writes_that_were_not_executed() {
        let (mut kernel, mut first) = connect();
        for (id, offset) in [(2, 0), (4, 512), (6, 1024)] {
            kernel.write_all(&write_request(id, offset)).unwrap();
        }
        let [answered, executed, running] = fetch(&mut first)[..] else { panic!("three requests") };
        first.complete(&answered, Ok(&[])).unwrap();
        // The first process dies here, between executing the second write and freeing its slot.
        first.journal.record_outcome(executed.tag, 0);

        let mut second = successor(&first);
        assert_eq!(fetch(&mut second), [running]);
        let mut data = [0; 4];
        second.copy_data(&running, 0, &mut data).unwrap();
        assert_eq!(&data, b"data");
        for id in [2, 4] {
            let mut reply = [0; 24];
            kernel.read_exact(&mut reply).unwrap();
            assert_eq!(reply[..], [&protocol::reply_header(id, 0, 8)[..], &protocol::write_reply(4)].concat());
        }
        assert!(kernel.read(&mut [0; 24]).is_err(), "the third write has no reply yet");
    }

    #[test]
    fn sixty_four_reads_run_at_once_and_a_successor_answers_each_under_its_own_id() {
        let (mut kernel, mut first) = connect();
        for number in 1..=65 {
            kernel.write_all(&read_request(2 * number, 512 * number)).unwrap();
        }
        let running = fetch(&mut first);
        let mut second = successor(&first);
        assert_eq!((running.len(), first.fd().is_some()), (64, false));
        let mut recovered = fetch(&mut second);
        recovered.sort_by_key(|request| request.offset);
        assert_eq!(recovered, running);
        for request in recovered {
            second.complete(&request, Ok(b"data")).unwrap();
            let mut reply = [0; 20];
            kernel.read_exact(&mut reply).unwrap();
            assert_eq!(reply[..], [&protocol::reply_header(request.offset / 256, 0, 4)[..], b"data"].concat());
        }
        assert!(matches!(fetch(&mut second)[..], [Request { offset, .. }] if offset == 512 * 65));
    }
}
