//! The CSI node plugin: attaches, formats and mounts the volumes that are mapped to this node's client.
//!
//! Devices belong to the attach service and mounts to the kernel, so the plugin can be killed at any point. A `record`
//! is saved before what it describes is created and removed afterwards, and each call continues from what it finds.
//!
//! Reading order: `service` (the RPCs), `stage`, `format`, `publish`, `unstage`, `garbage_collection`.

mod attachments;
mod commands;
mod device;
mod expand;
mod file_system;
mod format;
mod garbage_collection;
mod key_file;
mod mounts;
mod publish;
mod read_only_device;
mod record;
mod sdc;
mod service;
mod stage;
mod stats;
mod unstage;

use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use pflex_common::shutdown::Shutdown;
use pflex_proto::ids::VolumeId;
use tonic::{Status, service::Routes};

use self::{attachments::Attachments, commands::CommandRunner, key_file::KeyFile, record::Records, sdc::Sdc};
use crate::{
    capability::FileSystem, names::object_name, operations::Operations, pb::node_server::NodeServer,
    server::ServerOptions,
};

/// The options of `pflex-csi node`.
#[derive(clap::Args, Clone, Debug)]
pub struct Options {
    /// Where to serve.
    #[command(flatten)]
    pub server: ServerOptions,
    /// The name of this node's client (SDC), which is the node's id in CSI.
    #[arg(long, value_name = "NAME")]
    pub client_name: String,
    /// The client's data directory, at the path where the attach service sees it.
    #[arg(long, value_name = "DIR")]
    pub client_dir: PathBuf,
    /// The directory of a private attach service.
    #[arg(long, env = "PFLEX_ATTACH_ROOT", value_name = "DIR")]
    pub attach_root: Option<PathBuf>,
    /// Where the plugin records what it has staged. It must outlive the plugin's container.
    #[arg(long, value_name = "DIR")]
    pub state_dir: PathBuf,
    /// The client's `volume_key_file`, to which the plugin adds the keys of encrypted volumes.
    #[arg(long, value_name = "FILE")]
    pub volume_key_file: Option<PathBuf>,
    /// The file system of a new volume whose StorageClass names none.
    #[arg(long, default_value = "ext4", value_parser = ["ext4", "xfs"], value_name = "TYPE")]
    pub default_fs_type: String,
}

/// Serves the Identity and Node services until `shutdown`.
///
/// # Errors
/// If the state directory cannot be created, or the socket cannot be opened.
pub async fn run(options: Options, shutdown: Shutdown) -> Result<(), String> {
    let unusable = |dir: &Path, error| format!("cannot use {}: {error}", dir.display());
    let client_dir = std::path::absolute(&options.client_dir).map_err(|error| unusable(&options.client_dir, error))?;
    let node = Arc::new(Node {
        id: object_name(&options.client_name),
        default_file_system: FileSystem::from_word(&options.default_fs_type).ok_or("unknown default file system")?,
        sdc: Sdc::new(client_dir.clone()),
        attachments: Attachments::new(options.attach_root, client_dir),
        records: Records::open(&options.state_dir).map_err(|error| unusable(&options.state_dir, error))?,
        key_file: KeyFile::new(options.volume_key_file),
        operations: Operations::default(),
        measuring: stats::StatfsInFlight::default(),
    });
    tokio::spawn(shutdown.clone().run_until_cancelled_owned(Arc::clone(&node).collect_garbage_periodically()));
    crate::server::serve(&options.server, Routes::new(NodeServer::new(service::Service(node))), shutdown).await
}

/// The state that all calls share.
struct Node {
    id: String,
    default_file_system: FileSystem,
    sdc: Sdc,
    attachments: Attachments,
    records: Records,
    key_file: KeyFile,
    operations: Operations,
    measuring: stats::StatfsInFlight,
}

/// The exclusive right to change a volume's device, mounts, record and keys.
struct LockedVolume {
    node: Arc<Node>,
    id: VolumeId,
    commands: CommandRunner,
}

impl Node {
    /// Runs `work` once no other call, and no program that an earlier plugin started, works on the volume.
    async fn change<T: Send + 'static, F: Future<Output = Result<T, Status>> + Send>(
        self: &Arc<Self>,
        id: VolumeId,
        work: impl FnOnce(LockedVolume) -> F + Send + 'static,
    ) -> Result<T, Status> {
        let node = Arc::clone(self);
        let output = self.records.path(id, "output");
        let locked = async move {
            let commands = CommandRunner::lock(&output).await?;
            let outcome = work(LockedVolume { node, id, commands }).await;
            // Not in a destructor: a program that outlives a stopping plugin must keep its lock.
            let _ = std::fs::remove_file(output);
            outcome
        };
        self.operations.run(&format!("volume {}", id.0), locked).await
    }
}

/// Paces a loop that waits for a condition.
struct Deadline(Instant);

impl Deadline {
    /// Short, because each wait adds to a pod's startup time.
    const POLL_INTERVAL: Duration = Duration::from_millis(20);

    fn after(timeout: Duration) -> Self {
        Self(Instant::now() + timeout)
    }

    /// Sleeps until the next attempt. Returns `false` if the time is up.
    async fn wait(&self) -> bool {
        let has_time = Instant::now() < self.0;
        if has_time {
            tokio::time::sleep(Self::POLL_INTERVAL).await;
        }
        has_time
    }
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> Result<T, Status> + Send + 'static) -> Result<T, Status> {
    tokio::task::spawn_blocking(work).await.map_err(|error| Status::internal(error.to_string()))?
}

/// Converts an error to INTERNAL, with the message "cannot ACTION PATH: ERROR".
fn cannot<E: Display>(action: &str, path: impl AsRef<Path>) -> impl FnOnce(E) -> Status {
    move |error| Status::internal(format!("cannot {action} {}: {error}", path.as_ref().display()))
}
