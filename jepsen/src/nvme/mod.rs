//! A small synchronous NVMe/TCP initiator. [`Queue`] is one connection; [`Controller`] adds the start-up sequence, one IO
//! queue, and a thread that answers asynchronous events as Linux does.

mod authentication;
mod queue;

use std::{
    io,
    net::{IpAddr, SocketAddr},
    sync::mpsc::{self, RecvTimeoutError},
    thread::JoinHandle,
    time::Duration,
};

pub use queue::{Command, Completion, Queue};

/// The well-known name of the discovery subsystem.
pub const DISCOVERY_NQN: &str = "nqn.2014-08.org.nvmexpress.discovery";
/// The size of a logical block.
pub const BLOCK: u64 = 512;
const EVENT_POLL_INTERVAL: Duration = Duration::from_millis(10);
const EVENT_REQUEST: u8 = 0x0c;
const EVENT_REQUEST_ID: u16 = 0xffff;

/// Why a connection or a command failed.
#[derive(Debug, thiserror::Error)]
pub enum NvmeError {
    /// The connection was refused, closed or timed out.
    #[error("connection: {0}")]
    Connection(#[from] io::Error),
    /// A command failed with this status: its type in the high byte, and its code.
    #[error("NVMe status {0:#x}")]
    Status(u16),
    /// The controller ended the connection with this fatal error status.
    #[error("terminated with status {0}")]
    Terminated(u16),
    /// The controller refused the authentication with this explanation.
    #[error("authentication failure {0}")]
    Authentication(u8),
    /// The controller violated the protocol.
    #[error("protocol: {0}")]
    Protocol(&'static str),
}

/// How a host connects.
#[derive(Clone, Debug, Default)]
pub struct Host {
    /// The host's NQN.
    pub nqn: String,
    /// The host's secret, as `DHHC-1:00:...:`.
    pub secret: Option<String>,
    /// The controller's secret, if the host verifies the controller.
    pub controller_secret: Option<String>,
    /// Whether headers and data have digests.
    pub digests: bool,
    /// Whether completions must give the queue's head. nvme-cli turns that off if the discovery log allows it.
    pub flow_control: bool,
    /// The keep-alive timeout; 0 for none. The initiator sends no keep-alive commands by itself.
    pub keep_alive_ms: u32,
    /// How long to wait for the controller; two minutes by default.
    pub timeout: Option<Duration>,
    /// The local address to connect from; by default the kernel chooses.
    pub source: Option<IpAddr>,
}

/// Returns the subsystem's NQN and the address of each of a host's paths.
///
/// # Errors
/// Any failure of the discovery controller.
pub fn discover(address: SocketAddr, host: &Host) -> Result<Vec<(String, SocketAddr)>, NvmeError> {
    let (mut admin, _) = Queue::connect_admin(address, host, DISCOVERY_NQN)?;
    let entries = usize::from(admin.run(Command::get_log(0x70, 1024), &[])?.data[8]);
    let log = admin.run(Command::get_log(0x70, 1024 * (entries + 1)), &[])?.data;
    let entry = |entry: &[u8]| {
        let text = |at: usize, length: usize| {
            String::from_utf8_lossy(&entry[at..at + length]).trim_matches([' ', '\0']).to_owned()
        };
        Some((text(256, 256), SocketAddr::new(text(512, 256).parse().ok()?, text(32, 32).parse().ok()?)))
    };
    log.chunks(1024).skip(1).map(entry).collect::<Option<_>>().ok_or(NvmeError::Protocol("invalid discovery log"))
}

enum AdminRequest {
    Run(Command, mpsc::Sender<Result<Completion, NvmeError>>),
    /// Returns the queue, with an event request outstanding.
    Stop,
}

/// One path of a host.
pub struct Controller {
    /// The controller's id.
    pub id: u16,
    /// The first IO queue.
    pub io: Queue,
    /// The results of the asynchronous events, in order. Those beyond 1,024 unread ones are dropped.
    pub events: mpsc::Receiver<u32>,
    requests: mpsc::Sender<AdminRequest>,
    admin: JoinHandle<Queue>,
}

impl Controller {
    /// Connects the admin queue and one IO queue.
    ///
    /// # Errors
    /// The first failure.
    pub fn connect(address: SocketAddr, host: &Host, subsystem_nqn: &str) -> Result<Self, NvmeError> {
        let (mut admin, id) = Queue::connect_admin(address, host, subsystem_nqn)?;
        admin.run(Command::new(0x09, 0).dword(10, 0x0b).dword(11, 1 << 8 | 1 << 11), &[])?;
        let (io, _) = Queue::connect(address, host, subsystem_nqn, (id, 1))?;
        admin.request_event()?;
        let (requests, received) = mpsc::channel();
        let (event_sender, events) = mpsc::sync_channel(1_024);
        let admin = std::thread::spawn(move || {
            // After a failure, the requests fail because their senders are dropped.
            let _ = serve_admin(&mut admin, &received, &event_sender);
            admin
        });
        Ok(Self { id, io, events, requests, admin })
    }

    /// Runs an admin command without data from the host.
    ///
    /// # Errors
    /// Its status, or the end of the admin queue.
    pub fn admin(&self, command: Command) -> Result<Completion, NvmeError> {
        let (sender, reply) = mpsc::channel();
        drop(self.requests.send(AdminRequest::Run(command, sender)));
        reply.recv().map_err(|_| io::Error::from(io::ErrorKind::BrokenPipe))?
    }

    /// Disconnects in order, as `nvme disconnect` does.
    ///
    /// # Errors
    /// If the controller does not take the shutdown.
    pub fn shut_down(self) -> Result<(), NvmeError> {
        self.admin(Command::fabrics(0).dword(11, 0x14).dword(12, 1 | 1 << 14)).map(drop)
    }

    /// Stops answering events, as a host does that has given up on this path. Returns the admin and the IO queue, which
    /// stay open, as they do for a gateway that has not seen them close.
    pub fn abandon(self) -> (Queue, Queue) {
        drop(self.requests.send(AdminRequest::Stop));
        (self.admin.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)), self.io)
    }
}

fn serve_admin(
    admin: &mut Queue,
    requests: &mpsc::Receiver<AdminRequest>,
    events: &mpsc::SyncSender<u32>,
) -> Result<(), NvmeError> {
    let mut replies = std::collections::HashMap::new();
    loop {
        match requests.recv_timeout(EVENT_POLL_INTERVAL) {
            Ok(AdminRequest::Run(command, reply)) => drop(replies.insert(admin.submit(command, &[])?, reply)),
            Ok(AdminRequest::Stop) | Err(RecvTimeoutError::Disconnected) => return Ok(()),
            Err(RecvTimeoutError::Timeout) => {}
        }
        while admin.has_input()? {
            let completion = admin.complete()?;
            match replies.remove(&completion.command) {
                Some(reply) => drop(reply.send(completion.checked())),
                None => {
                    let _ = events.try_send(completion.checked()?.result as u32);
                    admin.request_event()?;
                }
            }
        }
    }
}
