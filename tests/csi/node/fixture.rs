//! A Kubernetes node: a cluster, an attach service, a node plugin in a process of its own, and the kubelet's calls.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::{fs::PermissionsExt, net::UnixStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use clap::Parser;
use pflex_common::shutdown::Shutdown;
use pflex_csi::pb::{self, node_client::NodeClient, volume_capability as capability};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Response, Status};

pub(super) use self::capability::access_mode::Mode;
use super::host::{Host, sh};
use crate::kit::io::{TIMEOUT, eventually};

/// The variable that holds the plugin's arguments, one on each line.
const ARGUMENTS: &str = "PFLEX_TEST_NODE_PLUGIN";

/// Dropping it removes all mounts and devices.
pub(super) struct Node {
    pub(super) host: Host,
    plugin: Option<Process>,
    attach_service: Option<Process>,
    runtime: tokio::runtime::Runtime,
    dir: tempfile::TempDir,
}

/// A volume, and how the kubelet asks for it.
#[derive(Clone)]
pub(super) struct Claim {
    pub(super) name: String,
    pub(super) id: String,
    pub(super) staging: PathBuf,
    /// `block`, or the name of a file system.
    pub(super) kind: &'static str,
    pub(super) mode: Mode,
    pub(super) options: Vec<String>,
    pub(super) key: Option<String>,
}

/// Killed on drop.
struct Process(Child);

/// Runs the plugin for the other tests, which re-execute this binary so that they can kill it and replace its tools.
#[test]
#[ignore = "not a test"]
fn plugin_process() {
    #[derive(Parser)]
    struct Arguments {
        #[command(flatten)]
        options: pflex_csi::node::Options,
    }
    let Ok(arguments) = std::env::var(ARGUMENTS) else { return };
    let plugin = pflex_csi::node::run(Arguments::parse_from(arguments.lines()).options, Shutdown::new());
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    runtime.spawn(async { plugin.await.unwrap() });
    // Standard input ends with the test's process.
    let _ = std::io::read_to_string(std::io::stdin());
    runtime.shutdown_background();
}

impl Node {
    pub(super) fn start() -> Option<Self> {
        let host = Host::start("--mdm 1 --sds 2 --sdc 1")?;
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let mut node = Self { host, plugin: None, attach_service: None, runtime, dir: tempfile::tempdir().unwrap() };
        ["bin", "keys", "real kubelet/pods"].into_iter().for_each(|dir| fs::create_dir_all(node.path(dir)).unwrap());
        std::os::unix::fs::symlink("real kubelet", node.path("kubelet")).unwrap();
        node.restart_attach_service();
        node.restart_plugin();
        Some(node)
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub(super) fn kill_plugin(&mut self) {
        self.plugin = None;
    }

    pub(super) fn restart_plugin(&mut self) {
        self.kill_plugin();
        let paths = [
            ("socket", self.path("csi.sock")),
            ("client-dir", self.client_dir()),
            ("attach-root", self.host.attach_root()),
            ("state-dir", self.path("state")),
            ("volume-key-file", self.path("keys/volumes.key")),
        ];
        let paths = paths.map(|(option, path)| format!("--{option}={}", path.display())).join("\n");
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.args(["--exact", "csi::node::fixture::plugin_process", "--ignored", "--nocapture"]);
        command.env(ARGUMENTS, format!("node\n--client-name=sdc1\n{paths}"));
        command.env("PATH", format!("{}:{}", self.path("bin").display(), std::env::var("PATH").unwrap()));
        self.plugin = Some(Process(command.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap()));
        eventually("the plugin listens", || UnixStream::connect(self.path("csi.sock")).ok());
    }

    pub(super) fn restart_attach_service(&mut self) {
        self.attach_service = None;
        let mut command = Command::new(env!("CARGO_BIN_EXE_pflex"));
        command.arg("attachd").env("PFLEX_ATTACH_ROOT", self.host.attach_root()).stderr(Stdio::null());
        self.attach_service = Some(Process(command.spawn().unwrap()));
        let paths = pflex_attach::Paths::under(&self.host.attach_root());
        eventually("the attach service listens", || self.runtime.block_on(pflex_attach::connect(&paths)).ok());
    }

    pub(super) fn client_dir(&self) -> PathBuf {
        self.host.dir().join("sdc1/data")
    }

    pub(super) fn stop_client(&self) {
        self.host.kill("sdc1");
        self.host.wait_until_dead("sdc1");
    }

    /// Makes the plugin run a shell script in place of a program. `$REAL` is that program.
    pub(super) fn replace_tool(&self, program: &str, script: &str) {
        let file = self.path("bin").join(program);
        let real = sh(&format!("command -v {program}"));
        fs::write(&file, format!("#!/bin/sh\nREAL={real}\ncd {}\n{script}\n", self.dir.path().display())).unwrap();
        fs::set_permissions(file, PermissionsExt::from_mode(0o755)).unwrap();
    }

    pub(super) fn restore_tool(&self, program: &str) {
        fs::remove_file(self.path("bin").join(program)).unwrap();
    }

    /// Creates a volume and maps it.
    pub(super) fn create(&self, name: &str, size: &str, kind: &'static str) -> Claim {
        self.host.expect(0, &format!("volume create {name} --size {size}"));
        self.map(name, "--wait", kind)
    }

    pub(super) fn map(&self, name: &str, flags: &str, kind: &'static str) -> Claim {
        self.host.expect(0, &format!("volume map {name} sdc1 {flags}"));
        self.claim(name, kind)
    }

    pub(super) fn claim(&self, name: &str, kind: &'static str) -> Claim {
        let cluster = eventually("the client answers", || pflex_attach::sdc_socket::identify(&self.client_dir()).ok());
        let id = format!("{}:{}", cluster.cluster_id, self.host.json(&format!("volume show {name} -o json"))["id"]);
        let staging = self.path(&format!("kubelet/staging/{name}"));
        let mode = Mode::SingleNodeMultiWriter;
        fs::create_dir_all(staging.parent().unwrap()).unwrap();
        // A stale mount may be there, and `create_dir_all` would `stat` it, which fails on XFS that has shut down.
        fs::create_dir(&staging).unwrap_or_else(|error| assert_eq!(error.kind(), std::io::ErrorKind::AlreadyExists));
        Claim { name: name.to_owned(), id, staging, kind, mode, options: Vec::new(), key: None }
    }

    /// Unmaps a volume without unstaging it, and waits until its device has failed or is gone.
    pub(super) fn force_detach(&self, claim: &Claim) {
        self.host.expect(0, &format!("volume unmap {} sdc1", claim.name));
        eventually("the device fails", || self.state(claim).is_none_or(|state| state == "failed").then_some(()));
    }

    /// The state of a volume's attachment.
    pub(super) fn state(&self, claim: &Claim) -> Option<String> {
        let all = self.host.json("volume attachments -o json");
        Some(all.as_array()?.iter().find(|one| one["volume"] == claim.name)?["state"].as_str()?.to_owned())
    }

    pub(super) fn call<T, F>(&self, call: impl FnOnce(NodeClient<Channel>) -> F) -> Result<T, Status>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let endpoint = Endpoint::from_shared(format!("unix://{}", self.path("csi.sock").display())).unwrap();
        let called = async { call(NodeClient::new(endpoint.timeout(TIMEOUT).connect_lazy())).await };
        self.runtime.block_on(called).map(Response::into_inner)
    }

    pub(super) fn stage(&self, claim: &Claim) -> Result<(), Status> {
        self.call(async |mut plugin| plugin.node_stage_volume(claim.stage_request()).await).map(drop)
    }

    /// Starts to stage a volume, and gives up as soon as a replaced tool has created the file `signal`.
    pub(super) fn stage_until(&self, claim: &Claim, signal: &str) {
        let signalled = async {
            while fs::remove_file(self.path(signal)).is_err() {
                tokio::time::sleep(std::time::Duration::from_millis(10)).await;
            }
        };
        let outcome = self.call(async |mut plugin| {
            tokio::select! {
                staged = plugin.node_stage_volume(claim.stage_request()) => panic!("the call ended: {staged:?}"),
                () = signalled => Ok(Response::new(())),
            }
        });
        outcome.unwrap();
    }

    pub(super) fn unstage(&self, claim: &Claim) -> Result<(), Status> {
        let volume_id = claim.id.clone();
        let staging_target_path = text(&claim.staging);
        let request = pb::NodeUnstageVolumeRequest { volume_id, staging_target_path };
        self.call(async |mut plugin| plugin.node_unstage_volume(request).await).map(drop)
    }

    /// Publishes a volume to a pod, and returns the target path.
    pub(super) fn publish(&self, claim: &Claim, pod: &str, readonly: bool) -> Result<PathBuf, Status> {
        let target = self.path(&format!("kubelet/pods/{pod}"));
        let request = pb::NodePublishVolumeRequest {
            volume_id: claim.id.clone(),
            staging_target_path: text(&claim.staging),
            target_path: text(&target),
            volume_capability: Some(claim.capability()),
            readonly,
            ..Default::default()
        };
        self.call(async |mut plugin| plugin.node_publish_volume(request).await).map(|_| target)
    }

    pub(super) fn unpublish(&self, claim: &Claim, target: &Path) -> Result<(), Status> {
        let request = pb::NodeUnpublishVolumeRequest { volume_id: claim.id.clone(), target_path: text(target) };
        self.call(async |mut plugin| plugin.node_unpublish_volume(request).await).map(drop)
    }

    pub(super) fn stats(&self, claim: &Claim, path: &Path) -> Result<pb::NodeGetVolumeStatsResponse, Status> {
        let volume_id = claim.id.clone();
        let volume_path = text(path);
        let request = pb::NodeGetVolumeStatsRequest { volume_id, volume_path, ..Default::default() };
        self.call(async |mut plugin| plugin.node_get_volume_stats(request).await)
    }

    pub(super) fn expand(&self, claim: &Claim, required_bytes: i64, limit_bytes: i64) -> Result<i64, Status> {
        let request = pb::NodeExpandVolumeRequest {
            volume_id: claim.id.clone(),
            volume_path: text(&claim.staging),
            capacity_range: Some(pb::CapacityRange { required_bytes, limit_bytes }),
            ..Default::default()
        };
        self.call(async |mut plugin| plugin.node_expand_volume(request).await).map(|reply| reply.capacity_bytes)
    }

    /// The mount points in the node's directories, newest first.
    pub(super) fn mounts(&self) -> Vec<String> {
        let table = fs::read_to_string("/proc/self/mountinfo").unwrap();
        let dir = self.dir.path().canonicalize().unwrap();
        let paths = table.lines().rev().filter_map(|line| Some(line.split(' ').nth(4)?.replace("\\040", " ")));
        paths.filter(|path| Path::new(path).starts_with(&dir)).collect()
    }

    /// The names of the plugin's records.
    pub(super) fn records(&self) -> Vec<PathBuf> {
        let files = fs::read_dir(self.path("state")).into_iter().flatten().flatten().map(|entry| entry.path());
        files.filter(|file| file.extension().is_some_and(|extension| extension == "json")).collect()
    }

    #[track_caller]
    pub(super) fn assert_clean(&self) {
        assert_eq!((self.mounts(), self.records()), (vec![], vec![]));
        assert_eq!(self.host.json("volume attachments -o json"), serde_json::json!([]));
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.kill_plugin();
        // The client may be stopped, and an unmount would then wait.
        let attachments = self.host.run("volume attachments -o json", &[]).stdout;
        for attachment in serde_json::from_slice::<Vec<serde_json::Value>>(&attachments).unwrap_or_default() {
            let device = attachment["device"].as_str().unwrap_or_default();
            sh(&format!("losetup -n -O NAME -j '{device}' | xargs -r losetup -d; true"));
            self.host.run("volume detach --force", &[attachment["volume"].as_str().unwrap_or_default()]);
        }
        for path in self.mounts() {
            let _ = Command::new("umount").args(["--lazy", "--no-canonicalize", &path]).status();
        }
    }
}

impl Claim {
    pub(super) fn stage_request(&self) -> pb::NodeStageVolumeRequest {
        pb::NodeStageVolumeRequest {
            volume_id: self.id.clone(),
            staging_target_path: text(&self.staging),
            volume_capability: Some(self.capability()),
            secrets: BTreeMap::from_iter(self.key.clone().map(|key| ("key".to_owned(), key))),
            ..Default::default()
        }
    }

    fn capability(&self) -> pb::VolumeCapability {
        let fs_type = self.kind.to_owned();
        let mount_flags = self.options.clone();
        let access_type = match self.kind {
            "block" => capability::AccessType::Block(capability::BlockVolume {}),
            _ => capability::AccessType::Mount(capability::MountVolume { fs_type, mount_flags, ..Default::default() }),
        };
        let access_mode = Some(capability::AccessMode { mode: self.mode.into() });
        pb::VolumeCapability { access_type: Some(access_type), access_mode }
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        drop(self.0.kill());
        drop(self.0.wait());
    }
}

/// Asserts that a call has failed with `code`, and that its message contains `reason`.
#[track_caller]
pub(super) fn refused<T: std::fmt::Debug>(outcome: Result<T, Status>, code: Code, reason: &str) {
    let status = outcome.expect_err("the call fails");
    assert!(status.code() == code && status.message().contains(reason), "{status:?}");
}

/// Writes the file `data` durably.
pub(super) fn write_data(dir: &Path, content: &str) -> std::io::Result<()> {
    fs::write(dir.join("data"), content)?;
    fs::File::open(dir.join("data"))?.sync_all()
}

pub(super) fn read_data(dir: &Path) -> String {
    fs::read_to_string(dir.join("data")).unwrap()
}

/// Returns a column of `findmnt` for a mount point.
pub(super) fn mount_column(path: &Path, column: &str) -> String {
    sh(&format!("findmnt -n -o {column} --mountpoint '{}'", path.display()))
}

fn text(path: &Path) -> String {
    path.display().to_string()
}
