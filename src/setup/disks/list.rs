//! Lists this host's disks, and says of each whether it can be added.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use pflex_common::net::TlsContext;
use pflex_proto::{
    ids::{ClusterId, DeviceId},
    pb::{SdsRow, SdsStats},
};
use pflex_sds::{
    daemon::{ConfigFile, DiskContent, DiskSize, KnownDisks},
    device::{detect_thin_provisioning, physical_disk::PhysicalDisk},
    store::Superblock,
};

use super::{
    ListArgs,
    add::refusal,
    all_servers,
    local_server::LocalServer,
    survey::{self, BlockDevice},
};
use crate::{
    args::{
        options::Options,
        target::{Target, TopTarget},
    },
    base::{error::Failure, role::Role, trace::Trace, units::format_size},
    connection::{address_cache::Members, session::Session},
    daemon::join_flags::is_same_device,
    output::{self, Document, Format, Record, Value},
    setup::{DirArg, block_on, installation::Installation},
};

/// The cluster only adds names to the list, which must work during an outage too.
const CLUSTER_TIMEOUT: Duration = Duration::from_secs(3);

pflex_proto::spelled! {
    #[derive(Clone, Copy, PartialEq, Eq)]
    enum State {
        Blank = "blank",
        /// A device that can be added with its data.
        Device = "has-device",
        /// In the server's configuration.
        Configured = "configured",
        /// A device of another cluster.
        Foreign = "foreign",
        Unusable = "unusable",
    }
}

/// What is known of this host's server and its cluster; nothing on a host that was just installed.
#[derive(Default)]
struct Host {
    configured: Vec<PathBuf>,
    stats: Option<SdsStats>,
    cluster: Option<ClusterId>,
    servers: Option<Vec<SdsRow>>,
}

pub(in crate::setup) fn list(args: ListArgs, options: &Options, top: TopTarget, trace: Trace) -> Result<(), Failure> {
    let ListArgs { disks, unused, dir, target } = args;
    let host = block_on(Host::ask(dir, &top.merge(target), trace))?;
    let absolute = |path: PathBuf| std::path::absolute(&path).unwrap_or(path);
    let paths = if disks.is_empty() { host.all_disks() } else { disks.into_iter().map(absolute).collect() };
    let described = paths.into_iter().map(|path| host.describe(path));
    let shown = described.filter(|(state, _)| !unused || matches!(state, State::Blank | State::Device));
    let document = Document::List("disks", shown.map(|(_, record)| record).collect());
    output::print(&document, options.output.unwrap_or(Format::Table))
}

/// Names the server's disks that are not there. The server finds that out only once its cluster answers.
pub(in crate::setup) fn warn_of_absent(installation: &Installation) {
    // The server's start reports a bad configuration.
    let Ok(file) = installation.settings(Role::Sds).and_then(|settings| settings.parse::<ConfigFile>()) else { return };
    for entry in KnownDisks::in_data_dir(&file.data_dir).locate(&file.device) {
        let why = match entry.path.exists() {
            false if entry.may_not_be_created() => "is missing; it is opened when it appears".to_owned(),
            true if entry.leads_to_volume() => "is an attached volume, not a disk".to_owned(),
            true if entry.known.is_some() => match DiskContent::read(&entry.path) {
                Ok(DiskContent::Device(_)) => continue,
                Ok(DiskContent::Blank | DiskContent::Other) => "does not hold the device that it had".to_owned(),
                Err(error) => format!("cannot be used: {}", cause_chain(&error)),
            },
            true | false => continue,
        };
        eprintln!("warning: disk {} of the sds {why}", entry.path.display());
    }
}

impl Host {
    async fn ask(dir: DirArg, target: &Target, trace: Trace) -> Result<Self, Failure> {
        let installation = Installation::find(dir.dir.clone())?;
        let mut host = Self { cluster: installation.cluster(), ..Self::default() };
        if installation.config(Role::Sds).exists() {
            let server = LocalServer::find(dir)?;
            host.configured = server.located()?.into_iter().map(|device| device.path).collect();
            host.stats = server.stats().await;
        }
        let tls = TlsContext::plaintext();
        if let Ok(members) = target.members(&tls) {
            let members = Members { cluster: host.cluster.or(members.cluster), ..members };
            host.servers = all_servers(&Session::for_members(members, CLUSTER_TIMEOUT, trace, &tls)).await.ok();
        }
        Ok(host)
    }

    fn all_disks(&self) -> Vec<PathBuf> {
        let with_partitions = |disk: BlockDevice| {
            let partitions = disk.partitions().into_iter().map(|partition| partition.node());
            let partitions: Vec<_> = partitions.filter(|path| survey::labelled_disk(path).is_none()).collect();
            std::iter::once(disk.node()).chain(partitions)
        };
        let others = BlockDevice::all().into_iter().flat_map(with_partitions);
        let others = others.filter(|path| self.configured_path(path).is_none());
        self.configured.iter().cloned().chain(others).collect()
    }

    fn configured_path(&self, path: &Path) -> Option<&PathBuf> {
        self.configured.iter().find(|known| is_same_device(known, path))
    }

    fn describe(&self, path: PathBuf) -> (State, Record) {
        let block = BlockDevice::at(&path);
        let configured = self.configured_path(&path);
        let path = configured.cloned().unwrap_or_else(|| survey::stable_path(path));
        let content = match block.as_ref().and_then(BlockDevice::obstacle) {
            Some(why) => Err(why),
            None if !path.exists() => Err("it is missing".to_owned()),
            None => DiskContent::read(&path).map_err(|error| cause_chain(&error)),
        };
        let device = if let Ok(DiskContent::Device(device)) = &content { Some(*device) } else { None };
        let unused = device.and_then(|device| Some(DiskSize::of(&path).ok()?.unused_by(device.geometry)));
        let (state, detail) = match content {
            _ if configured.is_some() => (State::Configured, self.service(&path, device.as_ref(), unused)),
            Ok(DiskContent::Device(device)) => self.judge_device(&device, block.as_ref()),
            Ok(DiskContent::Blank) => judge_blank(&path, block.as_ref()),
            Ok(DiskContent::Other) if block.as_ref().is_some_and(|disk| !disk.partitions().is_empty()) => {
                (State::Unusable, "it has partitions".to_owned())
            }
            Ok(DiskContent::Other) => (State::Unusable, "it holds data".to_owned()),
            Err(why) => (State::Unusable, why),
        };
        let size = block.map(|disk| disk.size()).or_else(|| Some(fs::metadata(&path).ok()?.len()));
        let disk = PhysicalDisk::behind(&path);
        let text = |text: &str| Some(text.to_owned()).filter(|it| !it.is_empty());
        let record = Record::new(path.display())
            .column("path", "PATH", path.display().to_string())
            .column("size_bytes", "SIZE", size.map(Value::Bytes))
            .column("model", "MODEL", disk.as_ref().and_then(|disk| text(&disk.model)))
            .column("serial", "SERIAL", disk.as_ref().and_then(|disk| text(&disk.serial)))
            .column("state", "STATE", state.as_str())
            .column("device", "DEVICE", device.map(|device| device.device.0).filter(|id| *id != 0))
            .column("sds", "SDS", device.and_then(|device| self.owner(&device)))
            .wide("cluster", "CLUSTER", device.map(|device| device.cluster.to_string()))
            .wide("unused_bytes", "UNUSED", unused.map(Value::Bytes))
            .column("detail", "DETAIL", text(&detail));
        (state, record)
    }

    /// The name of the server that the cluster lists this device on.
    fn owner(&self, device: &Superblock) -> Option<&str> {
        let has_it = |row: &&SdsRow| row.devices.iter().any(|known| known.uuid[..] == device.uuid.as_bytes()[..]);
        Some(&self.servers.as_ref()?.iter().find(has_it)?.sds.as_ref()?.name)
    }

    fn service(&self, path: &Path, device: Option<&Superblock>, unused: Option<u64>) -> String {
        let Some(stats) = &self.stats else { return "the server does not answer".to_owned() };
        let open = device.and_then(|device| stats.devices.iter().find(|open| open.device_id == device.device.0));
        match (refusal(stats, path), open) {
            (Some(why), _) => why.to_owned(),
            (None, Some(open)) if open.failed => format!("down: {}", open.why),
            (None, Some(_)) => match unused.filter(|bytes| *bytes > 0).map(format_size) {
                Some(unused) => format!("in service; the disk has grown: `pflex setup grow-disk` adds {unused}"),
                None => "in service".to_owned(),
            },
            (None, None) => "not in service".to_owned(),
        }
    }

    fn judge_device(&self, device: &Superblock, block: Option<&BlockDevice>) -> (State, String) {
        let cluster = device.cluster;
        let owner = self.owner(device);
        let is_ours = self.cluster == Some(cluster) || owner.is_some();
        let unusable = |why: &str| (State::Unusable, why.to_owned());
        if !is_ours && self.cluster.is_some() {
            (State::Foreign, format!("it belongs to cluster {cluster}"))
        } else if block.is_some_and(BlockDevice::is_claimed) {
            unusable("another server has it open")
        } else if is_ours && owner.is_none() && self.servers.is_some() && device.device != DeviceId(0) {
            unusable("it was removed from the cluster; wipe it to use it again")
        } else if !device.self_contained {
            unusable("its metadata is in the data directory of its server")
        } else {
            let server = owner.map_or_else(|| format!("#{}", device.sds), ToOwned::to_owned);
            let cluster = if is_ours { "this cluster".to_owned() } else { format!("cluster {cluster}") };
            (State::Device, format!("from server {server} of {cluster}; adding it keeps its data"))
        }
    }
}

fn judge_blank(path: &Path, block: Option<&BlockDevice>) -> (State, String) {
    let label = || survey::labelled_disk(path).map(|disk| format!("it is the label of {}", disk.display()));
    let claimed = || block.is_some_and(BlockDevice::is_claimed).then(|| "another program has it open".to_owned());
    let thin = || Some(detect_thin_provisioning::device_risk(path).ok()??.to_string());
    label().or_else(claimed).or_else(thin).map_or((State::Blank, String::new()), |why| (State::Unusable, why))
}

fn cause_chain(error: &dyn std::error::Error) -> String {
    error.source().map_or_else(|| error.to_string(), |cause| format!("{error}: {cause}"))
}
