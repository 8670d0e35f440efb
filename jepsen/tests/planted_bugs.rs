//! Tests workload, history and checkers together against an in-memory NBD server with one planted bug, or none. A
//! change that makes the harness miss such a bug fails here. Each bug triggers once, at a chosen write or read.

use std::{
    io::{Read as _, Result, Write as _},
    net::{SocketAddr, TcpListener, TcpStream},
    sync::{Arc, Mutex},
    thread,
    time::Duration,
};

use pflex_jepsen::{
    chaos::{
        journal::Journal,
        workloads::registers::{Clients, Load, Recorder, read_all, write_all},
    },
    checker::{self, Finding},
    history::ProcessId,
    stamp::BLOCK_BYTES,
};

/// The number of the write or read at which the bug triggers: late enough that all blocks have been written.
const BUG_AT: u64 = 300;
/// The workload runs until the deliberately buggy NBD server has served this many writes.
const WRITES: u64 = 600;
const BLOCKS: u64 = 4;
const EIO: u8 = 5;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Bug {
    None,
    /// Planted bug: the mock server acknowledges a write and drops it.
    Lost,
    /// Planted bug: the mock server answers a read with what the block held before its last write.
    Stale,
    /// Planted bug: the mock server executes only the first half of a write.
    Torn,
    /// Planted bug: the mock server executes a write at the neighbouring block.
    Misplaced,
    /// Planted bug: the mock server replays a write later, over whatever the block holds by then.
    Twice,
    /// Planted bug: the mock server fails every write.
    Unwritable,
}

struct Disk {
    bug: Bug,
    data: Vec<u8>,
    /// Each block's content before its last write, from which the buggy mock server serves stale reads.
    before: Vec<u8>,
    reads: u64,
    writes: u64,
    /// The offset and data of a write that the buggy mock server will replay later.
    again: Option<(usize, Vec<u8>)>,
}

impl Disk {
    fn read(&mut self, at: usize) -> Vec<u8> {
        self.reads += 1;
        let stale = self.bug == Bug::Stale && self.reads == BUG_AT;
        let from = if stale { &self.before } else { &self.data };
        from[at..at + BLOCK_BYTES].to_vec()
    }

    fn write(&mut self, at: usize, data: &[u8]) {
        self.writes += 1;
        if self.writes == BUG_AT + 100
            && let Some((at, data)) = self.again.take()
        {
            self.data[at..at + BLOCK_BYTES].copy_from_slice(&data);
        }
        let now = self.writes == BUG_AT;
        let (at, length) = match self.bug {
            Bug::Lost if now => return,
            Bug::Torn if now => (at, BLOCK_BYTES / 2),
            // The workload's blocks come in adjacent pairs; write to the other block of the pair.
            Bug::Misplaced if now => (at ^ BLOCK_BYTES, BLOCK_BYTES),
            Bug::Twice if now => {
                self.again = Some((at, data.to_vec()));
                (at, BLOCK_BYTES)
            }
            Bug::None | Bug::Lost | Bug::Stale | Bug::Torn | Bug::Misplaced | Bug::Twice | Bug::Unwritable => {
                (at, BLOCK_BYTES)
            }
        };
        let whole = at..at + BLOCK_BYTES;
        self.before[whole.clone()].copy_from_slice(&self.data[whole]);
        self.data[at..at + length].copy_from_slice(&data[..length]);
    }
}

fn serve(disk: Arc<Mutex<Disk>>) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = listener.local_addr().expect("bound");
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let disk = Arc::clone(&disk);
            thread::spawn(move || drop(serve_one(stream, &disk)));
        }
    });
    address
}

/// Serves one NBD connection: the fixed newstyle handshake with any export name, then simple replies.
fn serve_one(mut stream: TcpStream, disk: &Mutex<Disk>) -> Result<()> {
    stream.set_nodelay(true)?;
    stream.write_all(b"NBDMAGICIHAVEOPT\x00\x03")?;
    let mut hello = [0; 16];
    stream.read_exact(&mut hello)?;
    let option = take_data(&mut stream)?;
    assert!(!option.is_empty(), "an export is named");
    stream.write_all(&[0x00, 0x03, 0xe8, 0x89, 0x04, 0x55, 0x65, 0xa9, 0, 0, 0, 7, 0, 0, 0, 1, 0, 0, 0, 0])?;
    loop {
        let mut request = [0; 28];
        stream.read_exact(&mut request)?;
        let at = u64::from_be_bytes(request[16..24].try_into().expect("eight bytes")) as usize;
        let mut reply = vec![0x67, 0x44, 0x66, 0x98, 0, 0, 0, 0];
        reply.extend(&request[8..16]);
        match request[7] {
            0 => reply.extend(disk.lock().expect("no panic").read(at)),
            1 => {
                let mut data = [0; BLOCK_BYTES];
                stream.read_exact(&mut data)?;
                let mut disk = disk.lock().expect("no panic");
                match disk.bug {
                    Bug::Unwritable => reply[7] = EIO,
                    _ => disk.write(at, &data),
                }
            }
            _ => {}
        }
        stream.write_all(&reply)?;
    }
}

fn take_data(stream: &mut TcpStream) -> Result<Vec<u8>> {
    let mut length = [0; 4];
    stream.read_exact(&mut length)?;
    let mut data = vec![0; u32::from_be_bytes(length) as usize];
    stream.read_exact(&mut data)?;
    Ok(data)
}

/// Starts a server with this bug, and returns a workload's parameters for it.
fn start_server(bug: Bug) -> (Load, Arc<Mutex<Disk>>) {
    let mut load = Load {
        servers: Vec::new(),
        export: "v".into(),
        clients: 3,
        blocks: BLOCKS,
        seed: 1,
        timeout: Duration::from_secs(60),
        max_think_time: Duration::ZERO,
    };
    let size = load.volume_bytes() as usize;
    let disk = Disk { bug, data: vec![0; size], before: vec![0; size], reads: 0, writes: 0, again: None };
    let disk = Arc::new(Mutex::new(disk));
    load.servers = vec![serve(Arc::clone(&disk)).into()];
    (load, disk)
}

fn recorder(load: &Load) -> Arc<Recorder> {
    Arc::new(Recorder::new(Arc::new(Journal::create("/dev/null".as_ref()).expect("it is writable")), load.clients))
}

/// Runs the workload against a server with this bug, and returns the checkers' findings.
fn findings(bug: Bug) -> Vec<Finding> {
    let (load, disk) = start_server(bug);
    let recorder = recorder(&load);
    let workload = Clients::start(&load, &recorder);
    while disk.lock().expect("no panic").writes < WRITES || disk.lock().expect("no panic").reads < BUG_AT {
        thread::yield_now();
    }
    workload.stop();
    read_all(&load, &load.servers[0], ProcessId(9), &recorder).expect("it serves");
    let report = checker::check(&recorder.take_events()).expect("a history");
    assert!(report.writes >= WRITES as usize && report.unknown == 0, "{report:?}");
    report.findings
}

#[test]
fn a_correct_server_has_no_findings() {
    assert_eq!(findings(Bug::None), []);
}

/// Asserts that the bug is detected in at least one of 60 runs. A single run detects it only if a client reads the
/// block before it is overwritten, which is likely with so few blocks.
fn assert_caught(bug: Bug, how: impl Fn(&Finding) -> bool) {
    let caught = (0..60).any(|_| findings(bug).iter().any(&how));
    assert!(caught, "{bug:?} passed unnoticed 60 times");
}

#[test]
fn a_lost_write_is_caught() {
    assert_caught(Bug::Lost, |finding| matches!(finding, Finding::NotLinearizable { .. }));
    assert_caught(Bug::Lost, |finding| matches!(finding, Finding::Stale { .. }));
}

#[test]
fn a_stale_read_is_caught() {
    assert_caught(Bug::Stale, |finding| matches!(finding, Finding::Stale { .. }));
}

#[test]
fn a_torn_write_is_caught() {
    assert_caught(Bug::Torn, |finding| matches!(finding, Finding::Broken { what, .. } if what.starts_with("torn")));
}

#[test]
fn a_misplaced_write_is_caught() {
    assert_caught(
        Bug::Misplaced,
        |finding| matches!(finding, Finding::Broken { what, .. } if what.contains("of block")),
    );
}

#[test]
fn a_write_executed_twice_is_caught() {
    assert_caught(Bug::Twice, |finding| matches!(finding, Finding::Stale { .. }));
}

#[test]
fn the_final_writes_catch_a_failed_and_a_lost_write() {
    let passes = |bug| {
        let (load, disk) = start_server(bug);
        let recorder = recorder(&load);
        disk.lock().unwrap().writes = BUG_AT - 1;
        let written = write_all(&load, &load.servers[0], ProcessId(8), &recorder);
        read_all(&load, &load.servers[0], ProcessId(9), &recorder).unwrap();
        written.is_ok() && checker::check(&recorder.take_events()).unwrap().findings.is_empty()
    };
    assert_eq!([Bug::None, Bug::Unwritable, Bug::Lost].map(passes), [true, false, false]);
}
