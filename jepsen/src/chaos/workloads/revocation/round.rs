//! One round: an SDC (the victim) loses its access to a new volume while it does IO, and another (the witness) reads
//! what landed.
//!
//! Access is never given back while the volume exists, so IO that waits out a fault is judged too.

use std::{
    ops::Range,
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::Duration,
};

use rustix::process::Signal;

use super::{
    super::support::{Client, Disk, ExtraDaemon, Halt},
    checker::{History, Io},
    stream::Stream,
};
use crate::nbd::Address;

/// The victim's blocks: one written throughout, and one only before and after the command. They are in different
/// chunks, and so mostly on different servers.
const VICTIM_BLOCKS: Range<u64> = 255..257;
const WITNESS_BLOCK: u64 = 0;
/// How long IO runs before the command, and again after it.
const IO_TIME: Duration = Duration::from_millis(150);

/// How the victim loses its access.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Method {
    Unmap,
    MapReadOnly,
    RevokeClient,
}

impl Method {
    /// Returns the revoking operation's name in the journal.
    pub(super) fn operation(self) -> &'static str {
        match self {
            Self::Unmap => "revoke-unmap",
            Self::MapReadOnly => "revoke-write",
            Self::RevokeClient => "revoke-client",
        }
    }
}

pub(super) struct Round<'a> {
    pub(super) client: &'a Client,
    pub(super) volume: String,
    pub(super) method: Method,
    pub(super) victim: &'a (String, Address),
    pub(super) witness: &'a (String, Address),
    /// The victim's process, if it is to be paused during the command. It then resumes with valid-looking tokens and
    /// queued requests, so that only the servers can enforce the revocation.
    pub(super) pause: Option<&'a ExtraDaemon>,
}

impl Round<'_> {
    /// Returns the round's history, or `None` if a fault made a command fail, so that nothing was promised.
    pub(super) fn run(&self) -> Result<Option<History>, Halt> {
        let Self { client, volume, .. } = self;
        let map = |(sdc, _): &(String, Address)| client.change("map", &format!("volume map {volume} {sdc} --wait"));
        // No command is repeated: a lost `map` could arrive after the revocation.
        let created = client.change("create", &format!("volume create {volume} --size 2MiB"));
        if created.and_then(|_| map(self.witness)).and_then(|_| map(self.victim)).is_err() {
            return Ok(None);
        }
        let Ok((mut throughout, mut afterwards)) = self.open_streams() else { return Ok(None) };
        // Every connection has worked, so that a later failure shows the revocation.
        for stream in throughout.iter_mut().chain(&mut afterwards) {
            if !stream.request()? {
                return Ok(None);
            }
        }

        let stop = AtomicBool::new(false);
        let (revoked_at, streams) = thread::scope(|scope| {
            let spawn = |stream: Stream| scope.spawn(|| stream.run(&stop));
            let mut threads = Vec::from(throughout.map(spawn));
            thread::sleep(IO_TIME);
            let revoked_at = self.revoke();
            if revoked_at.is_some() {
                threads.extend(afterwards.map(spawn));
                thread::sleep(IO_TIME);
            }
            if let Some(victim) = self.pause {
                victim.signal(Signal::CONT);
                thread::sleep(IO_TIME);
            }
            stop.store(true, Ordering::Relaxed);
            let streams = threads.into_iter().map(|thread| thread.join().expect("a stream does not panic"));
            (revoked_at, streams.collect::<Result<Vec<_>, _>>())
        });
        let mut ios = streams?.concat();
        let Some(revoked_at) = revoked_at else { return Ok(None) };
        ios.extend(final_read(client, self.witness, volume)?);
        Ok(Some(History { revoked_at, may_read: self.method == Method::MapReadOnly, ios }))
    }

    /// Returns the revoking command.
    pub(super) fn command(&self) -> String {
        let volume = &self.volume;
        let sdc = &self.victim.0;
        match self.method {
            Method::Unmap => format!("volume unmap {volume} {sdc} --yes"),
            Method::MapReadOnly => format!("volume map {volume} {sdc} --access ro"),
            Method::RevokeClient => format!("sdc revoke {sdc}"),
        }
    }

    /// Opens the streams that run throughout, and those that wait until the command has returned.
    fn open_streams(&self) -> Result<([Stream; 3], [Stream; 3]), String> {
        let open = |number, sdc| Disk::open(&self.client.numbered(number), sdc, &self.volume);
        let throughout = [
            Stream::writer(open(1, self.victim)?, true, VICTIM_BLOCKS.start),
            Stream::reader(open(2, self.victim)?, true, WITNESS_BLOCK..WITNESS_BLOCK + 1),
            Stream::writer(open(3, self.witness)?, false, WITNESS_BLOCK),
        ];
        let afterwards = [
            Stream::writer(open(4, self.victim)?, true, VICTIM_BLOCKS.start + 1),
            Stream::reader(open(5, self.victim)?, true, VICTIM_BLOCKS),
            Stream::reader(open(6, self.witness)?, false, VICTIM_BLOCKS),
        ];
        Ok((throughout, afterwards))
    }

    /// Runs the command, and returns the journal index of its success.
    fn revoke(&self) -> Option<u64> {
        // Enter the gate first: the nemesis that has closed it may be waiting for all clients to be active.
        let _open = self.client.context.gate.enter();
        if let Some(victim) = self.pause {
            victim.signal(Signal::STOP);
        }
        self.client.run(self.method.operation(), &self.command()).ok()?;
        Some(self.client.last_completion())
    }
}

/// Reads the victim's blocks through the witness, whose access must have survived.
pub(super) fn final_read(client: &Client, witness: &(String, Address), volume: &str) -> Result<Vec<Io>, Halt> {
    loop {
        let disk = client.phase.retry(|| Disk::open(client, witness, volume))?;
        let mut stream = Stream::reader(disk, false, VICTIM_BLOCKS);
        if stream.request()? {
            return Ok(stream.ios);
        }
        client.phase.back_off(format!("{} cannot read {volume}", witness.0))?;
    }
}
