//! Validates how a volume is to be used: as a block device or file system, by one node or several.

use tonic::Status;

use crate::pb::{
    VolumeCapability,
    volume_capability::{AccessType, access_mode::Mode},
};

pflex_proto::spelled! {
    /// A file system that the driver can create, mount and grow.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub(crate) enum FileSystem {
        Ext4 = "ext4",
        Xfs = "xfs",
    }
}

impl FileSystem {
    /// The smallest volume that `mkfs` accepts with 4 KiB blocks and a journal.
    pub(crate) const fn minimum_bytes(self) -> u64 {
        match self {
            Self::Ext4 => 16 << 20,
            Self::Xfs => 300 << 20,
        }
    }
}

/// How to mount a volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Mount {
    /// `None`: the volume's existing file system, or the node plugin's default for a blank volume.
    pub(crate) file_system: Option<FileSystem>,
    pub(crate) options: Vec<String>,
}

/// A CSI volume capability that the driver supports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Capability {
    /// `None` for a raw block volume.
    pub(crate) mount: Option<Mount>,
    pub(crate) mode: Mode,
}

impl Capability {
    /// Fails with INVALID_ARGUMENT if the capability is missing or not supported.
    pub(crate) fn parse(capability: Option<&VolumeCapability>) -> Result<Self, Status> {
        let invalid = Status::invalid_argument;
        let capability = capability.ok_or_else(|| invalid("the request has no volume capability".to_owned()))?;
        let mode = capability.access_mode.map(|access| access.mode()).filter(|mode| *mode != Mode::Unknown);
        let mode = mode.ok_or_else(|| invalid("the volume capability has no known access mode".to_owned()))?;
        let mount = match &capability.access_type {
            None => return Err(invalid("the volume capability has no access type".to_owned())),
            Some(AccessType::Block(_)) => return Ok(Self { mount: None, mode }),
            Some(AccessType::Mount(mount)) => mount,
        };
        if matches!(mode, Mode::MultiNodeSingleWriter | Mode::MultiNodeMultiWriter) {
            let cause = "mounting a writable ext4 or XFS file system on several nodes corrupts it";
            return Err(invalid(format!("ReadWriteMany needs `volumeMode: Block`, because {cause}")));
        }
        let file_system = FileSystem::from_word(&mount.fs_type);
        if file_system.is_none() && !mount.fs_type.is_empty() {
            return Err(invalid(format!("file system {:?} is not supported; use ext4 or xfs", mount.fs_type)));
        }
        Ok(Self { mount: Some(Mount { file_system, options: mount.mount_flags.clone() }), mode })
    }

    /// Like [`Self::parse`], for a list that must not be empty.
    pub(crate) fn parse_all(capabilities: &[VolumeCapability]) -> Result<Vec<Self>, Status> {
        if capabilities.is_empty() {
            return Err(Status::invalid_argument("the request has no volume capabilities"));
        }
        capabilities.iter().map(|capability| Self::parse(Some(capability))).collect()
    }

    pub(crate) const fn is_read_only(&self) -> bool {
        matches!(self.mode, Mode::SingleNodeReaderOnly | Mode::MultiNodeReaderOnly)
    }

    pub(crate) const fn is_multi_node(&self) -> bool {
        matches!(self.mode, Mode::MultiNodeReaderOnly | Mode::MultiNodeSingleWriter | Mode::MultiNodeMultiWriter)
    }
}
